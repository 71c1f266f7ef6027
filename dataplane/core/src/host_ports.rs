//! Ports that are published on one node only (`mode=host`, and `-p` of a container).
//!
//! To the BPF programs such a port is an ordinary published port with one local backend. Only that
//! node has the port in its maps.
//!
//! The managers do not know the ports of containers on local networks, so such a port can have
//! several owners. Containers can share it by using different host addresses. If a cluster service
//! publishes the same port, the container wins on this node. The service still keeps its map entry,
//! for the clients that other nodes forward here.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_net_types::{
    binding::Place,
    ids::{NodeNumber, TaskId},
    record::{EndpointRecord, RecordSet},
    spec::PortSpec,
};

use crate::{family::Family, ports::key::PortKey};

/// The `mode=host` ports that the cluster publishes on `node`, each with its endpoint and target
/// port. During an update, a task and its successor claim the same port. It then goes to the newest
/// endpoint of the highest `rank`.
pub(crate) fn of_node<R: Ord>(
    records: &RecordSet,
    node: NodeNumber,
    rank: impl Fn(&EndpointRecord) -> R,
) -> BTreeMap<PortKey, (&EndpointRecord, u16)> {
    let mut ports: BTreeMap<_, (&EndpointRecord, _)> = BTreeMap::new();
    let all = records.ingress().into_iter().flat_map(|it| records.endpoints_on(it.id));
    // Endpoints are sorted by id, which is their order of creation. So a newer endpoint replaces an
    // older one in `ports`.
    for endpoint in all.filter(|it| it.node == node) {
        for port in &endpoint.host_ports {
            let older = ports.get(&port.key());
            if older.is_none_or(|(older, _)| rank(endpoint) >= rank(older)) {
                ports.insert(port.key(), (endpoint, port.target));
            }
        }
    }
    ports
}

/// A container on a local network, with one of its ports.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) endpoint: &'a EndpointRecord,
    pub(crate) port: PortSpec,
}

impl Owner<'_> {
    /// The host's addresses that lead to the container. `0.0.0.0` and `::` stand for all addresses
    /// of their family.
    pub(crate) fn addresses(&self) -> BTreeSet<IpAddr> {
        let named = self.endpoint.bindings.of(self.port).filter_map(|place| match place {
            Place::Address(address) => Some(*address),
            Place::Link(_) => None,
        });
        let named = BTreeSet::from_iter(named);
        if named.is_empty() { Family::ALL.map(Family::unspecified).into() } else { named }
    }
}

/// Maps each host port to the containers on local networks that publish it. No list is empty.
pub(crate) fn of_containers(records: &RecordSet) -> BTreeMap<PortKey, Vec<Owner<'_>>> {
    let mut ports: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for endpoint in records.local_networks().flat_map(|it| records.endpoints_on(it.id)) {
        for &port in &endpoint.host_ports {
            ports.entry(port.key()).or_default().push(Owner { endpoint, port });
        }
    }
    ports
}

/// Finds the ports that both the cluster and a container on a local network publish. The container
/// wins on this node. Returns each such port with the container's name.
///
/// A container is not its own rival. When its default route moves between an overlay and a local
/// network, both its records have its ports for a moment.
#[must_use]
pub fn held_by_containers(records: &RecordSet) -> BTreeMap<PortKey, String> {
    let containers = of_containers(records);
    let Some(any) = containers.values().flatten().next() else { return BTreeMap::new() };

    let service_ports = records.services.values().flat_map(|service| &service.ports);
    let of_services = service_ports.map(|port| (port.key(), None));
    let host_ports = of_node(records, any.endpoint.node, |_| true).into_iter();
    let of_tasks = host_ports.map(|(port, (endpoint, _))| (port, Some(endpoint.task)));
    let wanted = of_services.chain(of_tasks);

    let holder = |(port, task): (PortKey, Option<TaskId>)| {
        let rival =
            containers.get(&port)?.iter().find(|owner| Some(owner.endpoint.task) != task)?;
        Some((port, rival.endpoint.task_name.clone()))
    };
    wanted.filter_map(holder).collect()
}

/// Whether an endpoint is on a local network, and its ports answer on IPv6. That does not depend on
/// the cluster's ports.
pub(crate) fn is_local_with_ipv6(records: &RecordSet, endpoint: &EndpointRecord) -> bool {
    endpoint.id.is_local()
        && (endpoint.addresses().any(|address| address.is_ipv6())
            || records.networks.get(&endpoint.network).is_some_and(|it| it.publish_ipv6))
}
