//! Garbage collection. It removes images that have long been unused. When disk space is low, it
//! also removes compressed layers and more recently used images.

use std::{collections::BTreeSet, fs, time::Duration};

use jiff::Timestamp;
use rustix::fs::statvfs;

use super::{
    Inner, Store, StoreError,
    files::{UNFINISHED_AGE_MAX, io_context},
    state::State,
};
use crate::{Digest, registry::Manifest};

/// An image's last-use time is persisted only once it has advanced by this much, because each
/// update rewrites the state file.
const LAST_USE_PRECISION: Duration = Duration::from_secs(3600);
/// When a pull finds the disk full, it collects garbage until at least this percentage of the disk
/// is free, even if [`Retention`] asks for less.
const FREE_PERCENT_MIN: u8 = 10;

/// The retention rules for images. Images that are in use, or that a user pulled, loaded or tagged
/// explicitly, are never collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// How long an unused image is kept. With `None`, it is kept as long as there is space.
    pub unused: Option<Duration>,
    /// When less than this percentage of the disk is free, compressed layers are removed first, and
    /// then the least recently used images.
    pub free_percent: u8,
}

impl Default for Retention {
    fn default() -> Self {
        Self { unused: Some(Duration::from_secs(7 * 86_400)), free_percent: 10 }
    }
}

/// What a garbage collection removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Collected {
    /// The number of images removed.
    pub images: usize,
    /// The total size of the compressed layers that were removed. Their images can still run from
    /// the unpacked layers.
    pub compressed: u64,
}

impl Store {
    /// Removes whatever the store's retention rules allow.
    ///
    /// # Errors
    /// An I/O error.
    pub async fn collect(&self) -> Result<Collected, StoreError> {
        self.blocking(|inner| {
            inner.collect(|| inner.files.is_low_on_space(inner.retention.free_percent))
        })
        .await
    }

    /// Frees space after the disk was found full. Returns whether anything was removed.
    ///
    /// With `all`, this removes everything collectable. The caller sets it if a first call did not
    /// free enough.
    pub(super) async fn free_space(&self, all: bool) -> Result<bool, StoreError> {
        let work = move |inner: &Inner| {
            let percent = inner.retention.free_percent.max(FREE_PERCENT_MIN);
            let expired = inner.expire_failed_pulls(Duration::ZERO)?;
            let collected = inner.collect(|| Ok(all || inner.files.is_low_on_space(percent)?))?;
            Ok(expired || collected != Collected::default())
        };
        self.blocking(work).await
    }
}

impl super::Files {
    /// Whether less than `percent` of the disk is free, calculated as df(1) does.
    fn is_low_on_space(&self, percent: u8) -> Result<bool, StoreError> {
        let disk =
            statvfs(self.root()).map_err(|error| io_context("read", self.root())(error.into()))?;
        let total = disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail;
        Ok(disk.f_bavail.saturating_mul(100) < total.saturating_mul(percent.into()))
    }
}

impl Inner {
    fn collect(
        &self,
        is_low_on_space: impl Fn() -> Result<bool, StoreError>,
    ) -> Result<Collected, StoreError> {
        // Persisting the last-use times fails on a full disk. Carry on, because the steps below
        // free space.
        if let Err(error) = self.persist_uses() {
            tracing::warn!(%error, "cannot record when images were used");
        }
        let retains_any = self.holds.lock().retains_any();
        let is_urgent = retains_any && is_low_on_space()?;
        self.expire_failed_pulls(if is_urgent { Duration::ZERO } else { UNFINISHED_AGE_MAX })?;
        let mut collected = Collected::default();
        let now = Timestamp::now();
        for (id, used) in self.unused() {
            let age = now.duration_since(used).try_into().unwrap_or(Duration::ZERO);
            if self.retention.unused.is_some_and(|max_age| age >= max_age) {
                collected.images += usize::from(self.remove_if_unused(id)?);
            }
        }
        for layer in self.compressed() {
            if !is_low_on_space()? {
                return Ok(collected);
            }
            collected.compressed += self.drop_blob(layer)?;
        }
        for (id, _) in self.unused() {
            if !is_low_on_space()? {
                break;
            }
            collected.images += usize::from(self.remove_if_unused(id)?);
        }
        Ok(collected)
    }

    /// Removes the layers of pulls that failed at least `age` ago. Returns whether there were any.
    fn expire_failed_pulls(&self, age: Duration) -> Result<bool, StoreError> {
        let expired = self.holds.lock().expire(age);
        if expired {
            self.sweep(&[])?;
        }
        Ok(expired)
    }

