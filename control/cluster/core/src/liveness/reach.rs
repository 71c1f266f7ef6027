//! Whose data path most nodes get no answer from, while they reach one another: that node is cut
//! off, whatever its daemon says. Pure: what nodes say of each other comes in, a verdict goes out.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::NodeId;

/// From whose data paths a node gets no answer, by who says so. Who misses nobody is not in it.
pub(super) type Missed = BTreeMap<NodeId, BTreeSet<NodeId>>;

/// What follows from that.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Verdict {
    /// Most others miss these.
    pub(super) missed: BTreeSet<NodeId>,
    /// That is so of most nodes: nobody can tell which of them are at fault.
    pub(super) most: bool,
}

/// `heard`: nodes whose daemons are heard, and have said whom they miss. The word of others is old.
pub(super) fn judge(heard: &BTreeSet<NodeId>, missed: &Missed) -> Verdict {
    let mut accusers: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (by, peers) in missed.iter().filter(|(by, _)| heard.contains(by)) {
        for peer in peers.iter().filter(|peer| *peer != by) {
            *accusers.entry(*peer).or_default() += 1;
        }
    }
    let by_most = |(peer, count): &(NodeId, usize)| {
        let others = heard.len() - usize::from(heard.contains(peer));
        count * 2 > others
    };
    let missed: BTreeSet<_> = accusers.into_iter().filter(by_most).map(|(peer, _)| peer).collect();
    let well = heard.difference(&missed).count();
    Verdict { most: well * 2 <= heard.len() && !missed.is_empty(), missed }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: impl IntoIterator<Item = u128>) -> BTreeSet<NodeId> {
        nodes.into_iter().map(NodeId::from_bits).collect()
    }

    /// Of nodes 1 to `count`, that pass packets only within these groups.
    fn split(count: u128, groups: &[&[u128]]) -> Verdict {
        let missed = (1..=count).map(|by| {
            let with = groups.iter().find(|group| group.contains(&by)).unwrap();
            (NodeId::from_bits(by), set((1..=count).filter(|peer| !with.contains(peer))))
        });
        judge(&set(1..=count), &missed.collect())
    }

    #[test]
    fn the_few_are_missed_and_the_many_are_not() {
        let missed = |nodes: &[u128]| Verdict { missed: set(nodes.to_vec()), most: false };
        assert_eq!(split(3, &[&[1, 2, 3]]), missed(&[]));
        assert_eq!(split(3, &[&[1, 2], &[3]]), missed(&[3]));
        assert_eq!(split(5, &[&[1, 2, 3], &[4, 5]]), missed(&[4, 5]));
        assert_eq!(split(5, &[&[1, 2, 3], &[4], &[5]]), missed(&[4, 5]));
    }

    #[test]
    fn where_most_are_missed_nobody_is_to_blame() {
        for groups in [&[&[1, 2][..], &[3, 4]][..], &[&[1, 2], &[3], &[4]]] {
            assert!(split(4, groups).most, "{groups:?}");
        }
        assert!(split(2, &[&[1], &[2]]).most);
    }

    #[test]
    fn a_pair_that_does_not_reach_one_another_is_none_of_it() {
        let missed = Missed::from([
            (NodeId::from_bits(1), set([2])),
            (NodeId::from_bits(2), set([1])),
            // Of one that is not heard any more.
            (NodeId::from_bits(9), set([1, 2, 3])),
        ]);
        assert_eq!(judge(&set(1..=4), &missed), Verdict::default());
    }

    /// Its daemon died with it, and says nothing any more.
    #[test]
    fn one_that_is_not_heard_is_missed_by_those_that_are() {
        let missed = Missed::from([(NodeId::from_bits(1), set([2]))]);
        assert_eq!(judge(&set([1]), &missed), Verdict { missed: set([2]), most: false });
    }
}
