//! Notices writes to the copy that a move has left behind.
//!
//! A cron job of the host, or a container that mounts a directory above the volume, has a file open
//! only now and then. No move can wait for it, and what it writes afterwards exists only here.
//! An empty file beside `_data` records when the files were sent, by the file system's own clock.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use super::{Volumes, is_gone};
use crate::{VolumeError, io_context, tree};

const MARKER: &str = "sent";

impl Volumes {
    /// Records that a move is about to send a volume's files.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`] if the disk takes no new file. Without the record, a prune could
    /// delete later writes.
    pub fn mark_sent(&self, name: &str) -> Result<(), VolumeError> {
        let volume = self.0.directory.join(name);

        write_marker(&volume).map_err(|error| {
            VolumeError::Invalid(format!(
                "cannot record the move of volume {name} in {}: {error}. Free some space there, or \
                 use `meshctl volume backup` and `restore`",
                volume.display()
            ))
        })
    }

    /// A path that has changed since a move sent the volume, unless a task has used it again.
    ///
    /// # Errors
    /// An I/O error.
    pub fn changed_since_sent(&self, name: &str) -> Result<Option<PathBuf>, VolumeError> {
        let volume = self.0.directory.join(name);
        first_change(&volume).map_err(io_context("look for new files in", &volume))
    }
}

fn write_marker(volume: &Path) -> io::Result<()> {
    File::create(volume.join(MARKER))?.sync_all()?;
    tree::sync(volume)
}

fn first_change(volume: &Path) -> io::Result<Option<PathBuf>> {
    let sent_at = match fs::metadata(volume.join(MARKER)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        marker => changed_at(&marker?),
    };

    let data = volume.join("_data");
    if is_gone(&data) {
        return Ok(None);
    }

    for node in tree::walk(&data) {
        let node = node?;
        if changed_at(&node.metadata) > sent_at {
            return Ok(Some(node.path));
        }
    }
    Ok(None)
}

fn changed_at(metadata: &Metadata) -> (i64, i64) {
    (metadata.ctime(), metadata.ctime_nsec())
}

/// Makes the volume an ordinary one again. If that fails, a prune merely keeps it.
pub(super) fn forget(volume: &Path) {
    let _ = fs::remove_file(volume.join(MARKER));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NewVolume;

    #[test]
    fn a_write_after_a_move_is_noticed_until_a_task_returns() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(directory.path()).unwrap();
        let rows = || NewVolume { name: Some("rows".into()), ..NewVolume::default() };
        let data = volumes.create(rows()).unwrap().path;
        let log = data.join("log");
        fs::write(&log, "early").unwrap();

        volumes.mark_sent("rows").unwrap();
        assert_eq!(volumes.changed_since_sent("rows").unwrap(), None);

        // The file system's clock advances only with the kernel's tick.
        let time_of = |path: &Path| changed_at(&fs::metadata(path).unwrap());
        while time_of(&log) <= time_of(&data.with_file_name(MARKER)) {
            fs::write(&log, "late").unwrap();
        }
        volumes.take(rows(), "container").unwrap();
        assert_eq!(volumes.changed_since_sent("rows").unwrap(), Some(log));

        volumes.thaw("rows").unwrap();
        assert_eq!(volumes.changed_since_sent("rows").unwrap(), None);
    }

    #[test]
    fn a_move_that_cannot_be_recorded_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(directory.path()).unwrap();
        let rows = NewVolume { name: Some("rows".into()), ..NewVolume::default() };
        let data = volumes.create(rows).unwrap().path;
        fs::create_dir(data.with_file_name(MARKER)).unwrap();

        let refusal = volumes.mark_sent("rows").unwrap_err().to_string();
        assert!(refusal.contains("cannot record the move of volume rows"), "{refusal}");
    }
}
