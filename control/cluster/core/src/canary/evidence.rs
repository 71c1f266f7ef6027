//! Judges a canary by what became of its connections, compared with the stable version's.

use std::time::Duration;

use mesh_types::load::Outcomes;

use super::Verdict;

/// A canary is not promoted on fewer connections.
const CONNECTIONS_MIN: u64 = 100;
/// Fewer connections of the stable version cannot prove even a large difference.
const BASELINE_MIN: u64 = 30;
/// A canary is not rolled back for fewer failed connections.
const FAILURES_MIN: u64 = 5;
/// By how much its share of failed connections may exceed that of the stable version.
const TOLERANCE: f64 = 0.01;
/// The same for slow answers, of which any busy node causes a few.
const SLOW_TOLERANCE: f64 = 0.1;
/// By how many standard errors the shares must differ for a rollback. The number is high because
/// the test is repeated every few seconds.
const SIGNIFICANCE: f64 = 4.0;
/// An answer that comes within this time is never slow.
const PROMPT: Duration = Duration::from_millis(64);
/// How long a new version may take to give its first answers, if its trial has that time.
const SILENT_START: Duration = Duration::from_secs(10);
/// How long it may then be slow, while its caches fill.
const SLOW_START: Duration = Duration::from_secs(60);

/// What the nodes have counted during a trial.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Evidence {
    pub(super) canary: Outcomes,
    pub(super) stable: Outcomes,
    /// Whether the stable version has a healthy task.
    pub(super) stable_serves: bool,
    /// Whether the canary's share is 100 %.
    pub(super) takes_all: bool,
    /// The canary's open connections.
    pub(super) open: u64,
    /// Whether each client keeps its version, so that one version may get all TCP checks.
    pub(super) is_by_source: bool,
    /// How long the canary has run.
    pub(super) ran: Duration,
    /// The length of its trial, if the leader decides it.
    pub(super) trial: Option<Duration>,
}

impl Evidence {
    pub(super) fn verdict(&self) -> Verdict {
        let mut open = None;
        for verdict in [
            self.failures(),
            self.errors(),
            self.silence(),
            self.speed(),
            self.amount(),
            self.greetings(),
        ] {
            match verdict {
                Verdict::Bad(_) => return verdict,
                Verdict::Open(_) => open = open.or(Some(verdict)),
                Verdict::Good => {}
            }
        }
        open.unwrap_or(Verdict::Good)
    }

    /// A log sink leaves most requests unanswered, and so do long polls for a while.
    fn expects_answers(&self) -> bool {
        self.stable.answers.silent <= self.stable.answers.requests / 2
    }

    /// Whether the stable version might show what is normal, but has had no request.
    fn lacks_baseline(&self) -> bool {
        self.stable_serves && self.stable.answers.requests == 0 && self.stable.failed() == 0
    }

    /// The verdict on a canary that looks worse, which the stable version's counts do not prove.
    fn unproven(&self, reason: String) -> Verdict {
        if !self.takes_all && !self.lacks_baseline() {
            return Verdict::Open(reason);
        }

        Verdict::Open(format!(
            "{reason}; only requests to the stable version can show whether that is normal: give \
             it some with a lower `--canary` share, or promote the canary yourself"
        ))
    }

    fn shares(&self, of: impl Fn(Outcomes) -> Share) -> Shares {
        Shares { canary: of(self.canary), stable: of(self.stable) }
    }

    fn failures(&self) -> Verdict {
        let shares = self.shares(|counts| Share { part: counts.failed(), whole: counts.decided() });
        let fault = format!("{} connections", self.canary.main_fault().verb());
        self.compare_failures(shares, &fault)
    }

    fn errors(&self) -> Verdict {
        let shares = self
            .shares(|counts| Share { part: counts.answers.errors, whole: counts.answers.requests });
        self.compare_failures(shares, "answers with HTTP 5xx")
    }

    /// Judges a kind of failure that no sound service needs.
    fn compare_failures(&self, mut shares: Shares, fault: &str) -> Verdict {
        let reason = shares.describe(fault, "failed");
        // At 100 % the stable version gets no connections. It is then taken to be faultless.
        if self.takes_all {
            shares.stable.whole = shares.stable.whole.max(shares.canary.whole);
        }

        if shares.is_worse(TOLERANCE) {
            Verdict::Bad(reason)
        } else if shares.excess() > TOLERANCE || shares.canary.ratio() > 0.5 {
            Verdict::Open(reason)
        } else {
            Verdict::Good
        }
    }

