//! What the outcome of a step, or the end of its process, does to a task.

use super::*;

impl Task {
    /// Takes in how the step that was under way went.
    pub(super) fn step_done(&mut self, now_ms: u64, outcome: Outcome) {
        let Some(busy) = self.busy.take() else { return };
        match outcome {
            Outcome::Failed(failure) => return self.step_failed(now_ms, busy, failure),
            Outcome::Prepared(netns, check) => {
                self.process = Process::Created;
                self.netns = Some(netns);
                self.health = check.map(Health::new);
                self.testing = false;
            }
            Outcome::Started(pid) => {
                (self.process, self.interrupted) = (Process::Running, false);
                self.started(now_ms, pid);
            }
            Outcome::Looked(sockets, took) => self.looked(now_ms, &sockets, took),
            Outcome::Done
            | Outcome::Fetching(_)
            | Outcome::Waiting(_)
            | Outcome::Ended(_)
            | Outcome::Terminated(_)
            | Outcome::Lost(_)
            | Outcome::Tested(_) => match busy {
                Busy::Fetch => self.fetched = true,
                Busy::Attach => {
                    self.plugged = Plugged::Yes;
                    match self.process {
                        Process::Created => self.say(now_ms, TaskState::Ready, "prepared"),
                        Process::Running => self.attached_again(now_ms),
                        Process::Absent | Process::Ended => {}
                    }
                }
                Busy::Close => self.closed = true,
                Busy::Detach => self.plugged = Plugged::No,
                Busy::Remove => {
                    self.files = false;
                    if self.process == Process::Created {
                        self.process = Process::Absent;
                    }
                }
                Busy::Stop | Busy::Prepare | Busy::Start | Busy::Look | Busy::Pause => {}
            },
        }
        self.failed = None;
    }

    fn step_failed(&mut self, now_ms: u64, busy: Busy, failure: Failure) {
        let within = |cause, what: &str| Failure::new(cause, format!("{what}: {failure}"));
        match busy {
            // Told to go meanwhile: that is why it ended.
            Busy::Fetch if self.wanted().is_none() => {}
            Busy::Fetch | Busy::Prepare => {
                self.end = Some(finally(now_ms, TaskState::Rejected, "preparing", Some(failure)));
            }
            Busy::Attach if self.process == Process::Created => {
                let failure = within(Cause::Network, "network");
                self.end = Some(finally(now_ms, TaskState::Rejected, "preparing", Some(failure)));
            }
            Busy::Start => {
                self.end = Some(finally(now_ms, TaskState::Failed, "starting", Some(failure)));
            }
            Busy::Pause => {}
            // Its connections and its end matter more than those that a dead daemon sends.
            Busy::Close => self.closed = true,
            // What cannot be looked at is not waited for.
            Busy::Look => self.looked(now_ms, &Sockets::default(), Duration::MAX),
            // These are tried again: what exists must be plugged, stopped, unplugged, removed.
            Busy::Attach => self.failed_again(busy, within(Cause::Network, "network")),
            Busy::Stop => {
                self.stop_sent = false;
                self.failed_again(busy, within(Cause::Other, "stopping"));
            }
            Busy::Detach => {
                self.failed_again(busy, within(Cause::Network, "detaching the network"))
            }
            Busy::Remove => self.failed_again(busy, within(Cause::Other, "removing")),
        }
    }

    /// Counts a failure of a step that is tried again, and says why the task waits.
    fn failed_again(&mut self, step: Busy, failure: Failure) {
        let times = match self.failed {
            Some((failed, times)) if failed == step => times.saturating_add(1),
            _ => 1,
        };
        self.failed = Some((step, times));
        self.report_error(failure);
    }

    /// How long to wait before this step: not at all, unless it just failed or was taken.
    pub(super) fn step_after(&self, step: Busy) -> Duration {
        match self.failed {
            _ if step == Busy::Look => self.look_after(),
            _ if step == Busy::Pause => {
                self.assignment.as_ref().map_or(Duration::ZERO, |a| a.spec.restart.delay)
            }
            Some((failed, times)) if failed == step => {
                RETRY_MAX.min(Duration::from_millis(100) * 2u32.pow(times.min(10)))
            }
            _ => Duration::ZERO,
        }
    }

    pub(super) fn running(&mut self, now_ms: u64, pid: u32) {
        self.status.pid = Some(pid);
        let message = self.restarts.message();
        self.serve(now_ms, &message);
    }

    /// After a restart of meshd: what was wrong with its network is over.
    fn attached_again(&mut self, now_ms: u64) {
        let message = self.status.message.clone();
        self.serve(now_ms, &message);
    }

    pub(super) fn ended(&mut self, now_ms: u64, exit: &Exit) {
        // A task that ends before its stop signal has ended by itself.
        self.interrupted &= self.stop_sent;
        self.process = Process::Ended;
        (self.opening, self.draining) = (None, None);
        self.failed = None;
        let failed = |cause, err| (TaskState::Failed, "started", Some(Failure::new(cause, err)));
        let (state, message, failure) = match &exit.error {
            Some(reason) => {
                (TaskState::Failed, "starting", Some(Failure::new(Cause::StartFailed, reason)))
            }
            None if self.stopping || self.interrupted => (TaskState::Shutdown, "shutdown", None),
            None if self.is(HealthStatus::Unhealthy) => {
                failed(Cause::Unhealthy, self.illness(exit.code))
            }
            None if exit.code == 0 => (TaskState::Complete, "finished", None),
            None if exit.oom => {
                let err = format!("task: non-zero exit ({}): out of memory", exit.code);
                let memory = |assignment: &TaskAssignment| {
                    assignment.spec.resources.limits.amount.memory_bytes
                };
                let limit = self.assignment.as_ref().map_or(0, memory);
                let of =
                    if limit > 0 { format!(", limit {}", Bytes(limit)) } else { String::new() };
                failed(Cause::OutOfMemory, err + &of)
            }
            None => failed(Cause::Exited, format!("task: non-zero exit ({})", exit.code)),
        };
        let mut end = finally(now_ms, state, message, failure);
        end.exit_code = Some(exit.code);
        self.end = Some(end);
    }

    pub(super) fn lost(&mut self, now_ms: u64, reason: String) {
        self.process = Process::Ended;
        (self.opening, self.draining) = (None, None);
        self.failed = None;
        let failure = Failure::new(Cause::Lost, reason);
        self.end = Some(if self.interrupted {
            finally(now_ms, TaskState::Shutdown, "shutdown", None)
        } else {
            finally(now_ms, TaskState::Failed, "started", Some(failure))
        });
    }

    /// It is over: reports how. One that was told to go before it began was shut down.
    pub(super) fn report_end(&mut self, now_ms: u64) {
        self.netns = None;
        match self.end.take() {
            Some(end) => self.report(end),
            None => self.report(finally(now_ms, TaskState::Shutdown, "shutdown", None)),
        }
    }
}

/// The last status of a task.
fn finally(now_ms: u64, state: TaskState, message: &str, failure: Option<Failure>) -> TaskStatus {
    let message = message.to_owned();
    let status = TaskStatus { state, since_ms: now_ms, message, ..TaskStatus::default() };
    match failure {
        Some(failure) => status.with_error(failure),
        None => status,
    }
}
