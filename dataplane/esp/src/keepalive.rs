//! Keepalives for a node behind NAT that accepts no inbound connections. They keep the router's NAT
//! mappings open, and reveal when packets no longer reach the node's source port.
//!
//! A keepalive is an authenticated [echo](crate::echo) request, which the peer answers. The
//! one-byte keepalive of RFC 3948 would not do. A peer learns this node's new address only from an
//! authenticated packet, and only a reply proves that the mapping works.
//!
//! Peers in use and one relay get them at a short interval, so that a broken mapping is soon
//! replaced. Idle peers get only as many as keep their mappings open, unless
//! [all are urgent](Keepalives::set_all_urgent).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_net_types::NodeNumber;

use crate::SaId;

/// The shortest and the longest interval between keepalives to an idle peer. The longest must stay
/// below 30 s, after which a Linux NAT router forgets an unanswered UDP mapping.
const INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(20));
/// The short interval grows by this much with each peer, so that the node sends at most about 100
/// keepalives a second in total.
const PER_PEER: Duration = Duration::from_millis(10);
/// The same for the interval of idle peers.
const PER_IDLE_PEER: Duration = Duration::from_secs(1);
/// The longest interval for the relay over a metered link. It spans two short intervals, which may
/// each end a tick late.
const METERED_RELAY: Duration = Duration::from_millis(2500);
/// A peer is in use after traffic in this many short intervals in a row. An idle peer's probes are
/// rarer.
const STREAK: u8 = 3;
/// How long a peer stays in use after that.
const IN_USE_FOR: Duration = Duration::from_secs(30);
/// How often a keepalive is sent for one answer. A single loss must not let a mapping expire.
const TRIES: u8 = 3;
/// The maximum number of keepalives in one tick. A router may limit the rate of new NAT mappings.
const BURST_MAX: usize = 64;
/// If nothing has arrived from any peer for two keepalive intervals plus this time, the node
/// assumes that its NAT mapping is broken. It then changes its source port to get a new mapping.
const GRACE: Duration = Duration::from_secs(2);

/// The current state of the traffic with one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traffic {
    /// Identifies the current outbound keys. When it changes, a keepalive is sent at once.
    pub keys: SaId,
    /// Packets sent so far, without echoes.
    pub sent: u64,
    /// Packets received so far, without echoes.
    pub received: u64,
}

/// What the caller must do now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Due {
    /// Whether to change the source port before sending. After a NAT router's public address has
    /// changed, the router may keep the old, broken mapping for as long as packets use it. A new
    /// port gets a new mapping.
    pub new_port: bool,
    /// The peers to send a keepalive to. If `new_port` is set, change the source port first.
    pub peers: Vec<NodeNumber>,
}

#[derive(Debug)]
struct Mapping {
    /// The packet counts at the start of the current keepalive interval.
    traffic: Traffic,
    /// The total number of packets received from the peer, as of the last tick.
    received: u64,
    /// When the current keepalive interval ends. `None` forces a keepalive at the next tick, even
    /// if other traffic is flowing.
    until: Option<Duration>,
    /// When a keepalive, or traffic in both directions, last used the mapping.
    refreshed: Duration,
    /// The keepalives since the last answer.
    unanswered: u8,
    /// The intervals in a row that had traffic.
    streak: u8,
    in_use_until: Duration,
}

impl Mapping {
    fn new(now: Duration, traffic: Traffic) -> Self {
        Self {
            traffic,
            received: traffic.received,
            until: None,
            refreshed: now,
            unanswered: 0,
            streak: 0,
            in_use_until: now,
        }
    }

    /// Begins the next `short` interval, and returns whether a keepalive is due. The mapping of an
    /// idle peer may stay unused for `long`.
    fn advance(
        &mut self,
        now: Duration,
        traffic: Traffic,
        short: Duration,
        long: Duration,
    ) -> bool {
        let before = std::mem::replace(&mut self.traffic, traffic);
        let has_sent = traffic.sent != before.sent;
        let has_received = traffic.received != before.received;
        self.streak = if has_sent || has_received { self.streak.saturating_add(1) } else { 0 };
        if self.streak >= STREAK {
            self.in_use_until = now + IN_USE_FOR;
        }

        let is_forced = self.until.replace(now + short).is_none();
        if has_sent && has_received && !is_forced {
            self.refreshed = now.saturating_sub(short);
            self.unanswered = 0;
            return false;
        }

        let is_due = is_forced
            || now < self.in_use_until
            || (1..TRIES).contains(&self.unanswered)
            || now + short > self.refreshed + long;
        if is_due {
            self.refreshed = now;
            self.unanswered = self.unanswered.saturating_add(1);
        }
        is_due
    }
}