    fn silence(&self) -> Verdict {
        const FAULT: &str = "does not answer";

        if !self.expects_answers() {
            return Verdict::Good;
        }
        // Requests in progress are a larger share of a young version's, more so if the load rises.
        let delay = mean_delay(self.stable).max(mean_delay(self.canary));
        let tolerance = TOLERANCE + 2.0 * delay.div_duration_f64(self.ran.max(PROMPT));

        let silent = self
            .shares(|counts| Share { part: counts.answers.silent, whole: counts.answers.requests });
        let waiting = self.shares(|counts| Share {
            part: counts.answers.waiting(),
            whole: counts.answers.requests,
        });
        let reason = silent.describe(FAULT, "requests got no answer");

        if silent.is_worse(tolerance) && self.is_past(SILENT_START) {
            Verdict::Bad(reason)
        } else if silent.excess() > tolerance {
            self.unproven(reason)
        } else if waiting.is_worse(tolerance) {
            Verdict::Open(waiting.describe(FAULT, "requests still wait"))
        } else {
            Verdict::Good
        }
    }

    fn speed(&self) -> Verdict {
        // Any answer is better than those of a stable version that is broken.
        let is_repair = self.stable.answers.answered() == 0 && !self.lacks_baseline();
        if !self.expects_answers() || is_repair || self.canary.answers.answered() < FAILURES_MIN {
            return Verdict::Good;
        }
        // The canary may run further from its clients, which its handshakes show.
        let distance =
            Duration::from_nanos(self.canary.handshakes_ns / self.canary.accepted.max(1));
        let limit = PROMPT.max(self.stable.answers.delay_of(90).max(distance) * 2);

        let slow = self.shares(|counts| Share {
            part: counts.answers.slower_than(limit),
            whole: counts.answers.answered(),
        });
        let reason =
            slow.describe("is slow", &format!("answers took over {} ms", limit.as_millis()));

        if slow.is_worse(SLOW_TOLERANCE) && self.is_past(SLOW_START) {
            Verdict::Bad(reason)
        } else if slow.excess() > SLOW_TOLERANCE {
            self.unproven(reason)
        } else {
            Verdict::Good
        }
    }

    /// If the server speaks first, a connection that hangs carries no request. It looks like a bare
    /// TCP check, except that it stays open.
    fn greetings(&self) -> Verdict {
        let empty = self.shares(|counts| Share {
            part: counts.accepted.saturating_sub(counts.answers.requests),
            whole: counts.accepted,
        });

        let suspicion = empty.describe("may not greet its clients", "connections had no data");

        if !self.expects_answers() {
            return Verdict::Good;
        }
        if !empty.is_worse(SLOW_TOLERANCE) {
            return if self.is_unexplained(empty) {
                self.unproven(suspicion)
            } else {
                Verdict::Good
            };
        }

        let has_same_clients = !self.takes_all && !self.is_by_source;
        let clients_wait = self.canary.answers.requests == 0 && self.open >= FAILURES_MIN;
        if has_same_clients && clients_wait && self.is_past(SILENT_START) {
            Verdict::Bad(empty.describe("does not greet its clients", "connections had no data"))
        } else {
            Verdict::Open(suspicion)
        }
    }

    /// Whether the canary has more `empty` connections than a sound stable version, which has had
    /// too few to show whether they are bare checks.
    fn is_unexplained(&self, empty: Shares) -> bool {
        self.stable_serves
            && self.stable.failed() == 0
            && self.stable.accepted < BASELINE_MIN
            && empty.excess() > SLOW_TOLERANCE
    }

    fn is_past(&self, start: Duration) -> bool {
        self.ran >= start || self.trial.is_some_and(|trial| self.ran >= trial)
    }

