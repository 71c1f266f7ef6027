//! Decides whether a task's CPU limit slows it down for long enough to deserve a warning. Most
//! programs reach their limit briefly, when they start or during a health check.

use std::{collections::VecDeque, time::Duration};

use mesh_types::usage::Usage;

/// The minimum time between two samples of a task's CPU usage. A sample that comes sooner is
/// ignored.
const INTERVAL_MIN: Duration = Duration::from_secs(4);
/// The interval between two samples counts as throttled if both conditions hold:
/// - The task was paused in at least this percentage of its cgroup's CPU periods.
/// - It was paused for [`PAUSED_PERCENT`] of the time. This excludes a nearly idle task, which runs
///   in too few periods for the first percentage to be meaningful.
const PERIODS_PERCENT: f64 = 25.0;
const PAUSED_PERCENT: u32 = 10;
/// How many recent sampling intervals are considered. Throttling counts as sustained once [`BEGIN`]
/// of them are throttled.
const INTERVALS: usize = 8;
const BEGIN: usize = 4;
/// The throttling warning ends after this many sampling intervals in a row without throttling.
const END: usize = 3;
/// The maximum number of times that the quiet period doubles.
///
/// The throttling warning ends after a quiet period, initially [`END`] unthrottled intervals. The
/// period doubles each time the warning returns. Without that, a periodic load would raise and
/// clear the warning in every cycle, and each change is a write to the raft log.
const DOUBLINGS_MAX: u32 = 5;

/// The recent throttling of one task.
#[derive(Debug, Default)]
pub struct Throttling {
    last: Option<(Duration, Usage)>,
    /// Whether each interval was throttled, newest first.
    intervals: VecDeque<bool>,
    sustained: bool,
    /// The number of intervals since the last throttled interval.
    quiet: usize,
    doublings: u32,
}

impl Throttling {
    /// Records a sample that was taken at the monotonic time `now`. Returns whether the throttling
    /// is sustained.
    pub fn record(&mut self, now: Duration, usage: &Usage) -> bool {
        if self.last.as_ref().is_some_and(|(at, _)| now < *at + INTERVAL_MIN) {
            return self.sustained;
        }
        let Some((at, earlier)) = self.last.replace((now, usage.clone())) else { return false };
        let paused = Duration::from_nanos(usage.throttled.1.saturating_sub(earlier.throttled.1));
        let often = usage.throttled_percent(&earlier).is_some_and(|it| it >= PERIODS_PERCENT);
        self.intervals.push_front(often && paused >= now.saturating_sub(at) * PAUSED_PERCENT / 100);
        self.intervals.truncate(INTERVALS);
        self.quiet = if self.intervals.front() == Some(&true) { 0 } else { self.quiet + 1 };
        if self.quiet >= END << self.doublings {
            self.doublings = (self.doublings + u32::from(self.sustained)).min(DOUBLINGS_MAX);
            self.intervals.clear();
            self.sustained = false;
        }
        self.sustained |= self.intervals.iter().filter(|throttled| **throttled).count() >= BEGIN;
        self.sustained
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a task, with one character of `intervals` for every 5 s: `B` is busy, `.` is idle,
    /// `h` is a brief health check, and `s` is throttled rarely but on many CPUs. The result has
    /// `!` for each interval with a warning, and `.` for the others.
    fn warnings(intervals: &str) -> String {
        let (mut throttling, mut now) = (Throttling::default(), Duration::ZERO);
        let mut usage =
            Usage { cpu_periods: Some(900), throttled: (900, 1 << 40), ..Usage::default() };
        assert!(!throttling.record(now, &usage), "earlier throttling does not count");
        let sample = |interval| {
            let (periods, throttled, paused_ms) = match interval {
                'B' => (50, 45, 4000),
                'h' => (3, 1, 50),
                's' => (50, 4, 2000),
                _ => (0, 0, 0),
            };
            now += Duration::from_secs(5);
            usage.cpu_periods = usage.cpu_periods.map(|before| before + periods);
            usage.throttled.0 += throttled;
            usage.throttled.1 += paused_ms * 1_000_000;
            let sustained = throttling.record(now, &usage);
            assert_eq!(throttling.record(now + Duration::from_secs(1), &usage), sustained);
            if sustained { '!' } else { '.' }
        };
        intervals.chars().map(sample).collect()
    }

    #[test]
    fn sustained_throttling_is_a_warning_until_it_ends() {
        assert_eq!(warnings("BBBBB...B."), "...!!!!...");
        assert_eq!(warnings("B.B.B.B..B"), "......!!!!");
    }

    #[test]
    fn a_periodic_load_soon_stops_toggling_the_warning() {
        let marks = warnings(&"BBBBBB......".repeat(20));
        assert_eq!(marks.matches("!.").count(), 2, "{marks}");
    }

    #[test]
    fn starts_and_bursts_cause_no_warning() {
        for intervals in ["BBB...BBB.", "hhhhhhhhhh", "ssssssssss"] {
            assert_eq!(warnings(intervals), "..........", "{intervals}");
        }
    }
}
