//! Offers an image blob by blob, as an OCI layout does.

use std::fs::File;

use serde_json::json;

use super::{
    Store, StoreError,
    archive::INDEX_TYPE,
    content::{ContentError, Source},
    files::io_context,
};
use crate::{Digest, Image};

impl Store {
    /// An index that lists only this image. Unlike its manifest, that names its platform.
    ///
    /// # Errors
    /// If the image's manifest cannot be read.
    pub async fn index_of(&self, image: &Image) -> Result<Vec<u8>, StoreError> {
        let id = image.id;
        let content = self.blocking(move |inner| inner.content(id)).await?;

        let entry = json!({"mediaType": content.media_type, "digest": content.digest,
            "size": content.manifest.len(), "platform": image.config.platform});
        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": [entry]});
        Ok(index.to_string().into_bytes())
    }

    /// Opens the manifest, the configuration or a compressed layer of the image `id`.
    ///
    /// # Errors
    /// A [`ContentError`] that can be shown to the user.
    pub async fn open_blob(
        &self,
        id: Digest,
        blob: Digest,
        source: Source<'_>,
    ) -> Result<File, ContentError> {
        let missing = || ContentError::NotFound(format!("image {id} has no blob {blob}"));
        let hold = self.hold(id, "a build").map_err(|_| missing())?;
        let content = self.blocking(move |inner| inner.content(id)).await?;

        let layer = content.layers.iter().find(|layer| layer.digest == blob);
        if let Some(layer) = layer {
            self.ensure_layer_blob(&hold, layer, source).await?;
        } else if blob != id && blob != content.digest {
            return Err(missing());
        }

        let path = self.0.files.blob(blob);
        Ok(self.blocking(move |_| File::open(&path).map_err(io_context("read", &path))).await?)
    }
}
