//! Warnings about networks whose subnet overlaps a host's addresses, routes or DNS servers. A task
//! treats every address in its subnet as part of the overlay, so it cannot reach an external
//! machine with such an address.

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use mesh_types::NetworkId;

use super::{
    text::listed,
    warning::{Kind, NodeWarning},
};
pub use crate::model::overlap::Overlap;
use crate::{
    model::{Network, NodeDescription, Service},
    store::Store,
};

/// Returns the advice for a network whose subnet overlaps a host's route or DNS server.
///
/// The ingress network gets different advice, because it cannot be removed. Its overlap also
/// affects the hosts themselves, since each node has routes to its tasks' ingress addresses.
#[must_use]
pub fn remedy(ingress: bool) -> &'static str {
    if ingress {
        "a node also loses access to the addresses assigned to its tasks; if that matters, create \
         the cluster again with another `swarm init --default-addr-pool`"
    } else {
        "if they need to, create the network again with another --subnet"
    }
}

/// Warns if one of a network's subnets overlaps a route or DNS server that a node has reported.
#[must_use]
pub fn of_network(store: &Store, network: &Network) -> Option<String> {
    network.subnets().find_map(|subnet| of_subnet(store, network, subnet.range))
}

fn of_subnet(store: &Store, network: &Network, subnet: IpNetwork) -> Option<String> {
    let mut found: BTreeMap<Overlap, Vec<&str>> = BTreeMap::new();
    for node in store.nodes.values() {
        let (routes, servers) = (node.description.routes(), &node.description.dns_servers);
        if let Some(overlap) = Overlap::find(subnet, routes, servers) {
            found.entry(overlap).or_default().push(node.name());
        }
    }
    let (first, mut nodes) = found.pop_first()?;
    nodes.sort_unstable();
    let more = if found.is_empty() { "" } else { ", and more on other nodes" };
    Some(format!(
        "subnet {subnet} of network {} overlaps {first} of {}{more}, so its tasks do not reach \
         those addresses; {}",
        network.spec.name,
        listed(&nodes),
        remedy(network.spec.ingress),
    ))
}

/// Warns if a node's host uses addresses inside the range for its tasks' gateway interfaces
/// (`gw0`).
pub(super) fn of_gateway_range(node: &NodeDescription) -> Option<NodeWarning> {
    let range = node.gateway_range;
    let text = format!(
        "gateway range {range} covers {}, so tasks do not reach those addresses; if they need to, \
         create the cluster again with another `meshctl swarm init --gateway-range`",
        range.covers(node)?
    );
    Some(NodeWarning::new(Kind::SubnetOverlap, &text))
}

/// The overlap warnings for a service's networks that have a user-chosen subnet. They are reported
/// with the service because the `docker` CLI prints warnings when it creates a service, but not
/// when it creates a network.
///
/// `before` lists the networks that the service was already on. They are skipped, because checking
/// a network scans all nodes' routes.
#[must_use]
pub fn of_service(store: &Store, service: &Service, before: &[NetworkId]) -> Vec<String> {
    let new = service.spec.networks.iter().filter(|it| !before.contains(&it.network));
    let joined = new.filter_map(|it| store.networks.get(&it.network));
    let chosen = joined.filter(|network| {
        network.spec.subnet.is_some() || network.spec.ipv6.is_some_and(|it| it.subnet.is_some())
    });
    chosen.filter_map(|network| of_network(store, network)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Bench, network, service};

    #[test]
    fn only_newly_joined_networks_are_checked() {
        let mut bench = Bench::with_nodes(1);
        let old = bench.create_network(1, network("old", Some("192.0.2.0/25")));
        let new = bench.create_network(2, network("new", Some("192.0.2.128/25")));
        let web = bench.create_service(1, service("web", 0, &[old, new]));
        let warnings = of_service(&bench.store, &bench.store.services[&web], &[old]);
        assert!(warnings.len() == 1 && warnings[0].contains("of network new"), "{warnings:?}");
    }
}
