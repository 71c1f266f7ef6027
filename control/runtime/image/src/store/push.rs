//! Pushes an image from the store to a registry.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::watch;

use super::{
    Action, Store, StoreError,
    content::{ContentError, Source},
    holds::Claim,
};
use crate::{
    Credentials, Digest, LayerProgress, LayerState, Progress, Reference, Registry, registry::Blob,
};

/// How many layers are uploaded at a time.
const CONCURRENT_LAYERS: usize = 3;

/// The result of a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pushed {
    /// The digest of the image's manifest.
    pub digest: Digest,
    /// The size of the manifest, in bytes.
    pub size: usize,
}

impl Store {
    /// Pushes an image to the registry that `reference` names, byte for byte as it was pulled or
    /// loaded. `progress` reports the state of its layers.
    ///
    /// # Errors
    /// A [`ContentError`] that can be shown to the user.
    pub async fn push(
        &self,
        registry: &Registry,
        reference: &Reference,
        credentials: &Credentials,
        progress: &watch::Sender<Progress>,
    ) -> Result<Pushed, ContentError> {
        let name = reference.familiar_name();
        let missing = || {
            let reason = format!("An image does not exist locally with the tag: {name}");
            ContentError::NotFound(reason)
        };
        let image = self.get(reference).ok_or_else(missing)?;
        let hold = self.hold(image.id, &format!("a push of {name}")).map_err(|_| missing())?;
        let content = self.blocking(move |inner| inner.content(image.id)).await?;
        let waiting =
            |layer: &Blob| LayerProgress { digest: layer.digest, state: LayerState::Waiting };
        let layers = content.layers.iter().map(waiting).collect();
        progress.send_replace(Progress { layers, retry: None });
        let report = |index: usize, state| {
            progress.send_modify(|progress| {
                if let Some(layer) = progress.layers.get_mut(index) {
                    layer.state = state;
                }
            });
        };

        let repository = registry.repository_without_mirrors(reference, credentials);
        let repository = repository.with_progress(progress);
        let source = Source { registry, credentials, known_to: Some(reference.registry()) };
        // Each compressed layer is added to this claim before its upload. That protects the layer
        // from garbage collection, even when disk space is low.
        let claim = Claim::new(self.0.clone());
        claim.commit();
        let (repository, hold, claim) = (&repository, &hold, &claim);
        let send = |index: usize, blob: Blob| async move {
            if repository.has_blob(&blob).await? {
                report(index, LayerState::Exists);
                return Ok::<_, ContentError>(());
            }
            if index < usize::MAX {
                claim.add(blob.digest);
                self.ensure_layer_blob(hold, &blob, source).await?;
            }
            let file = self.0.files.blob(blob.digest);
            let sent = |done| report(index, LayerState::Downloading { done, total: blob.size });
            repository.upload(&blob, &file, sent).await?;
            report(index, LayerState::Complete);
            Ok(())
        };
        let layers = content.layers.iter().cloned().enumerate();
        let config = [(usize::MAX, content.config.clone())];
        let uploads = layers.chain(config).map(|(index, blob)| send(index, blob));
        stream::iter(uploads).buffer_unordered(CONCURRENT_LAYERS).try_collect::<()>().await?;
        repository.put_manifest(content.manifest.clone(), content.media_type.clone()).await?;

        self.record_push(image.id, reference, content.digest).await?;
        Ok(Pushed { digest: content.digest, size: content.manifest.len() })
    }

    /// Records that the registry of `reference` now has the image `id` under `digest`.
    ///
    /// # Errors
    /// If the store's state cannot be saved.
    pub async fn record_push(
        &self,
        id: Digest,
        reference: &Reference,
        digest: Digest,
    ) -> Result<(), StoreError> {
        let repo_digest = reference.at(digest);
        self.blocking(move |inner| {
            inner.change(|snapshot| {
                if let Some(record) = snapshot.state.images.get_mut(&id) {
                    record.repo_digests.insert(repo_digest);
                }
                Ok(())
            })
        })
        .await?;
        self.0.emit(Action::Push, id, Some(reference));
        Ok(())
    }
}
