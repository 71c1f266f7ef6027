//! Decides how often a node looks for damage of which the kernel sends no notification.
//!
//! Such damage is made by hand or by another program, and harms only packets. So a node on which
//! nothing changes and no task's packet passes looks less and less often.

use std::time::{Duration, Instant};

/// So many tasks on the node add one second to the pause between periodic rounds.
const TASKS_PER_SECOND: usize = 50;
/// So many nodes of the cluster cost a round as much as one task does.
const NODES_PER_TASK: usize = 4;
/// The longest pause on a node that is in use, however many tasks there are.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The pause doubles each time that a node has been idle for this long.
const IDLE_STEP: Duration = Duration::from_secs(10);
const DOUBLINGS_MAX: u64 = 3;
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// What changes when a node is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) packets: u64,
    pub(super) rules_generation: Option<u32>,
}

/// Since when the node is idle.
#[derive(Debug)]
pub(super) struct Pace {
    idle_since: Instant,
    last: Sample,
    sampled: Instant,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Self { idle_since: now, last: Sample::default(), sampled: now }
    }

    pub(super) fn note_activity(&mut self, now: Instant) {
        self.idle_since = now;
    }

    pub(super) fn sample(&mut self, now: Instant, sample: Sample) {
        self.sampled = now;
        if std::mem::replace(&mut self.last, sample) != sample {
            self.note_activity(now);
        }
    }

    pub(super) fn slowdown(&self) -> u32 {
        let steps = self.sampled.duration_since(self.idle_since).as_secs() / IDLE_STEP.as_secs();
        1 << steps.min(DOUBLINGS_MAX)
    }

    /// The pause between periodic rounds.
    pub(super) fn pause(&self, tasks: usize, nodes: usize) -> Duration {
        let seconds = (tasks + nodes / NODES_PER_TASK) / TASKS_PER_SECOND;
        let in_use = Duration::from_secs(seconds as u64).min(PAUSE_MAX);

        match self.slowdown() {
            1 => in_use,
            factor => (in_use.max(Duration::from_secs(1)) * factor).min(IDLE_PAUSE_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_node_slows_down_until_a_packet_passes() {
        let start = Instant::now();
        let mut pace = Pace::new(start);
        let mut pauses = |second, packets| {
            let now = start + Duration::from_secs(second);
            pace.sample(now, Sample { packets, rules_generation: None });
            [0, 200, 5000].map(|tasks| pace.pause(tasks, 3).as_secs())
        };

        assert_eq!(pauses(9, 0), [0, 4, 8]);
        assert_eq!(pauses(10, 0), [2, 8, 16]);
        assert_eq!(pauses(86_400, 0), [8, 30, 30]);
        assert_eq!(pauses(86_401, 1), [0, 4, 8]);
    }
}
