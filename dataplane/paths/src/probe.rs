//! Data-path probes, which detect whether a peer's tunnel endpoint is reachable, whatever the state
//! of its daemon.
//!
//! A probe is a datagram sent through the tunnel. The peer's BPF program reflects it without
//! involving the daemon. [`Probes`] evaluates the answers. Healthy peers are probed together every
//! [`ROUND`], so that an idle node can sleep between rounds. A peer whose answer is overdue is
//! probed every [`PERIOD`]. If it stays silent, this node withdraws it from load balancing. The
//! first answer restores the peer, unless its link flaps: then the peer must answer without a gap
//! for a hold time that grows with each failure.
//!
//! Each peer's timeout follows its [distance](crate::distance). A far peer must miss more probes
//! than a near one, because far paths lose packets without being broken.
//!
//! In a large cluster, only a few *watchers* probe each node that often. Rendezvous hashing chooses
//! them, so every node knows who they are. Watchers report silent peers to all nodes
//! (`Gossip::set_silent`). A report is a hint, never proof: once enough of a peer's watchers report
//! it, every node probes the peer as often as a watcher does, and trusts only its own results. So a
//! node that lies or measures badly, under its own name or another's, cannot remove a peer from
//! load balancing on any other node.
//!
//! A healthy node may still be unreachable from one other node, because a firewall or the keys of
//! that pair may be wrong. So each node also probes the peers that it does not watch, a few in
//! every round.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_types::{NodeNumber, path::Loss};

use crate::{
    distance::{Distance, Distances},
    loss::Meter,
};

/// The probe interval for a peer whose answer is overdue.
pub const PERIOD: Duration = Duration::from_millis(100);
/// The probe interval for a healthy peer.
pub const ROUND: Duration = Duration::from_millis(300);
/// In a large cluster, a node monitors only some peers closely. It probes each of the others once
/// in this many [`ROUND`]s, or less often if [`TURN_MAX`] is reached.
const ROUNDS: usize = 10;
/// Peers that this node does not monitor closely are probed in rotation. At most this many of them
/// are probed per [`ROUND`].
const TURN_MAX: usize = 32;
/// A peer is withdrawn from load balancing when it is silent for this time plus its round-trip
/// time. That is three unanswered probes in a row.
const TIMEOUT: Duration = Duration::from_millis(300);
/// A peer's probe timeout is extended by this multiple of its distance, which is its round-trip
/// time beyond a LAN's. At a distance of 300 ms, the peer must miss nine probes in a row to time
/// out.
const DISTANCE_FACTOR: u32 = 3;
/// A distant peer gets extra time to answer probes. This caps the extra time, so that the peer's
/// crash is still noticed soon.
const EXTENSION_MAX: Duration = Duration::from_millis(1200);
/// The timeout for a peer that has never answered, and whose round-trip time is therefore unknown
/// (RFC 6298 section 2).
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// If a tick is late by more than this, this node itself was stalled. Missing answers then do not
/// count against the peers.
const STALL: Duration = Duration::from_millis(150);
/// Answers to probes older than this are ignored.
const PROBE_AGE_MAX: Duration = Duration::from_secs(2);
/// A peer counts as flapping if it times out again within this time.
const FLAP_WINDOW: Duration = Duration::from_secs(30);
/// How long a flapping peer must keep answering before it returns to load balancing. The time
/// starts at the first value, and doubles with each further failure up to the second. A peer that
/// does not flap returns with its first answer.
const HOLD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// When other nodes report a peer as silent, this node probes it every [`ROUND`]. It does so for at
/// most this many peers, so that false reports cannot make every node probe every other at that
/// rate.
const ACCUSED_MAX: usize = 256;
/// A peer that has been silent this long counts as dead. Its watchers (the nodes assigned to
/// monitor it) then probe it every [`ROUND`]. Other nodes probe it every [`DEAD_PERIOD`], since the
/// watchers report when it is back.
const DEAD_AFTER: Duration = Duration::from_secs(5);
const DEAD_PERIOD: Duration = Duration::from_secs(1);
/// At most this many paths get extra probes to confirm their loss, for a bad link affects all.
const SURVEYS_MAX: usize = 4;
/// See [`Probes::pause`].
const PAUSE_PER_PEER: Duration = Duration::from_micros(100);

