//! Keeps a second node away from a state directory, since two drivers undo each other's work.

use std::{
    fs::{File, TryLockError},
    path::Path,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The exclusive use of a state directory. It ends when this is dropped, or with the process.
#[derive(Debug)]
pub(crate) struct StateLock {
    _directory: File,
}

impl StateLock {
    /// Waits up to `timeout` for a former driver to end.
    pub(crate) async fn acquire(state_dir: &Path, timeout: Duration) -> Result<Self> {
        let locking = || format!("locking the state directory {}", state_dir.display());
        let directory = File::open(state_dir).with_context(locking)?;
        let deadline = Instant::now() + timeout;

        loop {
            match directory.try_lock() {
                Ok(()) => return Ok(Self { _directory: directory }),
                Err(TryLockError::Error(error)) => return Err(error).with_context(locking),
                Err(TryLockError::WouldBlock) if Instant::now() >= deadline => bail!(
                    "another node runs with the state directory {}; end it first",
                    state_dir.display()
                ),
                Err(TryLockError::WouldBlock) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_second_node_is_refused_until_the_first_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let first = StateLock::acquire(dir.path(), Duration::ZERO).await.unwrap();

        let refusal = StateLock::acquire(dir.path(), Duration::ZERO).await.unwrap_err();
        assert!(refusal.to_string().starts_with("another node runs with"), "{refusal}");

        let second = StateLock::acquire(dir.path(), Duration::from_secs(60));
        let (second, ()) = tokio::join!(biased; second, async { drop(first) });
        second.unwrap();
    }
}