/// The keepalives of one node. Time is a [`Duration`] since any fixed moment.
#[derive(Debug, Default)]
pub struct Keepalives {
    mappings: BTreeMap<NodeNumber, Mapping>,
    /// When a packet last arrived from any peer, or when the wait for the first packet began.
    last_received: Duration,
    /// When the first keepalive since then was sent.
    unanswered_since: Option<Duration>,
    metered: BTreeSet<NodeNumber>,
    relay: Option<NodeNumber>,
    are_all_urgent: bool,
}

impl Keepalives {
    /// Sets the metered peers, and the relay through which peers can always reach this node.
    pub fn set_pace(&mut self, metered: BTreeSet<NodeNumber>, relay: Option<NodeNumber>) {
        self.relay = relay;
        self.metered = metered;
    }

    /// Sets whether all peers count as in use, because no daemon's probes replace a broken mapping.
    pub fn set_all_urgent(&mut self, are_all_urgent: bool) {
        self.are_all_urgent = are_all_urgent;
    }

    /// Records that a packet has arrived from some peer.
    pub fn answered(&mut self, now: Duration) {
        self.last_received = now;
        self.unanswered_since = None;
    }

    /// Records that `peer` has answered a keepalive.
    pub fn answered_by(&mut self, now: Duration, peer: NodeNumber) {
        self.answered(now);
        if let Some(mapping) = self.mappings.get_mut(&peer) {
            mapping.unanswered = 0;
        }
    }

