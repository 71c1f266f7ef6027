//! Takes a volume's content out of the store and puts content in, for moves, backups and restores.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read, Write},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use mesh_types::spec::Labels;
use parking_lot::MutexGuard;
use rustix::fs::syncfs;

use super::{
    Entry, Exclude, Inner, NewVolume, Record, Volumes, departure, in_background, remove_leftover,
    write_record,
};
use crate::{
    VolumeError,
    archive::{
        Summary,
        pack::pack,
        refusal,
        unpack::{Unpacked, unpack},
    },
    attributes::Origin,
    copy::copy_attributes,
    device::mount_below,
    fill, io_context, tree,
};

/// Ids are never reused, because a guard may outlive its volume.
static NEXT_FREEZE_ID: AtomicU64 = AtomicU64::new(0);

/// A volume that nobody can write, fill, replace or remove, until a [`Volumes::thaw`]. It may have
/// several such guards.
#[derive(Debug)]
pub struct Frozen {
    store: Arc<Inner>,
    name: String,
    id: u64,
    /// Whether the freeze ends without regard to this guard.
    is_borrowed: bool,
}

/// An archive that accepts nothing once the freeze has ended.
struct WhileFrozen<'a, W> {
    frozen: &'a Frozen,
    archive: W,
}

/// An unpacked archive. Dropping it deletes its files, or those that it has replaced.
#[derive(Debug)]
pub struct Staged {
    store: Arc<Inner>,
    /// Holds `_data`, as a volume's directory does.
    directory: Scratch,
    unpacked: Unpacked,
    installed_as: Option<String>,
}

/// A directory that is deleted in the background when this is dropped.
#[derive(Debug)]
struct Scratch(PathBuf);

impl Volumes {
    /// The free space of the volumes' file system.
    ///
    /// # Errors
    /// An I/O error.
    pub fn free_bytes(&self) -> Result<u64, VolumeError> {
        let directory = &self.0.directory;
        tree::free_bytes(directory).map_err(io_context("measure the free space of", directory))
    }

    /// Keeps a volume as it is until the result is dropped. Waits for a [`Self::fill`] in progress.
    ///
    /// # Errors
    /// [`VolumeError::InUse`] while a writer is active, [`VolumeError::Invalid`] if the volume has
    /// mount options or something is mounted in it, or [`VolumeError::NotFound`].
    pub fn freeze(&self, name: &str) -> Result<Frozen, VolumeError> {
        let mut entries = self.0.settle(name, Exclude::Writers)?;
        let entry = entries.get_mut(name).ok_or_else(|| VolumeError::NotFound(name.to_owned()))?;

        let volume = self.0.directory.join(name);
        fill::resume(&volume).map_err(io_context("complete the image's files in", &volume))?;

        if entry.freezes == 0 {
            entry.freeze_id = NEXT_FREEZE_ID.fetch_add(1, Ordering::Relaxed);
        }
        entry.freezes += 1;

        let store = Arc::clone(&self.0);
        Ok(Frozen { store, name: name.to_owned(), id: entry.freeze_id, is_borrowed: false })
    }

    /// Allows a pack under another guard's freeze, without making that last longer.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`] if the volume is not frozen.
    pub fn borrow_freeze(&self, name: &str) -> Result<Frozen, VolumeError> {
        let entries = self.0.entries.lock();
        let entry = entries.get(name).filter(|entry| entry.freezes > 0);
        let id = entry.ok_or_else(|| thawed(name))?.freeze_id;

        Ok(Frozen { store: Arc::clone(&self.0), name: name.to_owned(), id, is_borrowed: true })
    }

    /// Reads an archive to its end, unpacks it beside the volumes, and syncs it.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`] for an archive that cannot be restored whole, or an I/O error.
    pub fn stage(&self, mut archive: impl Read) -> Result<Staged, VolumeError> {
        let directory = Scratch(self.0.staging());
        let path = &directory.0;
        fs::DirBuilder::new().mode(0o700).create(path).map_err(io_context("create", path))?;
        // A sync reports only the failures since its descriptor was opened.
        let disk = File::open(path).map_err(io_context("open", path))?;

        let unpacked = unpack(&mut archive, &path.join("_data"));
        let unpacked = unpacked.map_err(|error| refusal::explain(error, &self.0.directory))?;
        syncfs(disk).map_err(io_context("sync", path))?;

        Ok(Staged { store: Arc::clone(&self.0), directory, unpacked, installed_as: None })
    }
}

impl Frozen {
    /// Writes the volume as a tar archive, and flushes it. Sockets are left out.
    ///
    /// # Errors
    /// An I/O error, also if a file changes meanwhile. The archive then has no end marker.
    /// [`VolumeError::Invalid`] if the freeze has ended.
    pub fn pack(&self, archive: impl Write) -> Result<Summary, VolumeError> {
        let data = self.store.directory.join(&self.name).join("_data");
        let packed = pack(&data, &mut WhileFrozen { frozen: self, archive });

        self.check()?;
        packed.map_err(io_context("pack", &data))
    }

    fn check(&self) -> Result<(), VolumeError> {
        let entries = self.store.entries.lock();
        let is_frozen = entries.get(&self.name).is_some_and(|entry| self.is_current(entry));
        if is_frozen { Ok(()) } else { Err(thawed(&self.name)) }
    }

