//! The [lists](list) along which the BPF programs copy broadcasts and multicasts, and the
//! link-local addresses to which their replies go.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use ipnetwork::IpNetwork;
use mesh_ebpf_abi::list;
use mesh_net_types::{EndpointId, Mac, Vni, record::NetworkRecord};

use super::{Builder, task::Interface};
use crate::object::{AddressUse, Key, Value};

fn has_copies(network: &NetworkRecord) -> bool {
    network.multicast.is_some()
        || network.local.as_ref().is_some_and(|it| it.icc && it.parent.is_none())
}

/// The link-local address that Linux gives an interface with this MAC (RFC 2464 sections 4 and 5).
fn link_local(Mac(mac): Mac) -> Ipv6Addr {
    let interface = [mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]];
    Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(u64::from_be_bytes(interface)))
}

impl Interface<'_> {
    /// Whether the kernel's link-local address is of no use, because it comes from a MAC that the
    /// other nodes do not know.
    pub(super) fn needs_link_local(&self) -> bool {
        self.spec.fixed_mac.is_some()
            && !self.spec.is_local()
            && self.has_ipv6()
            && self.network.is_some_and(|network| network.multicast.is_some())
    }
}

impl Builder<'_> {
    /// Lets an endpoint and its neighbours use the link-local address that follows from its id.
    pub(super) fn link_local(&mut self, id: EndpointId, vni: u32) {
        self.leased_address(id, vni, false, link_local(id.into()).into());
    }

    /// Like [`Self::link_local`], for an interface on this node, which may have a chosen MAC.
    pub(super) fn own_link_local(&mut self, interface: &Interface, vni: u32) {
        let id = interface.spec.endpoint;
        if interface.needs_link_local()
            && let Ok(address) = IpNetwork::new(link_local(id.into()).into(), 64)
        {
            self.put(Key::Address(id, address), Value::Present);
        }

        match interface.spec.fixed_mac {
            // A container must not take a neighbour's address by choosing that neighbour's MAC.
            Some(mac) if interface.spec.is_local() => {
                let key = Key::MapAddress(vni, link_local(mac).into());
                self.objects.entry(key).or_insert(Value::MapAddress(AddressUse::Endpoint(id)));
            }
            _ => self.link_local(id, vni),
        }
    }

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
