//! The largest packet that reaches each peer, found by probes of that size (RFC 8899, DPLPMTUD): no
//! router has to say anything.
//!
//! A search goes in rounds. Each asks several sizes at once, and ends when the largest is answered
//! or the others were missed. The first asks for the full size, and mostly ends the search. Later
//! ones ask from the largest that passed to the least that did not, both included. A new limit is
//! believed after a last round, which sends it and the next size side by side: loss takes both
//! alike, a limit only the larger.
//!
//! | RFC 8899 section 5.2 | here |
//! |---|---|
//! | DISABLED | a peer that answers no small probe: nothing is sent |
//! | BASE | a round with the least size, after nothing larger passed |
//! | SEARCHING | the rounds after it |
//! | SEARCH_COMPLETE | no search; what was found is confirmed now and then |
//! | ERROR | not even the least size passes: what was found before stays |
//!
//! Unlike there, the former size stays in use during a search: a sender that was told the base size
//! would keep it for ten minutes.
//!
//! A path that carries traffic is confirmed every two seconds. Of the others one has its turn each
//! second, however many there are. Such routine takes about 20 probes a second at most, so with
//! many paths each waits longer. A path in doubt does not wait. One that changes is a reason to
//! look at all: the cause may be this node's own link.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::{NodeNumber, net::Mtu};

/// Between two turns of paths that nothing speaks against.
pub const TURN: Duration = Duration::from_secs(1);
/// No more paths are probed in a tick that has so many probes: what a socket has no room for would
/// be taken for lost on the way.
const AT_ONCE: usize = 64;
/// Smaller ones are not searched for: every IPv4 host takes this (RFC 791 section 3.1).
const LEAST: u32 = 576;
/// A round cuts what is in doubt into so many parts: three rounds do for Ethernet.
const PARTS: u32 = 10;
/// A search that loss keeps from an end is given up after so many rounds.
const ROUNDS_MAX: u8 = 12;
/// The last probe of a size is missed after this time; the judgement of small ones allows as much.
const PATIENCE: Duration = Duration::from_millis(300);
/// The next one of the same size follows after this time.
const AGAIN: Duration = Duration::from_millis(90);
/// A size does not pass when so many probes in a row were missed (RFC 8899, MAX_PROBES).
const TRIES: u8 = 3;
/// A new limit is believed when so many probes of its size were answered, and none of the larger
/// ones beside them. Where half of all is lost, chance does that in one such round of 6561; and few
/// searches of a whole path get as far as that round.
const WITNESSES: u8 = 8;
/// How long a finding holds while something is sent (RFC 8899, CONFIRMATION_TIMER).
const CONFIRM: Duration = Duration::from_secs(2);
/// A narrow path is tried to be raised so often (RFC 8899, PMTU_RAISE_TIMER): a warning hangs on
/// it.
const RAISE: Duration = Duration::from_secs(5);
/// Routine sends one probe in this time, on average: else a cluster's probes would grow with the
/// square of its size.
const PACE: Duration = Duration::from_millis(50);
/// A path that never took a large probe is left alone for so long: the peer may be of a release
/// that answers none.
const ERROR: Duration = Duration::from_secs(60);
/// After so many searches in which nothing passed, the next one waits as long.
const VAIN_MAX: u32 = 4;
/// A change makes all paths suspect, but not more often than this, or than [`PACE`] allows.
const SUSPECT: Duration = Duration::from_secs(3);
/// Doubt keeps findings back for so long at most: of many paths, some are in doubt at any time.
const DOUBT_MAX: Duration = Duration::from_secs(6);

/// One round of a search.
#[derive(Debug, Default)]
struct Round {
    sizes: BTreeSet<u32>,
    /// The sizes of the probes on their way, by nonce.
    sent: BTreeMap<u64, u32>,
    tries: u8,
    /// When the last try was made.
    at: Duration,
    /// The largest that was answered.
    passes: Option<u32>,
    /// It is to prove a limit: its sizes are that and the next.
    proves: bool,
    /// How many probes were answered.
    answers: u8,
}

