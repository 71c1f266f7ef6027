//! The [lists](list) along which the BPF programs copy broadcasts and multicasts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use mesh_ebpf_abi::list;
use mesh_types::{EndpointId, Vni, record::NetworkRecord};

use super::Builder;
use crate::object::{AddressUse, Key, Value};

fn has_copies(network: &NetworkRecord) -> bool {
    network.multicast.is_some()
        || network.local.as_ref().is_some_and(|it| it.icc && it.parent.is_none())
}

impl Builder<'_> {
    pub(super) fn lists(&mut self) {
        let mut local: BTreeMap<Vni, (&NetworkRecord, BTreeSet<EndpointId>)> = BTreeMap::new();
        for spec in self.input.attachments.iter().flat_map(|it| &it.interfaces) {
            if let Some(network) = self.network(spec).filter(|it| has_copies(it)) {
                local
                    .entry(network.vni)
                    .or_insert((network, BTreeSet::new()))
                    .1
                    .insert(spec.endpoint);
            }
        }
        for (vni, (network, members)) in local {
            self.list(vni, list::LOCAL, &members);
            for subnet in network.subnets().filter(|subnet| subnet.range.is_ipv4()) {
                let key = Key::MapAddress(vni.get() | list::VNI, subnet.range.broadcast());
                self.put(key, Value::MapAddress(AddressUse::Gateway));
            }
        }
        for ((vni, name), members) in &self.input.layer2.receivers {
            self.list(*vni, *name, members);
        }
    }

    fn list(&mut self, vni: Vni, name: u64, members: &BTreeSet<EndpointId>) {
        let mut previous = 0;
        for id in members.iter().take(list::MAX) {
            let key = Ipv6Addr::from_bits(u128::from(name) << 64 | u128::from(previous));
            let key = Key::MapAddress(vni.get() | list::VNI, key.into());
            self.put(key, Value::MapAddress(AddressUse::Endpoint(*id)));
            previous = id.get();
        }
    }
}
