//! Pulls an image from a registry into the store.

use std::{collections::BTreeSet, fs, io, panic::resume_unwind, sync::Arc};

use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use thiserror::Error;
use tokio::{
    sync::{OwnedMutexGuard, mpsc, watch},
    task::spawn_blocking,
};

use super::{
    Action, Store, StoreError,
    add::{NewImage, top_layer_key},
    holds::{Claim, Slot},
    layer::{Job, LayerError},
};
use crate::{
    Config, Credentials, Digest, Image, LayerProgress, LayerState, Platform, Progress, Reference,
    Registry, RegistryError,
    registry::{Blob, Manifest, Repository, choose},
    unpack::UnpackError,
};

/// How many layers one pull downloads and unpacks at a time. Unpacking a layer keeps a core busy.
const CONCURRENT_LAYERS: usize = 2;
/// How many downloaded chunks may wait to be unpacked.
const CHUNKS_MAX: usize = 16;
/// The size limit for a compressed layer. No registry accepts a larger one.
const LAYER_BYTES_MAX: u64 = 100 << 30;

/// Why an image cannot be pulled. The messages are written for users.
#[derive(Debug, Error)]
pub enum PullError {
    /// The registry returned an error or could not be reached.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// One of the image's layers cannot be used.
    #[error("layer {} of {name} cannot be used: {source}", .layer.short())]
    Layer {
        /// The image.
        name: String,
        /// The digest of the layer as it is downloaded.
        layer: Digest,
        /// What is wrong with the layer.
        source: LayerError,
    },
    /// The image's parts are inconsistent.
    #[error("{name} cannot be used: {reason}: build and push it again")]
    Image {
        /// The image.
        name: String,
        /// What is wrong with the image.
        reason: &'static str,
    },
    /// The node's store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl PullError {
    /// Whether the pull failed because the disk is full.
    fn is_full(&self) -> bool {
        let full = |error: &StoreError| match error {
            StoreError::Io { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            _ => false,
        };
        match self {
            Self::Layer { source: LayerError::Unpack(UnpackError::Full(_)), .. } => true,
            Self::Layer { source: LayerError::Store(error), .. } | Self::Store(error) => {
                full(error)
            }
            _ => false,
        }
    }
}

impl Store {
    /// Pulls an image unless it is already present, and gives it the name in `reference`.
    /// `progress` reports the state of its layers. Concurrent pulls of the same image or layer
    /// share the work.
    ///
    /// If the registry fails, the finished layers are kept for the next pull, at most for a day.
    /// After any other failure, or if the future is dropped, nothing is left behind. If the process
    /// is killed, the next pull of the image resumes where this one stopped.
    ///
    /// # Errors
    /// A [`PullError`] that can be shown to the user.
    pub async fn pull(
        &self,
        registry: &Registry,
        reference: &Reference,
        credentials: &Credentials,
        platform: &Platform,
        progress: &watch::Sender<Progress>,
    ) -> Result<Image, PullError> {
        let repository = registry.repository(reference, credentials).with_progress(progress);
        let digest = match reference.digest() {
            Some(digest) => digest,
            None => repository.digest_of_tag().await?,
        };
        let claim = Claim::new(self.0.clone());
        let slot = claim.add(digest);
        let repository = repository.with_progress(&slot.progress);
        let pull = Pull { store: self, claim, slot, repository, reference, platform, progress };
        let present = pull.present(digest).await?;
        // A pull by digest of an image that the store already has does not contact the registry,
        // and emits no event.
        let emits_event = present.is_none() || reference.digest().is_none();
        let image = match present {
            Some(image) => image,
            None => pull.pull_under_lock(digest).await?,
        };
        if emits_event {
            self.0.emit(Action::Pull, image.id, Some(reference));
        }
        Ok(image)
    }
}

struct Pull<'a> {
    store: &'a Store,
    claim: Arc<Claim>,
    /// Coordinates concurrent pulls of the same image.
    slot: Arc<Slot>,
    repository: Repository<'a>,
    reference: &'a Reference,
    platform: &'a Platform,
    progress: &'a watch::Sender<Progress>,
}

