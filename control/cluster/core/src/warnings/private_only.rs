//! Detects nodes that are known only by a private address, in a cluster whose managers have public
//! addresses.
//!
//! This happens when a node joins at a manager's private address. The manager then sees the node's
//! private address, and can connect back to it. Two failures follow, and both look like a firewall
//! to the user:
//! - Nodes at other sites have no route to that address.
//! - Peers that are behind NAT on the same private network drop the node's unencrypted packets. The
//!   node sends to their public addresses, so its packets arrive from its own public address, which
//!   the peers do not know.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use mesh_types::NodeId;

use super::{
    text::named_nodes,
    warning::{Kind, NodeWarning, Warning},
};
use crate::{
    model::{Node, Role},
    store::Store,
};

/// Whether an address is of a private range (RFC 1918, RFC 4193).
#[must_use]
pub fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_private(),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// What to do about a node that is known only by a private address. `manager` is the public address
/// of a manager.
#[must_use]
pub fn remedy(manager: SocketAddr) -> String {
    format!("leave, and join again at {manager} or with --advertise-addr and its public address")
}

/// The nodes that are known only by a private address, each with the cause and its remedy.
#[derive(Debug, Default)]
pub struct PrivateOnly(BTreeMap<NodeId, String>);

impl PrivateOnly {
    /// Finds the nodes that are known only by a private address. There are none unless a manager is
    /// behind NAT.
    #[must_use]
    pub fn of(store: &Store) -> Self {
        let nodes = || store.nodes.values().filter(|node| !node.status.has_left());
        let is_mapped = |node: &&Node| {
            node.spec.role == Role::Manager
                && node.description.nat.is_some()
                && !is_private(node.address.ip())
        };
        let Some(manager) = nodes().find(is_mapped) else { return Self::default() };
        let explain = |node: &Node| {
            let (name, address) = (node.name(), node.address.ip());
            let why = format!(
                "node {name} is known only by its private address {address}, which does not work \
                 with nodes behind NAT or outside its network; make it {}",
                remedy(manager.address)
            );
            (node.id, why)
        };
        let unmapped = nodes().filter(|node| node.description.nat.is_none());
        Self(unmapped.filter(|node| is_private(node.address.ip())).map(explain).collect())
    }

    /// If `node` is known only by a private address, returns a message that says why and how to fix
    /// it.
    #[must_use]
    pub fn why(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node).map(String::as_str)
    }

    /// Decides which node is at fault when two nodes cannot reach each other. If exactly one of
    /// them is known only by a private address, returns that node. If both are, their addresses do
    /// not explain the failure, so the result is `None`.
    #[must_use]
    pub fn blamed(&self, one: NodeId, other: NodeId) -> Option<NodeId> {
        match [one, other].map(|node| self.0.contains_key(&node)) {
            [true, false] => Some(one),
            [false, true] => Some(other),
            _ => None,
        }
    }

    /// Replaces "peer is unreachable" warnings with a warning about their cause, if the cause is a
    /// node that is known only by a private address.
    ///
    /// `reports` pairs each warning with the node that reported it. The explained warnings are
    /// removed from it. The result has one warning for each node at fault.
    pub(super) fn explain(
        &self,
        store: &Store,
        reports: &mut Vec<(NodeWarning, NodeId, &str)>,
    ) -> Vec<Warning> {
        let name = |id: NodeId| store.nodes.get(&id).map_or("", Node::name);
        let mut cut_off: BTreeMap<NodeId, BTreeSet<&str>> = BTreeMap::new();
        reports.retain(|(warning, node, _)| {
            let peer = warning.peer.filter(|_| warning.kind == Kind::PathSilent.name());
            let Some(peer) = peer else { return true };
            let Some(blamed) = self.blamed(*node, peer) else { return true };
            let other = if blamed == peer { *node } else { peer };
            cut_off.entry(blamed).or_default().insert(name(other));
            false
        });
        let warning = |(id, others): (NodeId, BTreeSet<&str>)| {
            let text = format!(
                "node {} and {} do not reach each other's tasks: {}",
                name(id),
                named_nodes(&Vec::from_iter(others)),
                self.why(id).unwrap_or_default()
            );
            let nodes = vec![(id, name(id).to_owned())];
            Warning { nodes, ..Warning::new(Kind::PathSilent, &text) }
        };
        cut_off.into_iter().map(warning).collect()
    }
}