    /// Persists the last-use times of the images that were used since the previous call.
    fn persist_uses(&self) -> Result<(), StoreError> {
        let uses = self.holds.lock().take_uses();
        let snapshot = self.snapshot();
        let newer = |state: &State, id: &Digest, used: Timestamp| {
            let known = state.images.get(id).map(|record| record.used);
            known.is_some_and(|known| {
                used.duration_since(known).unsigned_abs() >= LAST_USE_PRECISION && used > known
            })
        };
        if !uses.iter().any(|(id, used)| newer(&snapshot.state, id, *used)) {
            return Ok(());
        }
        self.change(|next| {
            for (id, used) in &uses {
                if let Some(record) = next.state.images.get_mut(id) {
                    record.used = record.used.max(*used);
                }
            }
            Ok(())
        })
    }

    /// The collectable images with their last-use times, least recently used first.
    fn unused(&self) -> Vec<(Digest, Timestamp)> {
        let (snapshot, holds) = (self.snapshot(), self.holds.lock());
        let free = snapshot.state.images.iter();
        let free = free.filter(|(id, record)| !record.is_pinned && holds.holder(**id).is_none());
        let mut free: Vec<_> = free.map(|(id, record)| (*id, record.used)).collect();
        free.sort_by_key(|(_, used)| *used);
        free
    }

    /// Removes an image with all its names, unless it has come into use or been pinned since it was
    /// chosen for collection.
    fn remove_if_unused(&self, id: Digest) -> Result<bool, StoreError> {
        self.remove_from(|state, holds| {
            let is_exempt = state.images.get(&id).is_none_or(|record| record.is_pinned);
            Ok(!is_exempt && holds.holder(id).is_none() && state.images.remove(&id).is_some())
        })
    }

    /// The compressed layers that may be removed, ordered by their images' last use, oldest first.
    /// Layers that no registry has are excluded, because they could not be downloaded again. So are
    /// those of reserved images, which must be ready to send while their registry is away.
    fn compressed(&self) -> Vec<Digest> {
        let snapshot = self.snapshot();
        let layers = |manifest: Option<Digest>| match manifest.and_then(|id| self.manifest(id)) {
            Some(Manifest::Image { layers, .. }) => layers,
            _ => Vec::new(),
        };
        let (mut downloadable, mut local_only) = (Vec::new(), BTreeSet::new());
        for (id, record) in &snapshot.state.images {
            let layers = layers(record.manifest).into_iter().map(|layer| layer.digest);
            // A name whose digest is the image's id came from another node, not from a registry.
            let is_local = record.repo_digests.iter().all(|name| name.digest() == Some(*id));
            let is_reserved = self.holds.lock().reserved.contains_key(id);
            if is_local || is_reserved {
                local_only.extend(layers);
            } else {
                downloadable.extend(layers.map(|layer| (record.used, layer)));
            }
        }
        downloadable.sort();
        let layers = downloadable.into_iter().map(|(_, layer)| layer);
        layers.filter(|layer| !local_only.contains(layer)).collect()
    }

    /// Reads a manifest from the store.
    pub(super) fn manifest(&self, digest: Digest) -> Option<Manifest> {
        let json = fs::read(self.files.blob(digest)).ok()?;
        Manifest::parse(&json).ok()
    }

    /// Removes a blob unless a running operation, such as a pull or a push, has claimed it. Returns
    /// the bytes freed.
    fn drop_blob(&self, digest: Digest) -> Result<u64, StoreError> {
        let holds = self.holds.lock();
        let path = self.files.blob(digest);
        let Ok(metadata) = fs::metadata(&path) else { return Ok(0) };
        if holds.is_claimed(digest) {
            return Ok(0);
        }
        fs::remove_file(&path).map_err(io_context("remove", &path))?;
        Ok(metadata.len())
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, path::Path};

    use super::*;
    use crate::{Limits, Reference};

