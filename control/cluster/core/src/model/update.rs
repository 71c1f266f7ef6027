//! An update's progress deadline, and the failed tasks that delay or pause the update.

use mesh_types::{Cause, task::TaskState};

use super::{Service, Task, UpdateFailure, UpdateState};
use crate::timing::HOLDER_TIMEOUT_MS;

impl Service {
    /// The progress deadline of an update's new task: the time by which it must be running, in ms
    /// since the epoch. Time spent in a restart delay does not count, and resuming the update
    /// restarts the full timeout. If the service sets none, only the wait for an outgoing address
    /// is limited, counted from the task's report of it.
    pub(crate) fn deadline_ms(&self, task: &Task) -> Option<u64> {
        let (_, policy) = self.active_rollout()?;
        let (start_ms, limit_ms) = match policy.deadline {
            Some(limit) => (
                task.start_at_ms.unwrap_or(task.meta.created_ms),
                u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
            ),
            None if self.awaits_address(task) => (task.meta.updated_ms, HOLDER_TIMEOUT_MS),
            None => return None,
        };

        let since_ms = start_ms.max(self.update.as_ref()?.started_ms);
        let awaited = task.status.state < TaskState::Running
            && task.desired <= TaskState::Running
            && !self.outdates(task);
        awaited.then(|| since_ms.saturating_add(limit_ms))
    }

    /// Whether a task waits for the service's outgoing address.
    pub(crate) fn awaits_address(&self, task: &Task) -> bool {
        self.egress_since.is_some()
            && task.status.state < TaskState::Running
            && task.status.cause == Some(Cause::Network)
    }

    /// Whether this task failed during the current update, and the update has a delay between
    /// tasks. The delay is then timed from this task, so the task must stay in the store.
    pub(crate) fn paced_by(&self, task: &Task) -> bool {
        self.active_rollout().is_some_and(|(_, policy)| !policy.delay.is_zero())
            && task.desired != TaskState::Remove
            && self.update_failures.iter().any(|failure| failure.task == task.id)
    }

    /// This task's failure, if that is what paused the service's update or rollback.
    #[must_use]
    pub fn paused_by(&self, task: &Task) -> Option<&UpdateFailure> {
        let state = self.update.as_ref()?.state;
        let paused = matches!(state, UpdateState::Paused | UpdateState::RollbackPaused);
        self.update_failures.last().filter(|failure| paused && failure.task == task.id)
    }
}
