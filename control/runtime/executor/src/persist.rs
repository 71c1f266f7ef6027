//! Replaces files whole, sets space aside for those that must be written on a full disk, and keeps
//! the list of files whose writes are failing.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs::File,
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use mesh_files::Replacement;
pub use mesh_files::{stall, temporary};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::block_in_place,
};

/// The delay before a failed write is tried again.
pub const RETRY: Duration = Duration::from_secs(1);
/// A failure that no retry has repeated for this long is over, because its writer has ended.
const FAILURE_EXPIRY: Duration = Duration::from_secs(10);

/// The files whose last write failed, each with the error and its time.
static FAILING: Mutex<BTreeMap<PathBuf, (String, Instant)>> = Mutex::new(BTreeMap::new());

/// Replaces a file so that a reader finds the old or the new content, never a part. This holds
/// after a power cut too, because the file is synced before the rename and the directory after it.
///
/// # Errors
/// File system errors.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    may_block(|| Replacement::of(path).write(bytes))
}

/// As [`write_atomic`], but without syncing, so that starting a task does not wait for the disk.
/// Use it for files that matter only while tasks run, since a power cut ends those anyway.
///
/// # Errors
/// File system errors.
pub fn write_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    may_block(|| Replacement::of(path).unsynced().write(bytes))
}

/// Runs `work`, which waits for a disk. If this thread has other async tasks, they first move to
/// another, so that a stalled disk stops only the caller.
pub fn may_block<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
    }
}

/// Sets space aside for the next time that `path` is replaced with up to `bytes` bytes.
pub(crate) fn reserve_replacement(path: &Path, bytes: u64) {
    if let Ok(file) = File::options().append(true).create(true).open(temporary(path)) {
        reserve(&file, 0, bytes);
    }
}

/// Sets space aside for `bytes` more bytes at `offset`, without changing the file's length. A
/// failure is ignored: some file systems cannot do this, and the later write reports a full disk.
pub fn reserve(file: &File, offset: u64, bytes: u64) {
    let _ = fallocate(file, FallocateFlags::KEEP_SIZE, offset, bytes);
}

/// Notes the result of writing a file, and returns its value. After a failure, the caller must try
/// again every [`RETRY`]. Only the first failure and the recovery are logged.
pub fn note<T>(path: &Path, result: Result<T, impl Display>) -> Option<T> {
    match result {
        Ok(value) => {
            if FAILING.lock().remove(path).is_some() {
                tracing::info!(path = %path.display(), "state is persisted again");
            }
            Some(value)
        }
        Err(error) => {
            let error = format!("{error:#}");
            if FAILING.lock().insert(path.to_owned(), (error.clone(), Instant::now())).is_none() {
                tracing::error!(path = %path.display(), error, "cannot persist state: retrying");
            }
            None
        }
    }
}

/// One of the files that this process cannot write at present, with the error.
#[must_use]
pub fn failing() -> Option<(PathBuf, String)> {
    let mut failures = FAILING.lock();
    failures.retain(|_, (_, at)| at.elapsed() < FAILURE_EXPIRY);
    failures.first_key_value().map(|(path, (error, _))| (path.clone(), error.clone()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_write_leaves_only_its_own_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("exit.json");
        write_atomic(&path, b"1").unwrap();
        fs::write(temporary(&path), "a longer write that a crash cut short").unwrap();
        reserve_replacement(&path, 4096);
        write_atomic(&path, b"22").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"22");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
