//! Image archives, for `docker save` and `docker load`.
//!
//! Archives are written in the OCI layout plus Docker's `manifest.json`, with every blob exactly as
//! the registry served it. Loading accepts both formats, including archives of older Docker
//! releases, whose layers are uncompressed.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    sync::Arc,
};

use serde_json::json;
use tar::{Builder, Header};
use tokio::sync::mpsc;

use super::{
    Action, Inner, LayerError, Store, StoreError,
    add::{NewImage, top_layer_key},
    content::{Content, ContentError, Source},
    files::io_context,
    holds::Claim,
    layer::Job,
    spool::{ArchivedImage, INDEX, LoadError, MANIFEST, Spool, blob_path, invalid_archive},
};
use crate::{Digest, Hold, Image, Reference, registry::Blob, unpack::UnpackError};

const LAYOUT: &str = "oci-layout";
pub(super) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// Images that [`Store::save`] has prepared for writing to an archive.
#[derive(Debug)]
pub struct Saved {
    store: Arc<Inner>,
    pub(super) images: Vec<(Hold, Content, Vec<Reference>)>,
    /// Keeps the compressed layers from being collected, even when disk space is low.
    _claim: Arc<Claim>,
}

impl Store {
    /// Prepares images for writing to an archive. An image that is given by id is saved without a
    /// name. A name without a tag stands for all tags of its repository.
    ///
    /// # Errors
    /// A [`ContentError`] that can be shown to the user.
    pub async fn save(&self, names: &[String], source: Source<'_>) -> Result<Saved, ContentError> {
        let mut images: Vec<(Hold, Content, Vec<Reference>)> = Vec::new();
        let claim = Claim::new(self.0.clone());
        claim.commit();

        let names: Vec<String> = names.iter().flat_map(|name| self.expand_tags(name)).collect();
        for name in &names {
            let missing = || ContentError::NotFound(format!("No such image: {name}"));
            let image = self.find(name).ok_or_else(missing)?;
            let tag = name.parse::<Reference>().ok().and_then(|name| name.tagged());
            let tag = tag.filter(|tag| image.repo_tags.contains(tag));
            if let Some((_, _, tags)) = images.iter_mut().find(|(hold, ..)| hold.key.0 == image.id)
            {
                let new_tag = tag.filter(|tag| !tags.contains(tag));
                tags.extend(new_tag);
                continue;
            }
            let hold = self.hold(image.id, "a save").map_err(|_| missing())?;
            let content = self.blocking(move |inner| inner.content(image.id)).await?;
            for layer in &content.layers {
                claim.add(layer.digest);
                self.ensure_layer_blob(&hold, layer, source).await?;
            }
            images.push((hold, content, tag.into_iter().collect()));
        }
        Ok(Saved { store: self.0.clone(), images, _claim: claim })
    }

    /// All tags of the repository `name`, or else `name` itself.
    fn expand_tags(&self, name: &str) -> Vec<String> {
        // A tag and a digest both have a colon. One before a slash introduces a port.
        let is_repository = name.rsplit('/').next().is_some_and(|last| !last.contains(':'));

        let mut tags = Vec::new();
        if is_repository && let Ok(wanted) = name.parse::<Reference>() {
            let repository = wanted.familiar_name();
            let all = self.list().into_iter().flat_map(|image| image.repo_tags);
            tags.extend(all.filter(|tag| tag.familiar_name() == repository).map(|tag| tag.full()));
        }

        if tags.is_empty() { vec![name.to_owned()] } else { tags }
    }

    /// Loads all images of an archive, which may be compressed. The archive is read on a blocking
    /// thread.
    ///
    /// # Errors
    /// A [`LoadError`] that can be shown to the user. Images that were loaded before the failure
    /// stay in the store.
    pub async fn load(
        &self,
        archive: impl Read + Send + 'static,
    ) -> Result<Vec<(Image, Vec<Reference>)>, LoadError> {
        let (spool, found) = self.spool(archive).await?;
        let mut loaded = Vec::new();
        for found in found {
            let (image, names) = self.import_image(&spool, found, None).await?;
            self.0.emit(Action::Load, image.id, None);
            loaded.push((image, names));
        }
        Ok(loaded)
    }

