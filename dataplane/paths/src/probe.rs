//! Data-path probes: is a peer's tunnel end reachable, whatever its daemon does?
//!
//! A probe is a datagram through the tunnel, which the peer's BPF program reflects without its
//! daemon. [`Probes`] judges the answers. All peers that are well are probed together every
//! [`ROUND`], so that a node that has nothing to do sleeps between; one that owes an answer is
//! probed every [`PERIOD`]. If it stays silent it is withdrawn from balancing here; the first
//! answer restores it, unless its link flaps: then it must answer without a gap for ever longer.
//!
//! In a large cluster only some nodes watch each so closely: the first by rendezvous hashing, so
//! that all know who. What they find is told to all (`Gossip::set_silent`): a reason to look,
//! never proof: once enough of a peer's own watchers call it silent, every node looks at it as
//! closely, and believes the answers that it gets or lacks itself. So a node that lies, or sees
//! badly, in its own name or in that of others, takes nobody out of balancing anywhere but at home.
//!
//! That a node is well says little of the way between it and one other: a firewall or the keys of
//! that pair may be wrong. So each node probes those that it does not watch too, a few every round.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_types::NodeNumber;

/// Between two probes of a peer that owes an answer.
pub const PERIOD: Duration = Duration::from_millis(100);
/// Between two of one that is well.
pub const ROUND: Duration = Duration::from_millis(300);
/// Those whom others watch have their turn once in so many rounds, if they are not too many.
const ROUNDS: usize = 10;
/// So many of them have it in one round, at most.
const TURN_MAX: usize = 32;
/// A peer is withdrawn when three probes in a row went unanswered, beside the way there and back.
const SILENCE: Duration = Duration::from_millis(300);
/// Whoever looks so much later than it should was not running meanwhile: the silence was its own.
const SLEPT: Duration = Duration::from_millis(150);
/// Answers to older probes count no more.
const OLDEST: Duration = Duration::from_secs(2);
/// A link that fails again within this time flaps.
const FLAPS_WITHIN: Duration = Duration::from_secs(30);
/// The first answer restores a peer; of a flapping one it takes this long without a gap, doubled
/// by every further failure.
const HOLD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// Peers that are looked at for what others say of them, at most: liars cannot have all watch all.
const ACCUSED_MAX: usize = 256;
/// One that was silent for this long is dead: it is probed every [`ROUND`] by its watchers, and
/// every [`RARELY`] by others, who hear when it is back.
const PATIENCE: Duration = Duration::from_secs(5);
const RARELY: Duration = Duration::from_secs(1);

/// Who watches whom. All nodes of a cluster must use the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Up to this many peers are all watched, by all.
    pub peers: usize,
    /// Of more, each is watched by this many nodes.
    pub watchers: usize,
    /// So many watchers must call a peer silent before others look.
    pub quorum: usize,
}

impl Limits {
    /// Sixteen watchers for each node of more than 129. Three of them may be cut off together, or
    /// lie, at no cost but probes.
    pub const DEFAULT: Self = Self { peers: 128, watchers: 16, quorum: 3 };

    /// Whether a cluster is too large for all to watch all.
    fn share(&self, nodes: usize) -> bool {
        nodes > self.peers + 1
    }
}

#[derive(Debug)]
struct Peer {
    vtep: IpAddr,
    /// Whether this node is one of its watchers.
    watched: bool,
    /// Whether enough of its watchers call it silent.
    accused: bool,
    /// Probes on their way, and when they were sent.
    sent: BTreeMap<u64, Duration>,
    /// When it was last probed.
    probed: Duration,
    /// When the first probe was sent that it did not answer, if it answered none after that.
    silent: Option<Duration>,
    /// Smoothed, as in RFC 6298.
    round_trip: Duration,
    /// It answered at least once.
    known: bool,
    withdrawn: bool,
    /// Since when it answers without a gap.
    answers_since: Option<Duration>,
    /// When it was last withdrawn.
    failed: Option<Duration>,
    /// How long it has to answer before it is restored.
    hold: Duration,
}

/// What is known of the peers' data paths. Time is a [`Duration`] since any fixed moment.
#[derive(Debug)]
pub struct Probes {
    own: NodeNumber,
    limits: Limits,
    nodes: BTreeMap<NodeNumber, IpAddr>,
    /// All nodes but this one.
    peers: BTreeMap<NodeNumber, Peer>,
    /// To be probed at the next tick, which is due.
    at_once: BTreeSet<NodeNumber>,
    /// When the last round began.
    round: Duration,
    /// Who had the last turn of those that others watch.
    turn: NodeNumber,
}

impl Probes {
    /// Of a node that knows no other.
    #[must_use]
    pub fn new(own: NodeNumber, limits: Limits) -> Self {
        Self {
            own,
            limits,
            nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            at_once: BTreeSet::new(),
            round: Duration::ZERO,
            turn: NodeNumber::MIN,
        }
    }

