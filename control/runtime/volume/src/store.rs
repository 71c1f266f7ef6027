//! The store: which volumes there are, and who uses them.
//!
//! The records in memory are those on the disk: a change is written first. A volume comes and goes
//! by one rename, so that whoever is killed meanwhile leaves all of it or nothing.

mod turn;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Instant,
};

use jiff::Timestamp;
use mesh_types::{spec::Labels, volume::volume_fault};
use serde::{Deserialize, Serialize};

use crate::{
    VolumeError,
    device::{Device, is_mounted},
    doing, fill, remove_tree,
};

/// The label of volumes whose names nobody chose. `volume prune` takes these alone.
pub const ANONYMOUS: &str = "com.docker.volume.anonymous";

/// The version of the records that this code writes.
const VERSION: u32 = 1;
/// Where volumes are while they are made or removed. No volume can have this name.
pub(crate) const HALF: &str = ".half";

/// All volumes of a node. Clones are the same store.
#[derive(Debug, Clone)]
pub struct Volumes(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    directory: PathBuf,
    known: Mutex<BTreeMap<String, Entry>>,
    /// Told when a [`turn`] ends.
    free: Condvar,
}

#[derive(Debug, Clone, Default)]
struct Entry {
    record: Record,
    /// Users that have ended: they keep it from being removed, and need nothing mounted there.
    ended: BTreeSet<String>,
    /// Since when somebody has had a [`turn`].
    busy: Option<Instant>,
}

impl Entry {
    fn is_used(&self) -> bool {
        self.record.users.iter().any(|user| !self.ended.contains(user))
    }

    fn check_unused(&self, name: &str) -> Result<(), VolumeError> {
        if self.record.users.is_empty() {
            return Ok(());
        }
        let users: Vec<&str> = self.record.users.iter().map(String::as_str).collect();
        Err(VolumeError::InUse { name: name.to_owned(), users: users.join(", ") })
    }

    /// Whether we mount something there. What others mount in a volume is theirs.
    fn is_device(&self) -> bool {
        Device::parse(&self.record.options).is_some()
    }
}

/// `volume.json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    version: u32,
    created: Timestamp,
    labels: Labels,
    options: Labels,
    users: BTreeSet<String>,
    /// It goes with its last user.
    own: bool,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            version: VERSION,
            created: Timestamp::now(),
            labels: Labels::new(),
            options: Labels::new(),
            users: BTreeSet::new(),
            own: false,
        }
    }
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Its name.
    pub name: String,
    /// Where its content is on the node.
    pub path: PathBuf,
    /// When it was made.
    pub created: Timestamp,
    /// Its labels.
    pub labels: Labels,
    /// What is mounted there, in the words of Docker's local driver.
    pub options: Labels,
    /// Who uses it.
    pub users: BTreeSet<String>,
}

/// A volume to be made.
#[derive(Debug, Clone, Default)]
pub struct NewVolume {
    /// Its name; one is made up if there is none.
    pub name: Option<String>,
    /// Who keeps it: `local`, or nothing.
    pub driver: String,
    /// Its labels.
    pub labels: Labels,
    /// `type`, `o` and `device`, as Docker's local driver has them.
    pub options: Labels,
}

impl NewVolume {
    /// Whether there can be such a volume.
    fn check(&self) -> Result<(), VolumeError> {
        let fault = volume_fault(self.name.as_deref(), &self.driver, &self.options);
        fault.map_or(Ok(()), |fault| Err(VolumeError::Invalid(fault)))
    }
}

/// As Docker makes them up.
fn random_name() -> String {
    let [a, b]: [u128; 2] = rand::random();
    format!("{a:032x}{b:032x}")
}

