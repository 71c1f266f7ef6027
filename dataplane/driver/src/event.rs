//! What a node tells its program in passing, for metrics and housekeeping.

use std::{io, path::Path, time::Duration};

/// Something that has happened. Packets flow whether or not anybody acts on it.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Event<'a> {
    /// The driver has started. Loading the BPF programs has left some 17 MiB free in the middle of
    /// the heap, which the program may now return to the kernel.
    Started,
    /// A reconciliation round has ended.
    Round { took: Duration, converged: bool },
    /// An unencrypted probe was sent.
    ProbeSent,
    /// An unencrypted probe was answered.
    ProbeAnswered,
    /// The packet process has died, and was started again.
    PacketProcessDied,
    /// A state file was to be written. A failed write is repeated every second.
    Write { path: &'a Path, result: &'a io::Result<()> },
}

/// Logs the only failure that is not logged where it happens.
pub(crate) fn log(event: Event<'_>) {
    if let Event::Write { path, result: Err(error) } = event {
        tracing::error!(path = %path.display(), %error, "cannot persist state: retrying");
    }
}