/// Determines how many *watchers* a node has: the nodes that monitor it by probing it every
/// [`ROUND`]. All nodes of a cluster must use the same limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// With up to this many peers, every node probes every other each [`ROUND`].
    pub peers: usize,
    /// In a larger cluster, only this many nodes probe a given node each [`ROUND`]. They are its
    /// watchers.
    pub watchers: usize,
    /// If this many of the nodes that monitor a peer report it as silent, all other nodes start to
    /// probe it every [`ROUND`] too.
    pub quorum: usize,
}

impl Limits {
    /// In clusters of more than 129 nodes, each node is monitored by 16 others. If three of them
    /// report it as silent, all nodes probe it. Three are enough, because wrong reports only cause
    /// extra probes.
    pub const DEFAULT: Self = Self { peers: 128, watchers: 16, quorum: 3 };

    /// Whether the cluster is too large for every node to probe every other each [`ROUND`].
    fn is_sharded(&self, nodes: usize) -> bool {
        nodes > self.peers + 1
    }
}

#[derive(Debug)]
struct Peer {
    vtep: IpAddr,
    /// Whether this node is one of the peer's watchers, the nodes assigned to probe it every
    /// [`ROUND`].
    watched: bool,
    /// Whether enough of the nodes that monitor the peer report it as silent.
    accused: bool,
    /// The send times of the probes in flight, by nonce.
    sent: BTreeMap<u64, Duration>,
    /// When the peer was last probed.
    probed: Duration,
    /// When the peer's silence began: the send time of the first probe after the last answered one.
    /// `None` if no such probe was sent.
    silent: Option<Duration>,
    /// The round-trip time, smoothed as in RFC 6298.
    round_trip: Duration,
    distance: Distance,
    meter: Meter,
    withdrawn: bool,
    /// When the peer first answered after its latest timeout.
    answers_since: Option<Duration>,
    /// When the peer was last withdrawn from load balancing.
    failed: Option<Duration>,
    /// How long the peer must keep answering before it returns to load balancing.
    hold: Duration,
}

/// The state of the peers' data paths. Time is a [`Duration`] since any fixed moment.
#[derive(Debug)]
pub struct Probes {
    own: NodeNumber,
    limits: Limits,
    nodes: BTreeMap<NodeNumber, IpAddr>,
    /// All nodes but this one.
    peers: BTreeMap<NodeNumber, Peer>,
    /// The peers to probe at the next tick. A tick is due immediately while there are any.
    immediate: BTreeSet<NodeNumber>,
    /// When the last round of probes began.
    round: Duration,
    /// Peers that are not probed every [`ROUND`] take turns. This is the last one that had its
    /// turn.
    turn: NodeNumber,
}

impl Probes {
    /// Creates the state for a node without peers.
    #[must_use]
    pub fn new(own: NodeNumber, limits: Limits) -> Self {
        Self {
            own,
            limits,
            nodes: BTreeMap::new(),
            peers: BTreeMap::new(),
            immediate: BTreeSet::new(),
            round: Duration::ZERO,
            turn: NodeNumber::MIN,
        }
    }

    /// Sets all nodes, including this one, with their tunnel endpoints. New peers are probed
    /// immediately: a node that has just started has no reports from other nodes yet, so it must
    /// find dead peers itself.
    pub fn set_nodes(&mut self, nodes: &BTreeMap<NodeNumber, IpAddr>) {
        if self.nodes == *nodes {
            return;
        }
        self.nodes.clone_from(nodes);
        let watched = watched(self.own, nodes, &self.limits);
        self.peers.retain(|number, peer| nodes.get(number) == Some(&peer.vtep));
        for (number, vtep) in nodes.iter().filter(|(number, _)| **number != self.own) {
            let peer = self.peers.entry(*number).or_insert_with(|| {
                self.immediate.insert(*number);
                Peer::new(*vtep)
            });
            peer.watched = watched.contains(number);
        }
    }

    /// Sets the peers that are reported as silent, each with the nodes that report it. A report
    /// counts only if its sender is assigned to monitor that peer.
    pub fn set_accused(&mut self, accusations: &BTreeMap<NodeNumber, BTreeSet<NodeNumber>>) {
        let mut accused = BTreeSet::new();
        if self.limits.is_sharded(self.nodes.len()) {
            let enough = accusations.iter().filter(|(_, by)| by.len() >= self.limits.quorum);
            let confirmed = enough.filter(|(peer, by)| {
                let watchers = watchers(**peer, &self.nodes, &self.limits);
                watchers.intersection(by).count() >= self.limits.quorum
            });
            accused.extend(confirmed.map(|(peer, _)| *peer).take(ACCUSED_MAX));
        }
        for (number, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.watched) {
            let accused = accused.contains(number);
            if std::mem::replace(&mut peer.accused, accused) != accused {
                self.immediate.insert(*number);
            }
        }
    }

