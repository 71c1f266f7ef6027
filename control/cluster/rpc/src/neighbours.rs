//! Finds a node's neighbours: the peers behind NAT that it can reach at their private addresses.
//!
//! Two nodes are neighbours if each can connect to the other's private address, and the other sees
//! the caller's private address as the source. A *trial* is a call that tests this. It checks both
//! directions, so both nodes learn the result together.
//!
//! This module decides when to try which peer. It does no IO and reads no clock: its caller makes
//! the trials and passes the time in.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use mesh_types::{
    NodeId, NodeNumber,
    record::{NodeRecord, wide},
};

/// The maximum number of peers whose private addresses are tried concurrently.
pub const TRIALS_MAX: usize = 16;
/// The pause after the first failed attempt to reach a peer's private address. Each further failure
/// makes the pause four times as long.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two tests of a peer's private address. The first value applies while
/// the address is not known to work. The second applies to a neighbour whose trials fail.
const LONGEST_PAUSE: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(10));
/// The pause after a successful trial, for each neighbour. A trial takes two handshakes, and a
/// silent data path brings one at once anyway.
const SETTLED_PAUSE: Duration = Duration::from_secs(60);
/// Above this many peers, `LONGEST_PAUSE` is scaled with the number of peers, so that a node does
/// not make more test calls per second in a larger cluster.
const SMALL_CLUSTER: u32 = 20;

/// The peers that this node reaches at their private addresses, each with that address.
pub type Found = BTreeMap<NodeNumber, IpAddr>;

/// A call that tests whether this node and a peer reach each other at their private addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trial {
    /// The peer's number.
    pub number: NodeNumber,
    /// The peer's id, which the handshake must verify.
    pub id: NodeId,
    /// The address to try.
    pub private: IpAddr,
    /// The peer's gossip port.
    pub port: u16,
    /// Whether the peer is currently believed to be reachable at its private address.
    pub neighbour: bool,
}

/// The result of a [`Trial`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The private addresses work in both directions.
    Near,
    /// The peer is up, but the two nodes cannot communicate over their private addresses.
    Far,
    /// The peer was not reached at all. It may only be restarting, so the previous result for its
    /// private address stands.
    Unknown,
}

#[derive(Debug)]
struct Peer {
    trial: Trial,
    public: IpAddr,
    lost: bool,
    failures: u32,
    /// When to test the peer's private address again. `None` while a test is running.
    due: Option<Duration>,
}

/// Tracks which peers this node reaches at their private addresses, and when to test each again.
#[derive(Debug)]
pub struct Neighbours {
    own: NodeNumber,
    /// This node's public and private address, if it is behind NAT.
    addresses: Option<(IpAddr, IpAddr)>,
    peers: BTreeMap<NodeNumber, Peer>,
    /// The peers that were reachable at their private addresses before the daemon restarted.
    /// `set_nodes` checks them against the node records and then empties this field.
    persisted: Found,
}

impl Neighbours {
    /// Creates the tracker. `persisted` lists the peers that were reachable at their private
    /// addresses before the daemon restarted. They count as reachable until a test shows otherwise.
    #[must_use]
    pub fn new(own: NodeNumber, persisted: Found) -> Self {
        Self { own, addresses: None, peers: BTreeMap::new(), persisted }
    }

    /// Sets the records of the nodes behind NAT. If a peer's addresses have changed, its private
    /// address is due for a test at once.
    ///
    /// The records must still hold the public addresses. Do not pass localized records, in which
    /// private addresses have been substituted.
    pub fn set_nodes(&mut self, now: Duration, nodes: &BTreeMap<NodeNumber, NodeRecord>) {
        let own = nodes.get(&self.own).and_then(|own| Some((own.address, own.nat?.address)));
        let moved = std::mem::replace(&mut self.addresses, own) != own;
        let mut before = std::mem::take(&mut self.peers);
        let Some((_, own)) = own else { return };
        let persisted = std::mem::take(&mut self.persisted);
        for (&number, node) in nodes {
            let Some(private) = node.nat.map(|nat| nat.address) else { continue };
            if private == own || private.is_ipv4() != own.is_ipv4() {
                continue;
            }
            let (id, public, lost) = (node.id, node.address, node.lost);
            let known = before.remove(&number);
            let known = known.filter(|peer| (peer.trial.id, peer.trial.private) == (id, private));
            let mut peer = known.unwrap_or_else(|| {
                let neighbour = persisted.get(&number) == Some(&private);
                let trial = Trial { number, id, private, port: node.gossip_port.0, neighbour };
                Peer { trial, public, lost, failures: 0, due: Some(now) }
            });
            if moved || (peer.public, peer.lost) != (public, lost) {
                (peer.public, peer.lost, peer.failures) = (public, lost, 0);
                peer.due = peer.due.map(|_| now);
            }
            self.peers.insert(number, peer);
        }
    }

