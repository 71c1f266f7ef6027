//! The leader's warnings about managers that answer, but do not follow its log. Such a manager
//! helps no write, so [`mesh_control::warnings::stalled_managers`] reads these warnings to show it
//! as unreachable on every manager.

use mesh_control::{model::Node, store::Store, warnings::Kind};
use mesh_types::NodeNumber;

use super::{finding::Finding, sources::Sources};

/// For how many polls a manager that is behind may store no further entry.
const STALLED_POLLS: u64 = 10;

pub(super) fn poll(sources: &Sources<'_>) -> Vec<Finding> {
    let Some(manager) = (sources.manager)() else { return Vec::new() };
    let reachable = manager.raft.leadership().borrow().reachable.clone();
    let (progress, reverted) = (manager.raft.progress(), manager.raft.reverted());
    let finding = |store: &Store, voter: NodeNumber, stored: u64| {
        let is_reverted = reverted.contains(&voter);
        let is_behind = reachable.contains(&voter) && stored < progress.last;
        if !is_reverted && !is_behind {
            return None;
        }
        let node: &Node = store.nodes.values().find(|node| node.voter() == voter)?;
        let name = node.name();
        let finding = if is_reverted {
            let text = format!(
                "manager {name} has lost part of its log, as after a restore from a snapshot, and \
                 helps no write; if it does not join again by itself, demote and promote it"
            );
            Finding::new(Kind::Store, 3, "reverted", &text)
        } else {
            let text = format!(
                "manager {name} is {} log entries behind and stores no more, so it helps no \
                 write; check its disk and its link",
                progress.last - stored
            );
            // With the index as its detail, any progress makes this a new finding.
            Finding::new(Kind::Store, STALLED_POLLS, stored, &text)
        };
        Some(finding.with_peer(node.id).until_restart())
    };
    manager.raft.read(|store| {
        progress.others.iter().filter_map(|(voter, it)| finding(store, *voter, *it)).collect()
    })
}
