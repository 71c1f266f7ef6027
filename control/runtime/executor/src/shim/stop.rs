//! How a shim stops its task: on a request, and when the shim itself gets SIGTERM.

use std::time::{Duration, Instant};

use nix::unistd::Pid;

use super::{Phase, Shim, bandwidth::Flush};
use crate::{cgroup::Cgroup, sys};

/// The cap on a stop's grace period, which keeps the deadline from overflowing an `Instant`. At 100
/// years, it has no other effect.
const GRACE_MAX: Duration = Duration::from_secs(100 * 365 * 86400);
/// The exit status in place of 0 if a bandwidth limit may have cost a task data: `EX_IOERR`.
const DATA_UNSENT: i32 = 74;

impl Shim {
    /// Sends `signal` now, and SIGKILL after `grace`. A second call can only shorten the wait. A
    /// shim whose task has not started just ends.
    pub(super) fn stop(&mut self, signal: i32, grace: Duration) -> Result<(), String> {
        if matches!(self.phase, Phase::Created) {
            self.phase = Phase::Quit;
            return Ok(());
        }
        let at = Instant::now() + grace.min(GRACE_MAX);
        self.kill_at = Some(self.kill_at.map_or(at, |old| old.min(at)));
        self.signal_task(signal)?;
        if self.spec.standalone.is_some() {
            // Thaw a paused container, so that it can act on the signal. If thawing fails, SIGKILL
            // still ends it.
            let _ = self.cgroup.set_frozen(false);
        }
        Ok(())
    }

    /// Empties the signalfd, and acts on SIGTERM.
    pub(super) fn read_signals(&mut self) {
        while let Ok(Some(signal)) = self.signals.read_signal() {
            if signal.ssi_signo == libc::SIGTERM.cast_unsigned() {
                self.terminate();
            }
        }
    }

    /// Handles a SIGTERM to the shim: stops the task with its configured stop signal and grace
    /// period. The shim exits once the task has ended.
    fn terminate(&mut self) {
        match self.phase {
            Phase::Created => self.phase = Phase::Quit,
            Phase::Flushing(..) => self.end_flush(),
            Phase::Running(_) if self.kill_at.is_none() => {
                if let Err(error) = self.dir.mark_interrupted() {
                    eprintln!("task shim: mark the task as interrupted: {error}");
                }
                let policy = self.spec.stop.unwrap_or_default();
                let signal = policy.signal.or_else(|| self.spec.image_stop_signal());
                if let Err(error) = self.stop(signal.unwrap_or(libc::SIGTERM), policy.grace) {
                    eprintln!("task shim: {error}");
                }
            }
            // Nothing to do: the task has ended or is already being stopped. A stop that is under
            // way keeps its grace period.
            Phase::Running(_) | Phase::Ended(_) | Phase::Quit => {}
        }
    }

    pub(super) fn signal_task(&self, signal: i32) -> Result<(), String> {
        match self.phase {
            Phase::Running(pid) => sys::send_signal(pid, signal)
                .map_err(|error| format!("cannot send signal {signal}: {error}")),
            _ => Ok(()),
        }
    }

    /// Sends SIGKILL to the task's init, which ends its PID namespace. Also kills the task's
    /// cgroup, which may hold processes of an `exec`.
    pub(super) fn kill_task(&mut self) {
        if let Err(error) = Cgroup::kill(&self.cgroup.task()) {
            eprintln!("task shim: kill {}: {error}", self.spec.cgroup.display());
        }
        let _ = self.signal_task(libc::SIGKILL);
        self.end_flush();
    }

    /// A failed or killed program gets no time to send, so that it is replaced at once.
    pub(super) fn phase_after_exit(&mut self, init: Pid, code: i32) -> Phase {
        let exit = self.exit_record(code, None);
        let is_orderly = code == 0 || (self.kill_at.is_some() && code != 128 + libc::SIGKILL);
        let is_guest = self.spec.standalone.as_ref().is_some_and(|run| run.netns.is_some());

        if is_orderly
            && !is_guest
            && !self.spec.host_network
            && let Some(flush) = Flush::begin()
        {
            if self.kill_at.is_none() {
                self.announce_flush();
            }
            return Phase::Flushing(init, exit, flush);
        }
        Phase::Ended(exit)
    }

    /// A daemon of any release waits again after its connection was closed.
    fn announce_flush(&mut self) {
        match self.dir.mark_flushing() {
            Ok(()) => self.conns.retain(|conn| !conn.awaits_exit),
            Err(error) => eprintln!("task shim: mark the task as flushing: {error}"),
        }
    }

    pub(super) fn next_flush_poll(&self) -> Option<Instant> {
        let Phase::Flushing(_, _, flush) = &self.phase else { return None };
        Some(flush.next_poll)
    }

    pub(super) fn poll_flush(&mut self) {
        if let Phase::Flushing(_, _, flush) = &mut self.phase
            && flush.poll()
        {
            self.end_flush();
        }
    }

    fn end_flush(&mut self) {
        let Phase::Flushing(_, exit, flush) = &mut self.phase else { return };

        let loss = flush.loss();
        for (bytes, cause) in [
            (loss.by_limit, "behind its bandwidth limit"),
            (loss.by_peers, "for peers that had stopped receiving"),
        ] {
            if bytes > 0 {
                let line = format!("mesh: the task ended with {bytes} unconfirmed bytes {cause}\n");
                self.log.write("stderr", line.as_bytes());
            }
        }

        let mut exit = exit.clone();
        if exit.code == 0 && loss.by_limit > 0 {
            exit.code = DATA_UNSENT;
        }
        self.phase = Phase::Ended(exit);
    }
}