    /// Returns the keepalives to send now, and whether to change the source port. `peers` are the
    /// peers on the other side of this node's NAT router. Call it several times a second, and at
    /// once after new keys are installed.
    pub fn tick(&mut self, now: Duration, peers: &BTreeMap<NodeNumber, Traffic>) -> Due {
        self.mappings.retain(|peer, _| peers.contains_key(peer));
        let has_received = |(peer, mapping): (&NodeNumber, &Mapping)| {
            peers.get(peer).is_some_and(|traffic| traffic.received != mapping.received)
        };
        if self.mappings.is_empty() || self.mappings.iter().any(has_received) {
            self.answered(now);
        }

        let count = u32::try_from(peers.len()).unwrap_or(u32::MAX);
        let interval = PER_PEER.saturating_mul(count).clamp(INTERVAL.0, INTERVAL.1);
        let idle = PER_IDLE_PEER.saturating_mul(count).min(INTERVAL.1);
        let silence = now.saturating_sub(self.unanswered_since.unwrap_or(now));
        let new_port = silence >= interval + GRACE
            && now.saturating_sub(self.last_received) >= 2 * interval + GRACE;
        if new_port {
            self.last_received = now;
            self.mappings.clear();
        }
        let mut due = Vec::new();
        for (peer, &traffic) in peers {
            let mapping = self.mappings.entry(*peer).or_insert_with(|| Mapping::new(now, traffic));
            mapping.received = traffic.received;
            // A peer with new keys may have restarted and forgotten this node's public address, so
            // send it a keepalive at once.
            mapping.until = mapping.until.filter(|_| mapping.traffic.keys == traffic.keys);
            if mapping.until.is_some_and(|until| now < until) || due.len() == BURST_MAX {
                continue;
            }

            // One silent peer may be down, so all are asked before the port changes.
            let is_urgent = self.are_all_urgent || silence >= interval;
            let is_relay = self.relay == Some(*peer);

            let long = if is_urgent {
                interval
            } else if self.metered.contains(peer) {
                if is_relay { METERED_RELAY } else { INTERVAL.1 }
            } else if is_relay {
                interval
            } else {
                idle
            };
            if mapping.advance(now, traffic, interval, long) {
                self.unanswered_since.get_or_insert(now);
                due.push(*peer);
            }
        }
        Due { new_port, peers: due }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDLE: Traffic = Traffic { keys: SaId(1), sent: 0, received: 0 };

    /// Simulates `millis` milliseconds with a tick every 100 ms. For each tick at which something
    /// was due, returns its time in milliseconds and what was due.
    fn run(
        peers: u64,
        millis: u64,
        traffic: impl Fn(u64) -> Traffic,
        answers: impl Fn(u64) -> bool,
    ) -> Vec<(u64, Due)> {
        let mut keepalives = Keepalives::default();
        let tick = |at| {
            let now = Duration::from_millis(at);
            let peers = (1..=peers).map(|n| (NodeNumber::new(n).unwrap(), traffic(at)));
            let due = keepalives.tick(now, &peers.collect());
            if answers(at) {
                due.peers.iter().for_each(|peer| keepalives.answered_by(now, *peer));
            }
            (at, due)
        };
        (0..millis).step_by(100).map(tick).filter(|(_, due)| *due != Due::default()).collect()
    }

    fn times(due: &[(u64, Due)]) -> Vec<u64> {
        due.iter().map(|(at, _)| *at).collect()
    }

    #[test]
    fn a_keepalive_goes_out_after_new_keys_and_while_either_direction_is_idle() {
        assert_eq!(times(&run(1, 3000, |_| IDLE, |_| true)), [0, 1000, 2000]);
        let one_way = |at| Traffic { received: at, ..IDLE };
        assert_eq!(times(&run(1, 3000, one_way, |_| true)), [0, 1000, 2000]);
        let busy = |at| Traffic { keys: SaId(at / 7300), sent: at, received: at };
        assert_eq!(times(&run(1, 9000, busy, |_| false)), [0, 7300]);
    }

    #[test]
    fn every_mapping_of_the_largest_cluster_is_refreshed_in_time() {
        let mut last = BTreeMap::new();
        for (at, due) in run(4096, 70_000, |_| IDLE, |_| true) {
            assert!(!due.new_port && due.peers.len() <= BURST_MAX);
            for peer in due.peers {
                assert!(at - last.insert(peer, at).unwrap_or(0) <= 21_000, "{peer} at {at}");
            }
        }
        assert!(last.len() == 4096 && last.values().all(|at| *at >= 49_000));
    }

    #[test]
    fn the_port_changes_until_a_peer_answers() {
        let due = run(3, 30_000, |_| IDLE, |at| !(2500..10_000).contains(&at));
        let changes: Vec<_> = due.into_iter().filter(|(_, due)| due.new_port).collect();
        assert_eq!(times(&changes), [6000, 10_000]);
        assert!(changes.iter().all(|(_, due)| due.peers.len() == 3));
        assert_eq!(run(0, 30_000, |_| IDLE, |_| false), []);
    }

    #[test]
    fn idle_peers_get_few_keepalives_and_a_lost_one_is_repeated() {
        let due = run(20, 45_000, |_| IDLE, |at| at != 20_000);
        assert_eq!(times(&due), [0, 20_000, 21_000, 41_000]);
        assert!(due.iter().all(|(_, due)| !due.new_port));
    }

    #[test]
    fn a_stream_that_stops_arriving_gets_its_mapping_back_within_a_second() {
        let stream = |at: u64| Traffic { received: at.min(4000), ..IDLE };
        assert_eq!(times(&run(20, 7000, stream, |_| true)), [0, 3000, 4000, 5000, 6000]);
    }

    #[test]
    fn a_metered_peer_gets_one_each_second_while_in_use_or_without_the_daemon() {
        let peer = NodeNumber::MIN;
        let mut keepalives = Keepalives::default();
        keepalives.set_pace([peer].into(), None);

        let mut sent = Vec::new();
        for second in 0..20 {
            let now = Duration::from_secs(second);
            let traffic = Traffic { received: second.clamp(14, 17), ..IDLE };
            keepalives.set_all_urgent((5..8).contains(&second));

            if !keepalives.tick(now, &[(peer, traffic)].into()).peers.is_empty() {
                keepalives.answered_by(now, peer);
                sent.push(second);
            }
        }
        assert_eq!(sent, [0, 5, 6, 7, 17, 18, 19]);
    }

    /// The seconds at which an idle metered node sends to `peer`. Node 1 is its relay.
    fn metered_keepalives_to(peer: u64) -> Vec<u64> {
        let peers = [1, 2, 3].map(|n| NodeNumber::new(n).unwrap());
        let mut keepalives = Keepalives::default();
        keepalives.set_pace(peers.into(), Some(peers[0]));

        let mut sent = Vec::new();
        for second in 0..41 {
            let now = Duration::from_secs(second);
            let due = keepalives.tick(now, &peers.map(|peer| (peer, IDLE)).into());
            assert!(!due.new_port);
            keepalives.answered(now);

            for to in due.peers {
                keepalives.answered_by(now, to);
                if to.get() == peer {
                    sent.push(second);
                }
            }
        }
        sent
    }

    #[test]
    fn metered_mappings_stay_open_and_that_of_the_relay_stays_fresh() {
        assert_eq!(metered_keepalives_to(1), Vec::from_iter((0..41).step_by(2)));
        assert_eq!(metered_keepalives_to(2), [0, 20, 40]);
    }
}
