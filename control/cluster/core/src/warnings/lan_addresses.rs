//! Warns when nodes have given one address of a LAN to several containers. A `macvlan` or `ipvlan`
//! network belongs to one node, which knows nothing of the others' leases.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    text::{listed, named_nodes},
    warning::{Kind, Warning},
};
use crate::model::Node;

/// A node that has given out an address, and on which VLAN.
type Lease<'a> = (&'a Node, Option<u16>);

/// One warning for each set of nodes that have addresses in common.
pub(super) fn all(nodes: &[&Node]) -> Vec<Warning> {
    let mut by_address: BTreeMap<IpAddr, Vec<Lease<'_>>> = BTreeMap::new();
    // A node that is down cannot withdraw its report, and its container may have been moved.
    for &node in nodes.iter().filter(|node| !node.is_down()) {
        for (address, vlan) in &node.description.lan_addresses {
            by_address.entry(*address).or_default().push((node, *vlan));
        }
    }

    let mut by_nodes: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (address, leases) in &by_address {
        let rivals = leases.iter().filter(|one| leases.iter().any(|other| collide(**one, *other)));
        let rivals = BTreeSet::from_iter(rivals.map(|(node, _)| (node.name(), node.id)));
        if !rivals.is_empty() {
            by_nodes.entry(rivals).or_default().push(address.to_string());
        }
    }

    let mut warnings = Vec::new();
    for (rivals, addresses) in by_nodes {
        let text = format!(
            "{} have each given {} to a container on a macvlan or ipvlan network, so on one LAN \
             its packets reach either; give each node's network an --ip-range of its own, or each \
             container another --ip",
            named_nodes(&Vec::from_iter(rivals.iter().map(|(name, _)| *name))),
            listed(&Vec::from_iter(addresses.iter().map(String::as_str)))
        );
        let nodes = rivals.into_iter().map(|(name, id)| (id, name.to_owned())).collect();
        warnings.push(Warning { nodes, ..Warning::new(Kind::LanAddress, &text) });
    }
    warnings
}

/// Whether two leases seem to be on one LAN. Separate sites and VLANs often use the same subnet.
fn collide((one, vlan): Lease<'_>, (other, other_vlan): Lease<'_>) -> bool {
    if one.id == other.id || vlan.zip(other_vlan).is_some_and(|(own, theirs)| own != theirs) {
        return false;
    }

    // A route to the other node proves nothing, since it may lead through a VPN.
    let share_a_nat = one.vtep == other.vtep;
    one.description.lan_subnets.iter().any(|subnet| {
        let has_both = subnet.contains(one.vtep) && subnet.contains(other.vtep);
        other.description.lan_subnets.contains(subnet) && (share_a_nat || has_both)
    })
}

#[cfg(test)]
mod tests {
    use crate::{fixtures::Bench, model::NodeState};

    fn lease(bench: &mut Bench, node: u8, subnet: &str, host: u8, vlan: Option<u16>) {
        bench.describe(node, |description| {
            description.host_routes = ["192.0.0.0/16".parse().unwrap()].into();
            description.lan_subnets = vec![subnet.parse().unwrap()];
            description.lan_addresses = [([192, 168, 1, host].into(), vlan)].into();
        });
    }

    #[test]
    fn only_the_same_address_on_the_same_lan_is_named() {
        let warns = |bench: &Bench| bench.warnings().contains("n1, n2 have each given 192.168.1.9");
        let mut bench = Bench::with_current_nodes(2);
        lease(&mut bench, 1, "192.0.2.0/24", 9, Some(10));

        for (subnet, host, vlan, expected) in [
            ("192.0.2.0/24", 8, Some(10), false),
            ("192.0.2.0/24", 9, Some(20), false),
            ("192.0.2.2/31", 9, Some(10), false),
            ("192.0.2.0/24", 9, Some(10), true),
            ("192.0.2.0/24", 9, None, true),
        ] {
            lease(&mut bench, 2, subnet, host, vlan);
            assert_eq!(warns(&bench), expected, "{subnet} {host} {vlan:?}");
        }

        bench.node_state(2, NodeState::Down);
        assert!(!warns(&bench));
    }
}
