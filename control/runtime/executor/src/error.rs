//! Why an operation on a task fails.

use std::path::Path;

use mesh_types::{Cause, Failure, TaskId};
use thiserror::Error;

/// Why an executor failed.
#[derive(Debug, Error)]
pub enum ExecutorError {
    /// This machine cannot run tasks; nothing was changed.
    #[error("this machine cannot run tasks: {0}")]
    Unsupported(String),
    /// The task's image could not be fetched.
    #[error("{0}")]
    Fetch(String),
    /// The task's namespaces could not be created.
    #[error("{0}")]
    Prepare(String),
    /// The task's program could not be run.
    #[error("{0}")]
    Start(String),
    /// The program of an `exec` could not be run.
    #[error("{0}")]
    Exec(String),
    /// A step failed for a more specific cause than the variants above have, such as an unknown
    /// image, an unusable mount, or the missing program of an `exec`.
    #[error(transparent)]
    Failed(Failure),
    /// The task's shim is gone and left no record.
    #[error(
        "task {0} was lost: its shim is gone and left no exit status (killed, or the machine restarted)"
    )]
    Lost(TaskId),
    /// An IO operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation and its path.
        what: String,
        /// Why it failed.
        source: std::io::Error,
    },
}

impl ExecutorError {
    /// The cause by which callers decide how to react.
    #[must_use]
    pub fn cause(&self) -> Cause {
        match self {
            Self::Failed(failure) => failure.cause,
            Self::Start(_) => Cause::StartFailed,
            Self::Lost(_) => Cause::Lost,
            Self::Unsupported(_)
            | Self::Fetch(_)
            | Self::Prepare(_)
            | Self::Exec(_)
            | Self::Io { .. } => Cause::Other,
        }
    }

    /// Converts a [`Failure`] into an error. A failure with a specific cause becomes
    /// [`Self::Failed`]. For `Cause::Other`, the text is wrapped in `step`: the variant for the
    /// step that failed, such as [`Self::Prepare`].
    pub(crate) fn from_failure(failure: Failure, step: fn(String) -> Self) -> Self {
        match failure.cause {
            Cause::Other => step(failure.text),
            _ => Self::Failed(failure),
        }
    }

    pub(crate) fn io(what: &str, path: &Path, source: std::io::Error) -> Self {
        Self::Io { what: format!("{what} {}", path.display()), source }
    }
}
