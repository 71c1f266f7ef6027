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
//! Only peers *in use* are probed that often by every node. An idle node has a few *watchers* on
//! the [`Ring`]. They report it to all nodes when it falls silent (`Gossip::set_silent`). A
//! report is a hint, never proof: every node then probes the peer, and trusts only its own results.
//! So a node that lies or measures badly, under its own name or another's, cannot remove a peer
//! from load balancing on any other node.
//!
//! A healthy node may still be unreachable from one other node, because a firewall or the keys of
//! that pair may be wrong. So each node also probes its idle peers in turn. Failures come together,
//! so each one brings several turns forward: a node that is cut off hears no report, and yet soon
//! knows whom it has lost.
//!
//! Without a ring, [`Limits`] decide who watches.

mod peer;
mod rendezvous;
mod ring;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
    time::Duration,
};

use mesh_net_types::{NodeNumber, path::Loss};

use self::{
    peer::{Interest, Peer},
    rendezvous::{affinity, watched, watchers},
};
pub use self::{
    rendezvous::Limits,
    ring::{Duty, Member, Ring},
};
use crate::distance::Distances;

/// The probe interval for a peer whose answer is overdue.
pub const PERIOD: Duration = Duration::from_millis(100);
/// The probe interval for a healthy peer that is watched or in use. Rounds begin at its multiples.
pub const ROUND: Duration = Duration::from_millis(300);
/// The same for a watched peer if either end is metered.
pub const METERED_ROUND: Duration = Duration::from_secs(5);
/// One idle peer has its turn in this time. Without reports all have, up to `TURN_MAX` a round.
pub const TURN: Duration = ROUND.saturating_mul(ROUNDS as u32);
const ROUNDS: usize = 10;
const TURN_MAX: usize = 32;
/// If either end is metered, a peer takes only one of this many turns.
const METERED_TURNS: u64 = 10;
/// When a peer fails, this many idle ones are probed at once. When one returns, as many dead ones.
const SPREAD: usize = 8;
/// The most peers that a node reports at a time. Others find a larger failure by [`SPREAD`].
const REPORTS_MAX: usize = 8;
/// A node that is no watcher reports a peer after one to three times this, if nobody else has.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// If a tick is late by more than this, this node itself was stalled. Missing answers then do not
/// count against the peers.
const STALL: Duration = Duration::from_millis(150);
/// When other nodes report a peer as silent, this node probes it every [`ROUND`]. It does so for at
/// most this many peers, so that false reports cannot make every node probe every other at that
/// rate.
const ACCUSED_MAX: usize = 256;
/// At most this many paths get extra probes to confirm their loss, for a bad link affects all.
const SURVEYS_MAX: usize = 4;
/// See [`Probes::pause`].
const PAUSE_PER_PEER: Duration = Duration::from_micros(100);

/// The state of the peers' data paths. Time is a [`Duration`] since any fixed moment.
#[derive(Debug)]
pub struct Probes {
    own: NodeNumber,
    limits: Limits,
    nodes: BTreeMap<NodeNumber, IpAddr>,
    /// All nodes but this one.
    peers: BTreeMap<NodeNumber, Peer>,
    ring: Option<(Arc<Ring>, Duty)>,
    watched: BTreeSet<NodeNumber>,
    /// Whether `watched` must be chosen anew.
    must_choose: bool,
    in_use: BTreeSet<NodeNumber>,
    /// The peers that a tick looks at. The others wait for their turns.
    active: BTreeSet<NodeNumber>,
    idle: Turns,
    dead: Turns,
    /// The dead peers whose daemons are silent too. They must not delay the others' return.
    gone: Turns,
    /// The peers to probe at the next tick. A tick is due immediately while there are any.
    immediate: BTreeSet<NodeNumber>,
    /// Those of them that may have failed or be back, by what other nodes say.
    notified: BTreeSet<NodeNumber>,
    accusations: BTreeMap<NodeNumber, BTreeSet<NodeNumber>>,
    /// The nodes that report this one.
    accusers: BTreeSet<NodeNumber>,
    /// The peers that this node reports on the ring.
    reported: BTreeSet<NodeNumber>,
    /// When the last round of probes began.
    round: Duration,
    has_changed: bool,
    has_new_failure: bool,
}

