//! The node's image store.
//!
//! [`state`] describes the store's content as a value, and [`files`] manages its directory. A
//! change is persisted before it becomes visible. Removals are the exception: an image first leaves
//! the state in memory, so that nothing can start using it, and then its files are deleted. So
//! after a crash, the next process at worst finds unreferenced files, and removes them.

mod add;
mod archive;
mod collect;
mod content;
mod derive;
mod events;
mod files;
mod holds;
mod layer;
mod layout;
mod pull;
mod push;
mod spool;
mod state;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, RwLock};
use thiserror::Error;
use tokio::sync::watch;

pub use self::{
    archive::Saved,
    collect::{Collected, Retention},
    content::{ContentError, Source},
    events::{Action, Event},
    holds::Hold,
    layer::LayerError,
    pull::PullError,
    push::Pushed,
    spool::LoadError,
    state::{RemoveError, Removed},
};
use self::{
    events::Listener,
    files::{Files, io_context},
    holds::Holds,
    state::{State, Tree},
};
use crate::{Config, Digest, Image, Limits, Reference};

/// The images of a node, in a directory that the store owns. Clones share the same store.
#[derive(Debug, Clone)]
pub struct Store(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    files: Files,
    /// The in-memory copy of the store's state. A writer prepares a new copy and then swaps it in,
    /// so readers never wait for the disk.
    current: RwLock<Arc<Snapshot>>,
    /// Announces each new `current`.
    changes: watch::Sender<()>,
    /// Serialises changes.
    writer: Mutex<()>,
    holds: Mutex<Holds>,
    next_tree: AtomicU64,
    limits: Limits,
    retention: Retention,
    listener: Listener,
}

#[derive(Debug, Clone, Default)]
struct Snapshot {
    state: State,
    configs: BTreeMap<Digest, Arc<Config>>,
}

/// What can go wrong with the store.
#[derive(Debug, Error)]
pub enum StoreError {
    /// A file system operation failed.
    #[error("cannot {action} {path}: {source}{}", advice(.source))]
    Io {
        /// The operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
    /// Another process owns the store.
    #[error("{0} is in use by another process: each needs its own directory")]
    Busy(PathBuf),
    /// The state file was written by a newer release.
    #[error(
        "{path} is from a newer release (version {version}): reinstall that release, or remove \
         the file"
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its version.
        version: u32,
    },
    /// The state file cannot be parsed, so it is unknown which files belong to which image.
    #[error("{path} is damaged ({source}): remove it, and images are pulled again")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// Something outside the store has removed or damaged an image's files.
    #[error("image {} is damaged, {what} is missing: remove it and fetch it again", .id.short())]
    Lost {
        /// The image.
        id: Digest,
        /// The missing part.
        what: &'static str,
    },
    /// The image cannot be removed.
    #[error(transparent)]
    Remove(#[from] RemoveError),
}

/// Any write may be the first to fail, since two layers are unpacked at a time.
fn advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::StorageFull {
        "; the disk is almost full: remove unused images (`docker image prune --all`), or give it \
         more space"
    } else {
        ""
    }
}

impl Store {
    /// Opens the store in `directory`, creating the directory if needed, and removes the leftovers
    /// of a killed process. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError`] when the directory cannot be used.
    pub fn open(directory: &Path) -> Result<Self, StoreError> {
        Self::with_rules(directory, Limits::default(), Retention::default())
    }

    /// Like [`Self::open`], with custom unpacking limits and retention rules.
    ///
    /// # Errors
    /// [`StoreError`] when the directory cannot be used.
    pub fn with_rules(
        directory: &Path,
        limits: Limits,
        retention: Retention,
    ) -> Result<Self, StoreError> {
        let files = Files::open(directory)?;
        let mut state = files.read_state()?;
        files.clear_all()?;
        let trees = files.trees()?;
        state.trees.retain(|_, tree| trees.contains(&tree.number));
        let mut configs = BTreeMap::new();
        state.images.retain(|id, image| {
            let is_complete = image.trees().all(|id| state.trees.contains_key(id));
            let config = files.read_config(*id).filter(|_| is_complete);
            if config.is_none() {
                tracing::warn!(reason = "files are missing", "image {id} is lost: pull it again");
            }
            config.map(|config| configs.insert(*id, Arc::new(config))).is_some()
        });
        // Keep the complete layers of a killed pull for a while, because the pull may resume.
        let recent = |tree: &Tree| files.is_recent(&files.tree(tree.number));
        let unfinished = state.trees.iter().filter(|(_, tree)| recent(tree)).map(|(id, _)| *id);
        let unfinished: BTreeSet<_> = unfinished.collect();
        state.sweep(|layer| unfinished.contains(&layer));
        let known: BTreeSet<_> = state.trees.values().map(|tree| tree.number).collect();
        files.discard_trees(trees.iter().filter(|number| !known.contains(number)))?;
        let wanted = state.blobs();
        files.retain_blobs(|blob| wanted.contains(&blob) || files.is_recent(&files.blob(blob)))?;
        files.clear()?;
        Ok(Self(Arc::new(Inner {
            files,
            next_tree: AtomicU64::new(state.next_tree),
            limits,
            retention,
            current: RwLock::new(Arc::new(Snapshot { state, configs })),
            changes: watch::Sender::default(),
            writer: Mutex::default(),
            holds: Mutex::default(),
            listener: Listener::default(),
        })))
    }