    fn amount(&self) -> Verdict {
        let (count, kind) = if self.expects_answers() {
            (self.canary.answers.answered(), "answered TCP")
        } else {
            (self.canary.decided(), "TCP")
        };
        if count >= CONNECTIONS_MIN {
            return Verdict::Good;
        }

        Verdict::Open(format!(
            "it has had {count} of the {CONNECTIONS_MIN} {kind} connections that a verdict needs"
        ))
    }
}

fn mean_delay(counts: Outcomes) -> Duration {
    Duration::from_nanos(counts.answers.delays_ns / counts.answers.answered().max(1))
}

/// How many of a version's connections had some fault.
#[derive(Clone, Copy)]
struct Share {
    part: u64,
    whole: u64,
}

impl Share {
    fn ratio(self) -> f64 {
        (self.part as f64 / self.whole.max(1) as f64).min(1.0)
    }
}

/// One kind of fault in both versions.
#[derive(Clone, Copy)]
struct Shares {
    canary: Share,
    stable: Share,
}

impl Shares {
    fn excess(self) -> f64 {
        self.canary.ratio() - self.stable.ratio()
    }

    /// Whether the excess is beyond both `tolerance` and chance.
    fn is_worse(self, tolerance: f64) -> bool {
        let Self { canary, stable } = self;
        if canary.part < FAILURES_MIN || canary.whole == 0 || stable.whole == 0 {
            return false;
        }

        // This is the standard error of the excess if the true shares are equal.
        let part = canary.part.saturating_add(stable.part);
        let pooled = Share { part, whole: canary.whole.saturating_add(stable.whole) }.ratio();
        let weight = 1.0 / canary.whole as f64 + 1.0 / stable.whole as f64;
        let error = (pooled * (1.0 - pooled) * weight).sqrt();

        self.excess() > tolerance.max(SIGNIFICANCE * error)
    }

