//! Finds the nodes that are cut off, as a pure function of the nodes' reports.
//!
//! A node is cut off if most other nodes reach one another but get no answer from its data path.
//! Whether its daemon is running does not matter.
//!
//! Every node probes a peer that its watchers report, so each has an opinion. But a report has room
//! for [`MISSED_MAX`] peers. A full one covers the ids that follow its sender's, up to the last
//! that it names, and counts neither for nor against the others.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::NodeId;

/// For each reporting node, the peers whose data paths do not answer it. A node that reaches all
/// peers has no entry.
pub(super) type Missed = BTreeMap<NodeId, BTreeSet<NodeId>>;

/// The most peers in each list of a report.
const MISSED_MAX: usize = 128;

/// Cuts a list of the peers that do not answer `reporter` to the size of a report.
#[must_use]
pub fn for_report(reporter: NodeId, mut peers: Vec<NodeId>) -> Vec<NodeId> {
    if peers.len() > MISSED_MAX {
        peers.sort_unstable_by_key(|peer| place(reporter, *peer));
        peers.truncate(MISSED_MAX);
    }
    peers
}

/// Orders ids in a circle that begins at the reporter's.
fn place(reporter: NodeId, peer: NodeId) -> (bool, NodeId) {
    (peer < reporter, peer)
}

/// For each node with a full report, the last id that the report covers.
#[derive(Debug, Default)]
pub(super) struct Coverage(BTreeMap<NodeId, NodeId>);

impl Coverage {
    /// What all of these lists cover.
    pub(super) fn of(lists: &[&Missed]) -> Self {
        let mut ends = BTreeMap::new();
        for (reporter, peers) in lists.iter().copied().flatten() {
            if peers.len() == MISSED_MAX
                && let Some(last) = peers.range(..*reporter).next_back().or(peers.last())
            {
                let end = ends.entry(*reporter).or_insert(*last);
                *end = std::cmp::min_by_key(*end, *last, |peer| place(*reporter, *peer));
            }
        }
        Self(ends)
    }

    pub(super) fn includes(&self, reporter: NodeId, peer: NodeId) -> bool {
        self.0.get(&reporter).is_none_or(|end| place(reporter, peer) <= place(reporter, *end))
    }

    /// Returns a function that counts the `live` nodes whose reports do not cover a peer.
    fn abstentions(&self, live: &BTreeSet<NodeId>) -> impl Fn(NodeId) -> usize + use<> {
        // Each report leaves a gap from its end to its sender. Some gaps pass the highest id.
        let gaps = self.0.iter().filter(|(reporter, _)| live.contains(reporter));
        let wrapping = gaps.clone().filter(|(reporter, end)| end >= reporter).count();
        let closings = Vec::from_iter(gaps.clone().map(|(reporter, _)| *reporter));
        let mut openings = Vec::from_iter(gaps.map(|(_, end)| *end));
        openings.sort_unstable();

        move |peer| {
            let opened = wrapping + openings.partition_point(|at| *at < peer);
            opened - closings.partition_point(|at| *at <= peer)
        }
    }
}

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
pub(super) fn evaluate(live: &BTreeSet<NodeId>, missed: &Missed, coverage: &Coverage) -> Verdict {
    let mut accusers: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (reporter, peers) in missed.iter().filter(|(reporter, _)| live.contains(reporter)) {
        for peer in
            peers.iter().filter(|peer| *peer != reporter && coverage.includes(*reporter, **peer))
        {
            *accusers.entry(*peer).or_default() += 1;
        }
    }

    let abstentions = coverage.abstentions(live);
    let mut missed = BTreeSet::new();
    let mut narrow = 0;
    for (peer, count) in accusers {
        let others = live.len() - usize::from(live.contains(&peer));
        let voters = others.saturating_sub(abstentions(peer));
        if count * 2 > voters {
            missed.insert(peer);
            narrow += usize::from(count * 2 <= others && count * 3 <= voters * 2);
        }
    }

    // Between two large halves, chance decides which of them has more votes on a node.
    let is_even = narrow > MISSED_MAX / 4;
    let healthy = live.difference(&missed).count();
    Verdict { is_outage: is_even || healthy * 2 <= live.len() && !missed.is_empty(), missed }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: impl IntoIterator<Item = u128>) -> BTreeSet<NodeId> {
        nodes.into_iter().map(NodeId::from_bits).collect()
    }

    fn verdict(live: &BTreeSet<NodeId>, missed: &Missed) -> Verdict {
        evaluate(live, missed, &Coverage::of(&[missed]))
    }

    /// Evaluates a network partition: nodes 1 to `count` are split into `groups`, and each node
    /// reaches only its own group.
    fn split(count: u128, groups: &[&[u128]]) -> Verdict {
        let missed = (1..=count).map(|reporter| {
            let reachable = groups.iter().find(|group| group.contains(&reporter)).unwrap();
            (NodeId::from_bits(reporter), set((1..=count).filter(|peer| !reachable.contains(peer))))
        });
        let cut = |(reporter, peers): (NodeId, BTreeSet<NodeId>)| {
            let peers = for_report(reporter, Vec::from_iter(peers));
            assert!(peers.len() <= MISSED_MAX);
            (reporter, BTreeSet::from_iter(peers))
        };
        verdict(&set(1..=count), &missed.map(cut).collect())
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
    fn full_reports_find_a_large_minority_and_blame_neither_half() {
        let parts = |percent| -> (Vec<u128>, Vec<u128>) {
            (1..=500).partition(|node: &u128| node.pow(3) % 1009 % 100 < percent)
        };

        let (few, most) = parts(33);
        assert_eq!(split(500, &[&few, &most]), Verdict { missed: set(few), is_outage: false });

        let (one, other) = parts(50);
        assert!(split(500, &[&one, &other]).is_outage);
    }

    #[test]
    fn one_broken_path_cuts_off_no_node() {
        let missed = Missed::from([
            (NodeId::from_bits(1), set([2])),
            (NodeId::from_bits(2), set([1])),
            // Node 9 has no recent heartbeats, so its report is stale and must be ignored.
            (NodeId::from_bits(9), set([1, 2, 3])),
        ]);
        assert_eq!(verdict(&set(1..=4), &missed), Verdict::default());
    }

    /// A node's daemon dies along with its data path, so it reports nothing. The other nodes'
    /// reports must be enough to find it unreachable.
    #[test]
    fn a_silent_node_is_unreachable_by_the_reports_of_live_nodes() {
        let missed = Missed::from([(NodeId::from_bits(1), set([2]))]);
        assert_eq!(verdict(&set([1]), &missed), Verdict { missed: set([2]), is_outage: false });
    }
}
