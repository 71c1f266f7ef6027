//! A container's state machine. Its inputs are the requests of users and the reports of the agent.
//!
//! ```text
//!            begin_run             observe            set_paused
//!   Idle ──────────────► Starting ────────► Running ◄──────────► Paused
//!                           ▲ └───────────────┬────────────────────┘
//!                 begin_run │                 │ observe: the run has ended
//!                      Restarting ◄───────────┴──► Idle, or Removing
//! ```
//!
//! A run ends only when the agent reports its end, because its addresses are in use until then.

use std::time::Duration;

use mesh_types::{
    Cause,
    signal::parse_signal,
    task::{TaskState, TaskStatus},
};
use thiserror::Error;

use crate::{Container, Exit, Phase, RestartPolicy, Stop, networks::Leased, restart};

/// Docker's exit status for a start that failed through no fault of the container's program.
const NOT_STARTED: i32 = 128;
/// Docker's exit status for a program whose exit was not observed.
const LOST: i32 = 255;
/// SIGINT, SIGQUIT, SIGKILL and SIGTERM.
const TERMINATING_SIGNALS: [i32; 4] = [2, 3, 9, 15];

/// Why a container's state does not allow a request. Each message is written to be appended to the
/// container's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Refusal {
    /// The request needs a running program.
    #[error("is not running")]
    NotRunning,
    /// The request needs a stopped container.
    #[error("is running: stop the container before removing or force remove")]
    Running,
    /// The container is frozen.
    #[error("is already paused: unpause it first")]
    Paused,
    /// The container is not frozen.
    #[error("is not paused")]
    NotPaused,
    /// The container has exited, and waits for its restart policy to start it again.
    #[error("is restarting: wait until the container is running, or stop it")]
    Restarting,
    /// The container has been asked to stop.
    #[error("is stopping")]
    Stopping,
    /// The container is being removed.
    #[error("is marked for removal, which is already in progress")]
    Removing,
    /// The node has lost the container's settings.
    #[error("has a damaged record: save its files with `docker cp`, then remove it")]
    Damaged,
}

/// An event derived from a status report of the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The program has started.
    Start,
    /// The program ran out of memory.
    Oom,
    /// The program has ended.
    Die {
        /// The exit status.
        code: i32,
        /// How long the program ran.
        ran: Duration,
    },
}

/// What the daemon must do next for a container, without being asked by a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Wait for the agent's next status report, and pass it to [`Container::observe`].
    Report,
    /// Start the container again after this delay.
    Restart(Duration),
    /// Wait until the agent has removed the container's files, and then delete its record.
    Removal,
}

/// A container's actual state, as the daemon finds it at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Found {
    /// The number of the container's latest run, according to the agent.
    pub run: u64,
    /// Whether the container's shim is alive.
    pub is_alive: bool,
    /// Whether the container is frozen.
    pub is_paused: bool,
}

impl Container {
    /// The container's next automatic step, or `None` if it waits for a user.
    #[must_use]
    pub fn due(&self) -> Option<Due> {
        match self.state.phase {
            Phase::Idle => None,
            Phase::Starting | Phase::Running | Phase::Paused => Some(Due::Report),
            Phase::Restarting => Some(Due::Restart(Duration::from_millis(self.state.delay_ms))),
            Phase::Removing => Some(Due::Removal),
        }
    }

    /// Whether a user's start request has anything to do. It does not if the container is already
    /// starting, running or restarting.
    ///
    /// # Errors
    /// The container is paused, damaged or being removed.
    pub fn needs_start(&self) -> Result<bool, Refusal> {
        match self.state.phase {
            Phase::Idle if self.spec.task.image.is_empty() => Err(Refusal::Damaged),
            Phase::Idle => Ok(true),
            Phase::Starting | Phase::Running | Phase::Restarting => Ok(false),
            Phase::Paused => Err(Refusal::Paused),
            Phase::Removing => Err(Refusal::Removing),
        }
    }

    /// Begins the next run. If the container is idle, this is a user's start, which resets the
    /// restart count and delay. Otherwise it is a restart by the restart policy.
    pub fn begin_run(&mut self, leased: Leased) {
        let state = &mut self.state;
        if state.phase == Phase::Idle {
            (state.restart_count, state.delay_ms) = (0, 0);
        }
        state.run += 1;
        (state.phase, state.stopped_by_user) = (Phase::Starting, false);
        self.leased = leased;
    }

    /// Records a start that failed before it reached the agent, for example because a published
    /// port is taken.
    pub fn fail_run(&mut self, error: String, at_ms: u64) {
        self.begin_run(Leased::default());
        let run = self.state.run;
        self.end_run(Exit { run, code: NOT_STARTED, oom: false, error: Some(error), at_ms }, 0);
    }

