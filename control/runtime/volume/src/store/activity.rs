//! Who has a volume's files open, and who of them may write.
//!
//! None of this is stored. After a restart every user counts as a writer, until the store is told
//! that it has ended or only reads.

use std::{collections::BTreeSet, sync::Arc};

use super::{Entry, Inner, Volumes, departure, write_record};
use crate::{Outsider, VolumeError, io_context, is_mounted, outsiders};

/// Stands for the [`Visit`]s in a list of users.
const VISITOR: &str = "docker cp or a starting task";

/// The users that an operation cannot share a volume with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exclude {
    /// Those that may write.
    Writers,
    /// Those that only read, too.
    All,
}

/// What a user may do with a volume's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It has mounted them read-only.
    Read,
    /// It may change them.
    Write,
}

/// The daemon's own access to a volume's files, for a `docker cp` or a task's start. It ends with
/// the daemon, so it is not recorded, and works on a full disk.
#[derive(Debug)]
pub struct Visit {
    store: Arc<Inner>,
    name: String,
    access: Access,
}

impl Volumes {
    /// The users that run or are about to, and `docker cp` during a [`Visit`]. A missing volume has
    /// none.
    pub fn active_users(&self, name: &str, exclude: Exclude) -> BTreeSet<String> {
        let entries = self.0.entries.lock();
        entries.get(name).map(|entry| entry.active_users(exclude)).unwrap_or_default()
    }

    /// The processes that use a plain volume by a path of the host. This reads all of `/proc`.
    ///
    /// # Errors
    /// An I/O error.
    pub fn outsiders(&self, name: &str, exclude: Exclude) -> Result<Vec<Outsider>, VolumeError> {
        self.0.outsiders(name, exclude)
    }

    /// Notes that a user from before the store was opened has mounted the volume only read-only.
    pub fn mark_reader(&self, name: &str, user: &str) {
        if let Some(entry) = self.0.entries.lock().get_mut(name) {
            entry.readers.insert(user.to_owned());
        }
    }

    /// Takes ended users off one volume, so that it can be removed. They keep their other volumes.
    ///
    /// # Errors
    /// [`VolumeError::InUse`] while any user is active, or an I/O error.
    pub fn dismiss(&self, name: &str, users: &BTreeSet<String>) -> Result<(), VolumeError> {
        let mut entries = self.0.entries.lock();
        let Some(entry) = entries.get_mut(name) else { return Ok(()) };
        entry.check_inactive(name, Exclude::All)?;
        if entry.record.users.is_disjoint(users) {
            return Ok(());
        }

        let mut record = entry.record.clone();
        record.users.retain(|user| !users.contains(user));
        write_record(&self.0.directory.join(name), &record)?;

        entry.record = record;
        entry.ended.retain(|user| !users.contains(user));
        entry.readers.retain(|user| !users.contains(user));
        Ok(())
    }

    /// Counts as an active user until the result is dropped. This mounts no device.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`], or [`VolumeError::Invalid`] for a writer of a frozen volume.
    pub fn visit(&self, name: &str, access: Access) -> Result<Visit, VolumeError> {
        let mut entries = self.0.entries.lock();
        let entry = entries.get_mut(name).ok_or_else(|| VolumeError::NotFound(name.to_owned()))?;
        entry.check_access(name, access)?;

        entry.visits.push(access);
        Ok(Visit { store: Arc::clone(&self.0), name: name.to_owned(), access })
    }

    /// Ends a volume's freeze, which fails its packs, and admits no new one until the result is
    /// dropped. Returns `None` for a missing volume.
    pub fn thaw(&self, name: &str) -> Option<Visit> {
        let mut entries = self.0.entries.lock();
        let entry = entries.get_mut(name)?;

        // A service's task is about to write here, so no move has left this copy behind.
        departure::forget(&self.0.directory.join(name));

        entry.freezes = 0;
        entry.visits.push(Access::Write);
        Some(Visit { store: Arc::clone(&self.0), name: name.to_owned(), access: Access::Write })
    }
}

impl Inner {
    pub(super) fn outsiders(
        &self,
        name: &str,
        exclude: Exclude,
    ) -> Result<Vec<Outsider>, VolumeError> {
        // A reader may also reach the files by a path of the host, and write there.
        let counted = |entry: &Entry| match exclude {
            Exclude::Writers => &entry.record.users - &entry.readers,
            Exclude::All => entry.record.users.clone(),
        };
        let users = || self.entries.lock().get(name).map(counted);
        let Some(mut known) = users() else { return Ok(Vec::new()) };
        let data = self.directory.join(name).join("_data");
        if is_mounted(&data) {
            return Ok(Vec::new());
        }

        let found = outsiders::find(&data, exclude);
        let mut found = found.map_err(io_context("look for the users of", &data))?;

        // The search takes too long to hold the mutex, so users may have come and gone.
        known.extend(users().unwrap_or_default());
        found.retain(|outsider| !outsider.cgroups.iter().any(|name| known.contains(name)));
        Ok(found)
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let mut entries = self.store.entries.lock();
        let Some(entry) = entries.get_mut(&self.name) else { return };
        if let Some(index) = entry.visits.iter().position(|access| *access == self.access) {
            entry.visits.swap_remove(index);
        }
    }
}

impl Entry {
    fn active_users(&self, exclude: Exclude) -> BTreeSet<String> {
        let mut users = &self.record.users - &self.ended;
        if exclude == Exclude::Writers {
            users.retain(|user| !self.readers.contains(user));
        }
        if self.visits.iter().any(|access| exclude == Exclude::All || *access == Access::Write) {
            users.insert(VISITOR.to_owned());
        }
        users
    }

    /// Makes a user active. Call it before a new user is in the record.
    pub(super) fn begin(&mut self, user: &str, access: Access) {
        self.ending.remove(user);
        let had_ended = self.ended.remove(user);
        let is_first_mount = had_ended || !self.record.users.contains(user);

        // A user with several mounts of the volume is a reader only if all are read-only.
        if access == Access::Write {
            self.readers.remove(user);
        } else if is_first_mount {
            self.readers.insert(user.to_owned());
        }
    }

    pub(super) fn check_inactive(&self, name: &str, exclude: Exclude) -> Result<(), VolumeError> {
        let users = Vec::from_iter(self.active_users(exclude));
        if users.is_empty() {
            return Ok(());
        }
        Err(VolumeError::InUse { name: name.to_owned(), users: users.join(", ") })
    }

    pub(super) fn check_access(&self, name: &str, access: Access) -> Result<(), VolumeError> {
        if self.freezes == 0 || access == Access::Read {
            return Ok(());
        }
        Err(VolumeError::Invalid(format!(
            "volume {name} cannot be written while a backup or a move reads it: try again when \
             that has ended"
        )))
    }

    pub(super) fn check_not_frozen(&self, name: &str) -> Result<(), VolumeError> {
        if self.freezes == 0 {
            return Ok(());
        }
        Err(VolumeError::InUse { name: name.to_owned(), users: "a backup or a move".to_owned() })
    }
}
