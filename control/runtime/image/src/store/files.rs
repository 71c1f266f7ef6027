//! The store's directory. Content is made under `tmp` and moved into place when it is whole.
//!
//! | name | what it is |
//! |---|---|
//! | `lock` | who has it locked owns the store |
//! | `state.json` | what there is; replaced as a whole |
//! | `l/17` | an unpacked layer; short, since overlayfs takes 4096 bytes of options |
//! | `blobs/HEX` | manifests, configurations and compressed layers, as they came |
//! | `tmp` | what is on its way in or out |

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use super::{StoreError, state::State};
use crate::{Config, Digest};

/// What `state.json` is written in. A store of a newer release is refused.
const VERSION: u32 = 1;

/// What a killed pull left is given up when nobody asked for it again in this time.
const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Serialize, Deserialize)]
struct Versioned<S> {
    version: u32,
    #[serde(flatten)]
    state: S,
}

#[derive(Debug)]
pub(super) struct Files {
    root: PathBuf,
    /// For names in `tmp`.
    next_blob: AtomicU64,
    /// Unlocked when it is closed.
    _lock: File,
}

/// Adds to an error what was tried with which file.
pub(super) fn doing<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> StoreError + 'a {
    move |source| StoreError::Io { action, path: path.to_owned(), source }
}

impl Files {
    pub(super) fn open(root: &Path) -> Result<Self, StoreError> {
        // Programs with the setuid bit lie here: nobody but root may reach them.
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700);
        for directory in ["l", "blobs", "tmp"].map(|name| root.join(name)) {
            private.create(&directory).map_err(doing("create", &directory))?;
        }
        let path = root.join("lock");
        let lock = File::create(&path).map_err(doing("create", &path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { root: root.to_owned(), next_blob: AtomicU64::new(0), _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(StoreError::Busy(root.to_owned())),
            Err(TryLockError::Error(error)) => Err(doing("lock", &path)(error)),
        }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn read_state(&self) -> Result<State, StoreError> {
        let path = self.root.join("state.json");
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(State::default()),
            Err(error) => return Err(doing("read", &path)(error)),
        };
        let damaged = |source| StoreError::Damaged { path: path.clone(), source };
        // The version first: a newer one may look different.
        let version = serde_json::from_slice::<Versioned<serde::de::IgnoredAny>>;
        match version(&text).map_err(damaged)?.version {
            VERSION => {
                Ok(serde_json::from_slice::<Versioned<State>>(&text).map_err(damaged)?.state)
            }
            version => Err(StoreError::Newer { path, version }),
        }
    }

    pub(super) fn write_state(&self, state: &State) -> Result<(), StoreError> {
        let (new, path) = (self.tmp("state.json"), self.root.join("state.json"));
        let text = serde_json::to_vec(&Versioned { version: VERSION, state });
        let written = text.map_err(io::Error::from).and_then(|text| {
            let mut file = File::create(&new)?;
            file.write_all(&text)?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            File::open(&self.root)?.sync_all()
        });
        written.map_err(doing("write", &path))
    }

    /// The configuration of an image, if it is still what its id says.
    pub(super) fn read_config(&self, id: Digest) -> Option<Config> {
        let json = fs::read_to_string(self.blob(id)).ok()?;
        (Digest::of(json.as_bytes()) == id).then(|| Config::parse(json).ok())?
    }

    pub(super) fn tree(&self, number: u64) -> PathBuf {
        self.root.join(format!("l/{number}"))
    }

    pub(super) fn blob(&self, digest: Digest) -> PathBuf {
        self.root.join("blobs").join(digest.hex())
    }

    /// A layer that has not come completely, by the digest of its archive: one pull at a time works
    /// on that.
    pub(super) fn part(&self, diff_id: Digest) -> PathBuf {
        self.tmp(&format!("{}.part", diff_id.hex()))
    }

    /// A path that nobody else uses, for what is on its way in.
    pub(super) fn new_blob(&self) -> PathBuf {
        let number = self.next_blob.fetch_add(1, Ordering::Relaxed);
        self.tmp(&format!("{number}.blob"))
    }

    /// Keeps a small blob.
    pub(super) fn write_blob(&self, digest: Digest, content: &[u8]) -> Result<(), StoreError> {
        let blob = self.blob(digest);
        if fs::read(&blob).is_ok_and(|there| there == content) {
            return Ok(());
        }
        // Other pulls may write the same one.
        let new = self.new_blob();
        let written = File::create(&new).and_then(|mut file| {
            file.write_all(content)?;
            file.sync_all()?;
            fs::rename(&new, &blob)
        });
        written.map_err(doing("write", &blob))
    }

    pub(super) fn remove_part(&self, diff_id: Digest) -> Result<(), StoreError> {
        let part = self.part(diff_id);
        gone(fs::remove_file(&part)).map_err(doing("remove", &part))
    }

    pub(super) fn tmp(&self, name: &str) -> PathBuf {
        self.root.join("tmp").join(name)
    }

    /// Moves trees out of the way, which takes no time; [`Self::clear`] then removes them.
    pub(super) fn discard_trees<'a>(
        &self,
        numbers: impl IntoIterator<Item = &'a u64>,
    ) -> Result<(), StoreError> {
        for number in numbers {
            let (tree, to) = (self.tree(*number), self.tmp(&format!("{number}.old")));
            fs::rename(&tree, to).map_err(doing("remove", &tree))?;
        }
        Ok(())
    }

