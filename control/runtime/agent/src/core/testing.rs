//! What a task's health means for the task: no connections before it is well, and its end once it
//! is given up.

use super::*;

impl Task {
    /// Whether its health is tested and stands there.
    pub(super) fn is(&self, status: HealthStatus) -> bool {
        self.health.as_ref().is_some_and(|health| health.status == status)
    }

    /// It can be sent connections, as far as its sockets tell: so it runs, unless it is yet to be
    /// well.
    pub(super) fn serve(&mut self, now_ms: u64, message: &str) {
        if !self.is(HealthStatus::Starting) {
            return self.say(now_ms, TaskState::Running, message);
        }
        let complaint = self.health.as_ref().and_then(Health::complaint);
        let why = complaint.as_deref().unwrap_or("its health check has not succeeded yet");
        self.say(now_ms, TaskState::Starting, &format!("started; not healthy yet: {why}"));
        if let Some(complaint) = complaint {
            self.report_error(Failure::new(Cause::NotHealthyYet, complaint));
        }
    }

    /// The test that is due, and how long to wait before it.
    pub(super) fn next_test(&mut self) -> Option<(Test, Duration)> {
        let due = self.process == Process::Running
            && self.plugged == Plugged::Yes
            && self.opening.is_none()
            && !self.testing
            && !self.stopping
            && !self.interrupted
            && self.wanted().is_some();
        let health = self.health.as_ref().filter(|_| due)?;
        if health.status == HealthStatus::Unhealthy {
            return None;
        }
        let (argv, timeout) = (health.check.argv.clone(), health.check.timeout);
        let test = Test { pid: self.status.pid, argv, timeout };
        let pause = health.pause();
        self.testing = true;
        Some((test, pause))
    }

    /// Takes in how a test went, unless it was of a process that is gone.
    pub(super) fn tested(&mut self, now_ms: u64, tested: Tested) {
        let Tested { pid, after, took, result } = tested;
        if self.process != Process::Running || pid != self.status.pid {
            return;
        }
        self.testing = false;
        let Some(health) = self.health.as_mut().filter(|_| !self.stopping) else { return };
        let before = (health.status, health.failing_streak);
        health.handle(after, took, result);
        let first = self.status.state < TaskState::Running && self.status.err.is_empty();
        match (before.0, health.status) {
            // Each word goes to the log of all managers: only what counts is told, and the first.
            (HealthStatus::Starting, HealthStatus::Starting)
                if first || before.1 != health.failing_streak =>
            {
                self.serve(now_ms, "");
            }
            (HealthStatus::Starting, HealthStatus::Healthy) => {
                let message = self.restarts.message();
                self.serve(now_ms, &message);
            }
            (_, HealthStatus::Unhealthy) => {
                let state = self.status.state.max(TaskState::Starting);
                self.say(now_ms, state, "unhealthy: new connections go to others");
                let err = health_error(self.health.as_ref());
                self.report_error(Failure::new(Cause::Unhealthy, err));
            }
            _ => {}
        }
    }

    /// Why an unhealthy task ended, in Swarm's words and the test's own.
    pub(super) fn illness(&self, code: i32) -> String {
        let why = health_error(self.health.as_ref());
        match code {
            0 => format!("task: {why}"),
            code => format!("task: non-zero exit ({code}): dockerexec: {why}"),
        }
    }
}

fn health_error(health: Option<&Health>) -> String {
    match health.and_then(Health::complaint) {
        Some(complaint) => format!("unhealthy container: {complaint}"),
        None => "unhealthy container".to_owned(),
    }
}