#[derive(Debug)]
struct Search {
    round: Round,
    /// How many came before it.
    rounds: u8,
    /// The least size that did not pass before this round.
    fails: Option<u32>,
    /// Nothing speaks against what was found: its time has come, no more.
    routine: bool,
}

#[derive(Debug, Default)]
struct Path {
    /// What the last search found.
    found: Option<u32>,
    /// When that ended; `None`: never.
    at: Option<Duration>,
    search: Option<Search>,
    /// Packets went there since.
    busy: bool,
    reached: bool,
    /// Searches in a row in which nothing passed.
    vain: u32,
}

/// What all searches share.
#[derive(Debug)]
struct Shared {
    want: u32,
    /// Sizes are multiples of this.
    step: u32,
    /// The last limit that was found, while a path has it: paths over one link have the same.
    hint: Option<u32>,
    /// Some path is not as it was.
    changed: bool,
}

/// What is known of the peers' paths. Time is a [`Duration`] since any fixed moment.
#[derive(Debug)]
pub struct PathMtus {
    shared: Shared,
    paths: BTreeMap<NodeNumber, Path>,
    /// Who had the last turn, and when.
    turn: (NodeNumber, Duration),
    /// When all were last suspected.
    suspected: Option<Duration>,
    /// Routine has used up its probes until then.
    paced: Duration,
    /// Since when each tick has ended with something in doubt.
    doubted: Option<Duration>,
}

impl PathMtus {
    /// Of a node that knows no peer; `want`: the largest that the underlay's own MTU leaves.
    #[must_use]
    pub fn new(want: Mtu) -> Self {
        Self {
            shared: Shared { want: want.get(), step: 1, hint: None, changed: false },
            paths: BTreeMap::new(),
            turn: (NodeNumber::MIN, Duration::ZERO),
            suspected: None,
            paced: Duration::ZERO,
            doubted: None,
        }
    }

    /// For a tunnel that pads to a multiple of `step` bytes. Probes of one size on the wire would
    /// leave as one batch (UDP GSO), which virtual links pass on whatever its segments' size.
    #[must_use]
    pub fn in_steps_of(mut self, step: u8) -> Self {
        self.shared.step = step.max(1).into();
        self
    }

    /// The underlay's own MTU changed: all is searched for anew.
    pub fn set_want(&mut self, want: Mtu) {
        let want = want.get();
        if std::mem::replace(&mut self.shared.want, want) == want {
            return;
        }
        for path in self.paths.values_mut() {
            path.found = path.found.map(|found| found.min(want));
            path.begin(&self.shared, false);
        }
    }

    /// The peers, and which of them answer small probes: to others nothing is sent. One that
    /// answers again may be reached by another way.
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

