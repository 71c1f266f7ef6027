//! The volume store: which volumes exist, and who uses them.
//!
//! Each change is persisted before it is applied in memory, so the records in memory match those on
//! disk. A single rename creates or removes a volume, so a crash leaves either the whole volume or
//! none of it.

mod activity;
mod departure;
mod lock;
mod transfer;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    thread,
    time::Instant,
};

use jiff::Timestamp;
use mesh_files::Replacement;
use mesh_types::{spec::Labels, volume::volume_error};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

pub use self::{
    activity::{Access, Exclude, Visit},
    transfer::{Frozen, Staged},
};
use crate::{
    VolumeError, blank,
    device::{Device, is_mounted},
    fill, io_context, remove_tree,
    tree::{self, sync},
};

/// The label of volumes with a generated name. By default, `volume prune` removes only these.
pub const ANONYMOUS: &str = "com.docker.volume.anonymous";

/// The format version of `volume.json` that this release writes.
const VERSION: u32 = 1;
/// The directory for volumes that are being created or removed. Its name is not valid for a volume,
/// so the two cannot collide.
pub(crate) const STAGING_DIR: &str = ".half";

/// All volumes of a node. Clones share the same store.
#[derive(Debug, Clone)]
pub struct Volumes(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    directory: PathBuf,
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Notified when a volume's [`lock`] is released.
    unlocked: Condvar,
    listener: OnceLock<Arc<dyn Listener>>,
}

/// Learns of each volume that is created, used or removed. It must not call the store.
pub trait Listener: Debug + Send + Sync {
    /// `action` is Docker's name of the event.
    fn changed(&self, volume: &str, action: &str);

    /// As [`Self::changed`], when the task or container `user` begins or ceases to use a volume.
    fn used(&self, volume: &str, action: &str, user: &str);
}

#[derive(Debug, Clone, Default)]
struct Entry {
    record: Record,
    /// The tasks and containers that use the volume but have stopped. They still prevent its
    /// removal, but no longer need it mounted.
    ended: BTreeSet<String>,
    /// The users that have stopped, but may still have a process.
    ending: BTreeSet<String>,
    /// The users that are known to have only read-only mounts of the volume.
    readers: BTreeSet<String>,
    /// The access of each open [`Visit`].
    visits: Vec<Access>,
    /// How many [`Frozen`] guards keep the current freeze.
    freezes: usize,
    /// Tells the current freeze from earlier ones, whose guards may still exist.
    freeze_id: u64,
    /// When the volume's [`lock`] was taken, if it is held.
    locked_since: Option<Instant>,
    /// Whether `volume.json` could not be read. The volume is then listed, but cannot be used,
    /// changed or removed.
    is_damaged: bool,
}

impl Entry {
    fn is_used(&self) -> bool {
        self.record.users.iter().any(|user| !self.ended.contains(user))
    }

    /// Whether the volume is anonymous, and nothing holds it any more.
    fn is_abandoned(&self) -> bool {
        self.record.auto_remove && self.record.users.is_empty() && self.freezes == 0
    }

    fn check_unused(&self, name: &str) -> Result<(), VolumeError> {
        self.check_not_frozen(name)?;
        if self.record.users.is_empty() {
            return Ok(());
        }
        let users: Vec<&str> = self.record.users.iter().map(String::as_str).collect();
        Err(VolumeError::InUse { name: name.to_owned(), users: users.join(", ") })
    }

    /// Whether the volume's driver options (`type`, `o` and `device`) ask for a file system to be
    /// mounted. The store unmounts only such volumes, so it leaves alone whatever someone else
    /// mounts on a plain volume.
    fn is_device(&self) -> bool {
        Device::parse(&self.record.options).is_some()
    }
}