/// Peers that are probed one after the other.
#[derive(Debug)]
struct Turns {
    waiting: BTreeSet<NodeNumber>,
    last: NodeNumber,
    laps: u64,
}

impl Turns {
    /// Each node begins after itself, so that not all probe the same peer.
    fn new(own: NodeNumber) -> Self {
        Self { waiting: BTreeSet::new(), last: own, laps: own.get() }
    }

    fn take(&mut self, count: usize) -> Vec<NodeNumber> {
        let later = self.waiting.range((Excluded(self.last), Unbounded));
        let taken =
            Vec::from_iter(later.chain(self.waiting.range(..=self.last)).take(count).copied());

        if let Some(last) = taken.last() {
            self.laps += u64::from(*last <= self.last);
            self.last = *last;
        }
        taken
    }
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
            ring: None,
            watched: BTreeSet::new(),
            must_choose: false,
            in_use: BTreeSet::new(),
            active: BTreeSet::new(),
            idle: Turns::new(own),
            dead: Turns::new(own),
            gone: Turns::new(own),
            immediate: BTreeSet::new(),
            notified: BTreeSet::new(),
            accusations: BTreeMap::new(),
            accusers: BTreeSet::new(),
            reported: BTreeSet::new(),
            round: Duration::ZERO,
            has_changed: true,
            has_new_failure: false,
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

        let is_gone = |number: &NodeNumber, peer: &mut Peer| nodes.get(number) != Some(&peer.vtep);
        for (number, _) in self.peers.extract_if(.., is_gone) {
            self.active.remove(&number);
            self.idle.waiting.remove(&number);
            self.dead.waiting.remove(&number);
            self.gone.waiting.remove(&number);
            self.watched.remove(&number);
            self.reported.remove(&number);
        }

