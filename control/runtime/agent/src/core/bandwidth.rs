//! Applies a new bandwidth limit to a running task, by attaching the task again, and reports the
//! data that a limit holds back after the program's exit.

use super::*;

/// How often a limit that is not in force is read. The data plane retries it by itself.
pub(super) const READ_INTERVAL: Duration = Duration::from_secs(1);

impl Task {
    /// Compares the limit of the task's next assignment with the current one.
    pub(super) fn assign_limit(&mut self, next: &mut TaskAssignment) {
        let Some(current) = &self.assignment else { return };

        // The managers no longer know the limit of a removed service, whose tasks may still send.
        if next.desired > TaskState::Running {
            next.bandwidth = current.bandwidth;
        }
        self.has_new_limit |= next.bandwidth != current.bandwidth;
    }

    /// Lets the managers know which limit is in force, so that a change of it can be awaited.
    pub(super) fn report_limit(&mut self, status: LimitStatus) {
        self.status.bandwidth = (status != LimitStatus::default()).then(|| Box::new(status));
        self.status.clean();
    }

    pub(super) fn read_limit(&self) -> Option<(StepKind, Step)> {
        if self.is_standalone() || self.status.has_limit(self.assignment.as_ref()?.bandwidth) {
            return None;
        }
        Some((StepKind::ReadLimit, Step::ReadLimit(self.netns.clone()?)))
    }

    /// Takes a task whose program has exited out of load balancing, without stopping it.
    pub(super) fn report_flushing(&mut self, now_ms: u64) {
        if self.process == Process::Running && !self.is_standalone() {
            self.is_flushing = true;
            self.report_progress(now_ms, self.status.state, "exited; sending its last data");
        }
    }

    /// Schedules the attach. Its end reports the task as running, so the task's start comes first.
    pub(super) fn detect_limit_change(&mut self) {
        let is_steady = self.busy.is_none() && self.opening.is_none() && self.wanted().is_some();

        if self.has_new_limit && is_steady && self.attached == Attached::Yes {
            self.attached = Attached::Maybe;
        }
    }
}