    /// Builds a store from image names and the days since each image's last use. Each image has one
    /// layer, both unpacked and as a blob.
    fn store(directory: &Path, images: &[(&str, i64)], retention: Retention) -> Store {
        let files = super::super::Files::open(directory).unwrap();
        let (mut trees, mut records) = (serde_json::Map::new(), serde_json::Map::new());
        for (number, (name, days)) in images.iter().enumerate() {
            let layer = Digest::of(name.as_bytes());
            let config = serde_json::json!({"architecture": "amd64", "os": "linux",
                "rootfs": {"type": "layers", "diff_ids": [layer]}, "author": name});
            let blob = |content: &str| {
                let digest = Digest::of(content.as_bytes());
                fs::write(files.blob(digest), content).unwrap();
                digest
            };
            let (config, layer_blob) = (blob(&config.to_string()), blob(name));
            let descriptor = |digest: Digest| {
                let media_type = "application/x";
                serde_json::json!({"mediaType": media_type, "digest": digest, "size": 1})
            };
            let manifest = serde_json::json!({"schemaVersion": 2, "config": descriptor(config),
                "layers": [descriptor(layer_blob)]});
            let manifest = blob(&manifest.to_string());
            fs::create_dir(files.tree(number as u64)).unwrap();
            trees.insert(layer.to_string(), serde_json::json!({"number": number, "bytes": 1}));
            let name: Reference = name.parse().unwrap();
            let used = Timestamp::now() - jiff::SignedDuration::from_hours(24 * days);
            records.insert(
                config.to_string(),
                serde_json::json!({"platform": {"os": "linux", "architecture": "amd64"},
                    "diff_ids": [layer], "blobs": [config, layer_blob, manifest],
                    "manifest": manifest, "repo_tags": [name], "used": used,
                    "repo_digests": [name.at(manifest)]}),
            );
        }
        let state = serde_json::json!({"version": 1, "next_tree": images.len(), "trees": trees,
            "images": records});
        fs::write(directory.join("state.json"), state.to_string()).unwrap();
        drop(files);
        Store::with_rules(directory, Limits::default(), retention).unwrap()
    }

    fn names(store: &Store) -> Vec<String> {
        let tags = store.list().into_iter().flat_map(|image| image.repo_tags);
        let mut names: Vec<_> = tags.map(|tag| tag.familiar_name()).collect();
        names.sort();
        names
    }

    const WEEK: Option<Duration> = Some(Duration::from_secs(7 * 86_400));

    #[tokio::test]
    async fn old_images_are_collected_unless_held_or_pinned() {
        let directory = tempfile::tempdir().unwrap();
        let images = [("old", 9), ("held", 9), ("mine", 9), ("new", 2)];
        let retention = Retention { unused: WEEK, free_percent: 0 };
        let store = store(directory.path(), &images, retention);
        let id = |name: &str| store.find(name).unwrap().id;
        let hold = store.hold(id("held"), "task web.1").unwrap();
        store.pin(id("mine")).await.unwrap();
        assert_eq!(store.collect().await.unwrap().images, 1);
        assert_eq!(names(&store), ["held", "mine", "new"]);
        // Releasing the image `held` updates its last-use time, so the next collection must still
        // keep it.
        drop(hold);
        assert_eq!(store.collect().await.unwrap(), Collected::default());
    }

    #[tokio::test]
    async fn low_space_removes_compressed_layers_before_images() {
        let directory = tempfile::tempdir().unwrap();
        let images = [("b", 2), ("a", 1), ("c", 3)];
        let retention = Retention { unused: WEEK, free_percent: 0 };
        let store = store(directory.path(), &images, retention);
        let blobs = || fs::read_dir(directory.path().join("blobs")).unwrap().count();
        let collect = |short: u32| {
            let checks = Cell::new(0);
            let is_low_on_space = || Ok(checks.replace(checks.get() + 1) < short);
            store.0.collect(is_low_on_space).unwrap()
        };
        assert_eq!(blobs(), 9);
        assert_eq!(collect(2), Collected { images: 0, compressed: 2 });
        assert!(
            blobs() == 7 && directory.path().join("blobs").join(Digest::of(b"a").hex()).exists()
        );
        // Report low space five times. The collector checks once for each of the three compressed
        // layers, although two of them are already gone. Each of the last two checks must remove an
        // image.
        assert_eq!(collect(5), Collected { images: 2, compressed: 1 });
        assert_eq!(names(&store), ["a"]);
    }

    #[tokio::test]
    async fn only_force_removes_a_reserved_image() {
        let directory = tempfile::tempdir().unwrap();
        let store = store(directory.path(), &[("a", 9), ("b", 9)], Retention::default());
        let ids = ["a", "b"].map(|name| store.find(name).unwrap().id);
        store.reserve(ids.map(|id| (id, "service web".to_owned())).into());

        assert_eq!(store.0.collect(|| Ok(true)).unwrap(), Collected::default());
        assert_eq!(store.uses().len(), 2, "a prune skips what is in use");
        for name in ["a".to_owned(), ids[0].hex()] {
            let error = store.remove(&name, false).await.unwrap_err().to_string();
            assert!(error.ends_with("used by service web"), "{error}");
        }

        store.remove("a", true).await.unwrap();
        assert_eq!(names(&store), ["b"]);

        store.reserve([].into());
        assert_eq!(store.collect().await.unwrap().images, 1);
    }
}
