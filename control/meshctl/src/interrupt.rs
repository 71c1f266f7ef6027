//! Ends a wait at Ctrl-C. The change goes on and may still fail, so that is no success.

use std::fmt;

use anyhow::{Result, bail};

use crate::output::note;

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
    tokio::select! {
        result = wait => result,
        _ = tokio::signal::ctrl_c() => {
            note("Operation continuing in background.");
            note(format!("Use `{check}` to check progress."));
            bail!(Interrupted)
        }
    }
}