    /// Looks up an image as a user would name it: by one of its names, its id, or a unique prefix
    /// of its id.
    pub fn find(&self, name: &str) -> Option<Image> {
        let snapshot = self.0.snapshot();
        snapshot.state.find(name).and_then(|id| self.0.image(&snapshot, id))
    }

    /// Looks up an image by reference. If a digest matches several images, returns the one that
    /// suits this machine best.
    pub fn get(&self, reference: &Reference) -> Option<Image> {
        let snapshot = self.0.snapshot();
        snapshot.state.get(reference).and_then(|id| self.0.image(&snapshot, id))
    }

    /// Whether the store has this image.
    pub fn contains(&self, id: Digest) -> bool {
        self.0.snapshot().state.images.contains_key(&id)
    }

    /// Wakes whenever an image may have been added or removed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// All images.
    pub fn list(&self) -> Vec<Image> {
        let snapshot = self.0.snapshot();
        snapshot.state.images.keys().filter_map(|id| self.0.image(&snapshot, *id)).collect()
    }

    /// For each image in use, the number of [`Hold`]s that keep it on the node. An image that is
    /// only [reserved](Self::reserve) has one use.
    pub fn uses(&self) -> BTreeMap<Digest, usize> {
        self.0.holds.lock().uses()
    }

    /// Keeps the image and its layers until the returned hold is dropped. `holder` says who uses
    /// the image, such as `container web.1`.
    ///
    /// Holds are not persisted: after a restart, take them again before anything is removed.
    ///
    /// # Errors
    /// [`RemoveError::NotFound`] if the image has just been removed.
    pub fn hold(&self, id: Digest, holder: &str) -> Result<Hold, RemoveError> {
        let mut holds = self.0.holds.lock();
        if !self.0.snapshot().state.images.contains_key(&id) {
            return Err(RemoveError::NotFound(id.to_string()));
        }
        Ok(Hold { store: self.0.clone(), key: holds.add(id, holder) })
    }

    /// Calls [`Self::hold`] for every image that has exactly these layers. A restarted daemon uses
    /// this to protect the image of an existing container again.
    pub fn hold_layers(&self, layers: &[PathBuf], holder: &str) -> Vec<Hold> {
        let images = self.list().into_iter().filter(|image| image.layers == layers);
        images.filter_map(|image| self.hold(image.id, holder).ok()).collect()
    }

    /// Keeps these images and their compressed layers from everything but a forced removal, also
    /// if they arrive later. Each comes with who needs it, such as `service web`.
    ///
    /// This replaces the earlier reservations. Like holds, they are not persisted.
    pub fn reserve(&self, images: BTreeMap<Digest, String>) {
        self.0.holds.lock().reserved = images;
    }

    /// Marks the image as explicitly wanted by a user, which exempts it from garbage collection.
    ///
    /// # Errors
    /// [`RemoveError::NotFound`], or an I/O error.
    pub async fn pin(&self, id: Digest) -> Result<(), StoreError> {
        if self.0.snapshot().state.images.get(&id).is_some_and(|record| record.is_pinned) {
            return Ok(());
        }
        self.blocking(move |inner| {
            inner.change(|snapshot| match snapshot.state.images.get_mut(&id) {
                Some(record) => {
                    record.is_pinned = true;
                    Ok(())
                }
                None => Err(RemoveError::NotFound(id.to_string()).into()),
            })
        })
        .await
    }

    /// Gives the image another name. Any image that had this name loses it.
    ///
    /// # Errors
    /// [`RemoveError::NotFound`], or an I/O error.
    pub async fn tag(&self, id: Digest, name: &Reference) -> Result<(), StoreError> {
        let name = name.tagged().unwrap_or_else(|| name.clone());
        self.blocking(move |inner| {
            inner.tag(id, &name)?;
            inner.emit(Action::Tag, id, Some(&name));
            Ok(())
        })
        .await
    }