    /// All nodes with their tunnel ends, this one among them. New ones are looked at at once: who
    /// starts has not heard yet whom the others found silent.
    pub fn set_nodes(&mut self, nodes: &BTreeMap<NodeNumber, IpAddr>) {
        if self.nodes == *nodes {
            return;
        }
        self.nodes.clone_from(nodes);
        let watched = watched(self.own, nodes, &self.limits);
        self.peers.retain(|number, peer| nodes.get(number) == Some(&peer.vtep));
        for (number, vtep) in nodes.iter().filter(|(number, _)| **number != self.own) {
            let peer = self.peers.entry(*number).or_insert_with(|| {
                self.at_once.insert(*number);
                Peer::new(*vtep)
            });
            peer.watched = watched.contains(number);
        }
    }

    /// Whom others call silent, and who does. Only the word of a peer's own watchers counts.
    pub fn set_accused(&mut self, accusations: &BTreeMap<NodeNumber, BTreeSet<NodeNumber>>) {
        let mut accused = BTreeSet::new();
        if self.limits.share(self.nodes.len()) {
            let enough = accusations.iter().filter(|(_, by)| by.len() >= self.limits.quorum);
            let right = enough.filter(|(peer, by)| {
                let watchers = watchers(**peer, &self.nodes, &self.limits);
                watchers.intersection(by).count() >= self.limits.quorum
            });
            accused.extend(right.map(|(peer, _)| *peer).take(ACCUSED_MAX));
        }
        for (number, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.watched) {
            let accused = accused.contains(number);
            if std::mem::replace(&mut peer.accused, accused) != accused {
                self.at_once.insert(*number);
            }
        }
    }

    /// There is a reason to look at these peers now.
    pub fn look(&mut self, peers: impl IntoIterator<Item = NodeNumber>) {
        self.at_once.extend(peers);
    }

    /// When [`Probes::tick`] is due.
    #[must_use]
    pub fn wake(&self) -> Duration {
        if self.at_once.is_empty() { self.next() } else { Duration::ZERO }
    }

    fn next(&self) -> Duration {
        self.peers.values().filter_map(Peer::next).fold(self.round + ROUND, Duration::min)
    }

    /// Judges the silence so far; the probes to send now.
    pub fn tick(
        &mut self,
        now: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) -> Vec<(NodeNumber, IpAddr, u64)> {
        let slept = now.saturating_sub(self.next()) > SLEPT;
        let round = now.saturating_sub(self.round) >= ROUND;
        let turn = if round { self.take_turn(now) } else { BTreeSet::new() };
        let at_once = std::mem::take(&mut self.at_once);
        let mut probes = Vec::new();
        for (number, peer) in &mut self.peers {
            if slept {
                peer.silent = peer.silent.filter(|_| peer.withdrawn);
                peer.sent.clear();
            }
            peer.judge(now);
            peer.sent.retain(|_, at| now.saturating_sub(*at) < OLDEST);
            let due = match peer.silent {
                Some(since) => peer.again(since) <= now,
                None => round && peer.is_near(now) || turn.contains(number),
            };
            if due || at_once.contains(number) {
                let nonce = nonce();
                peer.sent.insert(nonce, now);
                peer.probed = now;
                peer.silent.get_or_insert(now);
                probes.push((*number, peer.vtep, nonce));
            }
        }
        probes
    }

    /// A round begins: who has a turn in it, of those that are not looked at in each.
    fn take_turn(&mut self, now: Duration) -> BTreeSet<NodeNumber> {
        self.round = now;
        let far = self.peers.iter().filter(|(_, peer)| !peer.is_near(now));
        let far: Vec<_> = far.map(|(number, _)| *number).collect();
        let first = far.partition_point(|number| *number <= self.turn);
        let count = far.len().div_ceil(ROUNDS).min(TURN_MAX);
        let turn = far.iter().cycle().skip(first).take(count).copied();
        turn.inspect(|number| self.turn = *number).collect()
    }

    /// An answer came.
    pub fn answered(&mut self, now: Duration, number: NodeNumber, from: IpAddr, nonce: u64) {
        let Some(peer) = self.peers.get_mut(&number).filter(|peer| peer.vtep == from) else {
            return;
        };
        // Of a probe that was not sent, or answered already.
        let Some(sent) = peer.sent.remove(&nonce) else { return };
        // Those before it were lost.
        peer.sent.retain(|_, at| *at > sent);
        peer.silent = peer.sent.values().min().copied();
        let took = now.saturating_sub(sent);
        peer.round_trip = if peer.known { (peer.round_trip * 7 + took) / 8 } else { took };
        peer.known = true;
        let since = *peer.answers_since.get_or_insert(now);
        if peer.withdrawn && now.saturating_sub(since) >= peer.hold {
            peer.withdrawn = false;
        }
    }

    /// Whether each peer has answered or been withdrawn: right after a start nothing is known.
    #[must_use]
    pub fn judged(&self) -> bool {
        self.peers.values().all(|peer| peer.known || peer.withdrawn)
    }

