//! Decides to which node a sender tunnels the packets for a floating outgoing address.
//!
//! A node on the address's link sees the election. Others get the holder's claims, which need no
//! quorum. The managers' records serve a node that no claim has reached.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_net_types::NodeNumber;

/// How often a holder repeats its claim.
pub const REPEAT: Duration = Duration::from_secs(2);
/// An older claim counts only for lack of a fresh one. It never expires, since a holder's kernel
/// goes on without its daemon.
pub const FRESH: Duration = Duration::from_secs(5);
/// After a partition's repair, the holder that is about to yield may still claim the address. So a
/// node that was missed displaces no other holder for this long. A packet through it would be
/// missing in that holder's conntrack, whose host would then reset the connection.
const RETURN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
struct Claim {
    since: Duration,
    received_at: Duration,
}

impl Claim {
    fn is_fresh(self, now: Duration) -> bool {
        now < self.received_at + FRESH
    }
}

/// What speaks for a node as the holder. More is better.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// The records, or a claim that is no longer repeated. A node that has crashed withdraws none.
    Old {
        received_at: Duration,
    },
    /// A fresh claim of a node that has just returned.
    Doubtful {
        since: Duration,
    },
    Fresh {
        since: Duration,
    },
}

/// The holder in the records.
#[derive(Debug, Clone, Copy)]
struct Recorded {
    node: NodeNumber,
    /// Since when the records name the node.
    since: Duration,
    /// Whether the sender saw the records change. Its first records may be of any age.
    has_changed: bool,
}

#[derive(Debug, Default)]
struct Address {
    claims: BTreeMap<NodeNumber, Claim>,
    /// When each node last withdrew.
    withdrawn_at: BTreeMap<NodeNumber, Duration>,
    recorded: Option<Recorded>,
}

impl Address {
    /// The former holder may repeat its claim once more after the records have named its successor.
    /// The records outrank that repeat, unless the successor withdrew shortly before, or since.
    fn weigh_records(&self) -> Option<(Evidence, NodeNumber)> {
        let Recorded { node, since, has_changed } = self.recorded?;
        let has_withdrawn = self.withdrawn_at.get(&node).is_some_and(|at| since < *at + FRESH);
        let is_ahead = has_changed && !has_withdrawn;

        let received_at = if is_ahead { since + REPEAT } else { since };
        Some((Evidence::Old { received_at }, node))
    }
}

/// What a node has learnt of the other nodes' hold on floating outgoing addresses.
#[derive(Debug, Default)]
pub struct Claims {
    addresses: BTreeMap<IpAddr, Address>,
    /// The nodes that answer no probes.
    missed: BTreeSet<NodeNumber>,
    /// When the others have begun to answer again, for [`RETURN`].
    returned_at: BTreeMap<NodeNumber, Duration>,
}

impl Claims {
    /// Sets the addresses in use, each with the holder that the managers know.
    pub fn follow(
        &mut self,
        now: Duration,
        recorded: &BTreeMap<IpAddr, Option<NodeNumber>>,
        is_member: impl Fn(NodeNumber) -> bool,
    ) {
        self.addresses.retain(|address, _| recorded.contains_key(address));

        for (address, holder) in recorded {
            let has_changed = self.addresses.contains_key(address);
            let known = self.addresses.entry(*address).or_default();
            known.claims.retain(|node, _| is_member(*node));
            known.withdrawn_at.retain(|node, _| is_member(*node));

            if known.recorded.map(|recorded| recorded.node) != *holder {
                known.recorded = holder.map(|node| Recorded { node, since: now, has_changed });
            }
        }
    }

    /// Sets the nodes that answer no probes.
    pub fn follow_probes(&mut self, now: Duration, missed: BTreeSet<NodeNumber>) {
        self.returned_at.retain(|_, at| now < *at + RETURN);
        self.returned_at.extend(self.missed.difference(&missed).map(|node| (*node, now)));
        self.missed = missed;
    }

    /// When the next node that has returned may displace a holder.
    #[must_use]
    pub fn next_steady_at(&self) -> Option<Duration> {
        self.returned_at.values().min().map(|at| *at + RETURN)
    }

    /// Notes that a node holds an address.
    pub fn renew(&mut self, now: Duration, node: NodeNumber, address: IpAddr) {
        let Some(known) = self.addresses.get_mut(&address) else { return };

        let running = known.claims.get(&node).filter(|claim| claim.is_fresh(now));
        let since = running.map_or(now, |claim| claim.since);
        known.claims.insert(node, Claim { since, received_at: now });
        known.withdrawn_at.remove(&node);
    }

    /// Notes that a node holds exactly these addresses.
    pub fn replace(&mut self, now: Duration, node: NodeNumber, addresses: &BTreeSet<IpAddr>) {
        for (address, known) in &mut self.addresses {
            if addresses.contains(address) {
                continue;
            }

            // A node that nothing names as the holder only repeats its claim to another address.
            let has_claimed = known.claims.remove(&node).is_some();
            let is_recorded = known.recorded.is_some_and(|recorded| recorded.node == node);
            if has_claimed || is_recorded || addresses.is_empty() {
                known.withdrawn_at.insert(node, now);
            }
        }
        for address in addresses {
            self.renew(now, node, *address);
        }
    }

    /// Whether anything but the records has named a holder.
    #[must_use]
    pub fn has_claim(&self, address: IpAddr) -> bool {
        self.addresses.get(&address).is_some_and(|known| !known.claims.is_empty())
    }

