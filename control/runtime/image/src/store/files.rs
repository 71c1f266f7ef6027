//! The store's directory. Content is created under `tmp`, and renamed into place when complete.
//!
//! | name | what it is |
//! |---|---|
//! | `lock` | locked by the process that owns the store |
//! | `state.json` | the list of images and layers; replaced atomically |
//! | `l/17` | an unpacked layer; a short path, since overlayfs options must fit in 4096 bytes |
//! | `blobs/HEX` | manifests, configurations and compressed layers, as received |
//! | `tmp` | content that is being added or removed |

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, UNIX_EPOCH},
};

use mesh_files::Replacement;
use serde::{Deserialize, Serialize};

use super::{StoreError, state::State};
use crate::{Config, Digest};

/// The format version of `state.json`. A store of a newer release is refused.
const VERSION: u32 = 1;

/// How long the leftovers of a killed or failed pull are kept, so that it can resume.
pub(super) const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Serialize, Deserialize)]
struct Versioned<S> {
    version: u32,
    #[serde(flatten)]
    state: S,
}

#[derive(Debug)]
pub(super) struct Files {
    root: PathBuf,
    /// A counter for unique names in `tmp`.
    next_blob: AtomicU64,
    /// Closing this file releases the lock.
    _lock: File,
}

/// Returns a function that adds the operation and its path to an I/O error.
pub(super) fn io_context<'a>(
    action: &'static str,
    path: &'a Path,
) -> impl FnOnce(io::Error) -> StoreError + 'a {
    move |source| StoreError::Io { action, path: path.to_owned(), source }
}

impl Files {
    pub(super) fn open(root: &Path) -> Result<Self, StoreError> {
        // Layers contain setuid programs, so only root may access these directories.
        let mut private = DirBuilder::new();
        private.recursive(true).mode(0o700);
        for directory in ["l", "blobs", "tmp"].map(|name| root.join(name)) {
            private.create(&directory).map_err(io_context("create", &directory))?;
        }
        let path = root.join("lock");
        let lock = File::create(&path).map_err(io_context("create", &path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { root: root.to_owned(), next_blob: AtomicU64::new(0), _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(StoreError::Busy(root.to_owned())),
            Err(TryLockError::Error(error)) => Err(io_context("lock", &path)(error)),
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
            Err(error) => return Err(io_context("read", &path)(error)),
        };
        let damaged = |source| StoreError::Damaged { path: path.clone(), source };
        // Parse the version first, because a newer format may have another structure.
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
        let write = |text: Vec<u8>| Replacement::of(&path).via(new).write(&text);
        let written = text.map_err(io::Error::from).and_then(write);
        written.map_err(io_context("write", &path))
    }

    /// Reads an image's configuration. Returns `None` if it is missing, invalid or no longer
    /// matches the image's id.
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

    /// The path of a layer's partial download. The file is named by the diff id, the digest of the
    /// uncompressed layer. Pulls cannot collide on it, because only one at a time works on a diff
    /// id.
    pub(super) fn part(&self, diff_id: Digest) -> PathBuf {
        self.tmp(&format!("{}.part", diff_id.hex()))
    }

    /// Returns a unique temporary path for incoming content.
    pub(super) fn new_blob(&self) -> PathBuf {
        let number = self.next_blob.fetch_add(1, Ordering::Relaxed);
        self.tmp(&format!("{number}.blob"))
    }

    /// Persists a small blob.
    pub(super) fn write_blob(&self, digest: Digest, content: &[u8]) -> Result<(), StoreError> {
        let blob = self.blob(digest);
        if fs::read(&blob).is_ok_and(|existing| existing == content) {
            return Ok(());
        }
        // Use a unique temporary name, because other pulls may be writing the same blob.
        let written = Replacement::of(&blob).via(self.new_blob()).write(content);
        written.map_err(io_context("write", &blob))
    }

    pub(super) fn remove_part(&self, diff_id: Digest) -> Result<(), StoreError> {
        let part = self.part(diff_id);
        ignore_not_found(fs::remove_file(&part)).map_err(io_context("remove", &part))
    }

    pub(super) fn tmp(&self, name: &str) -> PathBuf {
        self.root.join("tmp").join(name)
    }

    /// Moves the directories of these unpacked layers to `tmp`, which is fast. [`Self::clear`]
    /// deletes them later.
    pub(super) fn discard_trees<'a>(
        &self,
        numbers: impl IntoIterator<Item = &'a u64>,
    ) -> Result<(), StoreError> {
        for number in numbers {
            let (tree, to) = (self.tree(*number), self.tmp(&format!("{number}.old")));
            fs::rename(&tree, to).map_err(io_context("remove", &tree))?;
        }
        Ok(())
    }

    /// Deletes the unpacked layers that [`Self::discard_trees`] moved to `tmp`.
    pub(super) fn clear(&self) -> Result<(), StoreError> {
        for (name, path) in entries(&self.root.join("tmp"))? {
            if name.ends_with(".old") {
                ignore_not_found(fs::remove_dir_all(&path)).map_err(io_context("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Removes what a killed process left in `tmp`. Partial downloads are kept for a day, so that
    /// they can resume.
    pub(super) fn clear_all(&self) -> Result<(), StoreError> {
        for (name, path) in entries(&self.root.join("tmp"))? {
            let metadata = fs::symlink_metadata(&path).map_err(io_context("read", &path))?;
            if name.ends_with(".part") && self.is_recent(&path) {
                continue;
            }
            let removed =
                if metadata.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.map_err(io_context("remove", &path))?;
        }
        Ok(())
    }

    /// Whether a file or directory entered the store within `UNFINISHED_AGE_MAX`. This uses the
    /// ctime, because a layer's mtime comes from its archive.
    pub(super) fn is_recent(&self, path: &Path) -> bool {
        let changed = fs::symlink_metadata(path).map_or(0, |metadata| metadata.ctime());
        let changed = UNIX_EPOCH + Duration::from_secs(changed.try_into().unwrap_or(0));
        changed.elapsed().is_ok_and(|age| age < UNFINISHED_AGE_MAX)
    }

    /// Removes the blobs that are not wanted.
    pub(super) fn retain_blobs(&self, wanted: impl Fn(Digest) -> bool) -> Result<(), StoreError> {
        for (name, path) in entries(&self.root.join("blobs"))? {
            if !Digest::from_hex(&name).is_some_and(&wanted) {
                ignore_not_found(fs::remove_file(&path)).map_err(io_context("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Lists the directory numbers of the unpacked layers on disk.
    pub(super) fn trees(&self) -> Result<Vec<u64>, StoreError> {
        let entries = entries(&self.root.join("l"))?;
        Ok(entries.into_iter().filter_map(|(name, _)| name.parse().ok()).collect())
    }
}

/// Treats a missing file as success, because another thread may have removed it concurrently.
fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn entries(directory: &Path) -> Result<Vec<(String, PathBuf)>, StoreError> {
    let named = |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into(), entry.path());
    let entries = fs::read_dir(directory).and_then(|all| all.map(|e| e.map(named)).collect());
    entries.map_err(io_context("read", directory))
}