    /// Like [`Self::fail_run`], but uses up none of the restart policy's retries.
    ///
    /// This is for a container that cannot get its overlay address because no manager answers.
    /// After a boot, such failures would otherwise use up all retries before the node has reached
    /// its managers.
    pub fn postpone_run(&mut self, error: String, at_ms: u64) {
        self.state.restart_count = self.state.restart_count.saturating_sub(1);
        self.fail_run(error, at_ms);
    }

    /// Whether passing this status report to [`Self::observe`] would change the container's state.
    #[must_use]
    pub fn is_changed_by(&self, run: u64, status: &TaskStatus) -> bool {
        let phase = self.state.phase;
        let has_started = phase == Phase::Starting && status.state == TaskState::Running;
        run == self.state.run && (has_started || (phase.is_active() && status.state.is_final()))
    }

    /// Applies the agent's status report for a run, and returns the resulting events. Reports may
    /// repeat, and for a short run the agent may report only the end.
    pub fn observe(&mut self, run: u64, status: &TaskStatus) -> Vec<Event> {
        let mut events = Vec::new();
        if !self.is_changed_by(run, status) {
            return events;
        }
        let at_ms = status.since_ms;
        if self.state.phase == Phase::Starting {
            if let error @ Some(_) = start_error(status) {
                let code = status.exit_code.unwrap_or(NOT_STARTED);
                self.end_run(Exit { run, code, oom: false, error, at_ms }, 0);
                return events;
            }
            (self.state.phase, self.state.started_ms) = (Phase::Running, Some(at_ms));
            events.push(Event::Start);
        }
        if status.state.is_final() {
            // For a very short run, the agent's start time can be later than the exit time that the
            // shim recorded. So clamp the start time to the exit time.
            let started_ms = self.state.started_ms.unwrap_or(at_ms).min(at_ms);
            self.state.started_ms = Some(started_ms);
            let code = status.exit_code.unwrap_or(LOST);
            let oom = status.cause == Some(Cause::OutOfMemory);
            events.extend(oom.then_some(Event::Oom));
            events.push(Event::Die { code, ran: Duration::from_millis(at_ms - started_ms) });
            self.end_run(Exit { run, code, oom, error: None, at_ms }, at_ms - started_ms);
        }
        events
    }

    fn end_run(&mut self, exit: Exit, ran_ms: u64) {
        let state = &mut self.state;
        let start_follows = state.stop.take().is_some_and(|stop| stop.restarts);
        // If a start that a user requested fails (`delay_ms` is 0), the user gets the error and
        // nothing is retried. A failed automatic start is retried under the restart policy, because
        // the cause may be temporary. After a boot, for example, an overlay network or a container
        // that shares its network namespace may not be up yet.
        let skips_policy = state.stopped_by_user || (exit.error.is_some() && state.delay_ms == 0);
        state.phase = if !skips_policy && self.spec.restart.restarts(exit.code, state.restart_count)
        {
            state.restart_count = state.restart_count.saturating_add(1);
            state.delay_ms = restart::next_delay_ms(state.delay_ms, ran_ms);
            Phase::Restarting
        } else if self.spec.auto_remove && !start_follows {
            Phase::Removing
        } else {
            Phase::Idle
        };
        state.exit = Some(exit);
        self.leased = Leased::default();
    }

    /// Records a user's request to stop the container, or cancels its pending restart. Returns
    /// false if it is already stopped or being removed.
    pub fn stop(&mut self, stop: Stop) -> bool {
        let state = &mut self.state;
        match state.phase {
            Phase::Idle | Phase::Removing => return false,
            Phase::Restarting => state.phase = Phase::Idle,
            Phase::Starting => state.stop = Some(stop),
            // A stop thaws the program, so that it can handle its signal.
            Phase::Running | Phase::Paused => {
                (state.phase, state.stop) = (Phase::Running, Some(stop))
            }
        }
        state.stopped_by_user = true;
        true
    }

    /// Records that a user sends a signal. A terminating signal or the container's stop signal
    /// suspends the restart policy. Other signals, such as SIGHUP, do not.
    ///
    /// # Errors
    /// No program runs.
    pub fn signal(&mut self, signal: i32) -> Result<(), Refusal> {
        self.require_program()?;
        let stop_signal =
            self.spec.task.stop_signal.as_deref().and_then(|name| parse_signal(name).ok());
        self.state.stopped_by_user |=
            stop_signal == Some(signal) || TERMINATING_SIGNALS.contains(&signal);
        Ok(())
    }

