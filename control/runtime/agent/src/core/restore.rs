//! The state that the core persists, and how it adopts tasks after a restart of meshd.

use super::*;

/// A task as it is persisted, so that a restarted meshd can continue without a manager.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct PersistedTask {
    pub(crate) assignment: TaskAssignment,
    pub(crate) status: TaskStatus,
    #[serde(default)]
    pub(crate) restarts: Restarts,
    #[serde(default)]
    pub(crate) health: Option<Health>,
    /// The task was stopped for the machine's shutdown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) interrupted: bool,
}

impl Core {
    /// Rebuilds the agent's state after a restart, from the persisted tasks and those that the
    /// executor found.
    ///
    /// Each task comes from the cluster or from the local store, and the agent leaves it alone
    /// until that source is ready. If the executor found a task that was not persisted,
    /// `is_standalone` says which source it belongs to.
    pub(crate) fn restore_held(
        now_ms: u64,
        persisted: Vec<PersistedTask>,
        found: Vec<(TaskId, FoundState)>,
        is_standalone: impl Fn(TaskId) -> bool,
    ) -> Self {
        let held = [Source::Cluster, Source::Local].into();
        let mut core = Self { held, managers: Managers::Lost, ..Self::default() };
        for PersistedTask { assignment, status, restarts, health, interrupted } in persisted {
            let mut task = Task::new();
            let id = assignment.id;
            task.assignment = Some(assignment);
            task.is_assigned = true;
            task.writes_volume = status.writes_volume;
            task.status = status;
            (task.restarts, task.health, task.interrupted) = (restarts, health, interrupted);
            core.tasks.insert(id, task);
        }
        let mut found: BTreeMap<TaskId, FoundState> = found.into_iter().collect();
        for id in found.keys() {
            core.tasks.entry(*id).or_insert_with(Task::new);
        }
        for (id, task) in &mut core.tasks {
            let was_standalone =
                task.assignment.as_ref().map(|assignment| assignment.standalone.is_some());
            if was_standalone.unwrap_or_else(|| is_standalone(*id)) {
                task.mark_standalone();
            }
            task.restore(now_ms, found.remove(id));
        }
        core.advance_all(now_ms);
        core
    }

    /// The part of a task that must survive a restart of meshd.
    pub(crate) fn persisted(&self, id: TaskId) -> Option<PersistedTask> {
        let task = self.tasks.get(&id)?;
        Some(PersistedTask {
            assignment: task.assignment.clone()?,
            status: task.status.clone(),
            restarts: task.restarts.clone(),
            health: task.health.as_ref().map(Health::persisted),
            interrupted: task.interrupted,
        })
    }
}

impl Task {
    fn restore(&mut self, now_ms: u64, found: Option<FoundState>) {
        self.has_files |= found.is_some();
        // The daemon's network side (`Plumber`) lost its state in the restart too, so the task must
        // be attached or detached again.
        self.attached = Attached::Maybe;
        let started = self.status.state >= TaskState::Starting;
        if self.status.state.is_final() && self.assignment.is_some() {
            self.process = match found {
                Some(FoundState::Created { .. } | FoundState::Running { .. }) => Process::Created,
                _ => Process::Ended,
            };
            return;
        }
        match found {
            Some(FoundState::Created { netns }) => {
                self.process = Process::Created;
                self.ran_before |= self.status.state == TaskState::Running;
                self.netns = Some(netns);
            }
            Some(FoundState::Running { netns, pid }) => {
                self.process = Process::Running;
                self.netns = Some(netns);
                self.running(now_ms, pid);
            }
            // The container's current run has not started yet, so the exit on disk belongs to its
            // previous run. Ignore it.
            Some(FoundState::Exited(_)) if self.is_standalone() && self.is_assigned && !started => {
            }
            Some(FoundState::Exited(exit)) => {
                self.stopping = self.wanted().is_none();
                self.stop_sent = self.interrupted;
                self.ended(now_ms, &exit);
            }
            Some(FoundState::Lost) | None if started => {
                let reason = "task: lost while meshd was away (the machine restarted, or its shim \
                              was killed)";
                self.lost(now_ms, reason.to_owned());
            }
            Some(FoundState::Lost) | None => {}
        }
    }
}
