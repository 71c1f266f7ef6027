//! How health affects a task: it receives no connections before it is healthy, and is stopped once
//! it is unhealthy. A standalone container's health is reported, but not acted on.

use super::*;

impl Task {
    /// Whether the task has this health status. Always false for a standalone container, whose
    /// health the agent does not act on.
    pub(super) fn has_health(&self, status: HealthStatus) -> bool {
        !self.is_standalone() && self.health.as_ref().is_some_and(|health| health.status == status)
    }

    /// Called when the task's sockets are ready for connections. Reports the task as running,
    /// unless its health check has yet to succeed.
    pub(super) fn report_serving(&mut self, now_ms: u64, message: &str) {
        if !self.has_health(HealthStatus::Starting) {
            return self.report_progress(now_ms, TaskState::Running, message);
        }
        let failure = self.health.as_ref().and_then(Health::last_failure);
        let reason = failure.as_deref().unwrap_or("its health check has not succeeded yet");
        self.report_progress(
            now_ms,
            TaskState::Starting,
            &format!("started; not healthy yet: {reason}"),
        );
        if let Some(failure) = failure {
            self.report_error(Failure::new(Cause::NotHealthyYet, failure));
        }
    }

    /// Returns the next health check to run and how long to wait before running it, and marks the
    /// check as pending. Returns `None` if a check is already pending, or if the task should not be
    /// checked now.
    pub(super) fn next_check(&mut self) -> Option<(Check, Duration)> {
        let due = self.process == Process::Running
            && self.attached == Attached::Yes
            && self.opening.is_none()
            && !self.checking
            && !self.stopping
            && !self.interrupted
            && self.wanted().is_some();
        let health = self.health.as_ref().filter(|_| due)?;
        if self.has_health(HealthStatus::Unhealthy) {
            return None;
        }
        let (argv, timeout) = (health.check.argv.clone(), health.check.timeout);
        let check = Check { pid: self.status.pid, argv, timeout };
        let delay = health.delay();
        self.checking = true;
        Some((check, delay))
    }

    /// Handles the result of a health check, unless the checked process is gone.
    pub(super) fn checked(&mut self, now_ms: u64, report: CheckReport) {
        let CheckReport { pid, after, took, result } = report;
        if self.process != Process::Running || pid != self.status.pid {
            return;
        }
        self.checking = false;
        let Some(health) = self.health.as_mut().filter(|_| !self.stopping) else { return };
        let before = (health.status, health.failing_streak);
        health.handle(after, took, result);
        if self.source == Source::Local {
            return;
        }
        let first = self.status.state < TaskState::Running && self.status.err.is_empty();
        match (before.0, health.status) {
            // A health check failed while the task is still starting. Every status report is
            // written to the raft log, so report only the first failure and those that count
            // towards the retry limit.
            (HealthStatus::Starting, HealthStatus::Starting)
                if first || before.1 != health.failing_streak =>
            {
                self.report_serving(now_ms, "");
            }
            (HealthStatus::Starting, HealthStatus::Healthy) => {
                let message = self.restarts.message();
                self.report_serving(now_ms, &message);
            }
            (_, HealthStatus::Unhealthy) => {
                let state = self.status.state.max(TaskState::Starting);
                self.report_progress(now_ms, state, "unhealthy: new connections go to others");
                let err = health_error(self.health.as_ref());
                self.report_error(Failure::new(Cause::Unhealthy, err));
            }
            _ => {}
        }
    }

    /// Builds the error message for a task that exited with `code` while unhealthy. The message
    /// uses Swarm's wording, followed by the output of the last failed health check.
    pub(super) fn unhealthy_error(&self, code: i32) -> String {
        let reason = health_error(self.health.as_ref());
        match code {
            0 => format!("task: {reason}"),
            code => format!("task: non-zero exit ({code}): dockerexec: {reason}"),
        }
    }
}

fn health_error(health: Option<&Health>) -> String {
    match health.and_then(Health::last_failure) {
        Some(failure) => format!("unhealthy container: {failure}"),
        None => "unhealthy container".to_owned(),
    }
}
