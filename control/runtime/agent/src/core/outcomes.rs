//! Updates a task's state when one of its steps (fetch, prepare, start, stop and so on) finishes,
//! or when its process exits.

use super::*;

impl Task {
    /// Handles the outcome of the step in progress.
    pub(super) fn step_done(&mut self, now_ms: u64, outcome: Outcome) {
        let Some(busy) = self.busy.take() else { return };
        match outcome {
            Outcome::Failed(failure) => return self.step_failed(now_ms, busy, failure),
            // A task that has run before was confirmed then, and has the same endpoints now.
            Outcome::Obstructed(reason) if self.process == Process::Created && !self.ran_before => {
                return self.record_failure(busy, Failure::new(Cause::Network, reason));
            }
            Outcome::Prepared(netns, check) => {
                self.process = Process::Created;
                self.netns = Some(netns);
                self.health = check.map(Health::new);
                self.checking = false;
                self.is_flushing = false;
            }
            Outcome::Started(pid) => {
                (self.process, self.interrupted) = (Process::Running, false);
                self.started(now_ms, pid);
            }
            Outcome::NotStarted(exit) => self.ended(now_ms, &exit),
            Outcome::Polled(sockets, took) => self.polled(now_ms, &sockets, took),
            Outcome::Done
            | Outcome::Fetching(_)
            | Outcome::Waiting(_)
            | Outcome::Obstructed(_)
            | Outcome::Mounted { .. }
            | Outcome::Portable(_)
            | Outcome::Volumes(_)
            | Outcome::CutRequest
            | Outcome::Flushing
            | Outcome::Limit(_)
            | Outcome::LimitRead(_)
            | Outcome::Ended(_)
            | Outcome::Terminated(_)
            | Outcome::Lost(_)
            | Outcome::Checked(_) => match busy {
                StepKind::Fetch => self.fetched = true,
                StepKind::Attach => {
                    self.attached = Attached::Yes;
                    self.record_attach(Ok(()));
                    match self.process {
                        Process::Created => {
                            self.report_progress(now_ms, TaskState::Ready, "prepared")
                        }
                        Process::Running => self.reattached(now_ms),
                        Process::Absent | Process::Ended => {}
                    }
                }
                StepKind::Close => self.closed = true,
                StepKind::Detach => self.attached = Attached::No,
                StepKind::Remove => {
                    self.has_files = false;
                    if self.process == Process::Created {
                        self.process = Process::Absent;
                    }
                }
                StepKind::Stop
                | StepKind::Prepare
                | StepKind::Start
                | StepKind::Poll
                | StepKind::Pause => {}
            },
        }
        self.failed = None;
    }

    fn step_failed(&mut self, now_ms: u64, busy: StepKind, failure: Failure) {
        let with_context =
            |cause, context: &str| Failure::new(cause, format!("{context}: {failure}"));
        match busy {
            // The fetch was cancelled because the task is no longer wanted.
            StepKind::Fetch if self.wanted().is_none() => {}
            StepKind::Fetch | StepKind::Prepare => {
                self.end =
                    Some(final_status(now_ms, TaskState::Rejected, "preparing", Some(failure)));
            }
            StepKind::Attach if self.process == Process::Created => {
                let failure = with_context(Cause::Network, "network");
                self.end =
                    Some(final_status(now_ms, TaskState::Rejected, "preparing", Some(failure)));
            }
            StepKind::Start => {
                self.end = Some(final_status(now_ms, TaskState::Failed, "starting", Some(failure)));
            }
            StepKind::Pause => {}
            // This node failed to redirect the task's new connections to other tasks. Drain and
            // stop the task anyway. Few connections are affected, because only nodes whose daemon
            // is down still choose this task as a backend.
            StepKind::Close => self.closed = true,
            // The task's sockets cannot be read, so stop waiting for it to listen or to drain.
            // `Duration::MAX` makes that wait time out at once.
            StepKind::Poll => self.polled(now_ms, &Sockets::default(), Duration::MAX),
            // Attach, stop, detach and remove are retried until they succeed. They act on a task
            // that already exists on the node, so the agent cannot just give up on it.
            StepKind::Attach => {
                self.record_attach(Err(failure.clone()));
                self.record_failure(busy, with_context(Cause::Network, "network"));
            }
            StepKind::Stop => {
                self.stop_sent = false;
                self.record_failure(busy, with_context(Cause::Other, "stopping"));
            }
            StepKind::Detach => {
                self.record_failure(busy, with_context(Cause::Network, "detaching the network"))
            }
            StepKind::Remove => self.record_failure(busy, with_context(Cause::Other, "removing")),
        }
    }