    /// The node that has taken an address last, among those that are reached.
    pub fn holder(
        &self,
        now: Duration,
        address: IpAddr,
        is_reached: impl Fn(NodeNumber) -> bool,
    ) -> Option<NodeNumber> {
        let known = self.addresses.get(&address)?;
        let claimed =
            known.claims.iter().map(|(node, claim)| (self.weigh(now, *node, *claim), *node));
        let recorded = known.weigh_records();

        let best = claimed.chain(recorded).filter(|(_, node)| is_reached(*node)).max();
        best.map(|(_, node)| node)
    }

    fn weigh(&self, now: Duration, node: NodeNumber, claim: Claim) -> Evidence {
        let has_just_returned = self.returned_at.get(&node).is_some_and(|at| now < *at + RETURN);

        if !claim.is_fresh(now) {
            Evidence::Old { received_at: claim.received_at }
        } else if has_just_returned {
            Evidence::Doubtful { since: claim.since }
        } else {
            Evidence::Fresh { since: claim.since }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_outlasts_its_daemon_and_older_records() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [first, second] = [NodeNumber::MIN, NodeNumber::MAX];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, Some(first))].into(), |_| true);
        assert_eq!(claims.holder(at(1), address, |_| true), Some(first));
        assert_eq!(claims.holder(at(1), address, |_| false), None);

        claims.replace(at(2), second, &[address].into());
        claims.follow(at(60), &[(address, Some(first))].into(), |_| true);
        assert_eq!(claims.holder(at(60), address, |_| true), Some(second));

        claims.replace(at(61), second, &BTreeSet::new());
        assert_eq!(claims.holder(at(61), address, |_| true), Some(first));
    }

    #[test]
    fn a_node_that_returns_displaces_no_holder_at_once() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [steady, returning] = [NodeNumber::MIN, NodeNumber::MAX];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, None)].into(), |_| true);
        claims.follow_probes(at(1), [returning].into());
        claims.renew(at(9), steady, address);

        claims.follow_probes(at(10), BTreeSet::new());
        claims.renew(at(10), returning, address);
        assert_eq!(claims.holder(at(10), address, |_| true), Some(steady));
        assert_eq!(claims.holder(at(10), address, |node| node != steady), Some(returning));

        assert_eq!(claims.next_steady_at(), Some(at(12)));
        assert_eq!(claims.holder(at(12), address, |_| true), Some(returning));

        claims.follow_probes(at(12), BTreeSet::new());
        assert_eq!(claims.next_steady_at(), None);
    }

    #[test]
    fn a_holder_without_a_daemon_is_used_again_as_soon_as_it_returns() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [former, holder] = [NodeNumber::MAX, NodeNumber::MIN];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, None)].into(), |_| true);
        claims.renew(at(1), former, address);
        claims.renew(at(10), holder, address);

        claims.follow_probes(at(60), [holder].into());
        claims.follow_probes(at(61), BTreeSet::new());
        assert_eq!(claims.holder(at(61), address, |_| true), Some(holder));
    }

    #[test]
    fn the_last_repeat_of_a_former_holder_does_not_outlast_the_records() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [former, holder] = [NodeNumber::MAX, NodeNumber::MIN];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, Some(former))].into(), |_| true);
        // A withdrawal of long ago says nothing about a later hold.
        claims.renew(at(1), holder, address);
        claims.replace(at(2), holder, &BTreeSet::new());
        claims.renew(at(2), former, address);
        // Nor does a claim to another address.
        claims.replace(at(9), holder, &[IpAddr::from([192, 0, 2, 101])].into());

        claims.follow(at(10), &[(address, Some(holder))].into(), |_| true);
        claims.renew(at(11), former, address);
        assert_eq!(claims.holder(at(60), address, |_| true), Some(holder));

        // A node that goes on claiming the address has kept it, whatever the records say.
        claims.renew(at(13), former, address);
        assert_eq!(claims.holder(at(60), address, |_| true), Some(former));
    }

    #[test]
    fn late_records_of_a_brief_holder_do_not_outlast_the_holders_claim() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [brief, holder] = [NodeNumber::MAX, NodeNumber::MIN];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, Some(holder))].into(), |_| true);
        claims.renew(at(8), holder, address);
        // The brief holder's claim was lost.
        claims.replace(at(10), brief, &BTreeSet::new());

        claims.follow(at(10), &[(address, Some(brief))].into(), |_| true);
        claims.renew(at(11), holder, address);
        assert_eq!(claims.holder(at(60), address, |_| true), Some(holder));
    }

    #[test]
    fn a_recorded_holder_withdraws_by_claiming_only_another_address() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [brief, holder] = [NodeNumber::MAX, NodeNumber::MIN];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, Some(holder))].into(), |_| true);
        claims.follow(at(10), &[(address, Some(brief))].into(), |_| true);
        claims.renew(at(11), holder, address);

        claims.replace(at(12), brief, &[IpAddr::from([192, 0, 2, 101])].into());
        assert_eq!(claims.holder(at(60), address, |_| true), Some(holder));
    }

    #[test]
    fn a_lost_withdrawal_does_not_outlast_the_holders_claims() {
        let address = IpAddr::from([192, 0, 2, 100]);
        let [brief, holder] = [NodeNumber::MAX, NodeNumber::MIN];
        let at = Duration::from_secs;
        let mut claims = Claims::default();

        claims.follow(at(1), &[(address, None)].into(), |_| true);
        claims.renew(at(10), brief, address);
        for second in 1..12 {
            claims.renew(at(second), holder, address);
        }

        assert_eq!(claims.holder(at(60), address, |_| true), Some(holder));
    }
}