    /// Marks the program as frozen or thawed.
    ///
    /// # Errors
    /// No program runs, it is stopping, or it is in that state already.
    pub fn set_paused(&mut self, paused: bool) -> Result<(), Refusal> {
        self.state.phase = match (self.state.phase, paused) {
            (Phase::Paused, true) => return Err(Refusal::Paused),
            (Phase::Paused, false) => Phase::Running,
            (_, false) => return Err(Refusal::NotPaused),
            (_, true) if self.state.stop.is_some() => return Err(Refusal::Stopping),
            (_, true) => self.require_program().map(|()| Phase::Paused)?,
        };
        Ok(())
    }

    fn require_program(&self) -> Result<(), Refusal> {
        match self.state.phase {
            Phase::Running | Phase::Paused => Ok(()),
            Phase::Restarting => Err(Refusal::Restarting),
            Phase::Idle | Phase::Starting | Phase::Removing => Err(Refusal::NotRunning),
        }
    }

    /// Cancels a pending restart if the container's restart policy has changed and no longer calls
    /// for it.
    pub fn review_restart(&mut self) {
        let state = &mut self.state;
        let code = state.exit.as_ref().map_or(0, |exit| exit.code);
        let is_wanted = self.spec.restart.restarts(code, state.restart_count.saturating_sub(1));
        if state.phase == Phase::Restarting && !is_wanted {
            state.phase = Phase::Idle;
        }
    }

    /// Marks a stopped container for removal.
    ///
    /// # Errors
    /// The container is not stopped, or is marked already.
    pub fn begin_removal(&mut self) -> Result<(), Refusal> {
        match self.state.phase {
            Phase::Idle => self.state.phase = Phase::Removing,
            Phase::Removing => return Err(Refusal::Removing),
            _ => return Err(Refusal::Running),
        }
        Ok(())
    }

    /// Reconciles the stored state with the actual state when the daemon starts. After a power cut,
    /// either the store or the agent may lack its latest changes.
    pub fn recover(&mut self, found: Found) {
        let state = &mut self.state;
        // Each start of a container gets a new run number. Continue from the agent's number if it
        // is ahead of the store's. Otherwise the next start would reuse the number of a finished
        // run, and the agent would ignore it.
        state.run = state.run.max(found.run);
        // The daemon died during a restart request, so the start that was to follow this stop will
        // never come. Let the restart policy decide instead.
        if let Some(stop) = state.stop.as_mut().filter(|stop| stop.restarts) {
            (stop.restarts, state.stopped_by_user) = (false, false);
        }
        let is_always = self.spec.restart == RestartPolicy::Always && state.started_ms.is_some();
        match state.phase {
            // The store says that the container is active, but its shim is gone. Request a stop: if
            // the agent has lost its record of this run, it would otherwise start the run a second
            // time.
            phase if phase.is_active() && !found.is_alive => {
                state.stop = Some(Stop::KILL);
                state.stopped_by_user &= !is_always;
                // The daemon has restarted, so no user is waiting for this start to finish. A
                // nonzero delay marks the start as automatic, so that the restart policy retries it
                // if it has failed.
                state.delay_ms = restart::DELAY_MIN_MS;
            }
            Phase::Running | Phase::Paused => {
                state.phase = if found.is_paused { Phase::Paused } else { Phase::Running };
            }
            Phase::Idle if self.spec.auto_remove && state.run > 0 => state.phase = Phase::Removing,
            Phase::Idle if !is_always => {}
            Phase::Idle | Phase::Restarting => {
                (state.phase, state.delay_ms) = (Phase::Restarting, restart::DELAY_MIN_MS);
            }
            Phase::Starting | Phase::Removing => {}
        }
    }

    /// Whether the change since `before` must be synced to disk, to survive a power cut. A power
    /// cut stops every container anyway, so only two things matter: the user's settings, and
    /// whether the container is to be started or removed after the boot.
    #[must_use]
    pub fn needs_sync(&self, before: &Self) -> bool {
        let after_boot = |container: &Self| {
            let has_policy = container.spec.restart != RestartPolicy::No;
            let intent = (container.state.phase == Phase::Idle, container.state.stopped_by_user);
            (container.state.phase == Phase::Removing, has_policy.then_some(intent))
        };
        let settings_differ = self.name != before.name || self.spec != before.spec;
        !self.spec.auto_remove && (settings_differ || after_boot(self) != after_boot(before))
    }
}

/// Why a run ended before its program started, if it did.
fn start_error(status: &TaskStatus) -> Option<String> {
    let has_run = match status.cause {
        Some(Cause::StartFailed) => false,
        Some(Cause::Lost) => true,
        _ => !status.state.is_final() || status.exit_code.is_some(),
    };
    let message = if status.err.is_empty() { "the start was interrupted" } else { &status.err };
    (!has_run).then(|| message.to_owned())
}

#[cfg(test)]
mod tests;