/// The content of `volume.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    version: u32,
    created: Timestamp,
    labels: Labels,
    options: Labels,
    users: BTreeSet<String>,
    /// Whether the volume is removed once the last task or container releases it.
    #[serde(rename = "own")]
    auto_remove: bool,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            version: VERSION,
            created: Timestamp::now(),
            labels: Labels::new(),
            options: Labels::new(),
            users: BTreeSet::new(),
            auto_remove: false,
        }
    }
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// The path of its content on the node.
    pub path: PathBuf,
    /// When it was created.
    pub created: Timestamp,
    /// Its labels.
    pub labels: Labels,
    /// Its mount options, in the format of Docker's local driver.
    pub options: Labels,
    /// The names of the tasks and containers that use it.
    pub users: BTreeSet<String>,
}

/// A request to create a volume.
#[derive(Debug, Clone, Default)]
pub struct NewVolume {
    /// Its name. With `None`, a random name is generated.
    pub name: Option<String>,
    /// Its driver: `local` or empty.
    pub driver: String,
    /// Its labels.
    pub labels: Labels,
    /// `type`, `o` and `device`, as in Docker's local driver.
    pub options: Labels,
}

impl NewVolume {
    /// Validates the name, the driver and the options.
    fn check(&self) -> Result<(), VolumeError> {
        let error = volume_error(self.name.as_deref(), &self.driver, &self.options);
        error.map_or(Ok(()), |error| Err(VolumeError::Invalid(error)))
    }
}

/// Generates a name of 64 hexadecimal digits, as Docker does.
fn random_name() -> String {
    let [a, b]: [u128; 2] = rand::random();
    format!("{a:032x}{b:032x}")
}

impl Volumes {
    /// Opens the store in `directory`, creating the directory if needed. Blocks on disk I/O. The
    /// leftovers of a killed process can be large, so they are removed in the background.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or was written by a newer release.
    pub fn open(directory: &Path) -> Result<Self, VolumeError> {
        let staging = directory.join(STAGING_DIR);
        fs::create_dir_all(&staging).map_err(io_context("create", &staging))?;
        let leftovers = fs::read_dir(&staging).map_err(io_context("read", &staging))?;
        let leftovers: Vec<PathBuf> = leftovers.flatten().map(|entry| entry.path()).collect();
        in_background(move || leftovers.iter().map(PathBuf::as_path).for_each(remove_leftover));
        let mut entries = BTreeMap::new();
        for entry in fs::read_dir(directory).map_err(io_context("read", directory))? {
            let entry = entry.map_err(io_context("read", directory))?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            // Entries that are not volumes are left alone.
            let is_valid_name = volume_error(Some(&name), "", &Labels::new()).is_none();
            if is_valid_name && is_volume(&entry.path()) {
                let entry = match read_record(directory, &name) {
                    Err(error @ VolumeError::Damaged { .. }) => {
                        tracing::warn!(%error, "a volume's record is damaged");
                        Entry { is_damaged: true, ..Entry::default() }
                    }
                    record => Entry { record: record?, ..Entry::default() },
                };
                entries.insert(name, entry);
            }
        }
        let (directory, entries) = (directory.to_owned(), Mutex::new(entries));
        let (unlocked, listener) = Default::default();
        Ok(Self(Arc::new(Inner { directory, entries, unlocked, listener })))
    }

    /// Sets the store's listener, unless it has one.
    pub fn listen(&self, listener: Arc<dyn Listener>) {
        self.0.listener.get_or_init(|| listener);
    }

    /// Lists all volumes, sorted by name.
    pub fn list(&self) -> Vec<Volume> {
        self.0
            .entries
            .lock()
            .iter()
            .map(|(name, entry)| self.0.volume(name, &entry.record))
            .collect()
    }

    /// Looks up a volume by name.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`].
    pub fn get(&self, name: &str) -> Result<Volume, VolumeError> {
        let entries = self.0.entries.lock();
        let entry = entries.get(name).ok_or_else(|| VolumeError::NotFound(name.to_owned()))?;
        Ok(self.0.volume(name, &entry.record))
    }

