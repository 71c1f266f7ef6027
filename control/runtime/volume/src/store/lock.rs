//! A lock for each volume, so that only one thread at a time mounts, fills, unmounts or removes it.
//!
//! The store's mutex is not held during these operations. An unreachable file server can block them
//! forever, and must then hold up only its own volume.

use std::time::{Duration, Instant};

use super::Inner;
use crate::{VolumeError, device::Device, io_context, remove_tree};

/// The timeout for the lock of a volume that mounts a device, such as an NFS share. Once the lock
/// has been held for this long, waiters give up and new callers fail at once. Otherwise a hung file
/// server would tie up a thread for each caller.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Exclusive access to a volume's files. Releasing the lock unmounts an unused device, and removes
/// an anonymous volume that has no users left.
pub(super) struct VolumeLock<'a> {
    store: &'a Inner,
    name: &'a str,
    released: bool,
}

impl Inner {
    /// Waits until the volume is free, and takes its lock.
    pub(super) fn lock<'a>(&'a self, name: &'a str) -> Result<VolumeLock<'a>, VolumeError> {
        let mut entries = self.entries.lock();
        loop {
            let entry = entries.get_mut(name);
            let entry = entry.ok_or_else(|| VolumeError::NotFound(name.to_owned()))?;
            let Some(since) = entry.locked_since else {
                entry.locked_since = Some(Instant::now());
                return Ok(VolumeLock { store: self, name, released: false });
            };
            if !entry.is_device() {
                // The volume is on the local disk, where the lock holder's work always finishes. So
                // wait without a timeout.
                self.unlocked.wait(&mut entries);
                continue;
            }
            let remaining = LOCK_TIMEOUT.saturating_sub(since.elapsed());
            if remaining.is_zero() {
                let option = |key| entry.record.options.get(key).cloned().unwrap_or_default();
                let device = format!("{} ({})", option("device"), option("o"));
                return Err(VolumeError::Busy { name: name.to_owned(), device });
            }
            self.unlocked.wait_for(&mut entries, remaining);
        }
    }

    /// Unmounts the volume if no user needs it any more, and removes it if it is anonymous and
    /// unused. If the volume is locked, the lock's holder does this on release.
    pub(super) fn clean_up(&self, name: &str) {
        let is_free = self.entries.lock().get_mut(name).is_some_and(|entry| {
            let is_free = entry.locked_since.is_none();
            entry.locked_since.get_or_insert_with(Instant::now);
            is_free
        });
        if is_free {
            drop(VolumeLock { store: self, name, released: false });
        }
    }
}

impl VolumeLock<'_> {
    /// Removes the volume.
    pub(super) fn remove(mut self) -> Result<(), VolumeError> {
        self.end(true)
    }

    fn end(&mut self, remove: bool) -> Result<(), VolumeError> {
        self.released = true;
        let data = self.store.directory.join(self.name).join("_data");
        let mut entries = self.store.entries.lock();
        let mut unmounted = Ok(());
        if entries.get(self.name).is_some_and(|entry| entry.is_device() && !entry.is_used()) {
            drop(entries);
            unmounted = Device::unmount(&data).map_err(io_context("unmount", &data));
            // A task may have acquired the volume during the unmount. That is harmless: it is
            // waiting for the volume's lock, and will then mount the device again.
            entries = self.store.entries.lock();
        }
        let mut staged = Ok(None);
        if let Some(entry) = entries.get_mut(self.name) {
            entry.locked_since = None;
            let auto_remove = entry.is_abandoned();
            if unmounted.is_ok() && (remove || auto_remove) {
                staged = self.store.move_to_staging(&mut entries, self.name).map(Some);
            }
        }
        drop(entries);
        self.store.unlocked.notify_all();
        unmounted?;
        staged?.map_or(Ok(()), |staged| remove_tree(&staged).map_err(io_context("remove", &staged)))
    }
}

impl Drop for VolumeLock<'_> {
    fn drop(&mut self) {
        if !self.released
            && let Err(error) = self.end(false)
        {
            let path = self.store.directory.join(self.name);
            let path = path.display();
            tracing::warn!(%path, %error, "cannot clean up after a volume's users");
        }
    }
}
