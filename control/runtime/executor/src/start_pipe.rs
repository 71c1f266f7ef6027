//! The pipe through which a child of the shim reports why its program did not start.
//!
//! The pipe closes without data when the program runs. Otherwise it carries the name of the cause,
//! a newline and the text. Writer and reader are the same binary, so this format needs no version.

use std::{io, os::fd::BorrowedFd};

use mesh_types::{Cause, Failure};

use crate::sys;

/// The exit status of a container whose process could not be created.
pub(crate) const NO_PROCESS: i32 = 128;

/// Why a task's program does not run.
pub(crate) struct NotStarted {
    /// The exit status, as in Docker: 127 if the program is missing, 126 if it could not be
    /// executed, and 128 if no process could be created for it.
    pub(crate) code: i32,
    /// A message for the user.
    pub(crate) text: String,
}

impl From<String> for NotStarted {
    fn from(text: String) -> Self {
        Self { code: NO_PROCESS, text }
    }
}

/// Reports a failure and ends the calling process.
pub(crate) fn fail(writer: BorrowedFd<'_>, failure: impl Into<Failure>) -> ! {
    let Failure { cause, text } = failure.into();
    sys::write_best_effort(writer, &format!("{}\n{text}", cause.name()));
    sys::exit_now(127)
}

/// Decodes what a child wrote. `None` means that it wrote nothing, so its program runs.
pub(crate) fn decode(written: &[u8]) -> Option<Failure> {
    let written = String::from_utf8_lossy(written);
    let (name, text) = written.split_once('\n')?;
    let cause = Cause::ALL.iter().find(|cause| cause.name() == name);
    Some(Failure::new(cause.copied().unwrap_or(Cause::Other), text))
}

/// Waits until a task's program runs.
///
/// # Errors
/// A message for the user.
pub(crate) fn wait_for_start(mut reader: impl io::Read) -> Result<(), NotStarted> {
    let mut written = Vec::new();
    reader.read_to_end(&mut written).map_err(|error| error.to_string())?;
    let Some(Failure { cause, text }) = decode(&written) else { return Ok(()) };
    Err(NotStarted { code: if cause == Cause::FileNotFound { 127 } else { 126 }, text })
}