    /// Loads from another node's archive only the image whose id is the digest in `name`. The names
    /// in the archive are ignored, and the image is removed again when it is long unused.
    ///
    /// # Errors
    /// A [`LoadError`] that can be shown to the user.
    pub async fn receive(
        &self,
        name: &Reference,
        archive: impl Read + Send + 'static,
    ) -> Result<Image, LoadError> {
        let (spool, found) = self.spool(archive).await?;
        let mut found = found.into_iter().map(|it| (Digest::of(it.config.json.as_bytes()), it));
        let wanted = found.find(|(id, _)| name.digest() == Some(*id));
        let (id, wanted) = wanted.ok_or_else(|| invalid_archive(format!("it lacks {name}")))?;
        let wanted = ArchivedImage { names: Vec::new(), ..wanted };
        let inner = self.0.clone();
        let checked = move || spool.check_known_layers(&inner, &wanted).map(|()| (spool, wanted));
        let (spool, wanted) =
            tokio::task::spawn_blocking(checked).await.map_err(invalid_archive)??;
        let (image, _) = self.import_image(&spool, wanted, Some(name.at(id))).await?;
        self.0.emit(Action::Pull, id, Some(name));
        Ok(image)
    }

    /// The compressed layers of the images in the repository of `name`. An archive for this store
    /// may leave them out.
    pub async fn layers_like(&self, name: &Reference) -> BTreeSet<Digest> {
        let is_alike = |other: &Reference| other.familiar_name() == name.familiar_name();
        let mut images = self.list();
        images.retain(|it| it.repo_tags.iter().chain(&it.repo_digests).any(is_alike));
        let found = self.blocking(move |inner| {
            let layers = images.iter().flat_map(|it| inner.content(it.id)).flat_map(|it| it.layers);
            Ok(layers.filter(|layer| inner.has_blob(layer)).map(|layer| layer.digest).collect())
        });
        found.await.unwrap_or_default()
    }

    async fn spool(
        &self,
        archive: impl Read + Send + 'static,
    ) -> Result<(Spool, Vec<ArchivedImage>), LoadError> {
        let inner = self.0.clone();
        let read = tokio::task::spawn_blocking(move || {
            let spool = Spool::read(&inner, archive)?;
            let found = spool.images()?;
            Ok((spool, found))
        });
        read.await.map_err(invalid_archive)?
    }

    /// `repo_digest` is given if a task wants the image, and not a user.
    pub(super) async fn import_image(
        &self,
        spool: &Spool,
        found: ArchivedImage,
        repo_digest: Option<Reference>,
    ) -> Result<(Image, Vec<Reference>), LoadError> {
        let claim = Claim::new(self.0.clone());
        let (id, manifest) =
            (Digest::of(found.config.json.as_bytes()), Digest::of(&found.manifest));
        let small = [(id, found.config.json.clone().into_bytes()), (manifest, found.manifest)];
        let mut blobs: Vec<_> = small.iter().map(|(digest, _)| *digest).collect();
        blobs.iter().for_each(|blob| drop(claim.add(*blob)));
        self.blocking(move |inner| {
            small.iter().try_for_each(|(digest, content)| inner.files.write_blob(*digest, content))
        })
        .await?;
        for ((blob, file), diff_id) in found.layers.into_iter().zip(&found.config.diff_ids) {
            blobs.push(blob.digest);
            let failed = |source| LoadError::Layer { layer: blob.digest, source };
            self.layer(&claim, spool, (&blob, &file), *diff_id).await.map_err(failed)?;
        }
        claim.add(top_layer_key(id));
        let names = found.names.clone();
        let new = NewImage {
            id,
            manifest,
            config: found.config,
            blobs: blobs.into_iter().collect(),
            is_pinned: repo_digest.is_none(),
            repo_digest,
            tags: found.names,
        };
        let image = self.blocking(move |inner| inner.add(new)).await?;
        claim.commit();
        let lost = || StoreError::Lost { id, what: "a layer" };
        Ok((image.ok_or_else(lost)?, names))
    }

    /// Unpacks a layer of the archive, unless the store already has it.
    async fn layer(
        &self,
        claim: &Arc<Claim>,
        spool: &Spool,
        (blob, file): (&Blob, &str),
        diff_id: Digest,
    ) -> Result<(), LayerError> {
        claim.add(blob.digest);
        let lock = claim.add(diff_id).lock(|_| {}).await;
        let store = &self.0;
        let (is_unpacked, target) = (store.has_tree(diff_id), store.files.blob(blob.digest));
        if is_unpacked && target.exists() {
            return Ok(());
        }
        // Several images in the archive may share this layer, so its file may have been moved into
        // the store already.
        let from = spool.files.get(file).filter(|file| file.exists()).cloned();
        let from = from.ok_or(LayerError::Blob)?;
        if is_unpacked {
            let file = from.clone();
            let digest = tokio::task::spawn_blocking(move || Digest::of_file(&file)).await;
            let digest = digest.map_err(io::Error::other).flatten();
            let matches = digest.map_err(UnpackError::Io)? == blob.digest;
            let moved = if matches { fs::rename(&from, &target) } else { Ok(()) };
            return moved.map_err(|error| io_context("create", &target)(error).into());
        }
        let part = store.files.part(diff_id);
        fs::rename(&from, &part).map_err(io_context("create", &part))?;
        // The unpack job normally receives downloaded chunks on this channel. Here the whole blob
        // is on disk already, so the channel is closed from the start.
        let (_, chunks) = mpsc::channel(1);
        let (claim, blob) = (claim.clone(), blob.clone());
        let job = Job { claim, on_disk: blob.size, blob, diff_id, chunks, _lock: lock };
        let result = tokio::task::spawn_blocking(move || job.run()).await;
        match result.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic())) {
            Err(LayerError::Part) => Err(LayerError::Blob),
            result => result,
        }
    }
}