    /// Removes the trees that were discarded.
    pub(super) fn clear(&self) -> Result<(), StoreError> {
        for (name, path) in entries(&self.root.join("tmp"))? {
            if name.ends_with(".old") {
                gone(fs::remove_dir_all(&path)).map_err(doing("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Removes what a killed process left in `tmp`, but for downloads that may go on: those are
    /// kept for a day.
    pub(super) fn clear_all(&self) -> Result<(), StoreError> {
        for (name, path) in entries(&self.root.join("tmp"))? {
            let metadata = fs::symlink_metadata(&path).map_err(doing("read", &path))?;
            if name.ends_with(".part") && self.is_recent(&path) {
                continue;
            }
            let removed =
                if metadata.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(doing("remove", &path))?;
        }
        Ok(())
    }

    /// Whether something was put there lately. Layers have the times of their makers, but not this.
    pub(super) fn is_recent(&self, path: &Path) -> bool {
        let put = fs::symlink_metadata(path).map_or(0, |metadata| metadata.ctime());
        let put = UNIX_EPOCH + Duration::from_secs(put.try_into().unwrap_or(0));
        put.elapsed().is_ok_and(|age| age < UNFINISHED_AGE_MAX)
    }

    /// Removes the blobs that are not wanted.
    pub(super) fn keep_blobs(&self, wanted: impl Fn(Digest) -> bool) -> Result<(), StoreError> {
        for (name, path) in entries(&self.root.join("blobs"))? {
            if !Digest::from_hex(&name).is_some_and(&wanted) {
                gone(fs::remove_file(&path)).map_err(doing("remove", &path))?;
            }
        }
        Ok(())
    }

    /// The numbers of the trees that are there.
    pub(super) fn trees(&self) -> Result<Vec<u64>, StoreError> {
        let entries = entries(&self.root.join("l"))?;
        Ok(entries.into_iter().filter_map(|(name, _)| name.parse().ok()).collect())
    }
}

/// Somebody else may have removed it at the same time.
fn gone(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn entries(directory: &Path) -> Result<Vec<(String, PathBuf)>, StoreError> {
    let named = |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into(), entry.path());
    let entries = fs::read_dir(directory).and_then(|all| all.map(|e| e.map(named)).collect());
    entries.map_err(doing("read", directory))
}
