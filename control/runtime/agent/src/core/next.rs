//! Chooses a task's next step.

use super::*;

impl Core {
    /// Whether a step must wait until the agent's state file is synced to disk.
    ///
    /// Only one step waits: the start of a service task whose policy forbids a restart after a
    /// failure. Otherwise a power cut could erase the record of its start, and it would run twice.
    /// Other service tasks would be restarted after a power cut anyway, and the local store records
    /// the starts of standalone containers.
    pub(crate) fn waits_for_disk(&self, action: &Action) -> bool {
        let assignment = self.tasks.get(&action.task).and_then(|task| task.assignment.as_ref());
        let runs_once = |task: &TaskAssignment| {
            task.standalone.is_none() && !task.spec.restart.should_restart(TaskState::Failed)
        };
        action.step == Step::Start && assignment.is_some_and(runs_once)
    }
}

impl Task {
    /// The step that brings the task closer to its desired state, or `None` if no step is due.
    ///
    /// `held_back` is the reason why the task must not start yet, if there is one.
    pub(super) fn next_step(
        &mut self,
        now_ms: u64,
        managers: Managers,
        held_back: Option<Failure>,
    ) -> Option<(StepKind, Step)> {
        match self.process {
            Process::Running => self.next_while_running(),
            Process::Created => self.next_before_start(now_ms, held_back),
            Process::Absent | Process::Ended => self.next_without_process(now_ms, managers),
        }
    }

    fn next_while_running(&mut self) -> Option<(StepKind, Step)> {
        self.stopping |= self.wanted().is_none();
        if self.stopping || self.interrupted || self.has_health(HealthStatus::Unhealthy) {
            if self.stop_sent {
                return None;
            }
            if let Some(step) = self.next_while_draining() {
                return Some(step);
            }
            self.stop_sent = true;
            let spec = self.assignment.as_ref().map(|assignment| &assignment.spec);
            let StopPolicy { signal, grace } = spec.map(StopPolicy::of).unwrap_or_default();
            return Some((StepKind::Stop, Step::Stop { signal, grace }));
        }
        if self.attached != Attached::Yes {
            return self.attach();
        }

        if self.opening.is_some() {
            let netns = self.netns.clone()?;
            let poll = Step::Poll { netns, connections: false, observes: false };
            return Some((StepKind::Poll, poll));
        }
        None
    }

    /// The next step before the stop signal: new connections are redirected, and open connections
    /// get time to finish.
    fn next_while_draining(&mut self) -> Option<(StepKind, Step)> {
        let limit = self.drain_timeout();
        // Skip the drain of a task that was never seen listening and healthy, since it has received
        // no connections.
        if limit.is_zero() || self.opening.is_some() || self.status.state < TaskState::Running {
            return None;
        }
        // After a restart of meshd, attach the interfaces again so that they keep working during
        // the drain. If that fails, skip the drain, since the task's clients are already cut off.
        if self.attached != Attached::Yes {
            let failed = matches!(self.failed, Some((StepKind::Attach, _)));
            return if failed { None } else { self.attach() };
        }
        // First make this node redirect the task's new connections to other tasks. Otherwise the
        // drain may never finish: another node whose daemon is down does not learn of the drain,
        // and keeps sending new connections here.
        if !self.closed {
            return Some((StepKind::Close, Step::Close));
        }
        let minimum = if self.stopping { Duration::ZERO } else { UNHEALTHY_DRAIN_MIN.min(limit) };
        let polls = self.draining.get_or_insert_default();
        if polls.waited >= limit || (polls.quiet >= QUIET_POLLS_MIN && polls.waited >= minimum) {
            return None;
        }

        let is_ending = limit.saturating_sub(polls.waited) <= OBSERVED;
        let observes = self.stopping && is_ending && polls.is_busy();
        let netns = self.netns.clone()?;
        Some((StepKind::Poll, Step::Poll { netns, connections: true, observes }))
    }