    /// Peers whose endpoints get no new flows.
    #[must_use]
    pub fn withdrawn(&self) -> BTreeSet<NodeNumber> {
        self.peers.iter().filter(|(_, peer)| peer.withdrawn).map(|(number, _)| *number).collect()
    }

    /// What to tell the others: whom this node, as a watcher, finds silent. Nothing where all watch
    /// all.
    #[must_use]
    pub fn silent(&self) -> BTreeSet<NodeNumber> {
        if !self.limits.share(self.nodes.len()) {
            return BTreeSet::new();
        }
        let silent = |peer: &Peer| peer.watched && peer.withdrawn;
        self.peers.iter().filter(|(_, peer)| silent(peer)).map(|(number, _)| *number).collect()
    }

    /// How long the way there and back takes, smoothed; of those that answered at all.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeNumber, Duration> {
        let known = self.peers.iter().filter(|(_, peer)| peer.known);
        known.map(|(number, peer)| (*number, peer.round_trip)).collect()
    }

    /// Peers that answered when they were last asked.
    #[must_use]
    pub fn reached(&self, now: Duration) -> BTreeSet<NodeNumber> {
        let answers = |peer: &Peer| peer.known && !peer.is_silent(now);
        self.peers.iter().filter(|(_, peer)| answers(peer)).map(|(number, _)| *number).collect()
    }
}

impl Peer {
    fn new(vtep: IpAddr) -> Self {
        Self {
            vtep,
            watched: false,
            accused: false,
            sent: BTreeMap::new(),
            probed: Duration::ZERO,
            silent: None,
            round_trip: Duration::ZERO,
            known: false,
            withdrawn: false,
            answers_since: None,
            failed: None,
            hold: Duration::ZERO,
        }
    }

    fn limit(&self) -> Duration {
        SILENCE + self.round_trip
    }

    fn is_silent(&self, now: Duration) -> bool {
        self.silent.is_some_and(|since| now.saturating_sub(since) >= self.limit())
    }

    /// Whether it is probed in each round. That it is silent, or that its link flaps, is seen by
    /// those alone who go on looking, whatever others say.
    fn is_near(&self, now: Duration) -> bool {
        let lately = self.failed.is_some_and(|at| now.saturating_sub(at) < FLAPS_WITHIN);
        self.watched || self.accused || self.withdrawn || lately
    }

    /// When to probe it again, silent since then.
    fn again(&self, since: Duration) -> Duration {
        let dead = self.probed.saturating_sub(since) >= PATIENCE;
        self.probed
            + match (dead, self.watched) {
                (false, _) => PERIOD,
                (true, true) => ROUND,
                (true, false) => RARELY,
            }
    }

    /// When there is something to do about its silence.
    fn next(&self) -> Option<Duration> {
        let since = self.silent?;
        let judged = if self.withdrawn { Duration::MAX } else { since + self.limit() };
        Some(self.again(since).min(judged))
    }

    fn judge(&mut self, now: Duration) {
        if !self.is_silent(now) {
            return;
        }
        self.answers_since = None;
        if self.withdrawn {
            return;
        }
        self.withdrawn = true;
        let flaps = self.failed.is_some_and(|at| now.saturating_sub(at) < FLAPS_WITHIN);
        self.hold = match flaps {
            true => (self.hold * 2).clamp(HOLD.0, HOLD.1),
            false => Duration::ZERO,
        };
        self.failed = Some(now);
    }
}

/// Whom a node watches: everybody, or in a large cluster a share that every node computes alike, so
/// that enough nodes watch each.
fn watched(
    own: NodeNumber,
    nodes: &BTreeMap<NodeNumber, IpAddr>,
    limits: &Limits,
) -> BTreeSet<NodeNumber> {
    let others = nodes.keys().copied().filter(|number| *number != own);
    if !limits.share(nodes.len()) {
        return others.collect();
    }
    others.filter(|peer| watchers(*peer, nodes, limits).contains(&own)).collect()
}

/// Who watches a node in a large cluster.
fn watchers(
    peer: NodeNumber,
    nodes: &BTreeMap<NodeNumber, IpAddr>,
    limits: &Limits,
) -> BTreeSet<NodeNumber> {
    let others = nodes.keys().filter(|other| **other != peer);
    let mut others: Vec<_> = others.map(|other| (affinity(*other, peer), *other)).collect();
    if limits.watchers < others.len() {
        others.select_nth_unstable(limits.watchers);
        others.truncate(limits.watchers);
    }
    others.into_iter().map(|(_, other)| other).collect()
}

/// A number that orders the watchers of a peer: rendezvous hashing by the finaliser of splitmix64.
fn affinity(watcher: NodeNumber, peer: NodeNumber) -> u64 {
    let mut x = watcher.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ peer.get().rotate_left(32);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
#[path = "probe_tests.rs"]
mod tests;