    fn describe(self, fault: &str, counted: &str) -> String {
        let Self { canary, stable } = self;
        format!(
            "the canary {fault}: {} of {} {counted}, against {} of {} of the stable version",
            canary.part, canary.whole, stable.part, stable.whole
        )
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::load::Answers;

    use super::*;

    /// 1,000 accepted connections. `answered` of them took up to 2^`class` ms.
    fn counts(answered: u64, class: usize, silent: u64, errors: u64) -> Outcomes {
        let mut answers =
            Answers { requests: answered + silent, silent, errors, ..Answers::default() };
        answers.by_delay[class] = answered;
        answers.delays_ns = answered * (750_000 << class);
        Outcomes { accepted: 1000, answers, ..Outcomes::default() }
    }

    fn trial(canary: Outcomes, stable: Outcomes) -> Evidence {
        let ran = Duration::from_secs(15);
        Evidence { canary, stable, ran, trial: Some(ran), ..Evidence::default() }
    }

    #[track_caller]
    fn assert_verdict(evidence: Evidence, expected: &str) {
        let verdict = format!("{:?}", evidence.verdict()).replace("(\"", ": ");
        assert!(verdict.starts_with(expected), "{verdict} is not {expected}: {evidence:?}");
    }

    #[test]
    fn answers_are_compared_with_the_stable_version() {
        let sound = counts(300, 1, 0, 0);
        let mute = counts(0, 0, 50, 0);
        let only_checked = counts(0, 0, 0, 0);
        let broken = counts(300, 1, 0, 300);
        let mut with_slow_tail = counts(150, 1, 150, 0);
        with_slow_tail.answers.by_delay[12] = 3;
        with_slow_tail.answers.delays_ns += 9_000_000_000;

        for (canary, stable, expected) in [
            (sound, sound, "Good"),
            (mute, sound, "Bad: the canary does not answer: 50 of 50"),
            (counts(270, 1, 30, 0), sound, "Bad: the canary does not answer"),
            (counts(270, 1, 30, 0), counts(270, 1, 30, 0), "Good"),
            (
                counts(200, 12, 100, 0),
                Outcomes { accepted: 30_000, ..counts(9000, 12, 100, 0) },
                "Good",
            ),
            (with_slow_tail, sound, "Bad: the canary does not answer"),
            (counts(500, 1, 0, 0), counts(1000, 1, 0, 0), "Open: the canary may not greet"),
            (mute, mute, "Good"),
            (only_checked, sound, "Open: it has had 0 of"),
            (only_checked, only_checked, "Open: it has had 0 of"),
            (counts(99, 1, 0, 0), sound, "Open: it has had 99 of"),
            (broken, sound, "Bad: the canary answers with HTTP 5xx"),
            (broken, mute, "Bad: the canary answers with HTTP 5xx"),
            (broken, broken, "Open"),
            (counts(300, 1, 0, 15), counts(300, 1, 0, 15), "Good"),
            (counts(300, 6, 0, 0), sound, "Good"),
            (counts(300, 7, 0, 0), sound, "Bad: the canary is slow: 300 of 300"),
            (counts(300, 10, 0, 0), counts(300, 9, 0, 0), "Good"),
            (Outcomes { handshakes_ns: 90_000_000_000, ..counts(300, 7, 0, 0) }, sound, "Good"),
        ] {
            assert_verdict(trial(canary, stable), expected);
        }
    }

    #[test]
    fn a_canary_that_greets_nobody_is_bad_if_clients_wait() {
        let frozen = Evidence { open: 20, ..trial(counts(0, 0, 0, 0), counts(300, 1, 0, 0)) };
        assert_verdict(frozen, "Bad: the canary does not greet");

        assert_verdict(Evidence { open: 0, ..frozen }, "Open");
        assert_verdict(Evidence { is_by_source: true, ..frozen }, "Open");
        assert_verdict(Evidence { takes_all: true, ..frozen }, "Open");
        assert_verdict(Evidence { stable: frozen.canary, ..frozen }, "Open");
    }

    #[test]
    fn a_canary_that_greets_only_some_is_not_good_until_it_is_compared() {
        let alone = trial(counts(500, 1, 0, 0), Outcomes::default());
        let half = Evidence { takes_all: true, stable_serves: true, ..alone };
        assert_verdict(half, "Open: the canary may not greet");

        let stable = |accepted| Outcomes { accepted, ..counts(3, 1, 0, 0) };
        assert_verdict(Evidence { stable: stable(3), ..half }, "Open: the canary may not greet");
        assert_verdict(Evidence { stable: stable(6), ..half }, "Good");
        assert_verdict(Evidence { canary: counts(950, 1, 0, 0), ..half }, "Good");
    }

    #[test]
    fn an_early_suspicion_neither_promotes_nor_rolls_back() {
        let sound = counts(300, 1, 0, 0);
        for canary in [counts(0, 0, 50, 0), counts(300, 9, 0, 0)] {
            let young = Evidence { ran: Duration::from_secs(5), ..trial(canary, sound) };
            assert_verdict(young, "Open: the canary");
            assert_verdict(Evidence { trial: None, ..young }, "Open: the canary");
        }

        let mut just_frozen = sound;
        just_frozen.answers.requests += 50;
        assert_verdict(trial(just_frozen, sound), "Open: the canary does not answer");
    }

    #[test]
    fn without_a_stable_version_only_answers_are_good() {
        for (canary, expected) in [
            (counts(300, 9, 0, 0), "Good"),
            (counts(300, 1, 0, 300), "Bad"),
            (counts(0, 0, 300, 0), "Open"),
        ] {
            let alone = Evidence { takes_all: true, ..trial(canary, Outcomes::default()) };
            assert_verdict(alone, expected);
        }
    }

    #[test]
    fn a_slow_canary_is_not_good_until_it_is_compared() {
        let alone = trial(counts(300, 9, 0, 0), Outcomes::default());
        let slow = Evidence { takes_all: true, stable_serves: true, ..alone };
        assert!(
            matches!(slow.verdict(), Verdict::Open(reason) if reason.contains("a lower `--canary`"))
        );

        assert_verdict(Evidence { takes_all: false, ..slow }, "Open: the canary is slow");
        assert_verdict(Evidence { canary: counts(1000, 5, 0, 0), ..slow }, "Good");
        assert_verdict(Evidence { stable: counts(3, 9, 0, 0), ..slow }, "Good");
        assert_verdict(Evidence { stable: counts(3, 1, 0, 0), ..slow }, "Bad: the canary is slow");

        let broken = Outcomes { refused: 10, ..Outcomes::default() };
        assert_verdict(Evidence { stable: broken, ..slow }, "Good");
    }
}
