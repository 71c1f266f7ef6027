//! Finds the ports that several services publish, each at addresses of its own.
//!
//! Such a port has one entry in `PUBLISHED`, which the first service owns and which answers at the
//! addresses of all. `SHARED_PORTS` names the service at each address. It does so on every node,
//! because a backend's node finds the target port by the packet's destination.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_net_types::record::RecordSet;

use crate::ports::key::PortKey;

/// Each shared port, with the addresses of all its services.
pub(crate) fn shared_ports(records: &RecordSet) -> BTreeMap<PortKey, BTreeSet<IpAddr>> {
    let mut ports: BTreeMap<PortKey, Vec<BTreeSet<IpAddr>>> = BTreeMap::new();
    for service in records.services.values().filter(|service| !service.bindings.is_empty()) {
        for port in &service.ports {
            ports.entry(port.key()).or_default().extend(service.bindings.shareable(*port));
        }
    }
    let shared = |(port, each): (PortKey, Vec<BTreeSet<IpAddr>>)| {
        let all: BTreeSet<IpAddr> = each.iter().flatten().copied().collect();
        let are_disjoint = all.len() == each.iter().map(BTreeSet::len).sum::<usize>();
        (each.len() > 1 && are_disjoint).then_some((port, all))
    };
    ports.into_iter().filter_map(shared).collect()
}
