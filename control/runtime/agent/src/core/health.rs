//! Whether a container is well: what the results of its test mean, and when the next test is due.
//!
//! A container gets its first connections when a test has succeeded, so until then tests come fast,
//! at first at once. That must not make anybody unhealthy sooner than in Docker, where a test comes
//! once in an interval: of the failures before the first success, only those count that are as far
//! apart, and begin after the start period.

use std::{collections::VecDeque, time::Duration};

use mesh_executor::HealthCheck;
use serde::{Deserialize, Serialize};

/// So many results are kept, as in Docker.
const RESULTS_MAX: usize = 5;
/// The first pause after a failure. The next ones double, up to what was asked for.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// Letters of a test's output in a sentence.
const WORDS_MAX: usize = 200;

/// Where a container stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// No test has succeeded yet.
    Starting,
    /// It is well.
    Healthy,
    /// Too many tests in a row failed. It does not come back from there: it is replaced.
    Unhealthy,
}

impl HealthStatus {
    /// Docker's word.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// One test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthResult {
    /// When it began, in milliseconds since the Unix epoch.
    pub start_ms: u64,
    /// When it ended.
    pub end_ms: u64,
    /// Its exit status; 0: well; -1: it could not be run, or took too long.
    pub exit_code: i32,
    /// The beginning of what it printed, or why there is nothing.
    pub output: String,
}

/// The health of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// How it is tested.
    pub check: HealthCheck,
    /// What the results come to.
    pub status: HealthStatus,
    /// Failures in a row that count.
    pub failing_streak: u32,
    /// The last results, oldest first.
    pub log: VecDeque<HealthResult>,
    /// Until the first success: how long it has been tested.
    tested: Duration,
    /// The part of that time after which the next failure counts.
    counts_from: Duration,
    /// Failures before the first success.
    early: u32,
}

impl Health {
    pub(super) fn new(check: HealthCheck) -> Self {
        let counts_from = check.start_period.max(check.interval);
        Self {
            check,
            status: HealthStatus::Starting,
            failing_streak: 0,
            log: VecDeque::new(),
            tested: Duration::ZERO,
            counts_from,
            early: 0,
        }
    }

    /// How long to wait before the next test.
    pub(super) fn pause(&self) -> Duration {
        let interval = self.check.interval;
        match (self.status, self.early.checked_sub(1)) {
            (HealthStatus::Starting, None) => Duration::ZERO,
            (HealthStatus::Starting, Some(before)) => {
                let pause = FIRST_PAUSE.saturating_mul(2u32.saturating_pow(before));
                pause.min(self.check.start_interval).min(interval)
            }
            _ => interval,
        }
    }

    /// Takes in a test that began `after` the one before (or the start), and took `took`.
    pub(super) fn handle(&mut self, after: Duration, took: Duration, result: HealthResult) {
        let well = result.exit_code == 0;
        if self.log.len() == RESULTS_MAX {
            self.log.pop_front();
        }
        self.log.push_back(result);
        let counts = if self.status == HealthStatus::Starting {
            let began = self.tested.saturating_add(after);
            self.tested = began.saturating_add(took);
            self.early = self.early.saturating_add(1);
            let counts = began >= self.counts_from;
            if counts {
                self.counts_from = self.tested.saturating_add(self.check.interval);
            }
            counts
        } else {
            true
        };
        if well {
            (self.status, self.failing_streak) = (HealthStatus::Healthy, 0);
            (self.tested, self.counts_from, self.early) = Default::default();
        } else if counts {
            self.failing_streak = self.failing_streak.saturating_add(1);
            if self.failing_streak >= self.check.retries {
                self.status = HealthStatus::Unhealthy;
            }
        }
    }

    /// What the last test said, if it failed.
    pub(super) fn complaint(&self) -> Option<String> {
        let last = self.log.back().filter(|result| result.exit_code != 0)?;
        let line = mesh_types::plain_text::plain_line(&last.output);
        let words = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut words: String = words.chars().take(WORDS_MAX).collect();
        if last.exit_code > 0 {
            let colon = if words.is_empty() { "" } else { ": " };
            words = format!("exit status {}{colon}{words}", last.exit_code);
        }
        Some(words)
    }

