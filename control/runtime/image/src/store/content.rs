//! An image as its registry has it: the manifest and all that it names, byte by byte. The unpacked
//! layers do without, so some of it may have been dropped; then a registry is asked once more.

use std::{
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
};

use bytes::Bytes;
use thiserror::Error;

use super::{Inner, Store, StoreError, files::doing};
use crate::{
    Credentials, Digest, Hold, Reference, Registry, RegistryError,
    digest::Hasher,
    registry::{Blob, Manifest},
    unpack::{CHECK_EVERY, UnpackError, has_room},
};

/// What an image consists of.
#[derive(Debug, Clone)]
pub(super) struct Content {
    pub(super) digest: Digest,
    pub(super) manifest: Bytes,
    pub(super) media_type: String,
    pub(super) config: Blob,
    pub(super) layers: Vec<Blob>,
}

/// Why an image cannot leave this node.
#[derive(Debug, Error)]
pub enum ContentError {
    /// There is none.
    #[error("{0}")]
    NotFound(String),
    /// A layer is here unpacked alone.
    #[error(
        "layer {} of {name} was dropped as it was downloaded, for want of space, and cannot be had \
         again: {reason}", .layer.short()
    )]
    Dropped {
        /// The image.
        name: String,
        /// The layer.
        layer: Digest,
        /// What was tried.
        reason: String,
    },
    /// The registry that it should go to.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// There is no space for what has to be fetched again.
    #[error(transparent)]
    Full(UnpackError),
    /// The disk.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Where to ask for what was dropped.
#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    /// All registries.
    pub registry: &'a Registry,
    /// Who asks,
    pub credentials: &'a Credentials,
    /// and which registry knows him.
    pub known_to: Option<&'a str>,
}

impl Inner {
    /// What the image consists of, as far as its manifest says.
    pub(super) fn content(&self, id: Digest) -> Result<Content, StoreError> {
        let lost = |what| StoreError::Lost { id, what };
        let manifest = self.now().state.images.get(&id).and_then(|record| record.manifest);
        let digest = manifest.ok_or_else(|| lost("its manifest"))?;
        let path = self.files.blob(digest);
        let json = fs::read(&path).map_err(doing("read", &path))?;
        let media_type = Manifest::media_type(&json);
        match Manifest::parse(&json) {
            Ok(Manifest::Image { config, layers }) => {
                Ok(Content { digest, manifest: json.into(), media_type, config, layers })
            }
            _ => Err(lost("its manifest")),
        }
    }

    fn has_blob(&self, blob: &Blob) -> bool {
        fs::metadata(self.files.blob(blob.digest)).is_ok_and(|about| about.len() == blob.size)
    }
}

/// A file that is not whole: it goes when nobody waits for it any more.
struct Partial(PathBuf);

impl Drop for Partial {
    fn drop(&mut self) {
        // Once it is whole it has another name. What cannot be removed now is at the next start.
        let _ = fs::remove_file(&self.0);
    }
}

impl Store {
    /// Has a layer here as it was downloaded, again if need be.
    pub(super) async fn whole_layer(
        &self,
        image: &Hold,
        layer: &Blob,
        source: Source<'_>,
    ) -> Result<(), ContentError> {
        if self.0.has_blob(layer) {
            return Ok(());
        }
        let known = image.image().map(|image| image.repo_digests).unwrap_or_default();
        let mut reason = "no registry is known to have it".to_owned();
        for name in &known {
            match self.download_again(name, layer, source).await {
                Ok(()) => return Ok(()),
                Err(error) => reason = error.to_string(),
            }
        }
        let name = known.first().map_or(image.key.0.short(), Reference::familiar_name);
        Err(ContentError::Dropped { name, layer: layer.digest, reason })
    }

    async fn download_again(
        &self,
        name: &Reference,
        layer: &Blob,
        source: Source<'_>,
    ) -> Result<(), ContentError> {
        let nobody = Credentials::Anonymous;
        let knows = source.known_to == Some(name.registry());
        let credentials = if knows { source.credentials } else { &nobody };
        let repository = source.registry.repository(name, credentials);
        let mut download = repository.download(layer, 0);
        let partial = Partial(self.0.files.new_blob());
        let new = &partial.0;
        let mut file = File::create(new).map_err(doing("create", new))?;
        let (mut hasher, mut unchecked) = (Hasher::default(), CHECK_EVERY);
        let come = async {
            while let Some(piece) = download.next().await? {
                unchecked += piece.len() as u64;
                if unchecked >= CHECK_EVERY {
                    unchecked = 0;
                    if !has_room(&file).map_err(doing("read", new))? {
                        let full = UnpackError::Full(self.0.files.root().to_owned());
                        return Err(ContentError::Full(full));
                    }
                }
                hasher.update(&piece);
                file.write_all(&piece).map_err(doing("write", new))?;
            }
            Ok::<_, ContentError>(())
        };
        match come.await {
            Ok(()) if hasher.finish() == layer.digest => {
                let blob = self.0.files.blob(layer.digest);
                fs::rename(new, &blob).map_err(|error| doing("create", &blob)(error).into())
            }
            Ok(()) => {
                let host = name.registry().to_owned();
                Err(RegistryError::Digest { host, wanted: layer.digest }.into())
            }
            Err(error) => Err(error),
        }
    }
}