    /// Packets go to a peer: what was found of it is looked at sooner.
    pub fn busy(&mut self, peer: NodeNumber) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.busy = true;
        }
    }

    /// Searches at once, unless that is under way.
    pub fn search(&mut self, peer: NodeNumber) {
        if let Some(path) = self.paths.get_mut(&peer) {
            path.suspect(&self.shared);
        }
    }

    /// Whether [`PathMtus::tick`] is due every [`PERIOD`](crate::probe::PERIOD); else every
    /// [`TURN`] will do.
    #[must_use]
    pub fn searching(&self) -> bool {
        self.shared.changed || self.paths.keys().any(|peer| !self.settled(*peer))
    }

    /// Whether something speaks against what [`PathMtus::found`] says.
    #[must_use]
    pub fn in_doubt(&self) -> bool {
        let doubted = |path: &Path| path.search.as_ref().is_some_and(|search| !search.routine);
        self.shared.changed || self.paths.values().any(|path| path.reached && doubted(path))
    }

    /// Whether what [`PathMtus::found`] says is fit to be told: it is not in doubt, or has been
    /// for too long to wait for the rest.
    #[must_use]
    pub fn stands(&self, now: Duration) -> bool {
        !self.in_doubt() || self.doubted.is_some_and(|at| now.saturating_sub(at) >= DOUBT_MAX)
    }

    /// Judges what was missed so far; the probes to send now: to whom, of what size, and their
    /// nonces.
    pub fn tick(
        &mut self,
        now: Duration,
        nonce: &mut dyn FnMut() -> u64,
    ) -> Vec<(NodeNumber, Mtu, u64)> {
        self.begin_what_is_due(now);
        self.shared.hint.take_if(|hint| self.paths.values().all(|path| path.found != Some(*hint)));
        let mut probes = Vec::new();
        for (number, path) in self.paths.iter_mut().filter(|(_, path)| path.reached) {
            if path.search.as_ref().is_some_and(|search| search.round.is_over(now)) {
                path.judge(now, &mut self.shared);
            }
            let Some(search) = path.search.as_mut().filter(|_| probes.len() < AT_ONCE) else {
                continue;
            };
            let sent = search.round.send(now, nonce).into_iter();
            probes.extend(sent.map(|(size, nonce)| (*number, size, nonce)));
        }
        self.doubted = self.in_doubt().then_some(self.doubted.unwrap_or(now));
        probes
    }

    fn begin_what_is_due(&mut self, now: Duration) {
        let want = self.shared.want;
        let since = |at: Option<Duration>| at.map_or(Duration::MAX, |at| now.saturating_sub(at));
        let rarely = SUSPECT.max(PACE * u32::try_from(self.paths.len()).unwrap_or(u32::MAX));
        let all = std::mem::take(&mut self.shared.changed) && since(self.suspected) >= rarely;
        if all {
            self.suspected = Some(now);
        }
        let turn = self.take_turn(now);
        let mut due = Vec::new();
        for (number, path) in self.paths.iter_mut().filter(|(_, path)| path.reached) {
            // How long what was found holds, and how many probes it takes to see that it does.
            let (holds, probes) = match path.found {
                None => (ERROR, 2 * TRIES),
                Some(_) if path.vain >= VAIN_MAX => (ERROR, 2 * TRIES),
                Some(_) if all => {
                    path.suspect(&self.shared);
                    continue;
                }
                Some(found) if found < want => (RAISE, 1 + 2 * TRIES),
                Some(_) if turn == Some(*number) => (Duration::ZERO, 1),
                Some(_) if path.busy => (CONFIRM, 1),
                Some(_) => continue,
            };
            if path.search.is_none() && since(path.at) >= holds {
                due.push((since(path.at).saturating_sub(holds), probes, path));
            }
        }
        // The longest overdue first, so that none is left out.
        due.sort_by_key(|(overdue, ..)| Reverse(*overdue));
        self.paced = self.paced.max(now.saturating_sub(TURN));
        for (_, probes, path) in due {
            if self.paced > now {
                break;
            }
            self.paced += PACE * u32::from(probes);
            path.begin(&self.shared, true);
        }
    }

    /// Whose turn it is, of those that take the full size.
    fn take_turn(&mut self, now: Duration) -> Option<NodeNumber> {
        let (last, at) = self.turn;
        if now.saturating_sub(at) < TURN {
            return None;
        }
        let whole = |path: &Path| path.reached && path.found == Some(self.shared.want);
        let mut whole = self.paths.iter().filter(|(_, path)| whole(path)).map(|(n, _)| *n);
        let next = whole.clone().find(|number| *number > last).or_else(|| whole.next());
        self.turn = (next.unwrap_or(last), now);
        next
    }

    /// A probe was answered. Whether it was one of these.
    pub fn answered(&mut self, now: Duration, peer: NodeNumber, nonce: u64) -> bool {
        let Some(path) = self.paths.get_mut(&peer) else { return false };
        let Some(Search { round, .. }) = &mut path.search else { return false };
        let Some(size) = round.sent.remove(&nonce) else { return false };
        round.passes = round.passes.max(Some(size));
        round.answers = round.answers.saturating_add(1);
        if round.sizes.last() == Some(&size) {
            path.judge(now, &mut self.shared);
        }
        true
    }

    /// The largest packet that was seen to pass, by peer; none of those of which nothing is known.
    #[must_use]
    pub fn found(&self) -> BTreeMap<NodeNumber, Mtu> {
        let found = |path: &Path| path.found.and_then(|found| Mtu::new(found).ok());
        self.paths.iter().filter_map(|(number, path)| Some((*number, found(path)?))).collect()
    }

    /// Whether nothing is being searched for on the way to a peer.
    #[must_use]
    pub fn settled(&self, peer: NodeNumber) -> bool {
        self.paths.get(&peer).is_none_or(|path| !path.reached || path.search.is_none())
    }
}