    /// What must survive a restart of meshd. Successes come all the time and are not worth a write
    /// to the disk each.
    pub(super) fn kept(&self) -> Self {
        if self.status == HealthStatus::Starting {
            // Tests come fast then; after a restart the start period begins again.
            let fresh = Self::new(self.check.clone());
            return Self { failing_streak: self.failing_streak, ..fresh };
        }
        let mut kept = self.clone();
        kept.log.retain(|result| result.exit_code != 0);
        kept
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn check() -> HealthCheck {
        HealthCheck {
            argv: vec!["test".into()],
            interval: seconds(30),
            timeout: seconds(30),
            retries: 3,
            start_period: Duration::ZERO,
            start_interval: seconds(5),
        }
    }

    fn result(exit_code: i32) -> HealthResult {
        HealthResult { start_ms: 0, end_ms: 0, exit_code, output: "no\n answer".into() }
    }

    /// Tests with the pauses that are asked for; when it became unhealthy.
    fn fail_until_unhealthy(mut health: Health, took: Duration) -> Duration {
        let mut at = Duration::ZERO;
        while health.status != HealthStatus::Unhealthy {
            let pause = health.pause();
            at += pause + took;
            health.handle(pause, took, result(1));
        }
        at
    }

    #[test]
    fn it_is_tested_at_once_and_then_ever_more_slowly() {
        let mut health = Health::new(check());
        let mut pauses = Vec::new();
        for _ in 0..8 {
            pauses.push(health.pause().as_millis());
            health.handle(health.pause(), Duration::ZERO, result(1));
        }
        assert_eq!(pauses, [0, 250, 500, 1000, 2000, 4000, 5000, 5000]);
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Starting, 0));
        health.handle(health.pause(), Duration::ZERO, result(0));
        assert_eq!((health.status, health.pause()), (HealthStatus::Healthy, seconds(30)));
    }

    #[test]
    fn so_many_failures_in_a_row_make_it_unhealthy() {
        let mut health = Health::new(check());
        for code in [0, 1, 1, 0, 1, 1] {
            health.handle(health.pause(), Duration::ZERO, result(code));
        }
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 2));
        health.handle(health.pause(), Duration::ZERO, result(7));
        assert_eq!(health.status, HealthStatus::Unhealthy);
        assert_eq!(health.log.len(), RESULTS_MAX);
        assert_eq!(health.complaint().unwrap(), "exit status 7: no answer");
    }

    proptest! {
        /// Docker tests after the start period, else after one interval, and from then on an
        /// interval after each test.
        #[test]
        fn nobody_is_given_up_sooner_than_in_docker_nor_much_later(
            interval in 1u64..100_000, start_period in 0u64..100_000,
            start_interval in 1u64..100_000, took in 0u64..100_000, retries in 1u32..6,
        ) {
            let ms = Duration::from_millis;
            let (interval, took) = (ms(interval), ms(took));
            let (start_period, start_interval) = (ms(start_period), ms(start_interval));
            let health = Health::new(HealthCheck {
                interval, start_period, start_interval, retries, ..check()
            });
            let unhealthy = fail_until_unhealthy(health, took);
            let docker = start_period.max(interval) + took + (interval + took) * (retries - 1);
            prop_assert!(unhealthy >= docker, "{unhealthy:?} < {docker:?}");
            // A test that does not count may be under way when the next one that does is due.
            let late = (interval.min(start_interval) + took) * retries;
            prop_assert!(unhealthy <= docker + late, "{unhealthy:?} > {docker:?} + {late:?}");
        }

        #[test]
        fn a_success_makes_it_healthy_whatever_was_before(failures in 0usize..5) {
            let mut health = Health::new(HealthCheck { retries: 99, ..check() });
            for _ in 0..failures {
                health.handle(health.pause(), seconds(40), result(1));
            }
            health.handle(health.pause(), seconds(1), result(0));
            prop_assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 0));
            prop_assert!(health.kept().log.iter().all(|result| result.exit_code != 0));
        }
    }
}
