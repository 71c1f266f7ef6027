//! The `oom_score_adj` of mesh's processes, which makes the kernel kill tasks first.
//!
//! The daemon lowers its own score, and its helpers and shims inherit that. A process that is to
//! run a user's program returns to 0 before it does. No process writes the score of another: a shim
//! of an older release would pass a low score on to its children.
//!
//! A write with `CAP_SYS_RESOURCE` also sets the lowest score that the process and its children may
//! take without that capability. So the return to 0 must precede the loss of privileges.

use std::{fs, io};

use nix::{
    errno::Errno,
    fcntl::{OFlag, open},
    sys::stat::Mode,
    unistd::write,
};
use tokio::process::Command;

const PATH: &str = "/proc/self/oom_score_adj";
/// The score of `dockerd`. It discounts half of the memory, so a daemon that leaks is still killed.
const PROTECTED: &str = "-500";

/// Lowers the calling process's score, unless the operator has set one other than 0.
///
/// # Errors
/// The process lacks `CAP_SYS_RESOURCE`.
pub fn protect() -> io::Result<()> {
    if fs::read_to_string(PATH)?.trim() == "0" {
        fs::write(PATH, PROTECTED)?;
    }
    Ok(())
}

/// Makes the program of `command` start with a score of 0.
#[allow(unsafe_code, reason = "pre_exec")]
pub fn reset_in_child(command: &mut Command) {
    // SAFETY: `reset` calls only open(2), write(2) and close(2), which are async-signal-safe. It
    // does not allocate, since nix copies a short path to the stack.
    unsafe { command.pre_exec(reset) };
}

/// Sets the calling process's score to 0. A positive score stays if it may not be lowered.
pub(crate) fn reset() -> io::Result<()> {
    let file = open(PATH, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty())?;
    match write(&file, b"0") {
        Ok(_) | Err(Errno::EACCES) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Runs `work` with a score of 0, for libraries that fork by themselves.
///
/// # Errors
/// A message for the user.
pub(crate) fn unprotected<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let failed = |error: io::Error| format!("cannot reset oom_score_adj: {error}");
    let score = fs::read_to_string(PATH).map_err(failed)?;
    reset().map_err(failed)?;

    let result = work();

    if let Err(error) = fs::write(PATH, score) {
        eprintln!("task shim: restore oom_score_adj: {error}");
    }
    result
}
