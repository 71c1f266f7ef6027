//! What is special about a service that is a job.

use mesh_types::{
    spec::{RestartCondition, TaskSpec},
    task::TaskState,
};

use super::{Service, Task};
use crate::{schedule, store::Store};

impl Service {
    /// When the schedule starts the next run, in ms since the epoch.
    #[must_use]
    pub fn due_ms(&self, store: &Store, now_ms: u64) -> Option<u64> {
        let (run, schedule) = (self.job?, self.spec.labels.get(schedule::LABEL)?);
        // A store restored from a backup does not know which runs took place after the backup. So
        // look for the next run only after the time of the recovery, or those runs would be
        // repeated.
        let recovered = store.cluster.as_ref().and_then(|cluster| cluster.recovered.as_ref());
        let since_ms = run.scheduled_since_ms(now_ms);
        schedule::next(schedule, since_ms.max(recovered.map_or(0, |last| last.at_ms))).ok()
    }

    /// Whether a task completed as part of the job's current run.
    pub(crate) fn is_completed_by(&self, task: &Task) -> bool {
        task.status.state == TaskState::Complete && !self.outdates(task)
    }

    /// The spec for the service's new tasks.
    ///
    /// For a job, the restart condition `Any` becomes `OnFailure`. A node that cannot reach a
    /// manager restarts tasks by that condition alone, so with `Any` it would rerun a task that has
    /// succeeded.
    pub(crate) fn task_spec(&self) -> TaskSpec {
        let mut spec = self.spec.task.clone();
        if self.job.is_some() && spec.restart.condition == RestartCondition::Any {
            spec.restart.condition = RestartCondition::OnFailure;
        }
        spec
    }
}
