//! The stored state of a job's current run.

use mesh_types::spec::ServiceSpec;
use serde::{Deserialize, Serialize};

use crate::{schedule, timing::is_far_after};

/// The current run of a job. An update of the service, or its schedule, starts the next run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRun {
    /// The number of earlier runs.
    pub iteration: u64,
    /// When the run began, in ms since the epoch.
    pub started_ms: u64,
    /// The run has not begun, because it waits for its schedule.
    #[serde(default)]
    pub waits: bool,
    /// The time from which the next scheduled run is computed: the start of this run, or a later
    /// change of the schedule.
    #[serde(default)]
    pub since_ms: u64,
    /// The latest period in which the schedule was not followed, because the cluster was down or
    /// the leader's clock jumped over it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped_ms: Option<(u64, u64)>,
}

impl JobRun {
    /// The first run of a new service, if the service is a job.
    pub(crate) fn first(spec: &ServiceSpec, now_ms: u64) -> Option<Self> {
        let waits = spec.labels.contains_key(schedule::LABEL);
        spec.mode.is_job().then_some(Self {
            iteration: 0,
            started_ms: now_ms,
            waits,
            since_ms: now_ms,
            skipped_ms: None,
        })
    }

    pub(crate) fn next(self, now_ms: u64) -> Self {
        let skipped_ms = self.skipped_ms.filter(|(_, end_ms)| *end_ms <= now_ms);
        let iteration = self.iteration + 1;
        Self { iteration, started_ms: now_ms, waits: false, since_ms: now_ms, skipped_ms }
    }

    /// The time after which the schedule's next run lies.
    ///
    /// If the last run is in the future, the clock either is behind or was ahead, and the store
    /// cannot tell which. The job therefore runs only within the period that was skipped. That
    /// repeats no run, and a clock that was ahead has skipped the present.
    pub(crate) fn scheduled_since_ms(self, now_ms: u64) -> u64 {
        let returned = self.skipped_ms.filter(|(_, end_ms)| is_far_after(*end_ms, now_ms));
        returned.map_or(self.since_ms, |(start_ms, _)| start_ms)
    }

    /// The job's run after an update of its service.
    ///
    /// A new run starts at once if the job has no schedule or the update uses `--force`. Otherwise,
    /// if the current run is `outdated`, a new run replaces it and waits for the schedule. In all
    /// other cases the job keeps its run.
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
        let (since_ms, skipped_ms) =
            if schedule == before { (self.since_ms, self.skipped_ms) } else { (now_ms, None) };
        match outdated || old.mode != new.mode {
            true => Self { waits: true, since_ms, skipped_ms, ..self.next(now_ms) },
            false => Self { since_ms, skipped_ms, ..self },
        }
    }
}