    /// Removes a name from an image. The image itself is removed with its last name, or if `name`
    /// is its id.
    ///
    /// `force` is needed to remove an image by id while it has names in several repositories. It is
    /// also needed to remove an image that stopped containers still use.
    ///
    /// # Errors
    /// A [`RemoveError`] says why the image was not removed.
    pub async fn remove(&self, name: &str, force: bool) -> Result<Vec<Removed>, StoreError> {
        let name = name.to_owned();
        self.blocking(move |inner| inner.remove(&name, force)).await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Inner) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let inner = self.0.clone();
        let result = tokio::task::spawn_blocking(move || work(&inner)).await;
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }
}

impl Inner {
    fn snapshot(&self) -> Arc<Snapshot> {
        self.current.read().clone()
    }

    fn publish(&self, next: Snapshot) {
        *self.current.write() = Arc::new(next);
        self.changes.send_replace(());
    }

    fn image(&self, snapshot: &Snapshot, id: Digest) -> Option<Image> {
        let (record, config) = (snapshot.state.images.get(&id)?, snapshot.configs.get(&id)?);
        let trees = record.trees().map(|diff_id| snapshot.state.trees.get(diff_id));
        let trees: Vec<_> = trees.collect::<Option<_>>()?;
        Some(Image {
            id,
            config: config.clone(),
            repo_tags: record.repo_tags.iter().cloned().collect(),
            repo_digests: record.repo_digests.iter().cloned().collect(),
            size: trees.iter().map(|tree| tree.bytes).sum(),
            layer_sizes: trees.iter().map(|tree| tree.bytes).collect(),
            layers: trees.iter().map(|tree| self.files.tree(tree.number)).collect(),
        })
    }

