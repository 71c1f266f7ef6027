//! Tasks that the node stops by itself because its machine shuts down.
//!
//! Such a task is *interrupted*. It is drained and stopped like any other. Its end is not reported,
//! because the managers would then apply the restart policy, which may forbid a restart. After the
//! boot it starts again under the same id, unless the managers have ended it meanwhile.
//!
//! The end of a standalone container is reported, and the local store decides whether it starts
//! after the boot.

use super::*;

impl Core {
    /// Handles the machine's shutdown: stops every running task, and starts no more tasks.
    pub(crate) fn handle_shutdown(&mut self, now_ms: u64) {
        self.shutting_down = true;
        self.advance_all(now_ms);
    }

    /// Whether the machine is shutting down and every task has stopped.
    ///
    /// Tasks come from the cluster or from the local store. Until such a source is ready, the agent
    /// does not act on its tasks and so cannot stop them. Those tasks are ignored here.
    pub(crate) fn is_shut_down(&self) -> bool {
        let stopped = |task: &Task| match (task.process, task.busy) {
            (Process::Running, _) | (_, Some(StepKind::Start)) => false,
            // The task counts as stopped once its network is detached, or once an attempt to detach
            // it has failed. A failed detach is retried indefinitely, so the shutdown cannot wait
            // for success. The first pattern covers a task that must finish another step before the
            // detach begins.
            (Process::Ended, Some(_)) | (_, Some(StepKind::Detach)) => {
                task.attached == Attached::No || matches!(task.failed, Some((StepKind::Detach, _)))
            }
            _ => true,
        };
        let mut active = self.tasks.values().filter(|task| !self.held.contains(&task.source));
        self.shutting_down && active.all(stopped)
    }
}

impl Task {
    /// Marks a running task to be stopped for the machine's shutdown, unless it is already being
    /// stopped for another reason.
    pub(super) fn interrupt(&mut self, now_ms: u64) {
        let ends_anyway = self.wanted().is_none() || self.has_health(HealthStatus::Unhealthy);
        if self.process == Process::Running && !ends_anyway && !self.interrupted {
            self.interrupted = true;
            self.report_progress(now_ms, self.status.state, "stopping: the machine shuts down");
        }
    }

    /// Whether the task was stopped for a shutdown and is still wanted.
    pub(super) fn resumes(&self) -> bool {
        let stopped = self.end.as_ref().is_some_and(|end| end.state == TaskState::Shutdown);
        self.interrupted && stopped && self.wanted().is_some() && !self.is_standalone()
    }

    /// Whether a task that was stopped for the machine's shutdown may start again now. The managers
    /// may have replaced it while the machine was down. So if they are unreachable, it starts only
    /// if its policy allows a restart.
    pub(super) fn may_resume(&self, managers: Managers, now_ms: u64) -> bool {
        match managers {
            Managers::Reachable => true,
            Managers::Lost => false,
            Managers::Unreachable => self.may_restart(now_ms),
        }
    }

    /// Whether the task's next step would prepare, start or restart it. While the machine shuts
    /// down, such a task has to wait for the next boot.
    pub(super) fn waits_for_boot(&self, managers: Managers, now_ms: u64) -> bool {
        if self.process == Process::Running || self.wanted().is_none() {
            return false;
        }
        if self.end.is_none() {
            return !self.status.state.is_final();
        }
        let restarts = managers != Managers::Reachable && self.may_restart(now_ms);
        self.attached == Attached::No && (self.resumes() || restarts)
    }

    /// Handles an exit after the task's shim received SIGTERM. Unless the machine is shutting down,
    /// this is a failure whatever the exit status: a job that exits with 0 on its stop signal has
    /// not done its work.
    pub(super) fn terminated(&mut self, now_ms: u64, exit: &Exit) {
        self.stop_sent = true;
        self.ended(now_ms, exit);
        if let Some(end) = self.end.as_mut().filter(|end| end.state != TaskState::Shutdown) {
            (end.state, end.message) = (TaskState::Failed, "started".to_owned());
            end.err = format!("task: stopped because its shim got SIGTERM (exit {})", exit.code);
            end.cause = Some(Cause::Other);
        }
    }
}
