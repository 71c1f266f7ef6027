//! Path MTU discovery: finds the largest packet that reaches each peer by sending probes of that
//! size (RFC 8899, DPLPMTUD). It needs no ICMP messages from routers.
//!
//! A search proceeds in rounds. Each round probes several sizes at once, and ends when the largest
//! size is answered or the remaining probes time out. The first round probes the full size, which
//! usually ends the search. Later rounds probe the range from the largest size that passed to the
//! smallest that failed, both included. A new limit is accepted only after a final round that sends
//! the limit and the next larger size side by side: random loss affects both sizes alike, while a
//! real limit affects only the larger.
//!
//! | RFC 8899 section 5.2 | here |
//! |---|---|
//! | DISABLED | the peer answers no small probes, so nothing is sent |
//! | BASE | a round with the minimum size, after no larger size passed |
//! | SEARCHING | the rounds that follow |
//! | SEARCH_COMPLETE | no search is running; the result is confirmed periodically |
//! | ERROR | not even the minimum size passes; the previous result stays |
//!
//! Unlike in the RFC, the previous size stays in use during a search, because a sender that learned
//! the base size would cache it for ten minutes.
//!
//! A path that carries traffic is confirmed at once, and then every two seconds. Idle paths take
//! turns, about one a minute, however many there are; metered ones take none. These routine checks
//! send at most about 20 probes a second, so with many paths each waits longer. A path whose result
//! is uncertain does not wait. When one path changes, all paths are rechecked, because the cause
//! may be this node's own link.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_net_types::{NodeNumber, net::Mtu};

use crate::distance::Distances;

/// How often [`PathMtus::tick`] is due while paths carry traffic.
pub const TURN: Duration = Duration::from_secs(1);
/// The bytes a second that the probes of idle paths may take together.
const IDLE_RATE: u32 = 25;
/// The probes that confirm a low MTU: one that passes, and two larger sizes that fail.
const RAISE_PROBES: u8 = 1 + 2 * TRIES;
/// Once a call to `tick` has produced this many probes, the remaining paths wait for the next call.
/// A larger burst could overflow the socket buffer, which would be mistaken for loss on the path.
const BURST_MAX: usize = 64;
/// The smallest size that is probed. Every IPv4 host accepts it (RFC 791 section 3.1).
const BASE_MTU: u32 = 576;
/// Each round of a search divides the remaining range of sizes into this many parts. Three rounds
/// suffice for Ethernet.
const PARTS: u32 = 10;
/// A search that cannot finish because of packet loss is abandoned after this many rounds.
const ROUNDS_MAX: u8 = 12;
/// How long a search round waits for answers after its last probe. The peer's
/// [distance](crate::distance), its extra round-trip time, is added to this.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// The interval between probes of the same size.
const RETRY_INTERVAL: Duration = Duration::from_millis(90);
/// A size fails after this many unanswered probes in a row (RFC 8899, MAX_PROBES).
const TRIES: u8 = 3;
/// How many probes of a newly found path MTU must be answered to confirm it. Each is sent together
/// with a slightly larger probe, and all the larger ones must be lost.
///
/// This tells a size limit from random loss: even 50 % loss produces the pattern only once in 6561
/// attempts. False results are rarer still, because on a path with the full MTU most searches end
/// before this check.
const PROOF_ANSWERS: u8 = 8;
/// How often the MTU of a path that carries traffic is rechecked (RFC 8899, CONFIRMATION_TIMER).
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// How often a busy path with a low MTU is probed for a larger size (RFC 8899, PMTU_RAISE_TIMER).
const RAISE_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum average interval between the probes of periodic MTU checks, over all peers. Without
/// it, the number of probes in a cluster would grow with the square of its size.
const PACE: Duration = Duration::from_millis(50);
/// The pause between MTU searches if the peer has never answered a large probe. It is long because
/// the next search is unlikely to fare better.
const ERROR_BACKOFF: Duration = Duration::from_secs(60);
/// After this many searches in a row without any answer, even a path that worked before pauses for
/// [`ERROR_BACKOFF`] between searches.
const FAILED_SEARCHES_MAX: u32 = 4;
/// When one path's MTU changes, all paths are rechecked. This is the minimum interval between such
/// rechecks. With many paths, it grows to one [`PACE`] per path.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest delay before the node reports its path MTUs. It normally waits while any path's MTU
/// is in doubt and is being measured again. In a large cluster some path is always in doubt, so
/// without this limit it might never report.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(6);

