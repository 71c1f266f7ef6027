//! One peer's data path: when it is probed, when it is withdrawn, and when it returns.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use super::{METERED_ROUND, PERIOD, ROUND};
use crate::{distance::Distance, loss::Meter};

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
/// Answers to probes older than this are ignored.
const PROBE_AGE_MAX: Duration = Duration::from_secs(2);
/// A peer counts as flapping if it times out again within this time.
const FLAP_WINDOW: Duration = Duration::from_secs(30);
/// How long a flapping peer must keep answering before it returns to load balancing. The time
/// starts at the first value, and doubles with each further failure up to the second. A peer that
/// does not flap returns with its first answer.
const HOLD: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));
/// A peer that has been silent this long counts as dead.
const DEAD_AFTER: Duration = Duration::from_secs(5);
/// The shortest probe interval for a dead peer that this node neither watches nor uses.
const DEAD_PERIOD: Duration = Duration::from_secs(1);
/// A watcher reports a peer this long before its timeout, when the third probe is overdue too.
const REPORT_LEAD: Duration = Duration::from_millis(50);
/// How long an idle peer is probed in every round after a report or an unexpected answer. That
/// suffices to measure its distance anew, and to count a lost probe.
const ATTENTION: Duration = Duration::from_secs(3);
/// An answer is unexpected if its round trip exceeds the peer's distance by this much.
const SLOWER_BY: Duration = Duration::from_millis(60);
/// On a larger ring, the probes of all nodes could congest a reported peer's link.
const CROWD: usize = 32;
/// The least grace of an idle peer over a metered link, whose radio may have to wake.
const RADIO_GRACE: Duration = Duration::from_millis(300);

/// Why a peer is probed more or less often.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Interest {
    /// Whether this node is one of the peer's watchers.
    pub(super) watched: bool,
    pub(super) used: bool,
    /// Whether either end pays for its traffic.
    pub(super) metered: bool,
    /// How many nodes share the watching, or zero without a ring.
    pub(super) ring_size: usize,
}

/// What callers are told about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Summary {
    pub(super) withdrawn: bool,
    pub(super) answers: bool,
    distance: Option<Duration>,
    lossy: bool,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) vtep: IpAddr,
    pub(super) interest: Interest,
    /// Whether other nodes report the peer as silent.
    pub(super) accused: bool,
    /// When this node last learned of a change in those reports, or in the peer's daemon.
    notified_at: Option<Duration>,
    /// Until when the peer is probed in every round, even if it is idle.
    attended_until: Duration,
    /// The send times of the probes in flight, by nonce.
    sent: BTreeMap<u64, Duration>,
    /// When the peer was last probed.
    probed: Duration,
    /// When the peer's silence began: the send time of the first probe after the last answered one.
    /// `None` if no such probe was sent.
    silent: Option<Duration>,
    /// The round-trip time, smoothed as in RFC 6298.
    pub(super) round_trip: Duration,
    pub(super) distance: Distance,
    pub(super) meter: Meter,
    pub(super) withdrawn: bool,
    /// When the peer first answered after its latest timeout.
    answers_since: Option<Duration>,
    /// When the peer was last withdrawn from load balancing.
    failed: Option<Duration>,
    /// How long the peer must keep answering before it returns to load balancing.
    hold: Duration,
    /// The summary as of the last tick or answer.
    pub(super) told: Summary,
}

impl Peer {
    pub(super) fn new(vtep: IpAddr, interest: Interest) -> Self {
        Self {
            vtep,
            interest,
            accused: false,
            notified_at: None,
            attended_until: Duration::ZERO,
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
            told: Summary::default(),
        }
    }

    pub(super) fn summary(&self, now: Duration) -> Summary {
        Summary {
            withdrawn: self.withdrawn,
            answers: self.is_known() && !self.is_silent(now),
            distance: self.distance.get(),
            lossy: self.meter.is_lossy(),
        }
    }

    pub(super) fn sent(&mut self, now: Duration, nonce: u64) {
        self.sent.insert(nonce, now);
        self.meter.sent(now, nonce);
        self.probed = now;
        self.silent.get_or_insert(now);
    }

