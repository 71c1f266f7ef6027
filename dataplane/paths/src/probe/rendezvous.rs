//! Who watches whom without a [ring](super::Ring), which needs every node's `shares_watching`: all
//! nodes watch all others, or in a large cluster those that rendezvous hashing chooses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_net_types::NodeNumber;

use super::ring::mix;

/// Determines how many *watchers* a node has: the nodes that monitor it by probing it every
/// round. All nodes of a cluster must use the same limits. A ring overrides them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// With up to this many peers, every node probes every other each round.
    pub peers: usize,
    /// In a larger cluster, only this many nodes probe a given node each round. They are its
    /// watchers.
    pub watchers: usize,
    /// If this many of the nodes that monitor a peer report it as silent, all other nodes start to
    /// probe it every round too.
    pub quorum: usize,
}

impl Limits {
    /// In clusters of more than 129 nodes, each node is monitored by 16 others. If three of them
    /// report it as silent, all nodes probe it. Three are enough, because wrong reports only cause
    /// extra probes.
    pub const DEFAULT: Self = Self { peers: 128, watchers: 16, quorum: 3 };

    /// Whether the cluster is too large for every node to probe every other each round.
    pub(super) fn is_sharded(&self, nodes: usize) -> bool {
        nodes > self.peers + 1
    }
}

/// The peers that node `own` is assigned to probe every round: all of them, or a subset in a
/// large cluster. Every node computes the same assignment, so each peer is monitored by enough
/// nodes.
pub(super) fn watched(
    own: NodeNumber,
    nodes: &BTreeMap<NodeNumber, IpAddr>,
    limits: &Limits,
) -> BTreeSet<NodeNumber> {
    let others = nodes.keys().copied().filter(|number| *number != own);
    if !limits.is_sharded(nodes.len()) {
        return others.collect();
    }
    // This agrees with `watchers`, but stops after a few dozen nodes for most peers.
    let is_watched = |peer: &NodeNumber| {
        let rank = |watcher: NodeNumber| (affinity(watcher, *peer), watcher);
        let better = nodes.keys().filter(|other| *other != peer && rank(**other) < rank(own));
        better.take(limits.watchers).count() < limits.watchers
    };
    others.filter(|peer| nodes.contains_key(&own) && is_watched(peer)).collect()
}

/// The nodes that are assigned to probe `peer` every round, in a large cluster.
pub(super) fn watchers(
    peer: NodeNumber,
    nodes: &BTreeMap<NodeNumber, IpAddr>,
    limits: &Limits,
) -> BTreeSet<NodeNumber> {
    let others = nodes.keys().filter(|other| **other != peer);
    let mut others: Vec<_> = others.map(|other| (affinity(*other, peer), *other)).collect();
    if limits.watchers < others.len() {
        others.select_nth_unstable(limits.watchers);
        others.truncate(limits.watchers);
    }
    others.into_iter().map(|(_, other)| other).collect()
}

/// The rendezvous hash that decides which nodes monitor `peer`: the lowest values win.
pub(super) fn affinity(watcher: NodeNumber, peer: NodeNumber) -> u64 {
    mix(watcher.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ peer.get().rotate_left(32))
}
