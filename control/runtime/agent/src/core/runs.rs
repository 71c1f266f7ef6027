//! The runs of a standalone container. A run lasts from one start of the container until its exit.
//!
//! A run takes the same steps as a task of a service. But the local store decides about restarts,
//! and the container's files stay until the store removes it.

use super::*;

impl Task {
    /// Applies a standalone container's new assignment. An assignment that starts the container
    /// again is queued until the current run has ended, so the status always belongs to the run in
    /// `self.assignment`.
    pub(super) fn assign_run(&mut self, mut assignment: TaskAssignment) {
        self.mark_standalone();
        if assignment.run() == Some(0) {
            assignment.desired = assignment.desired.max(TaskState::Shutdown);
        }
        if let Some(current) = &mut self.assignment {
            if current.run() != assignment.run() {
                current.desired = TaskState::Shutdown;
                self.next_run = Some(Box::new(assignment));
                return;
            }
            // Send the stop request again if its settings have changed, since a second `docker
            // stop` may bring a shorter timeout.
            self.stop_sent &= StopPolicy::of(&current.spec) == StopPolicy::of(&assignment.spec);
        }
        self.assignment = Some(assignment);
    }

    /// Marks the task as a standalone container. Its files exist from its creation on and must
    /// survive a failed start, so it is treated as a task that has run before (`ran_before`).
    pub(super) fn mark_standalone(&mut self) {
        (self.source, self.has_files, self.ran_before) = (Source::Local, true, true);
    }

    pub(super) fn is_standalone(&self) -> bool {
        self.source == Source::Local
    }

    /// Begins the queued `next_run` if the container's current run is over, and returns whether it
    /// did. Call this only when no step is due or in progress.
    pub(super) fn begin_next_run(&mut self, now_ms: u64) -> bool {
        let is_over = self.status.state.is_final();
        let Some(assignment) = self.next_run.take_if(|_| is_over) else { return false };
        *self = Self { is_assigned: true, ..Self::new() };
        self.assign_run(*assignment);
        self.report_progress(now_ms, TaskState::Accepted, "accepted");
        true
    }

    /// Schedules another attach if the container was connected to or disconnected from a network.
    pub(super) fn detect_lease_change(&mut self) {
        if self.is_standalone() && self.attached == Attached::Yes && self.attach_result().is_none()
        {
            self.attached = Attached::Maybe;
        }
    }

    /// Records how the attach in progress has ended.
    pub(super) fn record_attach(&mut self, result: Result<(), Failure>) {
        self.last_attach = self.attaching.take().map(|leases| (leases, result));
    }

    /// The result of attaching the container with its current leases. `None` until that attach has
    /// finished.
    pub(super) fn attach_result(&self) -> Option<&Result<(), Failure>> {
        let (leases, result) = self.last_attach.as_ref()?;
        (*leases == self.assignment.as_ref()?.leases).then_some(result)
    }
}
