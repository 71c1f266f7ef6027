//! Warnings about two nodes with the same address. Packets for that address may reach either
//! machine, which triggers other warnings too, such as for unreachable peers. Those would mislead,
//! and are not shown.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::NodeId;

use super::{
    has_status_problem,
    text::removal_command,
    warning::{Kind, Warning},
};
use crate::{model::Node, store::Store};

/// One warning for each pair of running nodes with the same address, and for each node whose
/// identity is in use on two machines.
#[must_use]
pub fn all(store: &Store) -> Vec<Warning> {
    // `running_conflict` searches all nodes, so call it only for suspects. A healthy status does
    // not clear a node: two machines with one address can both stay ready if they talk to different
    // managers. `owners` catches those, by remembering the first node seen with each address.
    let mut owners = BTreeMap::new();
    let suspect = |node: &&Node| {
        let is_taken = |ip| *owners.entry(ip).or_insert(node.id) != node.id;
        has_status_problem(node)
            || node.description.conflict.is_some()
            || node.own_addresses().any(is_taken)
    };
    let pairs = store.nodes.values().filter(suspect).filter_map(|node| {
        let (other, address) = store.running_conflict(node)?;
        let mut pair = [node, other].map(|it| (it.name(), it.id));
        pair.sort_unstable();
        Some((pair, address))
    });
    let pairs: BTreeSet<_> = pairs.collect();
    let is_copied = |node: &&Node| node.description.copied && !node.status.has_left();
    let copied = store.nodes.values().filter(is_copied).map(copied);
    pairs.into_iter().map(|(pair, address)| warning(pair, address)).chain(copied).collect()
}

/// The warning about a node whose machine was cloned.
fn copied(node: &Node) -> Warning {
    let text = format!(
        "two machines run as node {}, and claim its address {}: one is a clone with the other's \
         state directory. On the clone stop meshd, empty that directory, make sure that it has its \
         own address, reboot, and join it as a new node. Do not run `swarm leave` there: the \
         original would leave too",
        node.name(),
        node.address.ip()
    );
    let nodes = vec![(node.id, node.name().to_owned())];
    Warning { nodes, ..Warning::new(Kind::AddressConflict, &text) }
}

fn warning(pair: [(&str, NodeId); 2], address: IpAddr) -> Warning {
    let [(one, _), (other, _)] = pair;
    let text = format!(
        "nodes {one} and {other} have the same address {address}, so its packets reach either \
         machine; remove the address from one of them: a worker then moves to its new address"
    );
    let nodes = pair.map(|(name, id)| (id, name.to_owned())).into();
    Warning { nodes, ..Warning::new(Kind::AddressConflict, &text) }
}

/// The remedy for a node that is down while a live node has its address. The text covers two cases
/// that the managers cannot tell apart: the same machine has joined again, or two machines share
/// the address and only one sends heartbeats.
#[must_use]
pub fn superseded(store: &Store, node: &Node) -> Option<String> {
    let (other, address) = store.conflicting_node(node)?;
    (node.is_down() && !other.is_down()).then(|| {
        format!(
            "; node {} has the same address {address}. If that is the same machine, {} removes \
             this node; otherwise give one of them another address",
            other.name(),
            removal_command(store, node)
        )
    })
}