/// One step of a path MTU search, which probes several sizes at once.
#[derive(Debug, Default)]
struct Round {
    sizes: BTreeSet<u32>,
    /// The sizes of the probes in flight, by nonce.
    sent: BTreeMap<u64, u32>,
    tries: u8,
    /// When the last probes were sent.
    at: Duration,
    /// The largest size that was answered.
    passes: Option<u32>,
    /// Whether this is the final round, which confirms a new path MTU by probing that size and the
    /// next larger size together.
    proves: bool,
    /// How many probes were answered.
    answers: u8,
}

#[derive(Debug)]
struct Search {
    round: Round,
    /// The number of rounds before the current one.
    rounds: u8,
    /// The smallest probe size that went unanswered in the earlier rounds of this search.
    fails: Option<u32>,
    /// Whether this is only a periodic check, with no evidence against the previous result.
    routine: bool,
}

#[derive(Debug, Default)]
struct Path {
    /// The path MTU that was last found.
    found: Option<u32>,
    /// When the last search ended. `None` if none has ended yet.
    at: Option<Duration>,
    search: Option<Search>,
    /// Whether the path has carried traffic since the last search, or has its turn.
    busy: bool,
    /// Whether another path has changed since the last search.
    doubted: bool,
    reached: bool,
    distance: Duration,
    /// The number of consecutive searches in which no probe of any size was answered.
    failed_searches: u32,
}

/// The state that all searches share.
#[derive(Debug)]
struct Shared {
    max_size: u32,
    /// Probe sizes are multiples of this many bytes.
    step: u32,
    /// The most recently found path MTU below `max_size`, as long as some path still has it.
    /// Searches try it early, because paths over the same link have the same MTU.
    hint: Option<u32>,
    /// Whether the MTU of some path appears to have changed.
    changed: bool,
}

/// The path MTUs to all peers. Time is a [`Duration`] since any fixed moment.
#[derive(Debug)]
pub struct PathMtus {
    shared: Shared,
    paths: BTreeMap<NodeNumber, Path>,
    /// Idle paths are checked in rotation. This is the peer whose path was picked last.
    turn: NodeNumber,
    /// When the next one is picked. It is `None` before the first tick.
    next_turn: Option<Duration>,
    metered: BTreeSet<NodeNumber>,
    /// When all paths were last rechecked.
    rechecked: Option<Duration>,
    /// No periodic check starts before this time. Each check advances it by [`PACE`] per probe,
    /// which limits the probe rate.
    paced: Duration,
    /// The time since which [`PathMtus::may_be_stale`] has been true at every tick. `None` if it
    /// was false at the last tick.
    uncertain_since: Option<Duration>,
}

impl PathMtus {
    /// Creates the state for a node without peers. `max_size` is the largest inner packet that the
    /// underlay's MTU allows.
    #[must_use]
    pub fn new(max_size: Mtu) -> Self {
        Self {
            shared: Shared { max_size: max_size.get(), step: 1, hint: None, changed: false },
            paths: BTreeMap::new(),
            turn: NodeNumber::MIN,
            next_turn: None,
            metered: BTreeSet::new(),
            rechecked: None,
            paced: Duration::ZERO,
            uncertain_since: None,
        }
    }

    /// Probes only multiples of `step` bytes, for a tunnel that pads to such multiples.
    ///
    /// Otherwise several probes would be padded to the same size and leave as one UDP GSO batch.
    /// Virtual links forward such a batch even if its segments exceed their MTU, so the result
    /// would be too high.
    #[must_use]
    pub fn in_steps_of(mut self, step: u8) -> Self {
        self.shared.step = step.max(1).into();
        self
    }

    /// Begins the turns of idle paths after this node's number, so that the nodes of a cluster do
    /// not all pick the same peer.
    #[must_use]
    pub fn of_node(mut self, own: NodeNumber) -> Self {
        self.turn = own;
        self
    }

    /// Sets the peers whose paths get no routine check while they are idle.
    pub fn set_metered(&mut self, metered: BTreeSet<NodeNumber>) {
        self.metered = metered;
    }

