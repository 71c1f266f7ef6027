//! Jobs, as the store has them.

use mesh_types::{
    spec::{RestartCondition, ServiceSpec, TaskSpec},
    task::TaskState,
};
use serde::{Deserialize, Serialize};

use super::{Service, Task};
use crate::{schedule, store::Store};

/// The current run of a job. An update of the service starts another one, or its schedule does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    /// How many runs came before it.
    pub iteration: u64,
    /// When it began, ms since the epoch.
    pub started_ms: u64,
    /// It has not begun: it waits for its schedule.
    #[serde(default)]
    pub waits: bool,
    /// Its schedule counts from here: from its start, or from a later change of the schedule.
    #[serde(default)]
    pub since_ms: u64,
}

impl JobRun {
    /// That of a new service, if it is a job.
    pub(crate) fn first(spec: &ServiceSpec, now_ms: u64) -> Option<Self> {
        let waits = spec.labels.contains_key(schedule::LABEL);
        spec.mode.is_job().then_some(Self {
            iteration: 0,
            started_ms: now_ms,
            waits,
            since_ms: now_ms,
        })
    }

    pub(crate) fn next(self, now_ms: u64) -> Self {
        Self { iteration: self.iteration + 1, started_ms: now_ms, waits: false, since_ms: now_ms }
    }

    /// The run after an update. A scheduled job keeps its run unless that is
    /// `outdated`, and only `--force` starts one ahead of its time.
    pub(crate) fn after_update(
        self,
        (old, new): (&ServiceSpec, &ServiceSpec),
        outdated: bool,
        now_ms: u64,
    ) -> Self {
        let forced = new.task.force_update > old.task.force_update;
        let [before, schedule] = [old, new].map(|spec| spec.labels.get(schedule::LABEL));
        if schedule.is_none() || forced {
            return self.next(now_ms);
        }
        let since_ms = if schedule == before { self.since_ms } else { now_ms };
        match outdated || old.mode != new.mode {
            true => Self { waits: true, since_ms, ..self.next(now_ms) },
            false => Self { since_ms, ..self },
        }
    }
}

impl Service {
    /// When its schedule starts the next run, in ms since the epoch.
    #[must_use]
    pub fn next_run_ms(&self, store: &Store) -> Option<u64> {
        let (run, schedule) = (self.job?, self.spec.labels.get(schedule::LABEL)?);
        // A restored store does not know which runs took place since its backup.
        let recovered = store.cluster.as_ref().and_then(|cluster| cluster.recovered.as_ref());
        schedule::next(schedule, run.since_ms.max(recovered.map_or(0, |last| last.at_ms))).ok()
    }

    /// Whether a task did its part of a job's current run.
    pub(crate) fn is_completed_by(&self, task: &Task) -> bool {
        task.status.state == TaskState::Complete && !self.outdates(task)
    }

    /// The spec of its new tasks. A job's task that succeeded must not run again. Its restart
    /// policy says so, because that is all a node goes by while it reaches no manager.
    pub(crate) fn task_spec(&self) -> TaskSpec {
        let mut spec = self.spec.task.clone();
        if self.job.is_some() && spec.restart.condition == RestartCondition::Any {
            spec.restart.condition = RestartCondition::OnFailure;
        }
        spec
    }
}
