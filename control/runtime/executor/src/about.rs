//! What the files of a task tell about it, whoever runs the daemon by now.

use std::{fs, io, path::Path, time::UNIX_EPOCH};

use crate::contract::{Exit, ShimSpec, TaskDir};

/// A task of which there is something on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct About {
    /// What its shim was told.
    pub spec: ShimSpec,
    /// When it was made, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// When its program was started; `None`: it was not.
    pub started_ms: Option<u64>,
    /// How it ended.
    pub exit: Option<Exit>,
}

impl About {
    /// Reads a task's directory; `None` if there is nothing of it. Waits for the disk.
    ///
    /// # Errors
    /// Those of the file system, and files that are not what they should be.
    pub fn read(dir: &TaskDir) -> io::Result<Option<Self>> {
        let Some(spec) = TaskDir::read_json(&dir.spec())? else { return Ok(None) };
        let Some(created_ms) = written_ms(&dir.spec())? else { return Ok(None) };
        let started_ms = written_ms(&dir.pid())?;
        Ok(Some(Self { spec, created_ms, started_ms, exit: TaskDir::read_json(&dir.exit())? }))
    }
}

fn written_ms(path: &Path) -> io::Result<Option<u64>> {
    match fs::metadata(path).and_then(|about| about.modified()) {
        Ok(at) => {
            let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
            Ok(Some(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}