    /// Updates the largest size to probe after the underlay's MTU has changed, and measures all
    /// paths again.
    pub fn set_max_size(&mut self, max_size: Mtu) {
        let max_size = max_size.get();
        if std::mem::replace(&mut self.shared.max_size, max_size) == max_size {
            return;
        }
        for path in self.paths.values_mut() {
            path.found = path.found.map(|found| found.min(max_size));
            path.begin(&self.shared, false);
        }
    }

    /// Sets the peers. Only those in `reached`, which answer the small liveness probes, get MTU
    /// probes. When a peer becomes reachable again, its path MTU is measured again, because its
    /// route may have changed.
    pub fn set_peers(&mut self, peers: &BTreeSet<NodeNumber>, reached: &BTreeSet<NodeNumber>) {
        self.paths.retain(|number, _| peers.contains(number));
        for number in peers {
            let path = self.paths.entry(*number).or_default();
            let reached = reached.contains(number);
            if reached && !path.reached {
                path.begin(&self.shared, false);
            }
            path.reached = reached;
        }
    }

    /// Sets each peer's distance (its extra round-trip time), which extends the wait for its
    /// answers.
    pub fn set_distances(&mut self, distances: &Distances) {
        for (number, path) in &mut self.paths {
            path.distance = distances.get(number).copied().unwrap_or_default();
        }
    }