    /// Applies an addition or a rename: persists the new state, and then publishes it to readers.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Snapshot) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let _writer = self.writer.lock();
        let mut next = Snapshot::clone(&self.snapshot());
        let changed = change(&mut next)?;
        self.files.write_state(&next.state)?;
        self.publish(next);
        Ok(changed)
    }

    fn tag(&self, id: Digest, name: &Reference) -> Result<(), StoreError> {
        self.change(|snapshot| {
            if !snapshot.state.images.contains_key(&id) {
                return Err(RemoveError::NotFound(id.to_string()).into());
            }
            snapshot.state.tag(id, name);
            Ok(())
        })
    }

    fn remove(&self, name: &str, force: bool) -> Result<Vec<Removed>, StoreError> {
        self.remove_from(|state, holds| Ok(state.remove(name, force, |id| holds.holder(id))?))
    }

    /// Calls `remove`, which takes images out of the state. Then deletes the layers and blobs that
    /// only those images needed.
    fn remove_from<T>(
        &self,
        remove: impl FnOnce(&mut State, &Holds) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let writer = self.writer.lock();
        let before = self.snapshot();
        let mut next = Snapshot::clone(&before);
        // Keep this lock until the new state is published, so that nobody starts using an image
        // that is being removed.
        let holds = self.holds.lock();
        let removed = remove(&mut next.state, &holds)?;
        next.configs.retain(|id, _| next.state.images.contains_key(id));
        let trees = next.state.sweep(|layer| holds.is_needed(layer));
        self.publish(next.clone());
        drop(holds);
        self.emit_removed(&before, &next.state);
        // On a full disk, writing the state file fails until the removed images' files are deleted.
        // So delete them in any case, and then retry the write. A crash in between is safe, because
        // opening the store tolerates a state file that lists missing files.
        let written = self.files.write_state(&next.state);
        self.discard(&next.state, &trees)?;
        drop(writer);
        self.files.clear()?;
        written.or_else(|_| self.change(|_| Ok(())))?;
        Ok(removed)
    }

    /// Removes all layers and blobs that belong to no image and no pull. Also removes the partial
    /// download of each layer in `released`, unless another pull is using it.
    fn sweep(&self, released: &[Digest]) -> Result<(), StoreError> {
        let writer = self.writer.lock();
        let mut next = Snapshot::clone(&self.snapshot());
        let holds = self.holds.lock();
        for blob in released.iter().filter(|blob| !holds.is_claimed(**blob)) {
            self.files.remove_part(*blob)?;
        }
        let trees = next.state.sweep(|layer| holds.is_needed(layer));
        self.publish(next.clone());
        drop(holds);
        let written = if trees.is_empty() { Ok(()) } else { self.files.write_state(&next.state) };
        self.discard(&next.state, &trees)?;
        drop(writer);
        self.files.clear()?;
        written.or_else(|_| self.change(|_| Ok(())))
    }

    /// Removes unreferenced blobs, and moves the unpacked layers in `trees` aside. Deleting those
    /// layers is slow, so it is left to [`Files::clear`], which need not block other writers.
    fn discard(&self, state: &State, trees: &[u64]) -> Result<(), StoreError> {
        self.files.discard_trees(trees)?;
        let wanted = state.blobs();
        self.files.retain_blobs(|blob| wanted.contains(&blob) || self.holds.lock().is_needed(blob))
    }

    /// Allocates an unused number for a layer's directory.
    fn next_tree(&self) -> u64 {
        self.next_tree.fetch_add(1, Ordering::Relaxed)
    }

    fn has_tree(&self, diff_id: Digest) -> bool {
        self.snapshot().state.trees.contains_key(&diff_id)
    }

    /// Moves a complete, synced layer into place, and records it in the state.
    fn add_tree(&self, diff_id: Digest, tree: Tree, from: &Path) -> Result<(), StoreError> {
        let to = self.files.tree(tree.number);
        fs::rename(from, &to).map_err(io_context("create", &to))?;
        let number = tree.number;
        let added = self.change(|snapshot| {
            snapshot.state.next_tree = snapshot.state.next_tree.max(number + 1);
            snapshot.state.trees.insert(diff_id, tree);
            Ok(())
        });
        added.or_else(|error| self.files.discard_trees(&[number]).and(Err(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = r#"{"architecture":"amd64","os":"linux","rootfs":{"type":"layers",
        "diff_ids":["sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"]}}"#;

    /// Creates a store as an earlier process would leave it, with one image, `a:1`, of one layer.
    fn seed_store(directory: &Path) -> Digest {
        let id = Digest::of(CONFIG.as_bytes());
        let files = Files::open(directory).unwrap();
        fs::create_dir(files.tree(7)).unwrap();
        fs::write(files.blob(id), CONFIG).unwrap();
        let state = serde_json::json!({"version": 1, "next_tree": 8,
            "trees": {Digest::of(b"").to_string(): {"number": 7, "bytes": 5}},
            "images": {id.to_string(): {"platform": {"os": "linux", "architecture": "amd64"},
                "diff_ids": [Digest::of(b"")], "blobs": [id], "repo_tags": ["a:1"],
                "repo_digests": [], "used": "2026-01-01T00:00:00Z"}}});
        fs::write(directory.join("state.json"), state.to_string()).unwrap();
        id
    }

    #[test]
    fn images_survive_a_restart_and_leftovers_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let id = seed_store(directory.path());
        let stray = ["l/6", "tmp/9.new", "tmp/5.old"].map(|name| directory.path().join(name));
        stray.iter().for_each(|path| fs::create_dir(path).unwrap());
        let store = Store::open(directory.path()).unwrap();
        let image = store.get(&"a:1".parse().unwrap()).unwrap();
        assert_eq!((image.id, image.size), (id, 5));
        assert_eq!(image.layers, [directory.path().join("l/7")]);
        assert!(image.layers[0].is_dir());
        assert!(stray.iter().all(|path| !path.exists()));
    }

    #[test]
    fn an_image_without_its_files_is_lost() {
        for lost in ["l/7".to_owned(), format!("blobs/{}", Digest::of(CONFIG.as_bytes()).hex())] {
            let directory = tempfile::tempdir().unwrap();
            seed_store(directory.path());
            let is_layer = lost == "l/7";
            fs::rename(directory.path().join(lost), directory.path().join("elsewhere")).unwrap();
            assert!(Store::open(directory.path()).unwrap().list().is_empty());
            // If only the image's configuration blob was lost, the store must keep the layer, so
            // that the next pull need not download it again.
            assert_eq!(directory.path().join("l/7").exists(), !is_layer);
        }
    }

    #[test]
    fn a_locked_newer_or_damaged_store_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        assert!(matches!(Store::open(directory.path()), Err(StoreError::Busy(_))));
        drop(store);
        let state = directory.path().join("state.json");
        fs::write(&state, r#"{"version":2,"trees":5}"#).unwrap();
        assert!(matches!(Store::open(directory.path()), Err(StoreError::Newer { version: 2, .. })));
        fs::write(&state, "{").unwrap();
        assert!(matches!(Store::open(directory.path()), Err(StoreError::Damaged { .. })));
    }

    #[tokio::test]
    async fn an_image_stays_while_it_is_held() {
        let directory = tempfile::tempdir().unwrap();
        let id = seed_store(directory.path());
        let store = Store::open(directory.path()).unwrap();
        let layer = store.find("a:1").unwrap().layers.remove(0);
        let hold = store.hold(id, "container web.1").unwrap();
        let error = store.remove(&id.hex(), true).await.unwrap_err();
        assert!(error.to_string().contains("used by container web.1"), "{error}");
        store.tag(id, &"b".parse().unwrap()).await.unwrap();
        assert_eq!(store.remove("a:1", false).await.unwrap().len(), 1);

        drop(hold);
        assert!(layer.is_dir());
        store.remove("b", false).await.unwrap();
        assert!(store.hold(id, "container web.2").is_err());
        assert!(!layer.exists());
        assert_eq!(fs::read_dir(directory.path().join("blobs")).unwrap().count(), 0);
        assert_eq!(fs::read_dir(directory.path().join("tmp")).unwrap().count(), 0);
    }
}
