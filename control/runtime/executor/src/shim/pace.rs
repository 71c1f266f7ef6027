//! Holds the shim's work for a task's output to the task's CPU limit.
//!
//! A line costs the shim far more than the task that writes it. So the shim stops reading while it
//! and its log forwarder are over the limit: the pipe fills, the task waits, and nothing is lost.
//! A quota on the shim's cgroup would also delay starts and stops, and starve the forwarder.

use std::{
    fs,
    time::{Duration, Instant},
};

use nix::sys::{
    resource::{UsageWho, getrusage},
    time::TimeValLike as _,
};

use crate::{
    cgroup::Cgroup,
    contract::{ShimSpec, TaskDir},
};

/// The most output that is read at once.
pub(super) const READ_BYTES_MAX: usize = 64 * 1024;
/// The same under a limit. It keeps the pause short that follows a read of tiny lines.
const READ_BYTES_LIMITED: usize = 4096;
/// The cgroups are read whenever the shim has used this much more CPU time.
const STEP: Duration = Duration::from_millis(5);
/// The same if another process writes the files, and so does nearly all of the work.
const STEP_BESIDE_WRITER: Duration = Duration::from_micros(500);
/// The CPU time that a quiet task saves up, so that a burst of output does not wait.
const BURST: Duration = Duration::from_millis(200);
/// The longest pause. Output moves on even if other work of the shim has used up the limit.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often the daemon is told that output waits.
const MARK_EVERY: Duration = Duration::from_secs(1);

/// Decides when the shim reads output.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The shim's own CPU time at which the next step begins.
    next_step: Duration,
    /// `None` without a limit.
    budget: Option<Budget>,
    resumes_at: Option<Instant>,
    marked_at: Option<Instant>,
}

impl Pace {
    /// Returns until when output must wait, if it must. `mark` leads to [`mark_waiting`].
    pub(super) fn pause(&mut self, spec: &ShimSpec, mark: impl FnOnce()) -> Option<Instant> {
        let now = Instant::now();
        if self.resumes_at.is_some_and(|at| now < at) {
            return self.resumes_at;
        }

        let own = own_cpu_time();
        if own < self.next_step {
            return None;
        }
        let has_writer = spec.log.as_ref().is_some_and(|log| log.driver.is_non_blocking());
        self.next_step = own + if has_writer { STEP_BESIDE_WRITER } else { STEP };

        // The limit is read each time, because `docker update` changes it.
        let cgroup = Cgroup::new(&spec.cgroup);
        let Some(cores) = cgroup.cpu_limit(&spec.twins) else {
            self.budget = None;
            return None;
        };
        let used = cgroup.shim_cpu_time().unwrap_or(own);
        let budget = self.budget.get_or_insert(Budget { at: now, used, debt: Duration::ZERO });
        let pause = budget.settle(now, used, cores);
        if pause.is_zero() {
            return None;
        }

        if self.marked_at.is_none_or(|at| now >= at + MARK_EVERY) {
            self.marked_at = Some(now);
            mark();
        }
        self.resumes_at = Some(now + pause);
        self.resumes_at
    }

    pub(super) fn read_bytes(&self) -> usize {
        if self.budget.is_some() { READ_BYTES_LIMITED } else { READ_BYTES_MAX }
    }
}

/// The CPU time that was `used` up to `at`, and the part of it that the limit has not covered.
#[derive(Debug)]
struct Budget {
    at: Instant,
    used: Duration,
    debt: Duration,
}

impl Budget {
    /// Returns the pause that brings the use back to `cores`, which must be positive.
    fn settle(&mut self, now: Instant, used: Duration, cores: f64) -> Duration {
        let earned = (now - self.at).mul_f64(cores);
        let owed = self.debt + used.saturating_sub(self.used);
        let debt = owed.saturating_sub(earned).min(BURST + PAUSE_MAX.mul_f64(cores));

        *self = Self { at: now, used, debt };
        debt.saturating_sub(BURST).div_f64(cores)
    }
}

/// Lets the daemon know that output waits. This needs the disk.
pub(super) fn mark_waiting(dir: &TaskDir) {
    let _ = fs::write(dir.output_waited(), "");
}

fn own_cpu_time() -> Duration {
    let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) else { return Duration::ZERO };
    let total = usage.user_time() + usage.system_time();
    Duration::from_micros(total.num_microseconds().unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_work_gets_the_limit_and_a_burst_does_not_wait() {
        let start = Instant::now();
        let mut budget = Budget { at: start, used: Duration::ZERO, debt: Duration::ZERO };
        assert_eq!(budget.settle(start, BURST, 0.05), Duration::ZERO);

        let mut now = start;
        for step in 1..=1000 {
            now += STEP;
            now += budget.settle(now, BURST + STEP * step, 0.05);
        }
        let cores = (STEP * 1000).div_duration_f64(now - start);
        assert!((0.049..0.051).contains(&cores), "{cores}");

        assert_eq!(budget.settle(now, Duration::from_secs(3600), 0.5), PAUSE_MAX);
    }
}