    /// Records that traffic goes to `peer`, so that its path MTU is confirmed sooner.
    pub fn busy(&mut self, peer: NodeNumber) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.busy = true;
        }
    }

    /// Starts measuring the path MTU to `peer` at once, unless a search is already running.
    pub fn search(&mut self, peer: NodeNumber) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.recheck(&self.shared);
        }
    }

    /// Whether a path MTU search is running or about to start. If so, [`PathMtus::tick`] must be
    /// called every [`PERIOD`](crate::probe::PERIOD). Otherwise once per [`TURN`] is enough.
    #[must_use]
    pub fn searching(&self) -> bool {
        self.shared.changed || self.paths.values().any(|path| path.reached && path.search.is_some())
    }

    /// Whether there is reason to think that a result of [`PathMtus::found`] is out of date.
    #[must_use]
    pub fn may_be_stale(&self) -> bool {
        let is_uncertain = |path: &Path| path.search.as_ref().is_some_and(|search| !search.routine);
        self.shared.changed || self.paths.values().any(|path| path.reached && is_uncertain(path))
    }

    /// Whether the results of [`PathMtus::found`] may be reported. They are withheld while any may
    /// be out of date, but only for a limited time.
    #[must_use]
    pub fn is_reportable(&self, now: Duration) -> bool {
        !self.may_be_stale()
            || self.uncertain_since.is_some_and(|at| now.saturating_sub(at) >= REPORT_DELAY_MAX)
    }

    /// Advances the path MTU searches, and returns the probes to send now, each as peer, size and
    /// nonce.
    pub fn tick(
        &mut self,
        now: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) -> Vec<(NodeNumber, Mtu, u64)> {
        self.begin_due_searches(now);
        self.shared.hint.take_if(|hint| self.paths.values().all(|path| path.found != Some(*hint)));
        let mut probes = Vec::new();
        for (number, path) in self.paths.iter_mut().filter(|(_, path)| path.reached) {
            let distance = path.distance;
            if path.search.as_ref().is_some_and(|search| search.round.is_over(now, distance)) {
                path.finish_round(now, &mut self.shared);
            }
            let Some(search) = path.search.as_mut().filter(|_| probes.len() < BURST_MAX) else {
                continue;
            };
            // A periodic recheck of a known MTU usually needs only one probe. Delay the second
            // probe by the peer's extra round-trip time, so that a distant peer's answer can arrive
            // first.
            let waits = search.routine && search.round.tries == 1;
            let interval = RETRY_INTERVAL + if waits { distance } else { Duration::ZERO };
            let sent = search.round.send(now, interval, nonce).into_iter();
            probes.extend(sent.map(|(size, nonce)| (*number, size, nonce)));
        }
        self.uncertain_since = self.may_be_stale().then_some(self.uncertain_since.unwrap_or(now));
        probes
    }

    fn begin_due_searches(&mut self, now: Duration) {
        let max_size = self.shared.max_size;
        let since = |at: Option<Duration>| at.map_or(Duration::MAX, |at| now.saturating_sub(at));
        let interval =
            RECHECK_INTERVAL.max(PACE * u32::try_from(self.paths.len()).unwrap_or(u32::MAX));
        let has_changed = std::mem::take(&mut self.shared.changed);
        let all = has_changed && since(self.rechecked) >= interval;
        if all {
            self.rechecked = Some(now);
        } else if has_changed {
            // It is too soon for another recheck, but idle paths must not wait for their turns.
            self.paths.values_mut().for_each(|path| path.doubted = true);
        }
        self.take_turn(now);
        let mut due = Vec::new();
        for path in self.paths.values_mut().filter(|path| path.reached) {
            // Choose how long after its last search the path is due for another, and how many
            // probes that search is expected to send.
            let (validity, probes) = match path.found {
                None => (ERROR_BACKOFF, 2 * TRIES),
                Some(_) if path.failed_searches >= FAILED_SEARCHES_MAX => {
                    (ERROR_BACKOFF, 2 * TRIES)
                }
                Some(_) if all => {
                    path.recheck(&self.shared);
                    continue;
                }
                Some(_) if !path.busy && !path.doubted => continue,
                Some(found) if found < max_size => (RAISE_INTERVAL, RAISE_PROBES),
                Some(_) => (CONFIRM_INTERVAL, 1),
            };
            if path.search.is_none() && since(path.at) >= validity {
                due.push((since(path.at).saturating_sub(validity), probes, path));
            }
        }
        // The longest overdue path goes first, so that no busy path starves.
        due.sort_by_key(|(overdue, _, path)| (!path.busy, Reverse(*overdue)));
        self.paced = self.paced.max(now.saturating_sub(TURN));
        for (_, probes, path) in due {
            if self.paced > now {
                break;
            }
            self.paced += PACE * u32::from(probes);
            path.begin(&self.shared, true);
        }
    }

    /// Marks the next idle path for a check, if [`IDLE_RATE`] allows one.
    fn take_turn(&mut self, now: Duration) {
        let max_size = self.shared.max_size;
        let pause = Duration::from_secs((max_size / IDLE_RATE).into());
        if now < *self.next_turn.get_or_insert(now + pause) {
            return;
        }
        self.next_turn = Some(now + pause);

        let paths = self.paths.iter_mut();
        let eligible = paths.filter(|(peer, path)| path.reached && !self.metered.contains(peer));
        let next = eligible.min_by_key(|(peer, _)| (**peer <= self.turn, **peer));
        let Some((peer, path)) = next else { return };

        self.turn = *peer;
        path.busy = true;
        if path.found != Some(max_size) {
            self.next_turn = Some(now + pause * u32::from(RAISE_PROBES));
        }
    }

    /// Records the answer to a probe. Returns whether the nonce belongs to a pending MTU probe.
    pub fn answered(&mut self, now: Duration, peer: NodeNumber, nonce: u64) -> bool {
        let Some(path) = self.paths.get_mut(&peer) else { return false };
        let Some(Search { round, .. }) = &mut path.search else { return false };
        let Some(size) = round.sent.remove(&nonce) else { return false };
        round.passes = round.passes.max(Some(size));
        round.answers = round.answers.saturating_add(1);
        if round.sizes.last() == Some(&size) {
            path.finish_round(now, &mut self.shared);
        }
        true
    }

    /// The largest packet known to pass, by peer. Peers without a result are omitted.
    #[must_use]
    pub fn found(&self) -> BTreeMap<NodeNumber, Mtu> {
        let found = |path: &Path| path.found.and_then(|found| Mtu::new(found).ok());
        self.paths.iter().filter_map(|(number, path)| Some((*number, found(path)?))).collect()
    }

    /// Whether no search is running on the path to `peer`.
    #[must_use]
    pub fn settled(&self, peer: NodeNumber) -> bool {
        self.paths.get(&peer).is_none_or(|path| !path.reached || path.search.is_none())
    }
}

impl Round {
    fn new(sizes: impl IntoIterator<Item = u32>) -> Self {
        Self { sizes: sizes.into_iter().collect(), ..Self::default() }
    }

    fn has_proved(&self) -> bool {
        self.proves && self.answers >= PROOF_ANSWERS
    }

