//! Whose turn it is at a volume: one at a time mounts there, copies into it, unmounts it or removes
//! it.
//!
//! The store's lock is not held meanwhile: a server of files that is gone may take for ever, and
//! then holds up its own volume alone.

use std::{
    sync::PoisonError,
    time::{Duration, Instant},
};

use super::Inner;
use crate::{VolumeError, device::Device, doing, remove_tree};

/// Who waits for a server of files gives up after this, and whoever comes later does at once: each
/// of them has a thread.
const PATIENCE: Duration = Duration::from_secs(10);

/// While there is one, nobody else does anything to its volume's files. What nobody uses is cleared
/// up at its end.
pub(super) struct Turn<'a> {
    store: &'a Inner,
    name: &'a str,
    over: bool,
}

impl Inner {
    /// Waits for a volume.
    pub(super) fn turn<'a>(&'a self, name: &'a str) -> Result<Turn<'a>, VolumeError> {
        let mut known = self.known();
        loop {
            let entry = known.get_mut(name);
            let entry = entry.ok_or_else(|| VolumeError::NotFound(name.to_owned()))?;
            let Some(since) = entry.busy else {
                entry.busy = Some(Instant::now());
                return Ok(Turn { store: self, name, over: false });
            };
            if !entry.is_device() {
                // A copy on this node's disk comes to its end.
                known = self.free.wait(known).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            let left = PATIENCE.saturating_sub(since.elapsed());
            if left.is_zero() {
                let option = |key| entry.record.options.get(key).cloned().unwrap_or_default();
                let device = format!("{} ({})", option("device"), option("o"));
                return Err(VolumeError::Busy { name: name.to_owned(), device });
            }
            let waited = self.free.wait_timeout(known, left);
            known = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Clears up after users who are gone. Whose turn it is does so at its end.
    pub(super) fn settle(&self, name: &str) {
        let is_free = self.known().get_mut(name).is_some_and(|entry| {
            let is_free = entry.busy.is_none();
            entry.busy.get_or_insert_with(Instant::now);
            is_free
        });
        if is_free {
            drop(Turn { store: self, name, over: false });
        }
    }
}

impl Turn<'_> {
    /// Removes the volume.
    pub(super) fn remove(mut self) -> Result<(), VolumeError> {
        self.end(true)
    }

    fn end(&mut self, remove: bool) -> Result<(), VolumeError> {
        self.over = true;
        let data = self.store.directory.join(self.name).join("_data");
        let mut known = self.store.known();
        let mut unmounted = Ok(());
        if known.get(self.name).is_some_and(|entry| entry.is_device() && !entry.is_used()) {
            drop(known);
            unmounted = Device::unmount(&data).map_err(doing("unmount", &data));
            // Who came meanwhile waits for a turn, and mounts it again.
            known = self.store.known();
        }
        let mut gone = Ok(None);
        if let Some(entry) = known.get_mut(self.name) {
            entry.busy = None;
            let own = entry.record.own && entry.record.users.is_empty();
            if unmounted.is_ok() && (remove || own) {
                gone = self.store.take_out(&mut known, self.name).map(Some);
            }
        }
        drop(known);
        self.store.free.notify_all();
        unmounted?;
        gone?.map_or(Ok(()), |gone| remove_tree(&gone).map_err(doing("remove", &gone)))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if !self.over
            && let Err(error) = self.end(false)
        {
            let path = self.store.directory.join(self.name);
            let path = path.display();
            tracing::warn!(%path, %error, "cannot clear up after a volume's users");
        }
    }
}
