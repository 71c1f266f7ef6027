//! A container's health: what the results of its checks mean, and when the next check is due.
//!
//! A container receives connections only after a check has succeeded. Until then, checks run at
//! short intervals, and the first runs immediately. This must not make a container unhealthy sooner
//! than in Docker, which checks once per interval. So before the first success, a failed check
//! counts towards the retry limit only if both of these hold:
//!
//! - It began after the start period.
//! - It began at least a full interval after the container's start or the last counted check.

use std::{collections::VecDeque, time::Duration};

use mesh_executor::HealthCheck;
use serde::{Deserialize, Serialize};

/// The number of health check results that are kept for each container, as in Docker.
const RESULTS_MAX: usize = 5;
/// The delay before the second check, if a starting container fails its first. The delay doubles
/// with each further failure, up to the shorter of `start_interval` and `interval`.
const FIRST_DELAY: Duration = Duration::from_millis(250);
/// The most characters of a check's output that a status message quotes.
const OUTPUT_CHARS_MAX: usize = 200;

/// The health status of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthStatus {
    /// No check has succeeded yet.
    Starting,
    /// A check has succeeded, and the failures since then are below the retry limit.
    Healthy,
    /// Too many consecutive checks failed. A task is then replaced, but a standalone container may
    /// recover.
    Unhealthy,
}

impl HealthStatus {
    /// Docker's name for the status.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Healthy => "healthy",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// The result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthResult {
    /// When the check began, in milliseconds since the Unix epoch.
    pub start_ms: u64,
    /// When the check ended.
    pub end_ms: u64,
    /// The exit status: 0 means healthy, and -1 means that the check could not run or timed out.
    pub exit_code: i32,
    /// The beginning of the check's output, or the reason why it could not run.
    pub output: String,
}

/// The health of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// The health check's settings.
    pub check: HealthCheck,
    /// The status that follows from the results.
    pub status: HealthStatus,
    /// The number of consecutive failures that count towards the retry limit.
    pub failing_streak: u32,
    /// The last results, oldest first.
    pub log: VecDeque<HealthResult>,
    /// The total time spent running checks and waiting between them. Used only until the first
    /// check succeeds.
    #[serde(rename = "tested")]
    elapsed: Duration,
    /// A failed check counts towards the retry limit only once `elapsed` has reached this value.
    counts_from: Duration,
    /// Failures before the first success.
    #[serde(rename = "early")]
    early_failures: u32,
}

impl Health {
    pub(super) fn new(check: HealthCheck) -> Self {
        let counts_from = check.start_period.max(check.interval);
        Self {
            check,
            status: HealthStatus::Starting,
            failing_streak: 0,
            log: VecDeque::new(),
            elapsed: Duration::ZERO,
            counts_from,
            early_failures: 0,
        }
    }

    /// The delay before the next check.
    pub(super) fn delay(&self) -> Duration {
        let interval = self.check.interval;
        match (self.status, self.early_failures.checked_sub(1)) {
            (HealthStatus::Starting, None) => Duration::ZERO,
            (HealthStatus::Starting, Some(before)) => {
                let delay = FIRST_DELAY.saturating_mul(2u32.saturating_pow(before));
                delay.min(self.check.start_interval).min(interval)
            }
            _ => interval,
        }
    }

    /// Records a check that lasted `took`. `after` is the delay between the previous check, or the
    /// container's start, and this check.
    pub(super) fn handle(&mut self, after: Duration, took: Duration, result: HealthResult) {
        let succeeded = result.exit_code == 0;
        if self.log.len() == RESULTS_MAX {
            self.log.pop_front();
        }
        self.log.push_back(result);
        let counts = if self.status == HealthStatus::Starting {
            let began = self.elapsed.saturating_add(after);
            self.elapsed = began.saturating_add(took);
            self.early_failures = self.early_failures.saturating_add(1);
            let counts = began >= self.counts_from;
            if counts {
                self.counts_from = self.elapsed.saturating_add(self.check.interval);
            }
            counts
        } else {
            true
        };
        if succeeded {
            (self.status, self.failing_streak) = (HealthStatus::Healthy, 0);
            (self.elapsed, self.counts_from, self.early_failures) = Default::default();
        } else if counts {
            self.failing_streak = self.failing_streak.saturating_add(1);
            if self.failing_streak >= self.check.retries {
                self.status = HealthStatus::Unhealthy;
            }
        }
    }

