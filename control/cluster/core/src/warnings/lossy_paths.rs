//! Reduces the warnings about packet loss between two nodes to one, although both nodes report the
//! loss.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::NodeId;

use super::{Kind, NodeWarning};

/// Both ends of a lossy path report it, and each blames its peer. This keeps only the report that
/// blames the node with more lossy paths. If one node has a bad link, the remaining reports all
/// name that node, and merge into one line.
pub(super) fn deduplicate(reports: &mut Vec<(NodeWarning, NodeId, &str)>) {
    let path = |(warning, node, _): &(NodeWarning, NodeId, &str)| {
        Some((*node, warning.peer.filter(|_| warning.kind == Kind::PathLoss.name())?))
    };
    let paths: BTreeSet<_> = reports.iter().filter_map(path).collect();
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in paths.iter().flat_map(|(node, peer)| [*node, *peer]) {
        *counts.entry(node).or_default() += 1;
    }
    let rank = |node: NodeId| (counts.get(&node), node);
    reports.retain(|report| {
        path(report)
            .is_none_or(|(node, peer)| !paths.contains(&(peer, node)) || rank(peer) > rank(node))
    });
}
