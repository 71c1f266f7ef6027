//! Ports that are published on one node only (`mode=host`, and `-p` of a container).
//!
//! To the BPF programs such a port is an ordinary published port with one local backend. Only that
//! node has the port in its maps.

use std::collections::BTreeMap;

use mesh_types::{
    ids::{EndpointId, NodeNumber},
    record::{EndpointRecord, RecordSet},
};

use crate::ports::PortKey;

/// The host ports of a node, each with its endpoint and target port. During an update a task and
/// its successor claim the same port. The newest endpoint for which `serves` is true gets the new
/// flows.
pub(crate) fn of_node(
    records: &RecordSet,
    node: NodeNumber,
    serves: impl Fn(&EndpointRecord) -> bool,
) -> BTreeMap<PortKey, (&EndpointRecord, u16)> {
    let mut ports: BTreeMap<_, (&EndpointRecord, _)> = BTreeMap::new();
    let networks = records.ingress().into_iter().chain(records.local_networks());
    let all = networks.flat_map(|it| {
        records.endpoints.range((it.id, EndpointId::MIN)..=(it.id, EndpointId::MAX))
    });
    // Endpoint ids only grow, so the oldest comes first.
    for (_, endpoint) in all.filter(|(_, at)| at.node == node) {
        for port in &endpoint.host_ports {
            let older = ports.get(&port.key());
            if serves(endpoint) || older.is_none_or(|(older, _)| !serves(older)) {
                ports.insert(port.key(), (endpoint, port.target));
            }
        }
    }
    ports
}

/// Whether an endpoint is on a local network and has an IPv6 address. Its ports then answer on
/// IPv6, whatever the cluster's do.
pub(crate) fn is_local_with_ipv6(endpoint: &EndpointRecord) -> bool {
    endpoint.id.is_local() && endpoint.addresses().any(|address| address.is_ipv6())
}
