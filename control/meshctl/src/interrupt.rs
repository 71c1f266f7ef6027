//! Ends a wait at Ctrl-C. The change goes on and may still fail, so that is no success.

use std::{collections::BTreeSet, fmt, io, process, thread, time::Duration};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

use crate::output::note;

/// How long a command has to clean up after a signal.
const CLEAN_UP: Duration = Duration::from_secs(2);

/// The user has ended a wait.
#[derive(Debug)]
pub(crate) struct Interrupted;

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("interrupted before the result was known")
    }
}

impl std::error::Error for Interrupted {}

/// `check` is the command that shows the further progress.
pub(crate) async fn until_ctrl_c(
    check: &str,
    wait: impl Future<Output = Result<()>>,
) -> Result<()> {
    exit_soon_after(SignalKind::interrupt())?;

    tokio::select! {
        result = wait => result,
        _ = tokio::signal::ctrl_c() => {
            note("Operation continuing in background.");
            note(format!("Use `{check}` to check progress."));
            bail!(Interrupted)
        }
    }
}

/// Makes sure that a signal still ends the process once it has a handler. The handler stays after
/// its wait, and cannot run while its thread prints to a reader that has paused.
pub(crate) fn exit_soon_after(kind: SignalKind) -> io::Result<()> {
    static WATCHED: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());
    if !WATCHED.lock().insert(kind.as_raw_value()) {
        return Ok(());
    }

    let mut signals = signal(kind)?;
    thread::Builder::new().spawn(move || {
        // Any runtime that is not blocked delivers the signals of all.
        let Ok(runtime) = Builder::new_current_thread().enable_all().build() else { return };
        if runtime.block_on(signals.recv()).is_some() {
            thread::sleep(CLEAN_UP);
            process::exit(exit_status(kind).into());
        }
    })?;
    Ok(())
}

/// The status that a shell reports for a process that this signal has ended.
pub(crate) fn exit_status(kind: SignalKind) -> u8 {
    u8::try_from(128 + kind.as_raw_value()).unwrap_or(u8::MAX)
}
