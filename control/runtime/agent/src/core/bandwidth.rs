//! Applies a new bandwidth limit to a running task, by attaching the task again, and reports the
//! data that a limit holds back after the program's exit.

use super::*;

/// How often a limit is read. The data plane retries and repairs it by itself.
const READ_INTERVAL_MS: u64 = 1000;

/// The time until the next read. All tasks read at the same moment, so the daemon wakes only once.
pub(super) fn read_delay(now_ms: u64) -> Duration {
    Duration::from_millis(READ_INTERVAL_MS - now_ms % READ_INTERVAL_MS)
}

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

    /// A limit in force is read too, because it may be damaged beyond repair at any time.
    pub(super) fn next_limit_read(&mut self) -> Option<Step> {
        let is_assigned = !self.assignment.as_ref()?.bandwidth.is_unlimited();
        let is_limited = is_assigned || self.status.bandwidth.is_some();
        if !is_limited || self.is_reading_limit || self.is_standalone() || !self.runs_attached() {
            return None;
        }

        let netns = self.netns.clone()?;
        self.is_reading_limit = true;
        Some(Step::ReadLimit(netns))
    }

    pub(super) fn limit_read(&mut self, status: Option<LimitStatus>) {
        self.is_reading_limit = false;

        if let Some(status) = status
            && self.runs_attached()
        {
            self.report_limit(status);
        }
    }

    fn runs_attached(&self) -> bool {
        self.process == Process::Running && self.attached == Attached::Yes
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
