//! Enforces the deadlines of end-to-end test cases.
//!
//! A case is a plain function call, so it cannot be cancelled. On a timeout the watchdog removes
//! the case's lab instead, so that the operation on which the case is blocked fails.

use std::{fmt, process, time::Duration};

use anyhow::Result;
use mesh_lab::{LabName, down};
use xtask::deadline;

/// How long a timed-out test case or lab start may take to return after the watchdog has removed
/// its lab. If it is still blocked then, the whole test process exits.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2 * 60);

/// The error of a case or lab start that reached its deadline. Its lab has been removed.
#[derive(Debug)]
pub(super) struct TimedOut(Duration);

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "timed out after {} s", self.0.as_secs())
    }
}

impl std::error::Error for TimedOut {}

/// Enforces the timeouts of one plan's steps. A step is a case or the start of a lab.
pub(super) struct Watchdog {
    pub(super) step_timeout: Duration,
}

impl Watchdog {
    /// Runs `work`, which is a case or the start of a lab. If it times out, it fails and its lab is
    /// removed. If it still does not return, the process exits, since there is no other way to end
    /// the thread.
    pub(super) fn step<T>(
        &self,
        lab: &LabName,
        name: &str,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let timeout = self.step_timeout;
        let exit = || {
            println!("test {name} ... FAILED: it hangs even without its lab; its plan ends here");
            println!("`meshctl lab down --all` removes the labs that remain");
            process::exit(1);
        };
        let remove_lab = || {
            println!("test {name} has reached its deadline; removing lab {lab}");
            if let Err(error) = down(lab) {
                println!("{error:#}");
            }
        };
        deadline::within(timeout + RETURN_TIMEOUT, exit, || with_timeout(timeout, remove_lab, work))
            .0
    }
}

/// Runs `work` and calls `interrupt` at the timeout. Interrupted work fails, whatever it returns.
fn with_timeout<T>(
    timeout: Duration,
    interrupt: impl FnOnce() + Send,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    match deadline::within(timeout, interrupt, work) {
        (result, false) => result,
        (Ok(_), true) => Err(TimedOut(timeout).into()),
        (Err(error), true) => Err(error.context(TimedOut(timeout))),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_step_that_passes_only_once_its_lab_is_gone_has_failed() {
        let (remove, removed) = mpsc::channel::<()>();
        let waits = || removed.recv().map_or(Ok(()), Ok);
        let error = with_timeout(Duration::from_millis(1), || drop(remove), waits).unwrap_err();
        assert!(error.is::<TimedOut>(), "{error:#}");
    }
}