    fn has_sent_all(&self) -> bool {
        if self.proves {
            return self.has_proved() || self.tries >= TRIES * PROOF_ANSWERS;
        }
        // A round with more than three sizes probes each size one time fewer. Such a round only
        // narrows the range, and the next round probes the range's bounds again anyway.
        self.tries >= TRIES - u8::from(self.sizes.len() > 3)
    }

    fn is_over(&self, now: Duration, distance: Duration) -> bool {
        self.has_sent_all() && now.saturating_sub(self.at) >= PROBE_TIMEOUT + distance
    }

    /// Returns the size and nonce of each probe to send now. Returns none until `interval` has
    /// passed since the previous probes.
    fn send(
        &mut self,
        now: Duration,
        interval: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) -> Vec<(Mtu, u64)> {
        if self.has_sent_all() || self.tries > 0 && now.saturating_sub(self.at) < interval {
            return Vec::new();
        }
        (self.tries, self.at) = (self.tries + 1, now);
        let open = self.sizes.iter().filter(|size| self.proves || Some(**size) > self.passes);
        let probes: Vec<_> =
            open.filter_map(|size| Some((Mtu::new(*size).ok()?, nonce()))).collect();
        self.sent.extend(probes.iter().map(|(size, nonce)| (*nonce, size.get())));
        probes
    }
}

impl Path {
    fn begin(&mut self, shared: &Shared, routine: bool) {
        let Shared { max_size, step, .. } = *shared;
        let (round, fails) = match self.found {
            Some(found) if found < max_size => {
                (Round::new([found, max_size.min(found + step), max_size]), Some(found + step))
            }
            None if self.at.is_some() => (Round::new([BASE_MTU.min(max_size), max_size]), None),
            _ => (Round::new([max_size]), None),
        };
        self.search = Some(Search { round, rounds: 0, fails, routine });
    }

    fn recheck(&mut self, shared: &Shared) {
        match &mut self.search {
            Some(search) => search.routine = false,
            None => self.begin(shared, false),
        }
    }

    /// Evaluates a finished round, and either ends the search or starts the next round.
    fn finish_round(&mut self, now: Duration, shared: &mut Shared) {
        let Some(Search { round, rounds, fails: failed, .. }) = self.search.take() else { return };
        let (max_size, step, passes) = (shared.max_size, shared.step, round.passes);
        let above = |size: &u32| Some(*size) > passes;
        let fails = round.sizes.iter().copied().find(above).or(failed.filter(above));
        let exact = passes.is_some_and(|passes| fails == Some(passes + step));
        let over = match passes {
            Some(size) => size >= max_size || exact && (passes == self.found || round.has_proved()),
            None => fails.is_some_and(|fails| fails <= BASE_MTU),
        };
        // If the first round already contradicts the known MTU, flag the change now. The other
        // paths are then rechecked without waiting for this search to end.
        let is_reportable = passes.is_some() || self.failed_searches == 0;
        shared.changed |=
            rounds == 0 && is_reportable && self.found.is_some() && passes != self.found;
        // If no probe was answered, keep the previous MTU: the path may just be down for a moment.
        if over && passes.is_some() {
            self.found = passes;
            shared.hint = passes.filter(|passes| *passes < max_size).or(shared.hint);
        }
        if over || rounds >= ROUNDS_MAX {
            (self.at, self.busy) = (Some(now), false);
            self.doubted = false;
            self.failed_searches =
                if passes.is_some() { 0 } else { self.failed_searches.saturating_add(1) };
            return;
        }
        let (low, high) = (passes.unwrap_or(BASE_MTU), fails.unwrap_or(max_size));
        let parts = if passes.is_some() { PARTS } else { 0 };
        let spread = (0..=parts).map(|part| low + high.saturating_sub(low) * part / PARTS);
        let spread = spread.map(|size| size - size % step);
        let hinted = shared.hint.into_iter().flat_map(|hint| [hint, hint + step]);
        let round = Round::new(spread.chain(hinted.filter(|size| (low..=high).contains(size))));
        let round = Round { proves: exact, ..round };
        self.search = Some(Search { round, rounds: rounds + 1, fails, routine: false });
    }
}

#[cfg(test)]
#[path = "path_mtu_tests.rs"]
mod tests;