    /// Returns the peers that this node reaches at their private addresses.
    #[must_use]
    pub fn found(&self) -> Found {
        let trials = self.peers.values().map(|peer| peer.trial).filter(|trial| trial.neighbour);
        trials.map(|trial| (trial.number, trial.private)).chain(self.persisted.clone()).collect()
    }

    /// Returns the [`Trial`] of a peer's private address. Returns `None` unless both nodes are
    /// behind NAT and have different private addresses of the same family.
    #[must_use]
    pub fn trial_of(&self, id: NodeId) -> Option<Trial> {
        self.peers.values().map(|peer| peer.trial).find(|trial| trial.id == id)
    }

    /// Schedules an immediate test of a peer's private address, if this node is using that address.
    /// Call this when the peer's data path stops answering.
    pub fn recheck(&mut self, now: Duration, number: NodeNumber) {
        if let Some(peer) = self.peers.get_mut(&number).filter(|peer| peer.trial.neighbour) {
            peer.due = peer.due.map(|_| now);
        }
    }

    /// When the next test of a peer's private address is due.
    #[must_use]
    pub fn next_timer(&self) -> Option<Duration> {
        self.peers.values().filter(|peer| !peer.lost).filter_map(|peer| peer.due).min()
    }

    /// Returns up to `limit` tests of private addresses that are due, and marks them as running.
    /// The caller runs each one and passes its result to [`Self::finished`].
    pub fn start(&mut self, now: Duration, limit: usize) -> Vec<Trial> {
        let Some((public, private)) = self.addresses else { return Vec::new() };
        let bits = |address| u128::from_be_bytes(wide(address));
        let is_due = |peer: &&mut Peer| !peer.lost && peer.due.is_some_and(|due| due <= now);
        let mut due: Vec<_> = self.peers.values_mut().filter(is_due).collect();
        // A peer with this node's public address, or a similar private address, is more likely to
        // be on the same LAN, so it is tried earlier.
        due.sort_by_key(|peer| {
            let distance = bits(peer.trial.private) ^ bits(private);
            (peer.failures, !peer.trial.neighbour, peer.public != public, distance)
        });
        let start = |peer: &mut Peer| {
            peer.due = None;
            peer.trial
        };
        due.into_iter().take(limit).map(start).collect()
    }