impl Volumes {
    /// Opens the store in `directory`, which is made if it is not there. Blocks on the disk. What a
    /// killed process left half done is removed while others go on: it may be much.
    ///
    /// # Errors
    /// When the directory cannot be used, or is of a newer release.
    pub fn open(directory: &Path) -> Result<Self, VolumeError> {
        let half = directory.join(HALF);
        fs::create_dir_all(&half).map_err(doing("make", &half))?;
        let left = fs::read_dir(&half).map_err(doing("read", &half))?;
        let left: Vec<PathBuf> = left.flatten().map(|entry| entry.path()).collect();
        in_background(move || {
            for path in left {
                if let Err(error) = remove_tree(&path) {
                    let path = path.display();
                    tracing::warn!(%path, %error, "cannot remove what is left of a volume");
                }
            }
        });
        let mut known = BTreeMap::new();
        for entry in fs::read_dir(directory).map_err(doing("read", directory))? {
            let entry = entry.map_err(doing("read", directory))?;
            let Ok(name) = entry.file_name().into_string() else { continue };
            // Other files are none of ours and left alone.
            let possible = volume_fault(Some(&name), "", &Labels::new()).is_none();
            if possible && is_volume(&entry.path()) {
                let record = read_record(&entry.path().join("volume.json"))?;
                known.insert(name, Entry { record, ..Entry::default() });
            }
        }
        let (directory, known) = (directory.to_owned(), Mutex::new(known));
        Ok(Self(Arc::new(Inner { directory, known, free: Condvar::new() })))
    }

    /// All volumes, by name.
    pub fn list(&self) -> Vec<Volume> {
        self.0.known().iter().map(|(name, entry)| self.0.volume(name, &entry.record)).collect()
    }

    /// One volume.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`].
    pub fn get(&self, name: &str) -> Result<Volume, VolumeError> {
        let known = self.0.known();
        let entry = known.get(name).ok_or_else(|| VolumeError::NotFound(name.to_owned()))?;
        Ok(self.0.volume(name, &entry.record))
    }

    /// Makes a volume. One that is there already is given as it is, like Docker does.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`], or the disk's.
    pub fn create(&self, new: NewVolume) -> Result<Volume, VolumeError> {
        self.0.create(new, None, false)
    }

    /// Makes a volume where it is missing, mounts what its options name, and keeps it for `user`
    /// until [`Self::release`], also over a restart. Without a name the volume is the user's own,
    /// and goes with it.
    ///
    /// # Errors
    /// [`VolumeError::Invalid`], [`VolumeError::Mount`], [`VolumeError::Busy`], or the disk's.
    pub fn take(&self, new: NewVolume, user: &str) -> Result<Volume, VolumeError> {
        new.check()?;
        let own = new.name.is_none();
        let volume = self.0.create(new, Some(user), own)?;
        if let Some(device) = Device::parse(&volume.options) {
            let _turn = self.0.turn(&volume.name)?;
            let mounted = if self.get(&volume.name)?.users.contains(user) {
                device.mount(&volume.path)
            } else {
                Err("it took too long".to_owned())
            };
            mounted.map_err(|reason| VolumeError::Mount { name: volume.name.clone(), reason })?;
        }
        Ok(volume)
    }

    /// Copies into a volume that is empty what an image has at `path`: `layers`, the lowest one
    /// first, as overlayfs has them. However it ends, the volume is as it was or has all of it.
    ///
    /// # Errors
    /// [`VolumeError::Busy`], or the disk's.
    pub fn fill(&self, name: &str, layers: &[PathBuf], path: &Path) -> Result<(), VolumeError> {
        let _turn = self.0.turn(name)?;
        // Its last user may be gone, and what was mounted for it.
        let nowhere =
            self.0.known().get(name).is_some_and(|entry| entry.is_device() && !entry.is_used());
        if nowhere {
            return Ok(());
        }
        fill::fill(&self.0.directory.join(name), layers, path)
    }

    /// Lets go of all that a user has. What was the user's own goes, and what was mounted for it
    /// alone is unmounted.
    ///
    /// # Errors
    /// The disk's; try again then.
    pub fn release(&self, user: &str) -> Result<(), VolumeError> {
        let unused = self.0.forget(|other| other != user)?;
        unused.iter().for_each(|name| self.0.settle(name));
        Ok(())
    }

