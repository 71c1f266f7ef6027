//! Finds nodes that run twice, because a machine was cloned together with its state directory.
//!
//! Both machines have the node's id and key. But each start of a daemon draws a random number, and
//! its reports carry that. A restart changes the number once. A number that comes back proves that
//! two daemons run.

use std::{collections::BTreeMap, time::Duration};

use mesh_types::NodeId;

/// How long a node counts as copied after an earlier daemon's number reappears. Two machines with
/// one address take turns only as fast as their neighbours' ARP caches change.
const HOLD: Duration = Duration::from_secs(60);

/// The daemons that have reported to one manager. Copies choose the same manager, since the order
/// in which a node tries the managers follows from its id.
#[derive(Debug, Default)]
pub struct Copies(BTreeMap<NodeId, Daemons>);

#[derive(Debug)]
struct Daemons {
    latest: u64,
    previous: Option<u64>,
    /// When the previous daemon last came back.
    returned: Option<Duration>,
}

impl Copies {
    /// Records a report of a node's daemon.
    pub fn reported(&mut self, node: NodeId, daemon: u64, now: Duration) {
        let first = Daemons { latest: daemon, previous: None, returned: None };
        let known = self.0.entry(node).or_insert(first);
        if known.latest != daemon {
            if known.previous == Some(daemon) {
                known.returned = Some(now);
            }
            known.previous = Some(std::mem::replace(&mut known.latest, daemon));
        }
    }

    /// Whether two daemons have lately reported as this node.
    #[must_use]
    pub fn is_copied(&self, node: NodeId, now: Duration) -> bool {
        let returned = self.0.get(&node).and_then(|known| known.returned);
        returned.is_some_and(|at| now.saturating_sub(at) < HOLD)
    }

    /// Forgets the nodes that were removed, once there are more entries than `nodes`.
    pub fn prune(&mut self, nodes: usize, exists: impl Fn(&NodeId) -> bool) {
        if self.0.len() > nodes {
            self.0.retain(|node, _| exists(node));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_no_copy_but_a_daemon_that_returns_is() {
        let (mut copies, node, now) = (Copies::default(), NodeId::from_bits(1), HOLD);
        for daemon in [1, 1, 2, 2, 3] {
            copies.reported(node, daemon, now);
            assert!(!copies.is_copied(node, now));
        }
        copies.reported(node, 2, now);
        assert!(copies.is_copied(node, now));
        copies.reported(node, 2, now + HOLD);
        assert!(!copies.is_copied(node, now + HOLD), "the copy is gone");
    }
}