impl Saved {
    /// Writes the archive. Blocks on I/O.
    ///
    /// # Errors
    /// Any error from reading the blobs or writing to `to`.
    pub fn write(&self, to: impl Write) -> io::Result<()> {
        self.write_without(BTreeSet::new(), to)
    }

    /// As [`Self::write`], but leaves out the blobs that count as `written` already.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn write_without(&self, mut written: BTreeSet<Digest>, to: impl Write) -> io::Result<()> {
        let mut archive = Builder::new(to);
        let (mut index, mut docker) = (Vec::new(), Vec::new());
        for (_, content, tags) in &self.images {
            let manifest = Blob {
                digest: content.digest,
                size: content.manifest.len() as u64,
                media_type: content.media_type.clone(),
            };
            for blob in content.layers.iter().chain([&content.config, &manifest]) {
                if written.insert(blob.digest) {
                    let file = File::open(self.store.files.blob(blob.digest))?;
                    append(&mut archive, &blob_path(blob.digest), blob.size, file)?;
                }
            }
            let named = |name: Option<&Reference>| {
                let mut entry = json!({"mediaType": manifest.media_type, "size": manifest.size,
                    "digest": manifest.digest});
                if let Some(name) = name {
                    entry["annotations"] = json!({"io.containerd.image.name": name.full(),
                        "org.opencontainers.image.ref.name": name.tag()});
                }
                entry
            };
            match &tags[..] {
                [] => index.push(named(None)),
                tags => index.extend(tags.iter().map(|tag| named(Some(tag)))),
            }
            docker.push(json!({"Config": blob_path(content.config.digest),
                "RepoTags": (!tags.is_empty()).then_some(tags),
                "Layers": content.layers.iter().map(|l| blob_path(l.digest)).collect::<Vec<_>>()}));
        }
        let index = json!({"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": index});
        let layout = json!({"imageLayoutVersion": "1.0.0"});
        for (name, json) in [(INDEX, index), (MANIFEST, docker.into()), (LAYOUT, layout)] {
            let json = json.to_string();
            append(&mut archive, name, json.len() as u64, json.as_bytes())?;
        }
        archive.into_inner()?.flush()?;
        for (hold, ..) in &self.images {
            self.store.emit(Action::Save, hold.key.0, None);
        }
        Ok(())
    }
}

/// Appends a file with fixed metadata, so that the same images always give the same archive.
fn append(
    archive: &mut Builder<impl Write>,
    name: &str,
    size: u64,
    content: impl Read,
) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_size(size);
    header.set_mode(0o644);
    archive.append_data(&mut header, name, content.take(size))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The archive of an image named `nginx`, whose layer is said to be an empty tar archive.
    fn archive(author: &str, layer: &[u8]) -> (Reference, io::Cursor<Vec<u8>>) {
        let config = json!({"architecture": "amd64", "os": "linux", "author": author,
            "rootfs": {"type": "layers", "diff_ids": [Digest::of(&[0; 1024])]}});
        let manifest = json!([{"Config": "config", "RepoTags": ["nginx"], "Layers": ["layer"]}]);
        let [config, manifest] = [config, manifest].map(|json| json.to_string().into_bytes());
        let mut archive = Builder::new(Vec::new());
        for (name, bytes) in [("layer", layer), ("config", &config), (MANIFEST, &manifest)] {
            append(&mut archive, name, bytes.len() as u64, bytes).unwrap();
        }
        let name = format!("own@{}", Digest::of(&config)).parse().unwrap();
        (name, io::Cursor::new(archive.into_inner().unwrap()))
    }

    #[tokio::test]
    async fn a_peer_can_bring_no_other_image_name_or_blob() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path()).unwrap();
        let ((first, honest), (second, forged)) = (archive("a", &[0; 1024]), archive("b", b"junk"));
        assert!(matches!(store.receive(&second, honest.clone()).await, Err(LoadError::Archive(_))));
        assert_eq!(store.receive(&first, honest).await.unwrap().repo_tags, []);
        assert!(matches!(store.receive(&second, forged).await, Err(LoadError::Layer { .. })));
        assert_eq!(store.list().len(), 1);
    }
}