        for (number, vtep) in nodes {
            if *number != self.own && !self.peers.contains_key(number) {
                let used = self.in_use.contains(number);
                let interest =
                    Interest { used, metered: self.is_metered(*number), ..Interest::default() };
                self.peers.insert(*number, Peer::new(*vtep, interest));
                self.immediate.insert(*number);
            }
        }
        self.must_choose = true;
        self.has_changed = true;
    }

    /// Shares the watching of idle peers among the nodes of a ring, who must all do the same. A
    /// peer whose daemon has stopped or started since the last call is probed at once.
    pub fn share(&mut self, ring: Option<Arc<Ring>>, duty: Duty) {
        let ring = ring.map(|ring| (ring, duty));
        if self.ring == ring {
            return;
        }
        let before = std::mem::replace(&mut self.ring, ring);

        for number in Vec::from_iter(self.peers.keys().copied()) {
            let is_running = |ring: &Option<(Arc<Ring>, Duty)>| {
                Some(ring.as_ref()?.0.member(number)?.is_running)
            };
            let running = is_running(&before).zip(is_running(&self.ring));
            let metered = self.is_metered(number);
            let Some(peer) = self.peers.get_mut(&number) else { continue };

            peer.interest.metered = metered;
            peer.interest.ring_size = if self.ring.is_some() { self.nodes.len() } else { 0 };
            if running.is_some_and(|(was, is)| was != is && is == peer.withdrawn) {
                self.notified.insert(number);
                self.immediate.insert(number);
            }
        }
        self.must_choose = true;
        self.has_changed |= before.is_some() != self.ring.is_some();
    }

    fn is_metered(&self, peer: NodeNumber) -> bool {
        let Some((ring, _)) = &self.ring else { return false };
        [self.own, peer].iter().filter_map(|node| ring.member(*node)).any(|end| end.is_metered)
    }

    /// Sets the peers that this node uses. They are probed every [`ROUND`], and new ones at once.
    pub fn set_in_use(&mut self, peers: &BTreeSet<NodeNumber>) {
        if self.in_use == *peers {
            return;
        }

        for number in self.in_use.symmetric_difference(peers) {
            let Some(peer) = self.peers.get_mut(number) else { continue };
            peer.interest.used = peers.contains(number);
            if peer.interest.used {
                self.immediate.insert(*number);
            }
        }
        self.in_use.clone_from(peers);
    }

    /// Sets the peers that are reported as silent, each with the nodes that report it.
    ///
    /// On a ring, each change is checked by probes, and a report that stands costs nothing. Without
    /// one, reports count only from enough of the peer's watchers.
    pub fn set_accused(&mut self, accusations: &BTreeMap<NodeNumber, BTreeSet<NodeNumber>>) {
        // All nodes are about to probe this one. If its NAT mapping has changed, they reach it only
        // after a packet from it.
        let accusers = accusations.get(&self.own).cloned().unwrap_or_default();
        if !accusers.is_subset(&self.accusers) {
            self.immediate.extend(self.peers.keys());
        }
        self.accusers = accusers;

        if self.ring.is_none() {
            self.set_accused_by_quorum(accusations);
            return;
        }
        if self.accusations == *accusations {
            return;
        }

        let nobody = BTreeSet::new();
        for number in self.accusations.keys().chain(accusations.keys()) {
            let Some(peer) = self.peers.get_mut(number) else { continue };
            let before = self.accusations.get(number).unwrap_or(&nobody);
            let after = accusations.get(number).unwrap_or(&nobody);

            let is_accused = after.difference(before).any(|node| *node != self.own);
            let may_be_back = peer.withdrawn && !before.is_subset(after);
            if (is_accused || may_be_back) && self.notified.len() < ACCUSED_MAX {
                // A path in use keeps all its time, since one report may be of another path's loss.
                peer.accused |= is_accused && !peer.interest.used;
                self.notified.insert(*number);
                self.immediate.insert(*number);
            }
        }
        self.accusations.clone_from(accusations);
    }

    fn set_accused_by_quorum(&mut self, accusations: &BTreeMap<NodeNumber, BTreeSet<NodeNumber>>) {
        let mut accused = BTreeSet::new();
        if self.limits.is_sharded(self.nodes.len()) {
            let enough = accusations.iter().filter(|(_, by)| by.len() >= self.limits.quorum);
            let confirmed = enough.filter(|(peer, by)| {
                let watchers = watchers(**peer, &self.nodes, &self.limits);
                watchers.intersection(by).count() >= self.limits.quorum
            });
            accused.extend(confirmed.map(|(peer, _)| *peer).take(ACCUSED_MAX));
        }

        for (number, peer) in &mut self.peers {
            let accused = !peer.interest.watched && accused.contains(number);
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
                self.must_choose |= peer.withdrawn && self.ring.is_some();
                self.has_changed = true;
                *peer = Peer::new(peer.vtep, peer.interest);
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

        let surveys = self.active().filter_map(|(_, peer)| peer.meter.survey_wake());
        surveys.fold(self.next(), Duration::min)
    }

    /// The least time between two ticks. A tick looks at every peer that is being probed, so
    /// without a pause, many peers that answer late or for the first time would keep a core busy.
    #[must_use]
    pub fn pause(&self) -> Duration {
        PAUSE_PER_PEER.saturating_mul(self.active.len() as u32).min(PERIOD)
    }

    /// A peer's distance, if the peer answers and is not withdrawn.
    #[must_use]
    pub fn healthy(&self, now: Duration, number: NodeNumber) -> Option<Duration> {
        let peer =
            self.peers.get(&number).filter(|peer| !peer.withdrawn && !peer.is_silent(now))?;
        peer.distance.get()
    }

    fn active(&self) -> impl Iterator<Item = (NodeNumber, &Peer)> {
        self.active.iter().filter_map(|number| Some((*number, self.peers.get(number)?)))
    }

    fn next(&self) -> Duration {
        let times =
            self.active().flat_map(|(number, peer)| [peer.next(), self.report_at(number, peer)]);
        times.flatten().fold(self.round + ROUND, Duration::min)
    }

    /// When to begin a report. A withdrawn peer needs no timer, since it is probed often enough.
    fn report_at(&self, number: NodeNumber, peer: &Peer) -> Option<Duration> {
        if self.ring.is_none() || peer.withdrawn || !self.has_room_to_report(number) {
            return None;
        }
        peer.report_at(self.report_delay(number))
    }

    fn has_room_to_report(&self, number: NodeNumber) -> bool {
        let limit = if self.watched.contains(&number) { REPORTS_MAX } else { REPORTS_MAX / 4 };
        self.reported.len() < limit && !self.reported.contains(&number)
    }

    /// It differs among nodes, so that the first report spares most of the others.
    fn report_delay(&self, peer: NodeNumber) -> Duration {
        REPORT_DELAY + REPORT_DELAY * u32::from(affinity(self.own, peer) as u8) / 128
    }

    /// Returns the probes to send now, each as peer, address and nonce. Peers that have timed out
    /// are withdrawn from load balancing.
    pub fn tick(
        &mut self,
        now: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) -> Vec<(NodeNumber, IpAddr, u64)> {
        let late = now.saturating_sub(self.next());
        let has_stalled = late > STALL + self.pause();
        let is_round = now >= self.round + ROUND;
        if is_round {
            self.begin_round(now);
        }
        self.choose_watched();

        let immediate = std::mem::take(&mut self.immediate);
        let notified = std::mem::take(&mut self.notified);
        let mut probes = Vec::new();
        let mut surveys = 0;
        for number in &self.active | &immediate {
            let Some(peer) = self.peers.get_mut(&number) else { continue };
            if notified.contains(&number) {
                peer.notify(now);
            }
            if has_stalled {
                peer.discount_stall(now, late);
            }
            peer.check_timeout(now);

            if immediate.contains(&number) || peer.is_due(now, is_round) {
                let nonce = nonce();
                peer.sent(now, nonce);
                probes.push((number, peer.vtep, nonce));
            }

            surveys += usize::from(peer.meter.survey_wake().is_some());
            if surveys > SURVEYS_MAX {
                peer.meter.end_survey();
            }
            if let Some(nonce) = peer.meter.survey(now, nonce) {
                probes.push((number, peer.vtep, nonce));
            }
            self.follow(now, number);
        }

        self.choose_watched();
        probes
    }

    /// Gives idle and dead peers their turns.
    fn begin_round(&mut self, now: Duration) {
        let before = self.round;
        self.round = now - Duration::from_nanos((now.as_nanos() % ROUND.as_nanos()) as u64);
        let begins = |period: Duration| {
            before.as_nanos() / period.as_nanos() != self.round.as_nanos() / period.as_nanos()
        };

        let idle = match &self.ring {
            Some((ring, _)) if ring.carries_reports() => usize::from(begins(TURN)),
            _ => self.idle.waiting.len().div_ceil(ROUNDS).min(TURN_MAX),
        };
        let dead = usize::from(!self.is_metered(self.own) || begins(METERED_ROUND));
        let gone = usize::from(begins(METERED_ROUND));

        for number in self.idle.take(idle) {
            let is_rare_turn = (self.idle.laps + number.get()).is_multiple_of(METERED_TURNS);
            if is_rare_turn || !self.is_metered(number) {
                self.immediate.insert(number);
            }
        }
        for number in self.dead.take(dead).into_iter().chain(self.gone.take(gone)) {
            if self.peers.get(&number).is_some_and(|peer| peer.has_rested(now)) {
                self.immediate.insert(number);
            }
        }
    }

    fn choose_watched(&mut self) {
        if !std::mem::take(&mut self.must_choose) {
            return;
        }

        let is_dead = |number| self.peers.get(&number).is_none_or(|peer| peer.withdrawn);
        let chosen = match &self.ring {
            Some((ring, duty)) => BTreeSet::from_iter(ring.watched(self.own, *duty, is_dead)),
            None => watched(self.own, &self.nodes, &self.limits),
        };

        for number in self.watched.union(&chosen) {
            let Some(peer) = self.peers.get_mut(number) else { continue };
            let is_chosen = chosen.contains(number);
            if is_chosen && !peer.interest.watched {
                self.immediate.insert(*number);
            }
            peer.interest.watched = is_chosen;
        }
        self.watched = chosen;
    }

    /// Draws the consequences of a peer's new state.
    fn follow(&mut self, now: Duration, number: NodeNumber) {
        self.update_report(now, number);
        let Some(peer) = self.peers.get_mut(&number) else { return };

        let summary = peer.summary(now);
        let before = std::mem::replace(&mut peer.told, summary);
        self.has_changed |= before != summary;
        self.must_choose |= before.withdrawn != summary.withdrawn && self.ring.is_some();

        self.idle.waiting.remove(&number);
        self.dead.waiting.remove(&number);
        self.gone.waiting.remove(&number);
        if summary.withdrawn && !before.withdrawn && peer.is_known() {
            self.has_new_failure = true;
            self.immediate.extend(self.idle.take(SPREAD));
        } else if summary.answers && !before.answers && before.withdrawn {
            self.immediate.extend(self.dead.take(SPREAD));
            self.immediate.extend(self.gone.take(SPREAD));
        }

        if peer.is_resting(now) {
            self.active.remove(&number);
            let turns = match self.ring.as_ref().and_then(|(ring, _)| ring.member(number)) {
                _ if !peer.withdrawn => &mut self.idle,
                Some(Member { is_running: false, .. }) => &mut self.gone,
                _ => &mut self.dead,
            };
            turns.waiting.insert(number);
        } else {
            self.active.insert(number);
        }
    }

    /// Only watchers uphold the report of a dead peer. Its end tells all nodes of the return.
    fn update_report(&mut self, now: Duration, number: NodeNumber) {
        let Some(peer) = self.peers.get(&number) else { return };
        let is_due = peer.report_at(self.report_delay(number)).is_some_and(|at| at <= now);
        let stands = peer.withdrawn && (peer.interest.watched || !peer.is_dead());

        if self.ring.is_none() || !(is_due || stands) {
            self.has_changed |= self.reported.remove(&number);
        } else if is_due && self.has_room_to_report(number) {
            self.has_changed |= self.reported.insert(number);
            self.has_new_failure |= peer.is_known();
        }
    }

    /// Records the answer to a probe.
    pub fn answered(&mut self, now: Duration, number: NodeNumber, from: IpAddr, nonce: u64) {
        let Some(peer) = self.peers.get_mut(&number).filter(|peer| peer.vtep == from) else {
            return;
        };
        if peer.answered(now, nonce) && self.ring.is_some() {
            peer.accused = false;
        }
        self.follow(now, number);
    }

    /// Whether any result may have changed since [`Probes::mark_unchanged`], round trips and the
    /// figures of loss aside. Reading a result looks at every peer.
    #[must_use]
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Whether one of those changes must not wait: a peer that used to answer has been withdrawn,
    /// or is to be reported.
    #[must_use]
    pub fn has_new_failure(&self) -> bool {
        self.has_new_failure
    }

    /// Notes that the caller has read the results.
    pub fn mark_unchanged(&mut self) {
        self.has_changed = false;
        self.has_new_failure = false;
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

    /// The silent peers to report to other nodes. Empty where every node watches every other.
    #[must_use]
    pub fn silent(&self) -> BTreeSet<NodeNumber> {
        if self.ring.is_some() {
            return self.reported.clone();
        }
        if !self.limits.is_sharded(self.nodes.len()) {
            return BTreeSet::new();
        }
        let silent = |peer: &Peer| peer.interest.watched && peer.withdrawn;
        self.peers.iter().filter(|(_, peer)| silent(peer)).map(|(number, _)| *number).collect()
    }

    /// A peer's smoothed round-trip time, if it has ever answered.
    #[must_use]
    pub fn round_trip(&self, number: NodeNumber) -> Option<Duration> {
        self.peers.get(&number).filter(|peer| peer.is_known()).map(|peer| peer.round_trip)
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

#[cfg(test)]
#[path = "probe_tests.rs"]
mod tests;
