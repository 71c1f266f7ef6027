//! A task's metadata. It is read from the task's directory, so it survives restarts of the daemon.

use std::{fs, io, path::Path, time::UNIX_EPOCH};

use crate::contract::{Exit, ShimSpec, TaskDir};

/// A task that has files on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskMetadata {
    /// The spec of the task's shim.
    pub spec: ShimSpec,
    /// When the task was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// When the task's program was started, or `None` if it was not.
    pub started_ms: Option<u64>,
    /// How the task ended.
    pub exit: Option<Exit>,
}

impl TaskMetadata {
    /// Reads a task's directory, with blocking IO. Returns `None` if the task has no spec there.
    ///
    /// # Errors
    /// When a file is unreadable or malformed.
    pub fn read(dir: &TaskDir) -> io::Result<Option<Self>> {
        let Some(spec) = TaskDir::read_json(&dir.spec())? else { return Ok(None) };
        let Some(created_ms) = modified_ms(&dir.spec())? else { return Ok(None) };
        let started_ms = modified_ms(&dir.pid())?;
        Ok(Some(Self { spec, created_ms, started_ms, exit: TaskDir::read_json(&dir.exit())? }))
    }
}

fn modified_ms(path: &Path) -> io::Result<Option<u64>> {
    match fs::metadata(path).and_then(|metadata| metadata.modified()) {
        Ok(modified) => {
            let since = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
            Ok(Some(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