impl Round {
    fn of(sizes: impl IntoIterator<Item = u32>) -> Self {
        Self { sizes: sizes.into_iter().collect(), ..Self::default() }
    }

    fn has_proved(&self) -> bool {
        self.proves && self.answers >= WITNESSES
    }

    fn has_sent_all(&self) -> bool {
        if self.proves {
            return self.has_proved() || self.tries >= TRIES * WITNESSES;
        }
        // A round of many sizes only says where to look next, so it can be brief.
        self.tries >= TRIES - u8::from(self.sizes.len() > 3)
    }

    fn is_over(&self, now: Duration) -> bool {
        self.has_sent_all() && now.saturating_sub(self.at) >= PATIENCE
    }

    /// The probes that are due, and their nonces.
    fn send(&mut self, now: Duration, nonce: &mut dyn FnMut() -> u64) -> Vec<(Mtu, u64)> {
        if self.has_sent_all() || self.tries > 0 && now.saturating_sub(self.at) < AGAIN {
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
        let Shared { want, step, .. } = *shared;
        let (round, fails) = match self.found {
            Some(found) if found < want => {
                (Round::of([found, want.min(found + step), want]), Some(found + step))
            }
            None if self.at.is_some() => (Round::of([LEAST.min(want), want]), None),
            _ => (Round::of([want]), None),
        };
        self.search = Some(Search { round, rounds: 0, fails, routine });
    }

    fn suspect(&mut self, shared: &Shared) {
        match &mut self.search {
            Some(search) => search.routine = false,
            None => self.begin(shared, false),
        }
    }

    /// A round is over: so is the search, or the next one begins.
    fn judge(&mut self, now: Duration, shared: &mut Shared) {
        let Some(Search { round, rounds, fails: failed, .. }) = self.search.take() else { return };
        let (want, step, passes) = (shared.want, shared.step, round.passes);
        let above = |size: &u32| Some(*size) > passes;
        let fails = round.sizes.iter().copied().find(above).or(failed.filter(above));
        let exact = passes.is_some_and(|passes| fails == Some(passes + step));
        let over = match passes {
            Some(size) => size >= want || exact && (passes == self.found || round.has_proved()),
            None => fails.is_some_and(|fails| fails <= LEAST),
        };
        // Said early, so that the other paths are searched beside this one.
        let is_news = passes.is_some() || self.vain == 0;
        shared.changed |= rounds == 0 && is_news && self.found.is_some() && passes != self.found;
        // That nothing passes says nothing of sizes: the path may be out for a moment.
        if over && passes.is_some() {
            self.found = passes;
            shared.hint = passes.filter(|passes| *passes < want).or(shared.hint);
        }
        if over || rounds >= ROUNDS_MAX {
            (self.at, self.busy) = (Some(now), false);
            self.vain = if passes.is_some() { 0 } else { self.vain.saturating_add(1) };
            return;
        }
        let (least, most) = (passes.unwrap_or(LEAST), fails.unwrap_or(want));
        let parts = if passes.is_some() { PARTS } else { 0 };
        let spread = (0..=parts).map(|part| least + most.saturating_sub(least) * part / PARTS);
        let spread = spread.map(|size| size - size % step);
        let hinted = shared.hint.into_iter().flat_map(|hint| [hint, hint + step]);
        let round = Round::of(spread.chain(hinted.filter(|size| (least..=most).contains(size))));
        let round = Round { proves: exact, ..round };
        self.search = Some(Search { round, rounds: rounds + 1, fails, routine: false });
    }
}

#[cfg(test)]
#[path = "path_mtu_tests.rs"]
mod tests;
