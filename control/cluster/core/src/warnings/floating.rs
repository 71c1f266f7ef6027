//! Warns of floating addresses that are not held by exactly one node, or that cannot move, and of
//! routed ones that no node announces.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_types::{
    floating::{ADDRESS_LABEL, parse_addresses},
    spec::ServiceMode,
};

use super::{Kind, Warning, text::listed};
use crate::{
    model::{Node, Service},
    store::Store,
};

/// How long after a change of the service the nodes may take to claim its addresses and report.
pub(super) const CLAIM_MS: u64 = 10_000;
const MANUAL: &str = "See /usr/share/doc/mesh/docs/addresses.md#when-it-does-not-answer";
const ROUTED_MANUAL: &str = "See /usr/share/doc/mesh/docs/bgp.md#which-nodes-announce-it";

/// One sentence for each problem with the service's floating addresses.
pub(super) fn of(store: &Store, service: &Service, now_ms: u64) -> Vec<String> {
    if service.floating.is_empty() {
        return Vec::new();
    }

    let label = service.spec.labels.get(ADDRESS_LABEL);
    if label.is_some_and(|it| parse_addresses(it).as_ref() != Ok(&service.floating)) {
        return vec![format!(
            "its label {ADDRESS_LABEL} is ignored, since a rollback could not restore it; remove \
             the label, and set it again if it should apply"
        )];
    }
    let is_due = now_ms.abs_diff(service.meta.updated_ms) >= CLAIM_MS;

    let routed = store.routed_among(&service.floating);
    let mut found = Vec::new();
    for &address in &service.floating {
        if !routed.contains(&address) {
            found.extend(problem(store, address, is_due));
        } else if is_due {
            found.extend(routed_problem(store, service, address));
        }
    }
    found
}

/// Names the addresses that a node keeps while its daemon is silent, even after their lease.
pub(super) fn of_silent_node(store: &Store, node: &Node) -> Vec<Warning> {
    if node.is_reporting() {
        return Vec::new();
    }

    let is_kept = |address: &&IpAddr| store.address_keepers(**address).any(|it| it.id == node.id);
    let assigned = node.description.held_addresses.union(&node.description.lingering_addresses);
    let kept = BTreeSet::from_iter(assigned.filter(is_kept).copied());
    let routed = store.routed_among(&kept);
    let floating = &kept - &routed;

    let mut warnings = Vec::new();
    warnings.extend(still_has(node, "floating", &floating, MANUAL));
    warnings.extend(still_has(node, "routed", &routed, ROUTED_MANUAL));
    warnings
}

fn still_has(node: &Node, kind: &str, kept: &BTreeSet<IpAddr>, manual: &str) -> Option<Warning> {
    if kept.is_empty() {
        return None;
    }

    let name = node.name();
    let kept = Vec::from_iter(kept.iter().map(IpAddr::to_string));
    let kept = listed(&kept);
    let text = format!(
        "node {name} still has {kind} address {kept} by its last report, and follows no change \
         of services or tasks while its daemon is silent; start or reconnect meshd there, or \
         switch that machine off and remove the node. {manual}"
    );
    let nodes = vec![(node.id, name.to_owned())];
    Some(Warning { nodes, ..Warning::new(Kind::FloatingAddress, &text) })
}

fn routed_problem(store: &Store, service: &Service, address: IpAddr) -> Option<String> {
    let holders = Vec::from_iter(store.address_holders(address));
    let with_ipvs = holders.iter().filter(|node| node.description.ipvs_netns.is_some());
    let with_ipvs = Vec::from_iter(with_ipvs.map(|node| node.name()));

    let is_idle = service.spec.mode == ServiceMode::Replicated { replicas: 0 };
    let problem = if holders.is_empty() && !is_idle {
        format!(
            "no node announces its routed address {address}; a node must reach a task, must not \
             be drained, and its publish_on must allow the address"
        )
    } else if address.is_ipv4() && (1..holders.len()).contains(&with_ipvs.len()) {
        format!(
            "only some nodes with its routed address {address} use IPVS ({}), so connections \
             break when the router moves them; give all of them the same balancer",
            listed(&with_ipvs)
        )
    } else {
        return None;
    };
    Some(format!("{problem}. {ROUTED_MANUAL}"))
}

pub(super) fn problem(store: &Store, address: IpAddr, is_due: bool) -> Option<String> {
    let holders: Vec<&str> = store.address_holders(address).map(Node::name).collect();
    let mut reporting = store.nodes.values().filter(|node| !node.is_down());
    let foreign = reporting.find_map(|node| node.description.foreign_addresses.get(&address));

    let silent = store.nodes.values().filter(|node| !node.is_reporting());
    let silent = silent.filter(|node| node.description.eligible_addresses.contains_key(&address));
    let silent = Vec::from_iter(silent.map(Node::name));

    let problem = match (&holders[..], foreign) {
        ([], Some(mac)) if !silent.is_empty() => format!(
            "the host with MAC {mac} has its address {address}; if that is a node that is down \
             ({}), start or reconnect meshd there, or else remove the address from that host",
            listed(&silent)
        ),
        ([], None) if is_due && !silent.is_empty() => format!(
            "no connected node holds its address {address}, but a node that is down may ({}); \
             start or reconnect meshd there",
            listed(&silent)
        ),
        ([], Some(mac)) => format!(
            "another host has its address {address} (MAC {mac}), so no node claims it; remove it \
             there, or choose another"
        ),
        ([], None) if is_due => format!(
            "no node holds its address {address}; a node needs an Ethernet link with an address \
             in that subnet, which its publish_on does not exclude, and a path to a task"
        ),
        ([] | [_], _) => return None,
        (several, _) => format!(
            "{} each hold its address {address}; if that lasts, their link does not carry \
             broadcasts between them",
            listed(several)
        ),
    };
    Some(format!("{problem}. {MANUAL}"))
}
