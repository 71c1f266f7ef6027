//! An image's original content: its manifest and blobs, exactly as the registry served them.
//! Running an image needs only the unpacked layers, so compressed layers may have been collected.
//! They are then downloaded again.

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
};

use bytes::Bytes;
use thiserror::Error;

use super::{Inner, Store, StoreError, files::io_context};
use crate::{
    Credentials, Digest, Hold, Reference, Registry, RegistryError,
    digest::Hasher,
    registry::{Blob, Manifest},
    unpack::{SPACE_CHECK_BYTES, UnpackError, has_free_space},
};

/// An image's manifest and the blobs that it lists.
#[derive(Debug, Clone)]
pub(super) struct Content {
    pub(super) digest: Digest,
    pub(super) manifest: Bytes,
    pub(super) media_type: String,
    pub(super) config: Blob,
    pub(super) layers: Vec<Blob>,
}

/// Why an image cannot be saved or pushed.
#[derive(Debug, Error)]
pub enum ContentError {
    /// The image does not exist.
    #[error("{0}")]
    NotFound(String),
    /// Only the unpacked layer is left, and its blob cannot be downloaded again.
    #[error(
        "compressed layer {} of {name} was removed to free disk space, and cannot be \
         downloaded again: {reason}", .layer.short()
    )]
    Dropped {
        /// The image.
        name: String,
        /// The layer.
        layer: Digest,
        /// Why the download failed.
        reason: String,
    },
    /// A request to the target registry failed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// There is no space to download a layer again.
    #[error(transparent)]
    Full(UnpackError),
    /// The node's store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// How to download compressed layers again after garbage collection has removed them.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    /// The registry client.
    pub registry: &'a Registry,
    /// The user's credentials.
    pub credentials: &'a Credentials,
    /// The registry that the credentials are for. Other registries are accessed anonymously.
    pub known_to: Option<&'a str>,
}

impl Inner {
    /// Reads and parses the image's stored manifest.
    pub(super) fn content(&self, id: Digest) -> Result<Content, StoreError> {
        let lost = |what| StoreError::Lost { id, what };
        let manifest = self.snapshot().state.images.get(&id).and_then(|record| record.manifest);
        let digest = manifest.ok_or_else(|| lost("its manifest"))?;
        let path = self.files.blob(digest);
        let json = fs::read(&path).map_err(io_context("read", &path))?;
        let media_type = Manifest::media_type(&json);
        match Manifest::parse(&json) {
            Ok(Manifest::Image { config, layers }) => {
                Ok(Content { digest, manifest: json.into(), media_type, config, layers })
            }
            _ => Err(lost("its manifest")),
        }
    }

    pub(super) fn has_blob(&self, blob: &Blob) -> bool {
        fs::metadata(self.files.blob(blob.digest)).is_ok_and(|metadata| metadata.len() == blob.size)
    }
}

/// An incomplete download, which is deleted on drop.
struct Partial(PathBuf);

impl Drop for Partial {
    fn drop(&mut self) {
        // A complete download has been renamed by now, so this removes only an incomplete one. If
        // the removal fails, the daemon cleans up at its next start.
        let _ = fs::remove_file(&self.0);
    }
}

impl Store {
    /// Makes sure that the store has a layer's compressed blob, downloading it again if needed.
    pub(super) async fn ensure_layer_blob(
        &self,
        image: &Hold,
        layer: &Blob,
        source: Source<'_>,
    ) -> Result<(), ContentError> {
        if self.0.has_blob(layer) {
            return Ok(());
        }
        let names = image.image().map(|image| image.repo_digests).unwrap_or_default();
        let mut reason = "no registry is known to have it".to_owned();
        for name in &names {
            match self.download_again(name, layer, source).await {
                Ok(()) => return Ok(()),
                Err(error) => reason = error.to_string(),
            }
        }
        let name = names.first().map_or(image.key.0.short(), Reference::familiar_name);
        Err(ContentError::Dropped { name, layer: layer.digest, reason })
    }

    async fn download_again(
        &self,
        name: &Reference,
        layer: &Blob,
        source: Source<'_>,
    ) -> Result<(), ContentError> {
        let anonymous = Credentials::Anonymous;
        let is_same_registry = source.known_to == Some(name.registry());
        let credentials = if is_same_registry { source.credentials } else { &anonymous };
        let repository = source.registry.repository(name, credentials);
        let mut download = repository.download(layer, 0);
        let partial = Partial(self.0.files.new_blob());
        let new = &partial.0;
        let mut file = File::create(new).map_err(io_context("create", new))?;
        let (mut hasher, mut unchecked) = (Hasher::default(), SPACE_CHECK_BYTES);
        let receive = async {
            while let Some(chunk) = download.next().await? {
                unchecked += chunk.len() as u64;
                if unchecked >= SPACE_CHECK_BYTES {
                    unchecked = 0;
                    if !has_free_space(&file).map_err(io_context("read", new))? {
                        let full = UnpackError::Full(self.0.files.root().to_owned());
                        return Err(ContentError::Full(full));
                    }
                }
                hasher.update(&chunk);
                file.write_all(&chunk).map_err(io_context("write", new))?;
            }
            Ok::<_, ContentError>(())
        };
        match receive.await {
            Ok(()) if hasher.finish() == layer.digest => {
                let blob = self.0.files.blob(layer.digest);
                fs::rename(new, &blob).map_err(|error| io_context("create", &blob)(error).into())
            }
            Ok(()) => {
                let host = name.registry().to_owned();
                Err(RegistryError::Digest { host, wanted: layer.digest }.into())
            }
            Err(error) => Err(error),
        }
    }
}
