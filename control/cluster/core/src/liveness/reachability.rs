//! Finds the nodes that are cut off, as a pure function of the nodes' reports.
//!
//! A node is cut off if most other nodes reach one another but get no answer from its data path.
//! Whether its daemon is running does not matter.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::NodeId;

/// For each reporting node, the peers whose data paths do not answer it. A node that reaches all
/// peers has no entry.
pub(super) type Missed = BTreeMap<NodeId, BTreeSet<NodeId>>;

/// The conclusion from all reports.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Verdict {
    /// The nodes that most other nodes cannot reach.
    pub(super) missed: BTreeSet<NodeId>,
    /// At least half of the reporting nodes are unreachable, so the faulty nodes cannot be
    /// identified.
    pub(super) is_outage: bool,
}

/// Finds the nodes that most other nodes cannot reach. Only reports from `live` nodes, those with
/// recent heartbeats, count. Other reports are stale.
pub(super) fn evaluate(live: &BTreeSet<NodeId>, missed: &Missed) -> Verdict {
    let mut accusers: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (reporter, peers) in missed.iter().filter(|(reporter, _)| live.contains(reporter)) {
        for peer in peers.iter().filter(|peer| *peer != reporter) {
            *accusers.entry(*peer).or_default() += 1;
        }
    }
    let has_majority = |(peer, count): &(NodeId, usize)| {
        let others = live.len() - usize::from(live.contains(peer));
        count * 2 > others
    };
    let missed: BTreeSet<_> =
        accusers.into_iter().filter(has_majority).map(|(peer, _)| peer).collect();
    let healthy = live.difference(&missed).count();
    Verdict { is_outage: healthy * 2 <= live.len() && !missed.is_empty(), missed }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: impl IntoIterator<Item = u128>) -> BTreeSet<NodeId> {
        nodes.into_iter().map(NodeId::from_bits).collect()
    }

    /// Evaluates a network partition: nodes 1 to `count` are split into `groups`, and each node
    /// reaches only its own group.
    fn split(count: u128, groups: &[&[u128]]) -> Verdict {
        let missed = (1..=count).map(|reporter| {
            let reachable = groups.iter().find(|group| group.contains(&reporter)).unwrap();
            (NodeId::from_bits(reporter), set((1..=count).filter(|peer| !reachable.contains(peer))))
        });
        evaluate(&set(1..=count), &missed.collect())
    }

    #[test]
    fn the_minority_of_a_partition_is_unreachable() {
        let missed = |nodes: &[u128]| Verdict { missed: set(nodes.to_vec()), is_outage: false };
        assert_eq!(split(3, &[&[1, 2, 3]]), missed(&[]));
        assert_eq!(split(3, &[&[1, 2], &[3]]), missed(&[3]));
        assert_eq!(split(5, &[&[1, 2, 3], &[4, 5]]), missed(&[4, 5]));
        assert_eq!(split(5, &[&[1, 2, 3], &[4], &[5]]), missed(&[4, 5]));
    }

    #[test]
    fn no_node_is_blamed_if_most_are_unreachable() {
        for groups in [&[&[1, 2][..], &[3, 4]][..], &[&[1, 2], &[3], &[4]]] {
            assert!(split(4, groups).is_outage, "{groups:?}");
        }
        assert!(split(2, &[&[1], &[2]]).is_outage);
    }

    #[test]
    fn one_broken_path_cuts_off_no_node() {
        let missed = Missed::from([
            (NodeId::from_bits(1), set([2])),
            (NodeId::from_bits(2), set([1])),
            // Node 9 has no recent heartbeats, so its report is stale and must be ignored.
            (NodeId::from_bits(9), set([1, 2, 3])),
        ]);
        assert_eq!(evaluate(&set(1..=4), &missed), Verdict::default());
    }

    /// A node's daemon dies along with its data path, so it reports nothing. The other nodes'
    /// reports must be enough to find it unreachable.
    #[test]
    fn a_silent_node_is_unreachable_by_the_reports_of_live_nodes() {
        let missed = Missed::from([(NodeId::from_bits(1), set([2]))]);
        assert_eq!(evaluate(&set([1]), &missed), Verdict { missed: set([2]), is_outage: false });
    }
}