    /// Records the result of testing a peer's private address, and schedules the next test. Either
    /// node may have started the test.
    pub fn finished(&mut self, now: Duration, trial: Trial, verdict: Verdict) {
        let growth = u32::try_from(self.peers.len()).unwrap_or(u32::MAX).div_ceil(SMALL_CLUSTER);
        let neighbours = self.peers.values().filter(|peer| peer.trial.neighbour).count();
        let settled = SETTLED_PAUSE * u32::try_from(neighbours.max(1)).unwrap_or(u32::MAX);

        let peer = self.peers.get_mut(&trial.number);
        let Some(peer) = peer.filter(|peer| peer.trial.private == trial.private) else { return };
        match verdict {
            Verdict::Near => (peer.trial.neighbour, peer.failures) = (true, 0),
            Verdict::Far => (peer.trial.neighbour, peer.failures) = (false, peer.failures + 1),
            Verdict::Unknown => peer.failures += 1,
        }
        let longest = if peer.trial.neighbour { LONGEST_PAUSE.1 } else { LONGEST_PAUSE.0 } * growth;
        let backoff = peer.failures.checked_sub(1).map(|n| FIRST_PAUSE * 4u32.pow(n.min(10)));
        peer.due = Some(now + backoff.map_or(settled, |backoff| backoff.min(longest)));
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::nat::Nat;

    use super::*;

    const SEC: Duration = Duration::from_secs(1);
    const START: Duration = Duration::ZERO;

    fn number(n: u16) -> NodeNumber {
        NodeNumber::new(n.into()).unwrap()
    }

    fn private(host: u16) -> IpAddr {
        let [high, low] = host.to_be_bytes();
        [10, 0, high, low].into()
    }

    /// Builds node records. Each pair holds a node's number and the host part of its private
    /// address.
    fn nodes(all: impl IntoIterator<Item = (u16, u16)>) -> BTreeMap<NodeNumber, NodeRecord> {
        let node = |(n, host): (u16, u16)| {
            let (public, address) = (IpAddr::from([192, 0, 2, 1]), private(host));
            let record = NodeRecord {
                id: NodeId::from_bits(n.into()),
                number: number(n),
                name: format!("n{n}"),
                vtep: public,
                address: public,
                manager: false,
                esp_port: NodeRecord::ESP_PORT,
                gossip_port: Default::default(),
                lost: false,
                drained: false,
                shares_watching: false,
                in_zone: None,
                nat: Some(Nat { address, vtep: address, outbound_only: true }),
                ipv6: true,
                labels: Default::default(),
            };
            (number(n), record)
        };
        all.into_iter().map(node).collect()
    }

    #[test]
    fn only_trials_that_can_succeed_are_made() {
        let mut node = Neighbours::new(number(1), Found::new());
        node.set_nodes(START, &nodes([(2, 5), (3, 6)]));
        assert_eq!(node.next_timer(), None, "this node has no private address");
        node.set_nodes(START, &nodes([(1, 5), (2, 5), (3, 6)]));
        let tried: Vec<_> = node.start(START, 9).iter().map(|trial| trial.number).collect();
        assert_eq!(tried, [number(3)], "node 2 has this node's address, in another LAN");
        assert_eq!((node.start(SEC, 9), node.found()), (Vec::new(), Found::new()));
    }

    #[test]
    fn a_neighbour_outlasts_restarts_but_not_a_failed_private_path() {
        let found = Found::from([(number(2), private(6))]);
        let mut node = Neighbours::new(number(1), found.clone());
        assert_eq!(node.found(), found);
        node.set_nodes(START, &nodes([(1, 5), (2, 6)]));
        let trial = node.start(START, 1)[0];
        node.finished(START, trial, Verdict::Unknown);
        assert_eq!(node.found(), found);
        node.finished(START, trial, Verdict::Near);
        node.recheck(SEC, number(2));
        assert_eq!(node.start(SEC, 1), [trial]);
        node.finished(SEC, trial, Verdict::Far);
        assert_eq!(node.found(), Found::new());
    }

    #[test]
    fn a_result_counts_only_for_the_address_that_was_tried() {
        let mut node = Neighbours::new(number(1), [(number(2), private(6))].into());
        node.set_nodes(START, &nodes([(1, 5), (2, 6)]));
        let trial = node.start(START, 1)[0];
        node.set_nodes(SEC, &nodes([(1, 5), (2, 7)]));
        node.finished(SEC, trial, Verdict::Near);
        assert_eq!(node.found(), Found::new());
        assert_eq!(node.start(SEC, 1)[0].private, private(7));
    }

    #[test]
    fn the_rate_of_trials_does_not_grow_with_the_cluster() {
        for (verdict, max_per_hour) in [(Verdict::Near, 80), (Verdict::Unknown, 240)] {
            for size in [20, 200] {
                let mut node = Neighbours::new(number(1), Found::new());
                node.set_nodes(START, &nodes((1..=size).map(|n| (n, n))));
                let mut late_trials = 0;
                while let Some(now) = node.next_timer().filter(|now| *now < 36_000 * SEC) {
                    for trial in node.start(now, TRIALS_MAX) {
                        late_trials += u32::from(now >= 18_000 * SEC);
                        node.finished(now, trial, verdict);
                    }
                }
                assert!((1..=5 * max_per_hour).contains(&late_trials), "{size}: {late_trials}");
            }
        }
    }
}