    /// Creates a volume. As in Docker, an existing volume of that name is returned unchanged.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`], or an I/O error.
    pub fn create(&self, new: NewVolume) -> Result<Volume, VolumeError> {
        self.0.create(new, None, false)
    }

    /// Acquires a volume for `user`, the name of a task or container. Creates the volume if needed,
    /// and mounts its device if it has one.
    ///
    /// The volume stays in use until [`Self::release`], even across a restart of the daemon. A
    /// volume without a name belongs to `user`, and is removed when it is released.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`], [`VolumeError::Mount`], [`VolumeError::Busy`], or an I/O error.
    pub fn take(&self, new: NewVolume, user: &str) -> Result<Volume, VolumeError> {
        self.take_for(new, user, Access::Write)
    }

    /// As [`Self::take`], with the access that `user` gets. A frozen volume admits only readers.
    ///
    /// # Errors
    /// Those of [`Self::take`].
    pub fn take_for(
        &self,
        new: NewVolume,
        user: &str,
        access: Access,
    ) -> Result<Volume, VolumeError> {
        new.check()?;
        let auto_remove = new.name.is_none();
        let volume = self.0.create(new, Some((user, access)), auto_remove)?;
        if let Some(device) = Device::parse(&volume.options) {
            let _lock = self.0.lock(&volume.name)?;
            let mounted = if self.get(&volume.name)?.users.contains(user) {
                device.mount(&volume.path)
            } else {
                Err("timed out while waiting for the volume".to_owned())
            };
            mounted.map_err(|reason| VolumeError::Mount { name: volume.name.clone(), reason })?;
        }
        self.0.notify_use(&volume.name, "mount", user);
        Ok(volume)
    }

    /// If the volume is empty, copies the image's files at `path` into it. `layers` are the image's
    /// layers in overlayfs format, lowest first. The copy is all or nothing: if it is interrupted,
    /// the volume is unchanged, or the next call completes it.
    ///
    /// # Errors
    /// [`VolumeError::Busy`], [`VolumeError::Invalid`] if it is empty and frozen, or an I/O error.
    pub fn fill(&self, name: &str, layers: &[PathBuf], path: &Path) -> Result<(), VolumeError> {
        let _lock = self.0.lock(name)?;
        // A volume's device is unmounted when the volume's last task ends. That may have happened
        // while we waited for the lock. Do not copy into the empty mount point.
        let is_unmounted = self
            .0
            .entries
            .lock()
            .get(name)
            .is_some_and(|entry| entry.is_device() && !entry.is_used());
        if is_unmounted {
            return Ok(());
        }

        let writable =
            self.0.entries.lock().get(name).map(|entry| entry.check_access(name, Access::Write));
        if let Some(Err(frozen)) = writable {
            // A volume with files needs no copy, so its readers can still start.
            return if self.get(name)?.is_empty() { Err(frozen) } else { Ok(()) };
        }

        let volume = self.get(name)?;
        let was_empty = volume.is_empty();
        let has_copied = fill::fill(&self.0.directory.join(name), layers, path)?;
        if was_empty
            && has_copied
            && let Err(error) = blank::mark_filled(&volume.path)
        {
            tracing::warn!(%error, "cannot record a volume's first files, so they count as data");
        }
        Ok(())
    }

    /// Releases all volumes that `user` holds. Its anonymous volumes are removed, and devices that
    /// no other user needs are unmounted.
    ///
    /// # Errors
    /// An I/O error. The caller should retry.
    pub fn release(&self, user: &str) -> Result<(), VolumeError> {
        let unused = self.0.retain_users(|other| other != user)?;
        unused.iter().for_each(|name| self.0.clean_up(name));
        Ok(())
    }

    /// Keeps the anonymous volumes of `user` from being removed when `user` releases them.
    ///
    /// # Errors
    /// An I/O error. The caller should retry.
    pub fn disown(&self, user: &str) -> Result<(), VolumeError> {
        for (name, entry) in self.0.entries.lock().iter_mut() {
            if entry.record.auto_remove && entry.record.users.contains(user) {
                let record = Record { auto_remove: false, ..entry.record.clone() };
                write_release(&self.0.directory.join(name), &record)?;
                entry.record = record;
            }
        }
        Ok(())
    }

