//! Counts the restarts that a node performs itself while no manager can replace a task.

use mesh_types::spec::RestartPolicy;

/// The restarts of one task.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Restarts {
    /// The total number of restarts.
    times: u64,
    /// The times, in milliseconds, of the restarts that still count towards the restart policy's
    /// limit.
    recent: Vec<u64>,
}

impl Restarts {
    pub(super) fn count(&mut self, policy: &RestartPolicy, now_ms: u64) {
        self.times = self.times.saturating_add(1);
        self.recent.retain(|at| counts(policy, *at, now_ms));
        // Timestamps are needed only if the policy limits the number of restarts.
        if policy.limit().is_some() {
            self.recent.push(now_ms);
        }
    }

    /// Whether the policy allows no further restart.
    pub(super) fn is_exhausted(&self, policy: &RestartPolicy, now_ms: u64) -> bool {
        let recent = self.recent.iter().filter(|at| counts(policy, **at, now_ms));
        policy.is_spent(recent.count() as u64)
    }

    /// The message for the task's status.
    pub(super) fn message(&self) -> String {
        match self.times {
            0 => "started".to_owned(),
            1 => "restarted once while no manager was reached".to_owned(),
            times => format!("restarted {times} times while no manager was reached"),
        }
    }
}

fn counts(policy: &RestartPolicy, at_ms: u64, now_ms: u64) -> bool {
    policy.window_ms().is_none_or(|window_ms| now_ms.saturating_sub(at_ms) < window_ms)
}
