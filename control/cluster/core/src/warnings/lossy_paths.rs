//! Both ends of a lossy path warn about it. This module keeps only one of the two warnings.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::NodeId;

use super::warning::{Kind, NodeWarning};

/// Keeps one packet loss warning for each path.
///
/// Both ends of a lossy path report it, and each blames the other. The report that is kept blames
/// the end that has more lossy paths. So if one node has a bad connection, all remaining reports
/// name that node, and are shown as one line.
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
