//! Chooses the relay for one peer: the third node that forwards packets when this node and the peer
//! cannot reach each other directly.
//!
//! The node sends [echoes](crate::echo) to the peer through a relay, and the peer replies through
//! the same relay. So a reply proves that the path works both ways, and each node can choose the
//! relay for its own packets without consulting the other.
//!
//! While the current relay works, the others are probed in turn, and one with a clearly shorter
//! round trip takes over. When the current relay fails, all are probed at once, and the first to
//! deliver a reply takes over. The node switches only to a relay that has just delivered a reply.

use std::time::Duration;

use mesh_net_types::NodeNumber;

/// How often [`Choice::tick`] must be called.
pub const TICK: Duration = Duration::from_millis(100);
/// How often the current relay is probed while it carries traffic, or while a probe is unanswered.
const PERIOD: Duration = Duration::from_millis(200);
/// The probe interval while nothing is sent to the peer, for each peer that needs a relay.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// The same on a metered link.
const METERED_PERIOD: Duration = Duration::from_secs(60);
/// A relay counts as failed once its probes have gone unanswered for this time plus its round-trip
/// time. That amounts to three probes in a row.
const TIMEOUT: Duration = Duration::from_millis(500);
/// While no relay answers, all are probed repeatedly, and the pause grows up to this limit. The
/// search can go on for days if the peer is down.
const SEARCH_PERIOD_MAX: Duration = Duration::from_secs(2);
/// Once per this many probes of the relay in use, one of the other relays is probed too, to see
/// whether it is faster.
const COMPARE_EVERY: u32 = 5;
/// Another relay counts as faster only if it shortens the round trip by a quarter, and by at least
/// this much.
const GAIN_MIN: Duration = Duration::from_millis(5);
/// Switching relays reorders packets, so another relay takes over only after it was clearly faster
/// in this many probes in a row.
const WINS: u8 = 3;
/// How long a failed relay is avoided. During this time, being faster is not enough for it to
/// replace a working relay.
const HOLD: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct Candidate {
    node: NodeNumber,
    /// When the relay was last probed.
    probed: Option<Duration>,
    /// The number of consecutive probes in which this candidate was clearly faster than the relay
    /// in use.
    wins: u8,
    /// When the latest probe that counted towards `wins` was sent.
    won: Option<Duration>,
    /// Set when this relay fails. Until this time, being faster is not enough for it to replace a
    /// working relay.
    held_until: Duration,
}

/// The relay in use.
#[derive(Debug)]
struct Current {
    node: NodeNumber,
    /// The estimated round-trip time. To filter out queueing delays, the estimate follows a lower
    /// sample at once, but a higher one only slowly.
    round_trip: Option<Duration>,
    /// When the current run of unanswered probes began: the time at which the first of them was
    /// sent.
    unanswered: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum State {
    /// The relay in use answers, or has not yet timed out.
    Working,
    /// No relay has answered since the time `since`. All relays are probed again at `next`.
    Searching { since: Duration, next: Duration },
}

/// Chooses the node that relays this node's encrypted packets to one peer.
///
/// Times are [`Duration`]s since any fixed moment. They must be whole microseconds, because the
/// timestamps in the probes have that resolution.
#[derive(Debug)]
pub struct Choice {
    candidates: Vec<Candidate>,
    current: Option<Current>,
    state: State,
    /// How many times the current relay has been probed. With every [`COMPARE_EVERY`]th probe,
    /// another relay is probed too.
    probes: u32,
    idle_period: Duration,
}

impl Choice {
    /// Starts with the relay that the packet process used before it restarted, if there is one.
    #[must_use]
    pub fn new(relay: Option<NodeNumber>) -> Self {
        let current = relay.map(|node| Current { node, round_trip: None, unanswered: None });
        Self {
            candidates: Vec::new(),
            current,
            state: State::Working,
            probes: 0,
            idle_period: IDLE_PERIOD,
        }
    }

    /// Slows the probes of an idle path, so that all `relayed` peers together cost as much as one.
    /// The first packet to the peer still brings a probe at once.
    pub fn set_pace(&mut self, relayed: usize, is_metered: bool) {
        let period = if is_metered { METERED_PERIOD } else { IDLE_PERIOD };
        self.idle_period = period * u32::try_from(relayed.max(1)).unwrap_or(u32::MAX);
    }

    /// Sets the relays among which to choose. If no relay works at present, all are probed at the
    /// next tick, because the configuration change behind this call may have fixed the problem.
    pub fn set_relays(&mut self, relays: &[NodeNumber]) {
        self.candidates.retain(|candidate| relays.contains(&candidate.node));
        for &node in relays {
            if self.candidates.iter().all(|candidate| candidate.node != node) {
                let held_until = Duration::ZERO;
                self.candidates.push(Candidate {
                    node,
                    probed: None,
                    wins: 0,
                    won: None,
                    held_until,
                });
            }
        }
        self.current.take_if(|current| !relays.contains(&current.node));
        if let State::Searching { next, .. } = &mut self.state {
            *next = Duration::ZERO;
        }
    }