    fn next_before_start(
        &mut self,
        now_ms: u64,
        held_back: Option<Failure>,
    ) -> Option<(StepKind, Step)> {
        let wanted = self.wanted().filter(|_| self.end.is_none() && !self.status.state.is_final());
        let Some(desired) = wanted else {
            if self.ran_before {
                // The task ran before and was prepared for a restart, which is no longer wanted.
                // Its program has not started again, so only the shim needs stopping. Keep the
                // earlier run's files, as after any other exit.
                self.process = Process::Ended;
                return Some((StepKind::Stop, Step::Stop { signal: None, grace: Duration::ZERO }));
            }
            // The task never ran, so there is nothing to stop and no output to retain.
            return Some((StepKind::Remove, Step::Remove));
        };
        if self.attached != Attached::Yes {
            // The reason for a repeated attach stays visible.
            if self.failed.is_none() {
                self.report_progress(now_ms, TaskState::Preparing, "preparing network");
            }
            return self.attach();
        }
        if desired < TaskState::Running {
            return None;
        }
        if let Some(reason) = held_back {
            self.report_error(reason);
            return None;
        }
        self.report_progress(now_ms, TaskState::Starting, "starting");
        Some((StepKind::Start, Step::Start))
    }

    fn next_without_process(
        &mut self,
        now_ms: u64,
        managers: Managers,
    ) -> Option<(StepKind, Step)> {
        if self.resumes() {
            if self.attached != Attached::No {
                return Some((StepKind::Detach, Step::Detach));
            }
            if !self.may_resume(managers, now_ms) {
                return None;
            }
            self.reset();
            self.report_progress(
                now_ms,
                self.status.state,
                "starting again after the machine's shutdown",
            );
        }
        let undecided = managers != Managers::Reachable && self.attached == Attached::No;
        if undecided && self.may_restart(now_ms) {
            if managers == Managers::Lost {
                return None;
            }
            if !self.paused {
                self.paused = true;
                return Some((StepKind::Pause, Step::Pause));
            }
            if let Some(assignment) = &self.assignment {
                self.restarts.count(&assignment.spec.restart, now_ms);
            }
            self.reset();
            let message = self.restarts.message();
            self.report_progress(now_ms, TaskState::Running, &message);
        }
        let should_prepare = self.process == Process::Absent
            && self.wanted().is_some()
            && self.end.is_none()
            && !self.status.state.is_final();
        if should_prepare {
            let assignment = self.assignment.clone()?;
            if assignment.spec.runtime == Runtime::Oci && !self.fetched {
                let image = &assignment.spec.image;
                self.report_pulling(now_ms, &format!("pulling {image}"));
                // Even a failed pull may leave the task registered as a user of the image. Setting
                // `has_files` ensures that a `Remove` step releases the image later.
                self.has_files = true;
                return Some((StepKind::Fetch, Step::Fetch(Box::new(assignment))));
            }
            self.has_files = true;
            self.report_progress(now_ms, TaskState::Preparing, "preparing");
            return Some((StepKind::Prepare, Step::Prepare(Box::new(assignment))));
        }
        if self.attached != Attached::No {
            if matches!(self.failed, Some((StepKind::Detach, _))) {
                self.report_end(now_ms);
            }
            return Some((StepKind::Detach, Step::Detach));
        }
        self.report_end(now_ms);
        if self.ran_before {
            self.process = Process::Ended;
        }
        // A task that never ran has no output to retain.
        let disposable = self.process == Process::Absent || self.is_removable();
        (disposable && self.has_files).then_some((StepKind::Remove, Step::Remove))
    }

    /// Forgets the process that ended, so that the task starts again from its first step.
    fn reset(&mut self) {
        (self.end, self.process, self.netns) = (None, Process::Absent, None);
        (self.watched, self.paused, self.status.pid) = (false, false, None);
        (self.closed, self.stop_sent, self.health) = (false, false, None);
        (self.fetched, self.ran_before) = (false, true);
    }

    /// Whether the task ended by itself and its restart policy allows a restart, as far as this
    /// node can tell.
    pub(super) fn may_restart(&self, now_ms: u64) -> bool {
        let (Some(end), Some(assignment)) = (&self.end, &self.assignment) else { return false };
        let policy = &assignment.spec.restart;
        let wanted =
            policy.should_restart(end.state) && !self.restarts.is_exhausted(policy, now_ms);
        wanted
            && !self.is_standalone()
            && !self.stopping
            && self.wanted() == Some(TaskState::Running)
    }

    fn attach(&mut self) -> Option<(StepKind, Step)> {
        let assignment = Box::new(self.assignment.clone()?);
        let netns = self.netns.clone()?;
        self.attached = Attached::Maybe;
        self.has_new_limit = false;
        self.attaching = self.is_standalone().then(|| assignment.leases.clone());
        Some((StepKind::Attach, Step::Attach(assignment, netns)))
    }
}