    /// Records that the task or container `user` has stopped, and unmounts those of its
    /// device-backed volumes that nobody else needs. The volumes themselves are kept until
    /// [`Self::release`].
    pub fn end(&self, user: &str) {
        self.begin_end(user);
        self.finish_end(user);
    }

    /// Records that `user` has stopped. It stays active until [`Self::finish_end`]. Returns whether
    /// it has a volume.
    pub fn begin_end(&self, user: &str) -> bool {
        let mut has_volume = false;
        for entry in self.0.entries.lock().values_mut() {
            if entry.record.users.contains(user) {
                entry.ending.insert(user.to_owned());
                has_volume = true;
            }
        }
        has_volume
    }

    /// As [`Self::end`], except for volumes that `user` has taken since [`Self::begin_end`].
    pub fn finish_end(&self, user: &str) {
        let mut ended = Vec::new();
        for (name, entry) in self.0.entries.lock().iter_mut() {
            if entry.ending.remove(user) && entry.record.users.contains(user) {
                if entry.ended.insert(user.to_owned()) {
                    self.0.notify_use(name, "unmount", user);
                }
                ended.push(name.clone());
            }
        }
        ended.iter().for_each(|name| self.0.clean_up(name));
    }

    /// Releases the volumes of every user for which `exists` returns `false`. Unmounting and
    /// deleting happen in the background.
    ///
    /// # Errors
    /// An I/O error. The caller should retry.
    pub fn retain_users(&self, exists: impl Fn(&str) -> bool) -> Result<(), VolumeError> {
        let (unused, store) = (self.0.retain_users(exists)?, Arc::clone(&self.0));
        in_background(move || unused.iter().for_each(|name| store.clean_up(name)));
        Ok(())
    }

    /// Removes a volume that nobody uses.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`], [`VolumeError::InUse`], or an I/O error.
    pub fn remove(&self, name: &str) -> Result<(), VolumeError> {
        // Check before taking the lock, so that a volume in use is refused without waiting.
        let mut entries = self.0.entries.lock();
        self.0.reread_if_damaged(&mut entries, name)?;
        entries.get(name).map_or(Ok(()), |entry| entry.check_unused(name))?;
        drop(entries);
        self.0.lock(name)?.remove()
    }
}

impl Volume {
    /// The total size of the volume's files, in bytes. Files that disappear during the walk or
    /// cannot be read are not counted.
    pub fn size(&self) -> u64 {
        tree::total(&self.path, fs::Metadata::len)
    }

    /// As [`Self::size`], but the space that the files take on the disk, without their holes.
    pub fn disk_bytes(&self) -> u64 {
        tree::disk_bytes(&self.path)
    }

    /// Whether the volume is known to have no files. That is never known with mount options.
    pub fn is_empty(&self) -> bool {
        // A damaged record may have had options, and a mounted file server may hang.
        let store = self.path.ancestors().nth(2);
        let is_intact = store.is_some_and(|store| read_record(store, &self.name).is_ok());
        let is_plain = is_intact && self.options.is_empty() && !is_mounted(&self.path);
        is_plain && tree::is_empty(&self.path).unwrap_or(false)
    }

    /// Whether the volume is known to have no files, or only the unchanged ones of an image.
    pub fn is_blank(&self) -> bool {
        let is_as_filled = || blank::is_as_filled(&self.path).unwrap_or(false);
        self.is_empty() || (self.options.is_empty() && is_as_filled())
    }
}

impl Inner {
    /// Reads a damaged record again, since the operator may have repaired it.
    fn reread_if_damaged(
        &self,
        entries: &mut BTreeMap<String, Entry>,
        name: &str,
    ) -> Result<(), VolumeError> {
        if let Some(entry) = entries.get_mut(name).filter(|entry| entry.is_damaged) {
            entry.record = read_record(&self.directory, name)?;
            entry.is_damaged = false;
        }
        Ok(())
    }