    /// Records an answer. Returns whether it was awaited.
    pub(super) fn answered(&mut self, now: Duration, nonce: u64) -> bool {
        // Tell the loss meter first: even an answer that comes after the timeout shows that its
        // probe was not lost.
        self.meter.answered(nonce);
        if self.is_slow() {
            self.meter.end_survey();
            // Too few probes follow to end a warning.
            if self.meter.is_lossy() && !self.interest.watched {
                self.meter = Meter::default();
            }
        }

        let Some(sent) = self.sent.remove(&nonce) else { return false };
        let follows_loss = self.silent.is_some_and(|since| since < sent);

        // This answer shows that the peer is alive, so earlier unanswered probes must not cause a
        // timeout.
        self.sent.retain(|_, at| *at > sent);
        self.silent = self.sent.values().min().copied();

        // Cap the sample, so that an answer that waited in the socket while this node was stalled
        // does not inflate the smoothed round-trip time for long.
        let elapsed = now.saturating_sub(sent).min(PROBE_AGE_MAX);
        let is_slower = elapsed > self.distance.get().unwrap_or_default() + SLOWER_BY;
        let is_unexpected = is_slower || follows_loss && !self.is_slow();
        if is_unexpected && !self.is_probed_every_round(sent) && self.may_remeasure(now) {
            self.attend(now + ATTENTION);
        }
        self.measure(elapsed);

        let since = *self.answers_since.get_or_insert(now);
        if self.withdrawn && now.saturating_sub(since) >= self.hold {
            self.withdrawn = false;
        }
        true
    }

    /// Without a ring, turns come often enough.
    ///
    /// A radio link that wakes for each probe answers late every time, and must not pay for that.
    fn may_remeasure(&self, now: Duration) -> bool {
        if self.interest.ring_size == 0 || self.accused && self.is_one_of_many() {
            return false;
        }
        !self.is_slow() || !self.is_known() || self.has_failed_lately(now)
    }

    fn measure(&mut self, elapsed: Duration) {
        let smoothed = (self.round_trip * 7 + elapsed) / 8;
        self.round_trip = if !self.is_known() {
            elapsed
        } else if self.interest.used || self.interest.watched {
            smoothed
        } else {
            // With so few samples, one late answer would delay a withdrawal for hours.
            smoothed.min(elapsed)
        };
        self.distance.record(elapsed);
    }

    /// Notes that the peer may have failed, or be back.
    pub(super) fn notify(&mut self, now: Duration) {
        self.notified_at = Some(now);
        if self.withdrawn || !(self.is_slow() || self.is_one_of_many()) {
            self.attend(now + ATTENTION);
        }
    }

    fn attend(&mut self, until: Duration) {
        self.attended_until = self.attended_until.max(until);
    }

    fn is_slow(&self) -> bool {
        self.interest.metered && !self.interest.used
    }

    /// Whether a crowd of nodes has as little reason to probe the peer as this one.
    fn is_one_of_many(&self) -> bool {
        self.interest.ring_size > CROWD && !self.interest.watched && !self.interest.used
    }

    pub(super) fn is_dead(&self) -> bool {
        self.withdrawn && self.silent.is_some_and(|since| self.probed >= since + DEAD_AFTER)
    }

    fn has_failed_lately(&self, now: Duration) -> bool {
        self.failed.is_some_and(|at| now.saturating_sub(at) < FLAP_WINDOW)
    }

    /// That includes a peer that has failed lately or loses packets, because only continued probing
    /// shows whether it flaps or has recovered.
    pub(super) fn is_probed_every_round(&self, now: Duration) -> bool {
        let Interest { watched, used, metered, .. } = self.interest;
        if used || now < self.attended_until || watched && !metered {
            return true;
        }

        let may_flap = self.has_failed_lately(now) && !self.is_one_of_many();
        let is_doubtful = self.accused || may_flap || self.meter.is_lossy();
        !self.is_dead() && (self.withdrawn || is_doubtful && !metered)
    }

    /// Whether ticks can pass the peer over until its turn.
    pub(super) fn is_resting(&self, now: Duration) -> bool {
        let awaits = self.next().is_some() || self.meter.survey_wake().is_some();
        !awaits && !self.interest.watched && !self.is_probed_every_round(now)
    }