    /// Schedules an immediate probe of these peers.
    pub fn probe_now(&mut self, peers: impl IntoIterator<Item = NodeNumber>) {
        self.immediate.extend(peers);
    }

    /// Like [`Probes::probe_now`], for peers that could not be probed until now, for example for
    /// lack of keys. If such a peer has never answered, its silence so far is forgotten and its
    /// timeout starts afresh.
    pub fn start_over(&mut self, peers: impl IntoIterator<Item = NodeNumber>) {
        for number in peers {
            if let Some(peer) = self.peers.get_mut(&number).filter(|peer| !peer.is_known()) {
                *peer =
                    Peer { watched: peer.watched, accused: peer.accused, ..Peer::new(peer.vtep) };
            }
            self.immediate.insert(number);
        }
    }

    /// When [`Probes::tick`] is due.
    #[must_use]
    pub fn wake(&self) -> Duration {
        if !self.immediate.is_empty() {
            return Duration::ZERO;
        }

        let surveys = self.peers.values().filter_map(|peer| peer.meter.survey_wake());
        surveys.fold(self.next(), Duration::min)
    }

    /// The least time between two ticks. A tick and its results look at every peer, so without a
    /// pause, many peers that answer late or for the first time would keep a core busy.
    #[must_use]
    pub fn pause(&self) -> Duration {
        PAUSE_PER_PEER.saturating_mul(self.peers.len() as u32).min(PERIOD)
    }

    /// A peer's distance, if the peer answers and is not withdrawn.
    #[must_use]
    pub fn healthy(&self, now: Duration, number: NodeNumber) -> Option<Duration> {
        let peer =
            self.peers.get(&number).filter(|peer| !peer.withdrawn && !peer.is_silent(now))?;
        peer.distance.get()
    }

    fn next(&self) -> Duration {
        self.peers.values().filter_map(Peer::next).fold(self.round + ROUND, Duration::min)
    }

    /// Returns the probes to send now, each as peer, address and nonce. Peers that have timed out
    /// are withdrawn from load balancing.
    pub fn tick(
        &mut self,
        now: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) -> Vec<(NodeNumber, IpAddr, u64)> {
        let (late, stall) = (now.saturating_sub(self.next()), STALL + self.pause());
        let round = now.saturating_sub(self.round) >= ROUND;
        let turn = if round { self.take_turn(now) } else { BTreeSet::new() };
        let immediate = std::mem::take(&mut self.immediate);
        let mut probes = Vec::new();
        for (number, peer) in &mut self.peers {
            if late > stall {
                peer.discount_stall(now, late);
            }
            peer.check_timeout(now);
            peer.sent.retain(|_, at| now.saturating_sub(*at) < PROBE_AGE_MAX);
            let due = match peer.silent {
                Some(since) if now >= since + peer.grace() + PERIOD => {
                    peer.next_probe_at(since) <= now
                }
                // No answer is overdue, so keep the normal schedule. This includes a far peer whose
                // last answer is still on its way.
                _ => round && peer.is_probed_every_round(now) || turn.contains(number),
            };
            if due || immediate.contains(number) {
                let nonce = nonce();
                peer.sent.insert(nonce, now);
                peer.meter.sent(now, nonce);
                peer.probed = now;
                peer.silent.get_or_insert(now);
                probes.push((*number, peer.vtep, nonce));
            }
        }

        let mut surveyed =
            self.peers.iter_mut().filter(|(_, peer)| peer.meter.survey_wake().is_some());
        for (number, peer) in surveyed.by_ref().take(SURVEYS_MAX) {
            if let Some(nonce) = peer.meter.survey(now, nonce) {
                probes.push((*number, peer.vtep, nonce));
            }
        }
        surveyed.for_each(|(_, peer)| peer.meter.end_survey());
        probes
    }

    /// Starts a round of probes. Peers that this node does not monitor closely are probed in
    /// rotation, and this returns the ones whose turn it is.
    fn take_turn(&mut self, now: Duration) -> BTreeSet<NodeNumber> {
        self.round = now;
        let rotating = self.peers.iter().filter(|(_, peer)| !peer.is_probed_every_round(now));
        let rotating: Vec<_> = rotating.map(|(number, _)| *number).collect();
        let first = rotating.partition_point(|number| *number <= self.turn);
        let count = rotating.len().div_ceil(ROUNDS).min(TURN_MAX);
        let turn = rotating.iter().cycle().skip(first).take(count).copied();
        turn.inspect(|number| self.turn = *number).collect()
    }