    /// Unmounts what was mounted for a user alone that has ended. Its volumes stay until
    /// [`Self::release`].
    pub fn end(&self, user: &str) {
        let mut ended = Vec::new();
        for (name, entry) in self.0.known().iter_mut() {
            if entry.record.users.contains(user) {
                entry.ended.insert(user.to_owned());
                ended.push(name.clone());
            }
        }
        ended.iter().for_each(|name| self.0.settle(name));
    }

    /// Lets go of all that users have whom `is_there` does not know. Their files go while others go
    /// on.
    ///
    /// # Errors
    /// The disk's; try again then.
    pub fn keep_users(&self, is_there: impl Fn(&str) -> bool) -> Result<(), VolumeError> {
        let (unused, store) = (self.0.forget(is_there)?, Arc::clone(&self.0));
        in_background(move || unused.iter().for_each(|name| store.settle(name)));
        Ok(())
    }

    /// Removes a volume that nobody uses.
    ///
    /// # Errors
    /// [`VolumeError::NotFound`], [`VolumeError::InUse`], or the disk's.
    pub fn remove(&self, name: &str) -> Result<(), VolumeError> {
        // Nobody waits for a volume that is in use.
        let known = self.0.known();
        known.get(name).map_or(Ok(()), |entry| entry.check_unused(name))?;
        drop(known);
        self.0.turn(name)?.remove()
    }
}

impl Volume {
    /// The bytes of its files. What goes meanwhile is not counted, nor what cannot be read.
    pub fn size(&self) -> u64 {
        let (mut sum, mut open, mut seen) = (0, vec![self.path.clone()], BTreeSet::new());
        while let Some(directory) = open.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let Ok(about) = entry.metadata() else { continue };
                if about.is_dir() {
                    open.push(entry.path());
                } else if about.nlink() < 2 || seen.insert((about.dev(), about.ino())) {
                    sum += about.len();
                }
            }
        }
        sum
    }
}

impl Inner {
    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets the users whom `is_there` does not know. Gives the volumes to [`Self::settle`].
    fn forget(&self, is_there: impl Fn(&str) -> bool) -> Result<Vec<String>, VolumeError> {
        let mut unused = Vec::new();
        for (name, entry) in self.known().iter_mut() {
            let mut record = entry.record.clone();
            record.users.retain(|user| is_there(user));
            if record.users.len() < entry.record.users.len() {
                write_record(&self.directory.join(name), &record)?;
                entry.ended.retain(|user| record.users.contains(user));
                entry.record = record;
            }
            if !entry.is_used() && (entry.record.own || entry.is_device()) {
                unused.push(name.clone());
            }
        }
        Ok(unused)
    }

    fn volume(&self, name: &str, record: &Record) -> Volume {
        let Record { created, labels, options, users, version: _, own: _ } = record.clone();
        let path = self.directory.join(name).join("_data");
        Volume { name: name.to_owned(), path, created, labels, options, users }
    }

    fn create(
        &self,
        mut new: NewVolume,
        user: Option<&str>,
        own: bool,
    ) -> Result<Volume, VolumeError> {
        new.check()?;
        let name = new.name.take().unwrap_or_else(|| {
            new.labels.insert(ANONYMOUS.to_owned(), String::new());
            random_name()
        });
        let mut known = self.known();
        let there = known.get(&name).map(|entry| entry.record.clone());
        let is_new = there.is_none();
        let NewVolume { labels, options, .. } = new;
        let mut record =
            there.unwrap_or_else(|| Record { labels, options, own, ..Record::default() });
        let joins = user.is_some_and(|user| record.users.insert(user.to_owned()));
        let place = self.directory.join(&name);
        if is_new {
            let half = self.half();
            let mut builder = fs::DirBuilder::new();
            builder.mode(0o700).create(&half).map_err(doing("make", &half))?;
            let data = half.join("_data");
            builder.mode(0o755).create(&data).map_err(doing("make", &data))?;
            write_record(&half, &record)?;
            fs::rename(&half, &place).map_err(doing("make", &place))?;
            sync(&self.directory).map_err(doing("make", &place))?;
        } else if joins {
            write_record(&place, &record)?;
        }
        let volume = self.volume(&name, &record);
        let entry = known.entry(name).or_default();
        entry.record = record;
        user.map(|user| entry.ended.remove(user));
        Ok(volume)
    }