    fn is_current(&self, entry: &Entry) -> bool {
        entry.freezes > 0 && entry.freeze_id == self.id
    }
}

impl<W: Write> Write for WhileFrozen<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.frozen.check().map_err(io::Error::other)?;
        self.archive.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.archive.flush()
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let mut entries = self.store.entries.lock();
        let Some(entry) = entries.get_mut(&self.name) else { return };
        if !self.is_borrowed && self.is_current(entry) {
            entry.freezes -= 1;
        }

        if entry.is_abandoned() {
            let store = Arc::clone(&self.store);
            let name = self.name.clone();
            in_background(move || store.clean_up(&name));
        }
    }
}

impl Staged {
    /// Describes the archive as it was received.
    pub fn summary(&self) -> Summary {
        self.unpacked.summary
    }

    /// Makes the files a volume's content, by one rename. A missing volume is created with
    /// `labels`, and an existing one keeps its record. A call that failed may be repeated.
    ///
    /// # Errors
    /// [`VolumeError::InUse`] if the volume has an active user or is frozen.
    /// [`VolumeError::Invalid`] if it has mount options, if something is mounted in it, or if it
    /// has files and `overwrite` is not set.
    pub fn install(
        &mut self,
        name: &str,
        labels: Labels,
        overwrite: bool,
    ) -> Result<(), VolumeError> {
        NewVolume { name: Some(name.to_owned()), ..NewVolume::default() }.check()?;
        let volume = self.store.directory.join(name);

        match self.installed_as.as_deref() {
            None => {}
            // At most the sync has failed. Another swap would bring the former content back.
            Some(earlier) if earlier == name => return self.sync(&volume),
            Some(earlier) => {
                return Err(VolumeError::Invalid(format!(
                    "the archive has already become volume {earlier}: send it again for {name}"
                )));
            }
        }

        // Holding the mutex keeps new users out until the rename is on the disk.
        let mut entries = self.store.settle(name, Exclude::All)?;
        if let Some(entry) = entries.get(name) {
            entry.check_not_frozen(name)?;
            self.replace(name, &volume, overwrite)?;
            departure::forget(&volume);
        } else {
            let record = Record { labels, ..Record::default() };
            write_record(&self.directory.0, &record)?;
            fs::rename(&self.directory.0, &volume).map_err(io_context("create", &volume))?;
            entries.insert(name.to_owned(), Entry { record, ..Entry::default() });
            self.store.notify(name, "create");
        }

        self.installed_as = Some(name.to_owned());
        self.sync(&volume)
    }

    fn replace(&self, name: &str, volume: &Path, overwrite: bool) -> Result<(), VolumeError> {
        let data = volume.join("_data");
        if !overwrite && !tree::is_empty(&data).map_err(io_context("read", &data))? {
            return Err(VolumeError::Invalid(format!(
                "volume {name} already has files on this node: remove it, or ask to overwrite it"
            )));
        }

        let new = self.directory.0.join("_data");
        if !self.unpacked.has_root {
            let kept = copy_attributes(&data, &new, Origin::Volume);
            kept.map_err(io_context("keep the owner and mode of", &data))?;
        }

        let discarded = Scratch(self.store.staging());
        let cancelled = fill::cancel(volume, &discarded.0);
        cancelled.map_err(io_context("discard the image's files in", volume))?;

        tree::swap(&new, &data).map_err(io_context("replace", &data))
    }

    fn sync(&self, volume: &Path) -> Result<(), VolumeError> {
        let synced = tree::sync(volume).and_then(|()| tree::sync(&self.store.directory));
        synced.map_err(io_context("sync", volume))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        in_background(move || remove_leftover(&path));
    }
}

impl Inner {
    /// Locks the store at a moment when the volume is missing, or is a plain directory that no
    /// excluded user and no other thread works on.
    fn settle(
        &self,
        name: &str,
        exclude: Exclude,
    ) -> Result<MutexGuard<'_, BTreeMap<String, Entry>>, VolumeError> {
        if let Some(outsider) = self.outsiders(name, exclude)?.first() {
            let users = format!("{} through {}", outsider.process, outsider.way);
            return Err(VolumeError::InUse { name: name.to_owned(), users });
        }

        let mut entries = self.entries.lock();
        self.reread_if_damaged(&mut entries, name)?;
        loop {
            let Some(entry) = entries.get(name) else { return Ok(entries) };
            if !entry.record.options.is_empty() {
                return Err(VolumeError::Invalid(format!(
                    "volume {name} has mount options, so mesh does not hold its files: use the \
                     tools of its file server or device"
                )));
            }
            entry.check_inactive(name, exclude)?;

            if entry.locked_since.is_none() {
                break;
            }
            self.unlocked.wait(&mut entries);
        }

        let volume = self.directory.join(name);
        match mount_below(&volume).map_err(io_context("look for mounts in", &volume))? {
            None => Ok(entries),
            Some(mount) => Err(VolumeError::Invalid(format!(
                "volume {name} has another file system mounted at {mount}: unmount it first"
            ))),
        }
    }
}

fn thawed(name: &str) -> VolumeError {
    VolumeError::Invalid(format!(
        "volume {name} was not read to its end, since a task has started with it or the manager \
         has given up: try again"
    ))
}