    /// Records the answer to a probe.
    pub fn answered(&mut self, now: Duration, number: NodeNumber, from: IpAddr, nonce: u64) {
        let Some(peer) = self.peers.get_mut(&number).filter(|peer| peer.vtep == from) else {
            return;
        };
        // Tell the loss meter first: even an answer that comes after the timeout shows that its
        // probe was not lost.
        peer.meter.answered(nonce);
        // Ignore the answer if its probe was never sent or has been answered already.
        let Some(sent) = peer.sent.remove(&nonce) else { return };
        // This answer shows that the peer is alive, so earlier unanswered probes must not cause a
        // timeout.
        peer.sent.retain(|_, at| *at > sent);
        peer.silent = peer.sent.values().min().copied();
        // Cap the sample, so that an answer that waited in the socket while this node was stalled
        // does not inflate the smoothed round-trip time for long.
        let elapsed = now.saturating_sub(sent).min(PROBE_AGE_MAX);
        peer.round_trip =
            if peer.is_known() { (peer.round_trip * 7 + elapsed) / 8 } else { elapsed };
        peer.distance.record(elapsed);
        let since = *peer.answers_since.get_or_insert(now);
        if peer.withdrawn && now.saturating_sub(since) >= peer.hold {
            peer.withdrawn = false;
        }
    }