    /// Takes a volume out of the store; what is left of it is at the path in the answer.
    fn take_out(
        &self,
        known: &mut BTreeMap<String, Entry>,
        name: &str,
    ) -> Result<PathBuf, VolumeError> {
        let (place, half) = (self.directory.join(name), self.half());
        known.get(name).map_or(Ok(()), |entry| entry.check_unused(name))?;
        let data = place.join("_data");
        if is_mounted(&data) {
            // Somebody else's, and its files would go too.
            let users = format!("what is mounted at {}", data.display());
            return Err(VolumeError::InUse { name: name.to_owned(), users });
        }
        fs::rename(&place, &half).map_err(doing("remove", &place))?;
        sync(&self.directory).map_err(doing("remove", &place))?;
        known.remove(name);
        Ok(half)
    }

    /// A place that no other one has.
    fn half(&self) -> PathBuf {
        self.directory.join(HALF).join(format!("{:032x}", rand::random::<u128>()))
    }
}

/// Does what nobody waits for.
fn in_background(work: impl FnOnce() + Send + 'static) {
    if let Err(error) = thread::Builder::new().name("volumes".into()).spawn(work) {
        tracing::warn!(%error, "cannot clear up the volumes: the next start does it");
    }
}

/// Whether a directory is a volume. The list of its files says so without a look at what is mounted
/// there, whose server may be gone.
fn is_volume(place: &Path) -> bool {
    let mut entries = fs::read_dir(place).into_iter().flatten().flatten();
    entries.any(|entry| {
        entry.file_name() == "_data" && entry.file_type().is_ok_and(|kind| kind.is_dir())
    })
}

fn read_record(path: &Path) -> Result<Record, VolumeError> {
    let record = match fs::read(path) {
        Ok(bytes) => serde_json::from_slice::<Record>(&bytes).map_err(io::Error::from),
        // Its content was put there by hand, from a backup.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Record::default()),
        Err(error) => Err(error),
    };
    match record {
        Ok(record) if record.version > VERSION => Err(VolumeError::Invalid(format!(
            "{} is of a newer release (version {}): install that again",
            path.display(),
            record.version
        ))),
        Ok(record) => Ok(record),
        Err(error) => {
            let path = path.display();
            tracing::warn!(%path, %error, "a volume's record is damaged: it has no labels now");
            Ok(Record::default())
        }
    }
}

/// Replaces a volume's record so that the old or the new one is there, also after a power cut.
fn write_record(volume: &Path, record: &Record) -> Result<(), VolumeError> {
    let (path, new) = (volume.join("volume.json"), volume.join("volume.json.new"));
    let write = || {
        let mut file = File::create(&new)?;
        file.write_all(&serde_json::to_vec(record)?)?;
        file.sync_all()?;
        fs::rename(&new, &path)?;
        sync(volume)
    };
    write().map_err(doing("write", &path))
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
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
        let made = volumes.create(NewVolume { labels, ..named("data") }).unwrap();
        fs::write(made.path.join("file"), "12345").unwrap();
        let own = volumes.take(NewVolume::default(), "web.1").unwrap();
        assert!(own.labels.contains_key(ANONYMOUS) && own.name.len() == 64);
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
        assert!(volumes.get(&own.name).is_err() && !own.path.exists());
        assert!(volumes.remove("data").is_err());
        // After a restart, web.2 was not there any more.
        volumes.keep_users(|_| false).unwrap();
        volumes.remove("data").unwrap();
        assert!(matches!(volumes.remove("data"), Err(VolumeError::NotFound(_))));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "only {HALF} is left");
    }

    #[test]
    fn what_was_half_made_is_gone_and_what_was_put_there_is_found() {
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
    fn nonsense_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(dir.path()).unwrap();
        for name in ["a", "a/b", "../x", HALF] {
            assert!(matches!(volumes.create(named(name)), Err(VolumeError::Invalid(_))), "{name}");
            assert!(matches!(volumes.take(named(name), "x"), Err(VolumeError::Invalid(_))));
        }
        assert!(volumes.list().is_empty());
    }
}