    /// Drops every user for which `exists` returns `false`. Returns the volumes that need
    /// [`Self::clean_up`].
    fn retain_users(&self, exists: impl Fn(&str) -> bool) -> Result<Vec<String>, VolumeError> {
        let mut unused = Vec::new();
        for (name, entry) in self.entries.lock().iter_mut() {
            let mut record = entry.record.clone();
            record.users.retain(|user| exists(user));
            if record.users.len() < entry.record.users.len() {
                write_release(&self.directory.join(name), &record)?;
                let gone = entry.record.users.difference(&record.users);
                let gone = gone.filter(|user| !entry.ended.contains(*user));
                gone.for_each(|user| self.notify_use(name, "unmount", user));
                entry.readers.retain(|user| record.users.contains(user));
                entry.ended.retain(|user| record.users.contains(user));
                entry.record = record;
            }
            if !entry.is_used() && (entry.record.auto_remove || entry.is_device()) {
                unused.push(name.clone());
            }
        }
        Ok(unused)
    }

    fn volume(&self, name: &str, record: &Record) -> Volume {
        let Record { created, labels, options, users, version: _, auto_remove: _ } = record.clone();
        let path = self.directory.join(name).join("_data");
        Volume { name: name.to_owned(), path, created, labels, options, users }
    }

    fn create(
        &self,
        mut new: NewVolume,
        user: Option<(&str, Access)>,
        auto_remove: bool,
    ) -> Result<Volume, VolumeError> {
        new.check()?;
        let name = new.name.take().unwrap_or_else(|| {
            new.labels.insert(ANONYMOUS.to_owned(), String::new());
            random_name()
        });
        let mut entries = self.entries.lock();
        self.reread_if_damaged(&mut entries, &name)?;
        if let (Some(entry), Some((_, access))) = (entries.get(&name), user) {
            entry.check_access(&name, access)?;
        }
        let existing = entries.get(&name).map(|entry| entry.record.clone());
        let is_new = existing.is_none();
        let NewVolume { labels, options, .. } = new;
        let mut record = existing.unwrap_or_else(|| Record {
            labels,
            options,
            auto_remove,
            ..Record::default()
        });
        let is_new_user = user.is_some_and(|(user, _)| record.users.insert(user.to_owned()));
        let dir = self.directory.join(&name);
        if is_new {
            let staging = self.staging();
            let mut builder = fs::DirBuilder::new();
            builder.mode(0o700).create(&staging).map_err(io_context("create", &staging))?;
            let data = staging.join("_data");
            builder.mode(0o755).create(&data).map_err(io_context("create", &data))?;
            write_record(&staging, &record)?;
            fs::rename(&staging, &dir).map_err(io_context("create", &dir))?;
            sync(&self.directory).map_err(io_context("create", &dir))?;
            self.notify(&name, "create");
        } else if is_new_user {
            write_record(&dir, &record)?;
        }
        let volume = self.volume(&name, &record);
        let entry = entries.entry(name).or_default();
        if let Some((user, access)) = user {
            entry.begin(user, access);
        }
        entry.record = record;
        Ok(volume)
    }

    /// Removes a volume from the store. Returns the path to which its files were moved, for the
    /// caller to delete.
    fn move_to_staging(
        &self,
        entries: &mut BTreeMap<String, Entry>,
        name: &str,
    ) -> Result<PathBuf, VolumeError> {
        let (dir, staging) = (self.directory.join(name), self.staging());
        entries.get(name).map_or(Ok(()), |entry| entry.check_unused(name))?;
        let data = dir.join("_data");
        if is_mounted(&data) {
            // Someone else made this mount. Refuse, because deleting the volume would delete the
            // mounted files too.
            let users = format!("what is mounted at {}", data.display());
            return Err(VolumeError::InUse { name: name.to_owned(), users });
        }

        if !is_gone(&dir) {
            fs::rename(&dir, &staging).map_err(io_context("remove", &dir))?;
            sync(&self.directory).map_err(io_context("remove", &dir))?;
        }

        entries.remove(name);
        self.notify(name, "destroy");
        Ok(staging)
    }