    /// Whether a dead peer may be probed again.
    pub(super) fn has_rested(&self, now: Duration) -> bool {
        self.was_probed_before(now, if self.is_slow() { METERED_ROUND } else { DEAD_PERIOD })
    }

    /// Whether the last probe is that old, to the nearest round.
    fn was_probed_before(&self, now: Duration, age: Duration) -> bool {
        now + ROUND / 2 >= self.probed + age
    }

    pub(super) fn is_due(&self, now: Duration, is_round: bool) -> bool {
        match self.silent {
            Some(since) if !self.is_dead() && now >= since + self.grace() + PERIOD => {
                self.next_probe_at(since) <= now
            }
            // No answer is overdue, so keep the normal schedule. This includes a far peer whose
            // last answer is still on its way.
            _ if !is_round => false,
            _ if self.is_probed_every_round(now) => true,
            _ => self.interest.watched && self.was_probed_before(now, METERED_ROUND),
        }
    }

    /// When to send the next probe to a peer that has been silent from `since` on.
    fn next_probe_at(&self, since: Duration) -> Duration {
        let can_wait = self.is_slow() || self.is_one_of_many();
        let period = if self.withdrawn && can_wait { DEAD_PERIOD } else { PERIOD };
        self.probed.max(since + self.grace()) + period
    }

    /// When this peer must be probed again or times out, if that cannot wait for a round.
    pub(super) fn next(&self) -> Option<Duration> {
        if self.is_dead() {
            return None;
        }

        let since = self.silent?;
        let deadline = if self.withdrawn { Duration::MAX } else { since + self.timeout() };
        Some(self.next_probe_at(since).min(deadline))
    }

    /// When to tell all nodes of the peer's silence. A node that is no watcher leaves that to
    /// others for the time of `report_delay`. A peer that has never answered is left out.
    pub(super) fn report_at(&self, report_delay: Duration) -> Option<Duration> {
        let since = self.silent?;
        if !self.is_known() || self.is_dead() {
            return None;
        }
        if self.interest.watched {
            return Some(since + self.timeout() - REPORT_LEAD);
        }

        let is_known_to_all = self.notified_at.is_some_and(|at| at + ATTENTION > since);
        (!is_known_to_all).then(|| since + self.timeout() + report_delay)
    }

    /// Whether the peer has answered at least once.
    pub(super) fn is_known(&self) -> bool {
        self.distance.is_known()
    }

    /// The extra time that a far peer gets to answer. It is normally the peer's distance: its
    /// round-trip time beyond a LAN's.
    ///
    /// It is zero if the nodes that monitor the peer report it as silent, because they have already
    /// waited that long. A second wait would keep a crashed node in load balancing for too long.
    fn grace(&self) -> Duration {
        if self.accused {
            return Duration::ZERO;
        }

        let distance = self.distance.get().unwrap_or_default();
        if self.is_slow() { distance.max(RADIO_GRACE) } else { distance }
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
    pub(super) fn discount_stall(&mut self, now: Duration, stall: Duration) {
        if self.withdrawn || self.extension().is_zero() {
            // An idle peer would otherwise get no probe in place of those that are forgotten here.
            if self.silent.is_some() && !self.withdrawn {
                self.attend(now + ROUND * 2);
            }
            if !self.withdrawn {
                self.silent = None;
            }
            self.sent.clear();
            return;
        }
        let earliest = now.saturating_sub(self.extension());
        self.silent = self.silent.map(|since| (since + stall).clamp(earliest, now));
    }

    pub(super) fn is_silent(&self, now: Duration) -> bool {
        self.silent.is_some_and(|since| now.saturating_sub(since) >= self.timeout())
    }

    pub(super) fn check_timeout(&mut self, now: Duration) {
        self.sent.retain(|_, at| now.saturating_sub(*at) < PROBE_AGE_MAX);
        if !self.is_silent(now) {
            return;
        }
        self.answers_since = None;
        if self.withdrawn {
            return;
        }
        self.withdrawn = true;
        self.hold = match self.has_failed_lately(now) {
            true => (self.hold * 2).clamp(HOLD.0, HOLD.1),
            false => Duration::ZERO,
        };
        self.failed = Some(now);
    }
}
