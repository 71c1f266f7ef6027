//! Makes an image of one new layer, alone or on top of another image.

use std::io::Read;

use serde_json::{Value, json};

use super::{
    Action, LoadError, Saved, Store,
    spool::{ArchivedImage, LAYER_TYPE, Spool, invalid_archive},
};
use crate::{Image, Reference, registry::Blob};

impl Store {
    /// Adds an image with the layers of `base`, and above them `layer`, a tar archive that may be
    /// compressed. `config` is its configuration without `rootfs`.
    ///
    /// # Errors
    /// A [`LoadError`] that can be shown to the user.
    pub async fn derive(
        &self,
        base: Option<Saved>,
        mut config: serde_json::Map<String, Value>,
        layer: impl Read + Send + 'static,
        name: Option<Reference>,
    ) -> Result<Image, LoadError> {
        let inner = self.0.clone();
        let spooled = tokio::task::spawn_blocking(move || Spool::of_layer(&inner, layer));
        let (spool, top) = spooled.await.map_err(invalid_archive)??;
        let (mut layers, mut diff_ids) = (Vec::new(), Vec::new());
        for (hold, content, _) in base.iter().flat_map(|base| &base.images) {
            layers.extend(content.layers.iter().map(|layer| (in_oci_terms(layer), String::new())));
            diff_ids.extend(hold.image().into_iter().flat_map(|it| it.config.diff_ids.clone()));
        }
        diff_ids.push(top.0.digest);
        layers.push(top);
        config.insert("rootfs".to_owned(), json!({"type": "layers", "diff_ids": diff_ids}));
        let config = Value::from(config).to_string().into();
        let new = ArchivedImage::assemble(config, layers, Vec::from_iter(name))?;
        let (image, names) = self.import_image(&spool, new, None).await?;
        names.iter().for_each(|name| self.0.emit(Action::Tag, image.id, Some(name)));
        Ok(image)
    }
}

/// Some registries refuse Docker's media types in an OCI manifest.
fn in_oci_terms(layer: &Blob) -> Blob {
    let compression =
        ["+gzip", "+zstd"].into_iter().find(|it| layer.media_type.ends_with(&it[1..]));
    Blob { media_type: format!("{LAYER_TYPE}{}", compression.unwrap_or_default()), ..layer.clone() }
}
