//! Who watches whom. The nodes stand on a ring, and each watches the next few.
//!
//! A node walks on past those that cannot watch in their turn. So every node has its watchers,
//! whichever others are dead, stopped or metered, and nodes need not agree on who those are.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

use mesh_net_types::NodeNumber;

/// The most peers that a node watches on one path, however few others can.
const WATCHED_MAX: usize = 32;

/// What the ring knows of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Whether the node pays for its traffic. It then watches, and is watched, only slowly.
    pub is_metered: bool,
    /// Whether its daemon runs, and can tell this node of a silent peer.
    pub is_running: bool,
}

/// How much one of the two data paths is watched. They go round the ring in opposite directions, so
/// a node has three different watchers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// The path of the ingress network, which all nodes share, has two watchers.
    Main,
    /// The other path has one.
    Second,
}

/// The nodes in the order of a hash, which parts those that joined together and may fail together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring {
    places: BTreeMap<u64, (NodeNumber, Member)>,
    running: usize,
}

impl Ring {
    /// Places these nodes, among which must be the one that watches.
    pub fn new(nodes: impl IntoIterator<Item = (NodeNumber, Member)>) -> Self {
        let places = BTreeMap::from_iter(nodes.into_iter().map(|node| (mix(node.0.get()), node)));
        let running = places.values().filter(|(_, member)| member.is_running).count();
        Self { places, running }
    }

    /// Whether this node hears enough of the others to rely on their reports.
    pub(super) fn carries_reports(&self) -> bool {
        self.running * 2 >= self.places.len()
    }

    pub(super) fn member(&self, node: NodeNumber) -> Option<Member> {
        self.places.get(&mix(node.get())).map(|(_, member)| *member)
    }

    /// The peers that the node `own` watches. A dead one is watched only by its neighbours, who
    /// tell the others when it is back.
    pub fn watched(
        &self,
        own: NodeNumber,
        duty: Duty,
        is_dead: impl Fn(NodeNumber) -> bool,
    ) -> Vec<NodeNumber> {
        let Some(this) = self.member(own) else { return Vec::new() };
        let place = mix(own.get());
        let others =
            self.places.range((Excluded(place), Unbounded)).chain(self.places.range(..place));
        let others = others.map(|(_, node)| *node);

        match duty {
            Duty::Main => walk(this, others, 2, is_dead),
            Duty::Second => walk(this, others.rev(), 1, is_dead),
        }
    }
}

/// Takes peers until those taken include so many `watchers` for the rest.
fn walk(
    this: Member,
    others: impl Iterator<Item = (NodeNumber, Member)>,
    watchers: usize,
    is_dead: impl Fn(NodeNumber) -> bool,
) -> Vec<NodeNumber> {
    let mut watched = Vec::new();
    let mut running = 0;
    let mut fast = 0;

    for (passed, (peer, member)) in others.enumerate() {
        let has_slow_watchers = running >= watchers;
        if fast == watchers || watched.len() == WATCHED_MAX || this.is_metered && has_slow_watchers
        {
            break;
        }

        if is_dead(peer) {
            if passed < watchers {
                watched.push(peer);
            }
            continue;
        }

        if !(member.is_metered && has_slow_watchers) {
            watched.push(peer);
        }
        running += usize::from(member.is_running);
        fast += usize::from(member.is_running && !member.is_metered);
    }
    watched
}

/// The finaliser of splitmix64. No two numbers have the same result. All releases must agree on it.
pub(super) fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_live_node_has_watchers_whichever_others_are_dead_stopped_or_metered(
            nodes in prop::collection::vec(any::<[bool; 3]>(), 2..WATCHED_MAX),
        ) {
            let numbers = (1..).map(|n| NodeNumber::new(n).unwrap());
            let nodes: BTreeMap<_, _> = numbers.zip(nodes).collect();
            let is_dead = |node| nodes[&node][2];
            let member = |node| Member { is_metered: nodes[&node][0], is_running: nodes[&node][1] };
            let ring = Ring::new(nodes.keys().map(|node| (*node, member(*node))));
            let live = || nodes.keys().copied().filter(|node| !is_dead(*node));

            for (duty, wanted) in [(Duty::Main, 2), (Duty::Second, 1)] {
                for peer in live() {
                    let able = live().filter(|node| {
                        let is_fast_enough = member(peer).is_metered || !member(*node).is_metered;
                        *node != peer && member(*node).is_running && is_fast_enough
                    });
                    let expected = able.clone().count().min(wanted);
                    let watchers =
                        able.filter(|node| ring.watched(*node, duty, is_dead).contains(&peer));
                    prop_assert_eq!(watchers.count(), expected);
                }
            }
        }
    }
}
