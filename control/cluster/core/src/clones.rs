//! Finds nodes that run twice, because a machine was cloned together with its state directory.
//!
//! Both machines have the node's id and key. But each daemon picks a random number at startup, and
//! includes it in its reports. A restart changes the number once. If an earlier number reappears,
//! two daemons are running.

use std::{collections::BTreeMap, time::Duration};

use mesh_types::NodeId;

/// How long a node counts as cloned after two daemons were last seen to alternate in reporting
/// under its id.
///
/// The time is long because clones that share an IP address alternate slowly. Only one is reachable
/// at a time, until the neighbours' ARP caches switch to the other.
const HOLD_TIME: Duration = Duration::from_secs(60);

/// Detects cloned nodes: two daemons that report to this manager under the same node id.
///
/// Managers need not compare what they see. A node's id determines the order in which it tries the
/// managers, so both clones report to the same manager.
#[derive(Debug, Default)]
pub struct CloneDetector(BTreeMap<NodeId, Daemons>);

#[derive(Debug)]
struct Daemons {
    latest: u64,
    previous: Option<u64>,
    /// When the `previous` daemon last reported again, after another daemon had reported under the
    /// same node id. A restart cannot cause that, so it shows that two daemons are running.
    reappeared_at: Option<Duration>,
}

impl CloneDetector {
    /// Records a report from `node`. `daemon` is the random number that the reporting daemon picked
    /// at startup.
    pub fn reported(&mut self, node: NodeId, daemon: u64, now: Duration) {
        let first = Daemons { latest: daemon, previous: None, reappeared_at: None };
        let known = self.0.entry(node).or_insert(first);
        if known.latest != daemon {
            if known.previous == Some(daemon) {
                known.reappeared_at = Some(now);
            }
            known.previous = Some(std::mem::replace(&mut known.latest, daemon));
        }
    }

    /// Whether two daemons have recently reported as this node.
    #[must_use]
    pub fn is_copied(&self, node: NodeId, now: Duration) -> bool {
        let reappeared_at = self.0.get(&node).and_then(|known| known.reappeared_at);
        reappeared_at.is_some_and(|at| now.saturating_sub(at) < HOLD_TIME)
    }

    /// Forgets the nodes that were removed from the cluster. `nodes` is the cluster's current size.
    /// To save time, the scan is skipped unless the detector has more entries than that.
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
    fn a_reappearing_daemon_is_a_clone_but_a_restart_is_not() {
        let (mut detector, node, now) = (CloneDetector::default(), NodeId::from_bits(1), HOLD_TIME);
        for daemon in [1, 1, 2, 2, 3] {
            detector.reported(node, daemon, now);
            assert!(!detector.is_copied(node, now));
        }
        detector.reported(node, 2, now);
        assert!(detector.is_copied(node, now));
        detector.reported(node, 2, now + HOLD_TIME);
        assert!(!detector.is_copied(node, now + HOLD_TIME), "the copy is gone");
    }
}