impl Pull<'_> {
    /// Returns the image if it is already present, after adding the requested tag.
    async fn present(&self, digest: Digest) -> Result<Option<Image>, PullError> {
        let name = self.reference.at(digest);
        let snapshot = self.store.0.snapshot();
        let Some(id) = snapshot.state.built_for(&name, self.platform) else { return Ok(None) };
        let image = self.store.0.image(&snapshot, id);
        let Some(tag) = self.reference.tagged().filter(|_| self.reference.digest().is_none())
        else {
            return Ok(image);
        };
        if image.as_ref().is_some_and(|image| image.repo_tags.contains(&tag)) {
            return Ok(image);
        }
        // If the image has just been removed, tagging fails and the image is pulled again.
        let name = tag.clone();
        let tagged = self.store.blocking(move |inner| inner.tag(id, &name)).await;
        Ok(tagged.ok().and_then(|()| self.store.get(&tag)))
    }

    /// Pulls the image, after waiting for any concurrent pull of it.
    async fn pull_under_lock(&self, digest: Digest) -> Result<Image, PullError> {
        let report = |other: &Progress| drop(self.progress.send_replace(other.clone()));
        let _lock = self.slot.lock(report).await;
        // If we waited for a concurrent pull, the image is now in the store, unless that pull
        // failed or was for another platform.
        if let Some(image) = self.present(digest).await? {
            return Ok(image);
        }
        let mut result = self.run(digest).await;
        for all in [false, true] {
            if result.as_ref().is_err_and(PullError::is_full) && self.store.free_space(all).await? {
                result = self.run(digest).await;
            }
        }
        result
    }

    async fn run(&self, digest: Digest) -> Result<Image, PullError> {
        let mut blobs = BTreeSet::from([digest]);
        let mut found = self.repository.manifest(Some(digest)).await?;
        self.write(found.digest, found.json.clone()).await?;
        if let Manifest::List(variants) = &found.manifest {
            let chosen = choose(variants, self.platform);
            let chosen = chosen.map_err(|offered| self.other_platform(offered))?;
            found = self.repository.manifest(Some(chosen)).await?;
            self.write(found.digest, found.json.clone()).await?;
            blobs.insert(found.digest);
        }
        let Manifest::Image { config: id, layers } = found.manifest else {
            return Err(self.unusable("it is a list of lists of images"));
        };
        let config = self.repository.config(&id).await?;
        if self.platform.fit(&config.platform).is_none() {
            return Err(self.other_platform(vec![config.platform]).into());
        }
        if config.diff_ids.len() != layers.len() {
            return Err(self.unusable("its configuration and its manifest differ in their layers"));
        }
        if layers.iter().any(|layer| layer.size > LAYER_BYTES_MAX) {
            return Err(self.unusable("it has a layer of more than 100 GiB"));
        }
        self.write(id.digest, config.json.clone().into()).await?;
        blobs.extend([id.digest]);
        blobs.extend(layers.iter().map(|layer| layer.digest));

        let waiting =
            |layer: &Blob| LayerProgress { digest: layer.digest, state: LayerState::Waiting };
        let initial = Progress { layers: layers.iter().map(waiting).collect(), retry: None };
        self.progress.send_replace(initial.clone());
        self.slot.progress.send_replace(initial);
        let numbered = layers.iter().zip(&config.diff_ids).enumerate().map(Ok);
        let fetched = stream::iter(numbered).try_for_each_concurrent(
            CONCURRENT_LAYERS,
            |(index, (blob, diff_id))| async move {
                let (name, layer) = (self.reference.to_string(), blob.digest);
                self.layer(index, blob, *diff_id).await.map_err(|error| match error {
                    Failure::Registry(error) => PullError::Registry(error),
                    Failure::Layer(source) => PullError::Layer { name, layer, source },
                })
            },
        );
        let fetched = fetched.await;
        if let Err(PullError::Registry(_)) = &fetched {
            let compressed = layers.iter().map(|layer| layer.digest);
            self.store.0.holds.lock().retain(compressed.chain(config.diff_ids.iter().copied()));
        }
        fetched?;
        self.finish(id.digest, (digest, found.digest), config, blobs).await
    }

    /// Makes sure that the layer gets unpacked, by this pull or a concurrent one.
    async fn layer(&self, index: usize, blob: &Blob, diff_id: Digest) -> Result<(), Failure> {
        let store = &self.claim.store;
        // Claim the compressed blob before the early return below, so that the blob is also
        // protected from removal if the layer is already unpacked.
        self.claim.add(blob.digest);
        let slot = self.claim.add(diff_id);
        if store.has_tree(diff_id) {
            self.report(index, LayerState::Exists);
            return Ok(());
        }
        loop {
            let mirror = |other: &Progress| {
                if let Some(layer) = other.layers.first() {
                    self.report(index, layer.state);
                }
            };
            let lock = slot.lock(mirror).await;
            if store.has_tree(diff_id) {
                self.report(index, LayerState::Complete);
                return Ok(());
            }
            let report = |state| {
                let layers = vec![LayerProgress { digest: blob.digest, state }];
                slot.progress.send_replace(Progress::from(layers));
                self.report(index, state);
            };
            match self.fetch(blob, diff_id, lock, report).await {
                // A resumed download had the wrong digest, so download the whole layer again. The
                // partial file has been removed, so this happens only once.
                Err(Failure::Layer(LayerError::Part)) => {}
                fetched => return fetched,
            }
        }
    }

    async fn fetch(
        &self,
        blob: &Blob,
        diff_id: Digest,
        lock: OwnedMutexGuard<()>,
        report: impl Fn(LayerState),
    ) -> Result<(), Failure> {
        let part = self.claim.store.files.part(diff_id);
        let on_disk = fs::metadata(part).map_or(0, |part| part.len());
        // Resume from the partial download, unless it is longer than the blob. Such a file came
        // from a differently compressed copy of the layer, so start again.
        let on_disk = if on_disk > blob.size { 0 } else { on_disk };
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        let (claim, blob) = (self.claim.clone(), blob.clone());
        let mut download = self.repository.download(&blob, on_disk);
        let job = Job { claim, blob: blob.clone(), diff_id, on_disk, chunks, _lock: lock };
        let job = spawn_blocking(move || job.run());
        let (mut done, total) = (on_disk, blob.size);
        let downloaded = loop {
            report(LayerState::Downloading { done, total });
            match download.next().await {
                Ok(Some(chunk)) => {
                    done += chunk.len() as u64;
                    if sender.send(chunk).await.is_err() {
                        // The unpacking job ended early. Awaiting it below yields its error.
                        break Ok(());
                    }
                }
                end => break end.map(drop),
            }
        };
        drop(sender);
        report(LayerState::Extracting);
        let unpacked = job.await.unwrap_or_else(|panic| resume_unwind(panic.into_panic()));
        downloaded?;
        unpacked?;
        report(LayerState::Complete);
        Ok(())
    }

    fn report(&self, index: usize, state: LayerState) {
        for progress in [self.progress, &self.slot.progress] {
            progress.send_modify(|progress| {
                if let Some(layer) = progress.layers.get_mut(index) {
                    layer.state = state;
                }
            });
        }
    }

    async fn write(&self, digest: Digest, content: Bytes) -> Result<(), StoreError> {
        self.claim.add(digest);
        self.store.blocking(move |inner| inner.files.write_blob(digest, &content)).await
    }

    /// Records the image in the store, now that all its layers and blobs are on disk.
    async fn finish(
        &self,
        id: Digest,
        (digest, manifest): (Digest, Digest),
        config: Config,
        blobs: BTreeSet<Digest>,
    ) -> Result<Image, PullError> {
        self.claim.add(top_layer_key(id));
        let tag = self.reference.tagged().filter(|_| self.reference.digest().is_none());
        let new = NewImage {
            id,
            manifest,
            config,
            blobs,
            repo_digest: Some(self.reference.at(digest)),
            tags: tag.into_iter().collect(),
            is_pinned: false,
        };
        let image = self.store.blocking(move |inner| inner.add(new)).await?;
        self.claim.commit();
        image.ok_or_else(|| self.unusable("one of its layers is missing"))
    }

    fn unusable(&self, reason: &'static str) -> PullError {
        PullError::Image { name: self.reference.to_string(), reason }
    }

    fn other_platform(&self, offered: Vec<Platform>) -> RegistryError {
        let (name, wanted) = (self.reference.to_string(), self.platform.clone());
        RegistryError::Platform { name, wanted, offered }
    }
}

/// Why a layer could not be pulled.
enum Failure {
    Registry(RegistryError),
    Layer(LayerError),
}

impl From<RegistryError> for Failure {
    fn from(error: RegistryError) -> Self {
        Self::Registry(error)
    }
}

impl From<LayerError> for Failure {
    fn from(error: LayerError) -> Self {
        Self::Layer(error)
    }
}