    fn notify_use(&self, volume: &str, action: &str, user: &str) {
        self.listener.get().inspect(|listener| listener.used(volume, action, user));
    }

    fn notify(&self, volume: &str, action: &str) {
        if let Some(listener) = self.listener.get() {
            listener.changed(volume, action);
        }
    }

    /// Returns a unique path in the staging directory.
    fn staging(&self) -> PathBuf {
        self.directory.join(STAGING_DIR).join(format!("{:032x}", rand::random::<u128>()))
    }
}

fn remove_leftover(path: &Path) {
    if let Err(error) = remove_tree(path) {
        let path = path.display();
        tracing::warn!(%path, %error, "cannot remove a volume's leftover files");
    }
}

/// Runs `work` on a detached thread.
fn in_background(work: impl FnOnce() + Send + 'static) {
    if let Err(error) = thread::Builder::new().name("volumes".into()).spawn(work) {
        tracing::warn!(%error, "cannot clean up the volumes; the next start will retry");
    }
}

/// Whether a directory is a volume, which means that it contains `_data`. This lists the directory
/// rather than calling stat on `_data`, which would hang if an unreachable file server is mounted
/// there.
fn is_volume(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| {
        entry.file_name() == "_data" && entry.file_type().is_ok_and(|kind| kind.is_dir())
    })
}

fn read_record(directory: &Path, name: &str) -> Result<Record, VolumeError> {
    let path = directory.join(name).join("volume.json");
    let damaged = |reason: String| VolumeError::Damaged {
        name: name.to_owned(),
        path: path.display().to_string(),
        reason,
    };
    let json: serde_json::Value = match fs::read(&path) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?,
        // A volume without a `volume.json` was put there by hand, for example from a backup. It
        // gets the default settings.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Record::default()),
        Err(error) => return Err(damaged(error.to_string())),
    };
    if let Some(version) = json["version"].as_u64().filter(|version| *version > u64::from(VERSION))
    {
        return Err(VolumeError::Invalid(format!(
            "{} is from a newer release (version {version}): reinstall that release",
            path.display(),
        )));
    }
    // Every release writes the `options` key, even if it is empty. So a record without it is
    // damaged.
    if json.get("options").is_none() {
        return Err(damaged("it has no `options`".to_owned()));
    }
    serde_json::from_value(json).map_err(|error| damaged(error.to_string()))
}

/// Replaces a volume's record atomically: even after a power failure, either the old or the new
/// record is there.
fn write_record(volume: &Path, record: &Record) -> Result<(), VolumeError> {
    let path = volume.join("volume.json");
    let write = || Replacement::of(&path).write(&serde_json::to_vec(record)?);
    write().map_err(io_context("write", &path))
}

/// Records that a user has given up a volume. One that was deleted by hand has no record to change,
/// and must not keep its container from being removed.
fn write_release(volume: &Path, record: &Record) -> Result<(), VolumeError> {
    if is_gone(volume) { Ok(()) } else { write_record(volume, record) }
}