    /// The relay to send through. A failed relay stays selected until another one answers, because
    /// it may come back.
    #[must_use]
    pub fn relay(&self) -> Option<NodeNumber> {
        self.current.as_ref().map(|current| current.node)
    }

    /// Whether there is a relay, and it has not stopped answering.
    #[must_use]
    pub fn works(&self) -> bool {
        self.current.is_some() && matches!(self.state, State::Working)
    }

    /// When the relay in use was last probed.
    fn probed(&self) -> Option<Duration> {
        let relay = self.relay()?;
        self.candidates.iter().find(|candidate| candidate.node == relay)?.probed
    }

    /// Returns the relays to probe now. `sent` is when a packet last went to the peer.
    pub fn tick(&mut self, now: Duration, sent: Option<Duration>) -> Vec<NodeNumber> {
        let failed = self.current.as_ref().is_none_or(|current| {
            let timeout = TIMEOUT + current.round_trip.unwrap_or_default();
            current.unanswered.is_some_and(|since| now.saturating_sub(since) >= timeout)
        });
        if failed && matches!(self.state, State::Working) {
            self.state = State::Searching { since: now, next: now };
        }
        let due = match self.state {
            State::Working => self.routine_probes(now, sent),
            State::Searching { next, .. } if now < next => Vec::new(),
            State::Searching { since, .. } => {
                let pause = (now.saturating_sub(since) / 4).clamp(PERIOD, SEARCH_PERIOD_MAX);
                self.state = State::Searching { since, next: now + pause };
                self.candidates.iter().map(|candidate| candidate.node).collect()
            }
        };
        for candidate in
            self.candidates.iter_mut().filter(|candidate| due.contains(&candidate.node))
        {
            candidate.probed = Some(now);
        }
        if let Some(current) = self.current.as_mut().filter(|it| due.contains(&it.node)) {
            current.unanswered.get_or_insert(now);
        }
        due
    }

    /// The probes that are due while the relay in use works.
    fn routine_probes(&mut self, now: Duration, sent: Option<Duration>) -> Vec<NodeNumber> {
        let probed = self.probed();
        let Some(current) = &self.current else { return Vec::new() };
        let busy = sent > probed || current.unanswered.is_some();
        let period = if busy { PERIOD } else { self.idle_period };
        if probed.is_some_and(|at| now.saturating_sub(at) < period) {
            return Vec::new();
        }
        self.probes = self.probes.wrapping_add(1);
        let others =
            self.candidates.iter().filter(|it| it.node != current.node && it.held_until <= now);
        // Choose another relay to compare with the current one. Prefer a relay that was clearly
        // faster in its last probe. Otherwise take the relay that was probed longest ago.
        let other = others.min_by_key(|it| (it.won.is_none() || it.won != it.probed, it.probed));
        let other = other.filter(|_| self.probes.is_multiple_of(COMPARE_EVERY));
        [current.node].into_iter().chain(other.map(|other| other.node)).collect()
    }

    /// Records the reply to the probe that was sent through `relay` at the time `sent`.
    pub fn answered(&mut self, now: Duration, relay: NodeNumber, sent: Duration) {
        let Some(candidate) = self.candidates.iter_mut().find(|candidate| candidate.node == relay)
        else {
            return;
        };
        // Ignore the reply if `sent` is later than this process's last probe. That timestamp must
        // come from before a restart, when the clock had a different origin.
        let Some(probed) = candidate.probed.filter(|probed| sent <= *probed) else { return };
        let sample = now.saturating_sub(sent);
        let unanswered = (sent < probed).then_some(sent + PERIOD);
        let takes_over = match (&mut self.current, self.state) {
            (Some(current), _) if current.node == relay => {
                let before = current.round_trip.unwrap_or(sample);
                current.round_trip = Some(sample.min((before * 15 + sample) / 16));
                if current.unanswered.is_some_and(|since| since <= sent + PERIOD) {
                    (current.unanswered, self.state) = (unanswered, State::Working);
                }
                false
            }
            (None, _) => true,
            (Some(_), State::Searching { since, .. }) => sent >= since,
            (Some(current), State::Working) => {
                let nearer = |baseline: Duration| sample + GAIN_MIN.max(baseline / 4) <= baseline;
                let wins = candidate.held_until <= now && current.round_trip.is_some_and(nearer);
                candidate.wins = if wins { candidate.wins + 1 } else { 0 };
                candidate.won = wins.then_some(probed);
                candidate.wins >= WINS
            }
        };
        if !takes_over {
            return;
        }
        let failed = self.relay().filter(|_| !self.works());
        for candidate in &mut self.candidates {
            (candidate.wins, candidate.won) = (0, None);
            if Some(candidate.node) == failed {
                candidate.held_until = now + HOLD;
            }
        }
        self.current = Some(Current { node: relay, round_trip: Some(sample), unanswered });
        self.state = State::Working;
    }
}