    /// Counts a failure of a step that is retried, and reports why the task waits.
    fn record_failure(&mut self, step: StepKind, failure: Failure) {
        let times = match self.failed {
            Some((failed, times)) if failed == step => times.saturating_add(1),
            _ => 1,
        };
        self.failed = Some((step, times));
        self.report_error(failure);
    }

    /// How long to wait before running `step`. `Poll` waits for the poll interval, and `Pause` for
    /// the restart policy's delay. A step that has just failed backs off exponentially. Any other
    /// step runs at once.
    pub(super) fn step_delay(&self, step: StepKind) -> Duration {
        match self.failed {
            _ if step == StepKind::Poll => self.poll_delay(),
            _ if step == StepKind::Pause => {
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
        self.report_serving(now_ms, &message);
    }

    /// Clears any network error once the task is attached again after a restart of meshd.
    fn reattached(&mut self, now_ms: u64) {
        let message = self.status.message.clone();
        self.report_serving(now_ms, &message);
    }

    pub(super) fn ended(&mut self, now_ms: u64, exit: &Exit) {
        // A task that exits before it got the stop signal has ended by itself, so it does not count
        // as interrupted by the machine's shutdown.
        self.interrupted &= self.stop_sent;
        let cut = self.cut_by_stop(exit);

        self.process = Process::Ended;
        (self.opening, self.draining) = (None, None);
        self.failed = None;
        let failed = |cause, err| (TaskState::Failed, "started", Some(Failure::new(cause, err)));
        let (state, message, failure) = match &exit.error {
            Some(reason) => {
                (TaskState::Failed, "starting", Some(Failure::new(Cause::StartFailed, reason)))
            }
            None if self.stopping || self.interrupted => (TaskState::Shutdown, "shutdown", None),
            None if self.has_health(HealthStatus::Unhealthy) => {
                failed(Cause::Unhealthy, self.unhealthy_error(exit.code))
            }
            None if exit.code == 0 => (TaskState::Complete, "finished", None),
            None if exit.oom => {
                let err = format!("task: non-zero exit ({}): out of memory", exit.code);
                let memory = |assignment: &TaskAssignment| {
                    assignment.spec.resources.limits.amount.memory_bytes
                };
                let limit = self.assignment.as_ref().map_or(0, memory);
                let suffix =
                    if limit > 0 { format!(", limit {}", Bytes(limit)) } else { String::new() };
                failed(Cause::OutOfMemory, err + &suffix)
            }
            None => failed(Cause::Exited, format!("task: non-zero exit ({})", exit.code)),
        };
        let mut end = final_status(now_ms, state, message, failure);
        end.exit_code = Some(exit.code);
        if let Some(how) = cut {
            end.message = format!("{how}: see --drain-timeout and --stop-signal");
            end.cause = Some(Cause::CutConnections);
        }
        if self.is_standalone() {
            // Use the recorded time of the exit, since the container may have ended long ago, while
            // no daemon ran.
            end.since_ms = exit.at_ms;
        }
        self.end = Some(end);
    }

    /// How the task's stop has cut connections, if it has.
    fn cut_by_stop(&self, exit: &Exit) -> Option<&'static str> {
        let polls = self.draining.as_ref()?;
        if !self.stopping || !self.stop_sent {
            return None;
        }

        // A program that a signal has killed has ended none of its connections in order.
        if polls.is_busy() && exit.code > 128 {
            return Some("killed with connections open");
        }
        polls.has_cut_request.then_some("exited with requests unanswered")
    }

    pub(super) fn lost(&mut self, now_ms: u64, reason: String) {
        self.process = Process::Ended;
        (self.opening, self.draining) = (None, None);
        self.failed = None;
        let failure = Failure::new(Cause::Lost, reason);
        self.end = Some(if self.interrupted {
            final_status(now_ms, TaskState::Shutdown, "shutdown", None)
        } else {
            final_status(now_ms, TaskState::Failed, "started", Some(failure))
        });
    }

    /// Reports the final status. A task that was ended before it started counts as shut down.
    pub(super) fn report_end(&mut self, now_ms: u64) {
        self.netns = None;
        match self.end.take() {
            Some(end) => self.report(end),
            None => self.report(final_status(now_ms, TaskState::Shutdown, "shutdown", None)),
        }
    }
}

/// Builds a task's final status.
fn final_status(
    now_ms: u64,
    state: TaskState,
    message: &str,
    failure: Option<Failure>,
) -> TaskStatus {
    let message = message.to_owned();
    let status = TaskStatus { state, since_ms: now_ms, message, ..TaskStatus::default() };
    match failure {
        Some(failure) => status.with_error(failure),
        None => status,
    }
}