    /// Describes the last check, if it failed.
    pub(super) fn last_failure(&self) -> Option<String> {
        let last = self.log.back().filter(|result| result.exit_code != 0)?;
        let line = mesh_types::plain_text::plain_line(&last.output);
        let summary = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut summary: String = summary.chars().take(OUTPUT_CHARS_MAX).collect();
        if last.exit_code > 0 {
            let colon = if summary.is_empty() { "" } else { ": " };
            summary = format!("exit status {}{colon}{summary}", last.exit_code);
        }
        Some(summary)
    }

    /// The part of the health state that must survive a restart of meshd. Successful checks are
    /// left out, since they are too frequent to be worth a disk write each.
    pub(super) fn persisted(&self) -> Self {
        if self.status == HealthStatus::Starting {
            // Checks are too frequent during the start to persist each one, so keep only the
            // failure count. After a restart of meshd the start period begins again.
            let fresh = Self::new(self.check.clone());
            return Self { failing_streak: self.failing_streak, ..fresh };
        }
        let mut persisted = self.clone();
        persisted.log.retain(|result| result.exit_code != 0);
        persisted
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

    /// Simulates failing checks on the schedule that `health` asks for, each lasting `took`.
    /// Returns the time until the status becomes unhealthy.
    fn fail_until_unhealthy(mut health: Health, took: Duration) -> Duration {
        let mut elapsed = Duration::ZERO;
        while health.status != HealthStatus::Unhealthy {
            let delay = health.delay();
            elapsed += delay + took;
            health.handle(delay, took, result(1));
        }
        elapsed
    }

    #[test]
    fn checks_start_immediately_and_then_back_off() {
        let mut health = Health::new(check());
        let mut delays = Vec::new();
        for _ in 0..8 {
            delays.push(health.delay().as_millis());
            health.handle(health.delay(), Duration::ZERO, result(1));
        }
        assert_eq!(delays, [0, 250, 500, 1000, 2000, 4000, 5000, 5000]);
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Starting, 0));
        health.handle(health.delay(), Duration::ZERO, result(0));
        assert_eq!((health.status, health.delay()), (HealthStatus::Healthy, seconds(30)));
    }

    #[test]
    fn consecutive_failures_make_a_container_unhealthy() {
        let mut health = Health::new(check());
        for code in [0, 1, 1, 0, 1, 1] {
            health.handle(health.delay(), Duration::ZERO, result(code));
        }
        assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 2));
        health.handle(health.delay(), Duration::ZERO, result(7));
        assert_eq!(health.status, HealthStatus::Unhealthy);
        assert_eq!(health.log.len(), RESULTS_MAX);
        assert_eq!(health.last_failure().unwrap(), "exit status 7: no answer");
    }

    proptest! {
        /// A container whose checks all fail must become unhealthy no sooner than in Docker, and
        /// not much later.
        ///
        /// In Docker, the first check that counts towards the retry limit runs after the start
        /// period or after one interval, whichever is longer. Each later check runs one interval
        /// after the previous check.
        #[test]
        fn unhealthy_comes_no_sooner_than_in_docker_nor_much_later(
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
            // Allow each retry to be late. Unlike Docker, the agent runs extra checks during
            // start-up, and such a check can delay the next one that counts towards the retry
            // limit.
            let late = (interval.min(start_interval) + took) * retries;
            prop_assert!(unhealthy <= docker + late, "{unhealthy:?} > {docker:?} + {late:?}");
        }

        #[test]
        fn a_success_resets_earlier_failures(failures in 0usize..5) {
            let mut health = Health::new(HealthCheck { retries: 99, ..check() });
            for _ in 0..failures {
                health.handle(health.delay(), seconds(40), result(1));
            }
            health.handle(health.delay(), seconds(1), result(0));
            prop_assert_eq!((health.status, health.failing_streak), (HealthStatus::Healthy, 0));
            prop_assert!(health.persisted().log.iter().all(|result| result.exit_code != 0));
        }
    }
}