/// Whether nothing is at this path. A disk that fails does not count.
fn is_gone(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(name: &str) -> NewVolume {
        NewVolume { name: Some(name.into()), ..NewVolume::default() }
    }

    #[test]
    fn volumes_outlive_the_daemon_and_stay_for_their_users() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(dir.path()).unwrap();
        let labels = Labels::from([("a".into(), "1".into())]);
        let created = volumes.create(NewVolume { labels, ..named("data") }).unwrap();
        fs::write(created.path.join("file"), "12345").unwrap();
        let anonymous = volumes.take(NewVolume::default(), "web.1").unwrap();
        assert!(anonymous.labels.contains_key(ANONYMOUS) && anonymous.name.len() == 64);
        volumes.take(named("data"), "web.1").unwrap();
        volumes.take(named("data"), "web.2").unwrap();
        drop(volumes);

        let volumes = Volumes::open(dir.path()).unwrap();
        let found = volumes.get("data").unwrap();
        assert_eq!((found.size(), &found.labels["a"]), (5, &"1".to_owned()));
        assert_eq!(volumes.list().len(), 2);
        let refused = volumes.remove("data").unwrap_err().to_string();
        assert_eq!(refused, "remove data: volume is in use - [web.1, web.2]");
        volumes.release("web.1").unwrap();
        assert!(volumes.get(&anonymous.name).is_err() && !anonymous.path.exists());
        assert!(volumes.remove("data").is_err());
        // Simulate a restart of the daemon after which the last user, web.2, no longer exists.
        volumes.retain_users(|_| false).unwrap();
        volumes.remove("data").unwrap();
        assert!(matches!(volumes.remove("data"), Err(VolumeError::NotFound(_))));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "only {STAGING_DIR} is left");
    }

    #[test]
    fn open_removes_leftovers_and_finds_restored_volumes() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join(".half/3/_data/x")).unwrap();
        fs::create_dir_all(dir.path().join("restored/_data")).unwrap();
        fs::create_dir_all(dir.path().join("damaged/_data")).unwrap();
        fs::write(dir.path().join("damaged/volume.json"), "{").unwrap();
        let volumes = Volumes::open(dir.path()).unwrap();
        let names: Vec<_> = volumes.list().into_iter().map(|volume| volume.name).collect();
        assert_eq!(names, ["damaged", "restored"]);
        while dir.path().join(".half/3").exists() {
            thread::yield_now();
        }
        fs::write(dir.path().join("damaged/volume.json"), r#"{"version":2}"#).unwrap();
        assert!(Volumes::open(dir.path()).unwrap_err().to_string().contains("newer release"));
    }

    #[test]
    fn a_damaged_record_does_not_turn_a_file_server_into_a_local_directory() {
        let dir = tempfile::tempdir().unwrap();
        let nfs = [("type", "nfs"), ("o", "addr=192.0.2.9"), ("device", ":/rows")];
        let options = Labels::from(nfs.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let new = NewVolume { options: options.clone(), ..named("rows") };
        Volumes::open(dir.path()).unwrap().create(new).unwrap();
        let path = dir.path().join("rows/volume.json");
        let intact = fs::read_to_string(&path).unwrap();
        for damaged in ["", &intact[..40], &intact.replace("options", "optiont")] {
            fs::write(&path, damaged).unwrap();
            let volumes = Volumes::open(dir.path()).unwrap();
            let taken = volumes.take(named("rows"), "db.1").map(drop);
            for refused in [taken, volumes.remove("rows")] {
                assert!(matches!(refused, Err(VolumeError::Damaged { .. })), "{refused:?}");
            }
            assert_eq!(fs::read_to_string(&path).unwrap(), damaged, "the record was overwritten");
            fs::write(&path, &intact).unwrap();
            assert_eq!(volumes.create(named("rows")).unwrap().options, options);
        }
    }

    #[test]
    fn the_late_end_of_a_run_does_not_end_the_next() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(dir.path()).unwrap();
        volumes.take(named("data"), "db").unwrap();
        volumes.begin_end("db");

        volumes.take(named("data"), "db").unwrap();
        volumes.finish_end("db");
        assert_eq!(volumes.active_users("data", Exclude::Writers).len(), 1);
    }

    #[test]
    fn invalid_names_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(dir.path()).unwrap();
        for name in ["a", "a/b", "../x", STAGING_DIR] {
            assert!(matches!(volumes.create(named(name)), Err(VolumeError::Invalid(_))), "{name}");
            assert!(matches!(volumes.take(named(name), "x"), Err(VolumeError::Invalid(_))));
        }
        assert!(volumes.list().is_empty());
    }
}