    /// Whether every peer has either answered a probe or timed out. This is false right after the
    /// daemon starts.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.peers.values().all(|peer| peer.is_known() || peer.withdrawn)
    }

    /// The peers that are withdrawn from load balancing because their probes timed out. Their
    /// backends get no new flows.
    #[must_use]
    pub fn withdrawn(&self) -> BTreeSet<NodeNumber> {
        self.peers.iter().filter(|(_, peer)| peer.withdrawn).map(|(number, _)| *number).collect()
    }

    /// The peers to report to other nodes: those that this node is assigned to monitor and finds
    /// silent. Empty in a small cluster, where every node monitors every other itself.
    #[must_use]
    pub fn silent(&self) -> BTreeSet<NodeNumber> {
        if !self.limits.is_sharded(self.nodes.len()) {
            return BTreeSet::new();
        }
        let silent = |peer: &Peer| peer.watched && peer.withdrawn;
        self.peers.iter().filter(|(_, peer)| silent(peer)).map(|(number, _)| *number).collect()
    }

    /// The smoothed round-trip time of each peer that has ever answered.
    #[must_use]
    pub fn round_trips(&self) -> BTreeMap<NodeNumber, Duration> {
        let known = self.peers.iter().filter(|(_, peer)| peer.is_known());
        known.map(|(number, peer)| (*number, peer.round_trip)).collect()
    }

    /// The distance (the round-trip time beyond a LAN's) of each peer that has ever answered.
    #[must_use]
    pub fn distances(&self) -> Distances {
        let distance = |(number, peer): (&NodeNumber, &Peer)| Some((*number, peer.distance.get()?));
        self.peers.iter().filter_map(distance).collect()
    }

    /// The packet loss to each peer. A peer is left out until its path has been up for a few
    /// probes.
    #[must_use]
    pub fn losses(&self) -> BTreeMap<NodeNumber, Loss> {
        self.peers.iter().filter_map(|(number, peer)| Some((*number, peer.meter.loss()?))).collect()
    }

    /// The peers whose packet loss is high and persistent enough to warrant a warning.
    #[must_use]
    pub fn lossy(&self) -> BTreeSet<NodeNumber> {
        let lossy = self.peers.iter().filter(|(_, peer)| peer.meter.is_lossy());
        lossy.map(|(number, _)| *number).collect()
    }

    /// The peers that have answered at least once and have not timed out since their last answer.
    #[must_use]
    pub fn reached(&self, now: Duration) -> BTreeSet<NodeNumber> {
        let answers = |peer: &Peer| peer.is_known() && !peer.is_silent(now);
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
            distance: Distance::default(),
            meter: Meter::default(),
            withdrawn: false,
            answers_since: None,
            failed: None,
            hold: Duration::ZERO,
        }
    }

    /// Whether the peer has answered at least once.
    fn is_known(&self) -> bool {
        self.distance.is_known()
    }

    /// The extra time that a far peer gets to answer. It is normally the peer's distance: its
    /// round-trip time beyond a LAN's.
    ///
    /// It is zero if the nodes that monitor the peer report it as silent, because they have already
    /// waited that long. A second wait would keep a crashed node in load balancing for too long.
    fn grace(&self) -> Duration {
        self.distance.get().filter(|_| !self.accused).unwrap_or_default()
    }

    fn timeout(&self) -> Duration {
        if !self.is_known() {
            return FIRST_TIMEOUT;
        }
        TIMEOUT + self.round_trip + self.extension()
    }

    fn extension(&self) -> Duration {
        (self.grace() * DISTANCE_FACTOR).min(EXTENSION_MAX)
    }

    /// Postpones the peer's timeout after this node itself was stalled, and so could not receive
    /// answers.
    ///
    /// The timeout consists of a base and, for a distant peer, an extension. Only the base starts
    /// again. If both did, a node that stalls often would take many seconds to withdraw a dead,
    /// distant peer from load balancing.
    fn discount_stall(&mut self, now: Duration, stall: Duration) {
        if self.withdrawn || self.extension().is_zero() {
            self.silent = self.silent.filter(|_| self.withdrawn);
            self.sent.clear();
            return;
        }
        let earliest = now.saturating_sub(self.extension());
        self.silent = self.silent.map(|since| (since + stall).clamp(earliest, now));
    }

    fn is_silent(&self, now: Duration) -> bool {
        self.silent.is_some_and(|since| now.saturating_sub(since) >= self.timeout())
    }

    /// Whether the peer is probed every [`ROUND`]. That includes any peer that timed out recently
    /// or is still withdrawn from load balancing, because only continued probing shows whether it
    /// is down or flapping.
    fn is_probed_every_round(&self, now: Duration) -> bool {
        let failed_recently = self.failed.is_some_and(|at| now.saturating_sub(at) < FLAP_WINDOW);
        self.watched || self.accused || self.withdrawn || failed_recently
    }

    /// When to send the next probe to a peer that has been silent from `since` on.
    fn next_probe_at(&self, since: Duration) -> Duration {
        let dead = self.probed.saturating_sub(since) >= DEAD_AFTER;
        self.probed.max(since + self.grace())
            + match (dead, self.watched) {
                (false, _) => PERIOD,
                (true, true) => ROUND,
                (true, false) => DEAD_PERIOD,
            }
    }

    /// The next time at which this peer must be probed again or times out. `None` unless a probe is
    /// waiting for an answer.
    fn next(&self) -> Option<Duration> {
        let since = self.silent?;
        let deadline = if self.withdrawn { Duration::MAX } else { since + self.timeout() };
        Some(self.next_probe_at(since).min(deadline))
    }

    fn check_timeout(&mut self, now: Duration) {
        if !self.is_silent(now) {
            return;
        }
        self.answers_since = None;
        if self.withdrawn {
            return;
        }
        self.withdrawn = true;
        let flaps = self.failed.is_some_and(|at| now.saturating_sub(at) < FLAP_WINDOW);
        self.hold = match flaps {
            true => (self.hold * 2).clamp(HOLD.0, HOLD.1),
            false => Duration::ZERO,
        };
        self.failed = Some(now);
    }
}

/// The peers that node `own` is assigned to probe every [`ROUND`]: all of them, or a subset in a
/// large cluster. Every node computes the same assignment, so each peer is monitored by enough
/// nodes.
fn watched(
    own: NodeNumber,
    nodes: &BTreeMap<NodeNumber, IpAddr>,
    limits: &Limits,
) -> BTreeSet<NodeNumber> {
    let others = nodes.keys().copied().filter(|number| *number != own);
    if !limits.is_sharded(nodes.len()) {
        return others.collect();
    }
    // This agrees with `watchers`, but stops after a few dozen nodes for most peers.
    let is_watched = |peer: &NodeNumber| {
        let rank = |watcher: NodeNumber| (affinity(watcher, *peer), watcher);
        let better = nodes.keys().filter(|other| *other != peer && rank(**other) < rank(own));
        better.take(limits.watchers).count() < limits.watchers
    };
    others.filter(|peer| nodes.contains_key(&own) && is_watched(peer)).collect()
}

/// The nodes that are assigned to probe `peer` every [`ROUND`], in a large cluster.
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

/// The rendezvous hash that decides which nodes monitor `peer`: the lowest values win. It uses the
/// finaliser of splitmix64.
fn affinity(watcher: NodeNumber, peer: NodeNumber) -> u64 {
    let mut x = watcher.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ peer.get().rotate_left(32);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
#[path = "probe_tests.rs"]
mod tests;
