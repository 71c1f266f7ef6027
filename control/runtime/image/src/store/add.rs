//! Records an image in the store, once all its layers and blobs are on disk.

use std::{collections::BTreeSet, fs, sync::Arc};

use jiff::Timestamp;

use super::{
    Inner, StoreError,
    files::io_context,
    state::{Record, Tree},
};
use crate::{
    Config, Digest, Image, Reference,
    unpack::{Layer, build_top_layer},
};

/// An image to add, with its names.
pub(super) struct NewImage {
    pub(super) id: Digest,
    pub(super) manifest: Digest,
    pub(super) config: Config,
    /// The digests of the image's manifests, configuration and compressed layers.
    pub(super) blobs: BTreeSet<Digest>,
    /// The image's reference by digest (`name@sha256:…`). Unlike a tag, it can never refer to
    /// another image.
    pub(super) repo_digest: Option<Reference>,
    pub(super) tags: Vec<Reference>,
    pub(super) is_pinned: bool,
}

/// The store's key for an image's extra top layer. An archive may have files in a directory without
/// an entry for that directory. The extra layer restores the metadata of such directories.
///
/// Whoever adds the image must include this key in its `Claim`, which protects the layer from
/// garbage collection.
pub(super) fn top_layer_key(id: Digest) -> Digest {
    Digest::of(format!("directories of {id}").as_bytes())
}

impl Inner {
    pub(super) fn add(&self, new: NewImage) -> Result<Option<Image>, StoreError> {
        let NewImage { id, manifest, config, blobs, repo_digest, tags, is_pinned } = new;
        let top = self.top(id, &config.diff_ids)?;
        self.change(|snapshot| {
            let record = snapshot.state.images.entry(id).or_insert_with(|| Record {
                platform: config.platform.clone(),
                diff_ids: config.diff_ids.clone(),
                top: None,
                blobs: BTreeSet::new(),
                manifest: None,
                repo_tags: BTreeSet::new(),
                repo_digests: BTreeSet::new(),
                used: Timestamp::now(),
                is_pinned: false,
            });
            record.top = top;
            record.manifest = Some(manifest);
            record.blobs.extend(blobs);
            record.repo_digests.extend(repo_digest);
            record.is_pinned |= is_pinned;
            for tag in &tags {
                snapshot.state.tag(id, tag);
            }
            snapshot.configs.insert(id, Arc::new(config));
            Ok(self.image(snapshot, id))
        })
    }
    /// Builds the image's extra top layer, if it needs one. An archive may have files in a
    /// directory without an entry for that directory. The extra layer gives such directories their
    /// metadata from the lower layers.
    fn top(&self, id: Digest, layers: &[Digest]) -> Result<Option<Digest>, StoreError> {
        let name = top_layer_key(id);
        if self.has_tree(name) {
            return Ok(Some(name));
        }
        let snapshot = self.snapshot();
        let layers = layers.iter().filter_map(|layer| snapshot.state.trees.get(layer));
        let layers =
            layers.map(|tree| Layer { path: self.files.tree(tree.number), implied: &tree.implied });
        let number = self.next_tree();
        let new = self.files.tmp(&format!("{number}.new"));
        fs::create_dir(&new).map_err(io_context("create", &new))?;
        match build_top_layer(&new, &layers.collect::<Vec<_>>()) {
            Ok(true) => {
                self.add_tree(name, Tree { number, bytes: 0, implied: Vec::new() }, &new)?;
                Ok(Some(name))
            }
            result => {
                // If the removal fails, the daemon cleans up at its next start.
                let _ = fs::remove_dir_all(&new);
                result.map_err(io_context("complete", &new)).map(|_| None)
            }
        }
    }
}
