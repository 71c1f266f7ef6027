//! Extracts an image archive to temporary files, and finds the images in them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
};

use serde::Deserialize;
use serde_json::json;
use tar::{Archive, EntryType};
use thiserror::Error;

use super::{Inner, LayerError, StoreError, files::io_context};
use crate::{
    Config, Digest, Platform, Reference,
    digest::Hasher,
    registry::{Blob, Manifest, choose},
    unpack::{UnpackError, decompress, has_free_space},
};

pub(super) const INDEX: &str = "index.json";
pub(super) const MANIFEST: &str = "manifest.json";
/// The maximum number of entries in an archive. It is far more than one image needs, because an
/// archive may hold many images.
const FILES_MAX: usize = 10_000;
/// The size limit for files other than layers.
const JSON_BYTES_MAX: u64 = 8 << 20;
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
pub(super) const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";

/// Why an archive cannot be loaded.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The archive's content is invalid.
    #[error("invalid archive: {0}")]
    Archive(String),
    /// One of the layers cannot be used.
    #[error("layer {} cannot be used: {source}", .layer.short())]
    Layer {
        /// Its digest in the archive.
        layer: Digest,
        /// What is wrong with the layer.
        source: LayerError,
    },
    /// The node's store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

pub(super) fn invalid_archive(reason: impl ToString) -> LoadError {
    LoadError::Archive(reason.to_string())
}

pub(super) fn blob_path(digest: Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// An image that was found in an archive.
pub(super) struct ArchivedImage {
    pub(super) manifest: Vec<u8>,
    pub(super) config: Config,
    /// Each layer's blob, and its file name in the archive.
    pub(super) layers: Vec<(Blob, String)>,
    pub(super) names: Vec<Reference>,
}

impl ArchivedImage {
    /// Describes an image that has no manifest yet.
    pub(super) fn assemble(
        config: Vec<u8>,
        layers: Vec<(Blob, String)>,
        names: Vec<Reference>,
    ) -> Result<Self, LoadError> {
        let entries = layers.iter().map(|(it, _)| descriptor(&it.media_type, it.digest, it.size));
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST_TYPE,
            "config": descriptor(CONFIG_TYPE, Digest::of(&config), config.len() as u64),
            "layers": Vec::from_iter(entries)});
        let config = parse(config, layers.len())?;
        Ok(Self { manifest: manifest.to_string().into(), config, layers, names })
    }
}

/// The files of an archive, extracted to a temporary directory that is removed on drop.
pub(super) struct Spool {
    directory: PathBuf,
    pub(super) files: BTreeMap<String, PathBuf>,
}

impl Drop for Spool {
    fn drop(&mut self) {
        // If the removal fails, the daemon cleans up at its next start.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Spool {
    fn new(store: &Inner) -> Result<Self, LoadError> {
        let directory = store.files.new_blob();
        fs::create_dir(&directory).map_err(io_context("create", &directory))?;
        Ok(Self { directory, files: BTreeMap::new() })
    }

    /// Stores a single layer, without its compression.
    pub(super) fn of_layer(
        store: &Inner,
        layer: impl Read,
    ) -> Result<(Self, (Blob, String)), LoadError> {
        let (mut spool, name) = (Self::new(store)?, "layer");
        let path = spool.directory.join(name);
        spool.write(store, &mut decompress(layer).map_err(invalid_archive)?, &path)?;
        spool.files.insert(name.to_owned(), path);
        let layer = spool.plain_layer(name)?;
        Ok((spool, layer))
    }

    pub(super) fn read(store: &Inner, archive: impl Read) -> Result<Self, LoadError> {
        let mut spool = Self::new(store)?;
        let mut archive = Archive::new(decompress(archive).map_err(invalid_archive)?);
        let mut links = Vec::new();
        for (number, entry) in archive.entries().map_err(invalid_archive)?.enumerate() {
            let mut entry = entry.map_err(invalid_archive)?;
            if number >= FILES_MAX {
                return Err(invalid_archive(format!("it has more than {FILES_MAX} files")));
            }
            let name = normalise(&entry.path().map_err(invalid_archive)?);
            match entry.header().entry_type() {
                EntryType::Regular | EntryType::Continuous => {
                    let path = spool.directory.join(number.to_string());
                    spool.write(store, &mut entry, &path)?;
                    spool.files.insert(name, path);
                }
                // Archives of older Docker releases use a link to give a layer a second name.
                EntryType::Symlink | EntryType::Link => {
                    let symbolic = entry.header().entry_type() == EntryType::Symlink;
                    let target = entry.link_name().map_err(invalid_archive)?.unwrap_or_default();
                    let from = Path::new(&name).parent().filter(|_| symbolic);
                    links.push((
                        name.clone(),
                        normalise(&from.unwrap_or(Path::new("")).join(target)),
                    ));
                }
                _ => {}
            }
        }
        for (name, target) in links {
            if let Some(path) = spool.files.get(&target).cloned() {
                spool.files.insert(name, path);
            }
        }
        Ok(spool)
    }

    fn write(&self, store: &Inner, entry: &mut impl Read, path: &Path) -> Result<(), LoadError> {
        let mut file = File::create(path).map_err(io_context("create", path))?;
        let full = || {
            let source = UnpackError::Full(store.files.root().to_owned());
            invalid_archive(source)
        };
        loop {
            if !has_free_space(&file).map_err(io_context("read", path))? {
                return Err(full());
            }
            match io::copy(&mut entry.by_ref().take(8 << 20), &mut file) {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(full()),
                Err(error) => return Err(invalid_archive(error)),
            }
        }
    }

    /// Verifies the blobs of layers that are unpacked already, which a load takes on trust. Another
    /// node could name a private blob there, and would get it with the image later.
    pub(super) fn check_known_layers(
        &self,
        store: &Inner,
        image: &ArchivedImage,
    ) -> Result<(), LoadError> {
        let mut known = BTreeSet::new();
        for (id, record) in &store.snapshot().state.images {
            let blobs = store.content(*id).into_iter().flat_map(|it| it.layers).map(|it| it.digest);
            known.extend(blobs.zip(record.diff_ids.iter().copied()));
        }
        for (at, ((blob, file), diff_id)) in
            image.layers.iter().zip(&image.config.diff_ids).enumerate()
        {
            let is_unpacked =
                store.has_tree(*diff_id) || image.config.diff_ids[..at].contains(diff_id);
            let is_own = |path: &PathBuf| -> io::Result<bool> {
                let content = Digest::of_reader(decompress(File::open(path)?)?)?;
                Ok((Digest::of_file(path)?, content) == (blob.digest, *diff_id))
            };
            // Nothing is taken from the store's blobs without the file or an earlier proof.
            let is_proven = known.contains(&(blob.digest, *diff_id))
                || self.files.get(file).is_some_and(|path| {
                    !is_unpacked && !store.files.blob(blob.digest).exists()
                        || is_own(path).unwrap_or(false)
                });
            if !is_proven {
                return Err(LoadError::Layer { layer: blob.digest, source: LayerError::DiffId });
            }
        }
        Ok(())
    }

    /// Reads a JSON file of the archive, up to the size limit.
    fn json(&self, name: &str) -> Result<Vec<u8>, LoadError> {
        let missing = || invalid_archive(format!("{name} is missing"));
        let path = self.files.get(&normalise(Path::new(name))).ok_or_else(missing)?;
        let file = File::open(path).map_err(io_context("read", path))?;
        let mut json = Vec::new();
        file.take(JSON_BYTES_MAX + 1).read_to_end(&mut json).map_err(io_context("read", path))?;
        if json.len() as u64 > JSON_BYTES_MAX {
            return Err(invalid_archive(format!("{name} has more than {JSON_BYTES_MAX} bytes")));
        }
        Ok(json)
    }

    pub(super) fn images(&self) -> Result<Vec<ArchivedImage>, LoadError> {
        let docker = match self.files.contains_key(MANIFEST) {
            true => serde_json::from_slice(&self.json(MANIFEST)?).map_err(invalid_archive)?,
            false => Vec::new(),
        };
        if !self.files.contains_key(INDEX) {
            if docker.is_empty() {
                return Err(invalid_archive(format!("it has neither {MANIFEST} nor {INDEX}")));
            }
            return docker.iter().map(|image| self.read_legacy_image(image)).collect();
        }
        let Manifest::List(entries) =
            Manifest::parse(&self.json(INDEX)?).map_err(invalid_archive)?
        else {
            return Err(invalid_archive(format!("{INDEX} is not a list of images")));
        };
        let mut images: BTreeMap<Digest, ArchivedImage> = BTreeMap::new();
        for entry in entries {
            let mut found = self.read_oci_image(entry.manifest)?;
            let id = Digest::of(found.config.json.as_bytes());
            let matching = docker.iter().filter(|image| image.config.contains(&id.hex()));
            found.names.extend(matching.flat_map(DockerImage::names));
            found.names.extend(entry.name.and_then(|name| name.parse::<Reference>().ok()));
            // An image with several names may be listed once for each name.
            let names = found.names.clone();
            let known = images.entry(id).or_insert(found);
            known.names.extend(names);
            known.names.sort();
            known.names.dedup();
        }
        Ok(images.into_values().collect())
    }

    /// Reads an image in the OCI layout, where every part is stored under its digest.
    fn read_oci_image(&self, digest: Digest) -> Result<ArchivedImage, LoadError> {
        let mut json = self.read_verified(digest)?;
        let mut manifest = Manifest::parse(&json).map_err(invalid_archive)?;
        if let Manifest::List(variants) = &manifest {
            let native = Platform::of_this_machine();
            let chosen = choose(variants, &native);
            let chosen =
                chosen.map_err(|_| invalid_archive(format!("it has no image for {native}")))?;
            json = self.read_verified(chosen)?;
            manifest = Manifest::parse(&json).map_err(invalid_archive)?;
        }
        let Manifest::Image { config, layers } = manifest else {
            return Err(invalid_archive("it is a list of lists of images"));
        };
        let config = parse(self.read_verified(config.digest)?, layers.len())?;
        let layers =
            layers.into_iter().map(|layer| (layer.clone(), blob_path(layer.digest))).collect();
        Ok(ArchivedImage { manifest: json, config, layers, names: Vec::new() })
    }

    fn read_verified(&self, digest: Digest) -> Result<Vec<u8>, LoadError> {
        let json = self.json(&blob_path(digest))?;
        let matches = Digest::of(&json) == digest;
        if matches { Ok(json) } else { Err(invalid_archive(format!("{digest} is damaged"))) }
    }

    /// Reads an image in the archive format of older Docker releases, and generates a manifest for
    /// it.
    fn read_legacy_image(&self, image: &DockerImage) -> Result<ArchivedImage, LoadError> {
        let json = self.json(&image.config)?;
        let layers = image.layers.iter().map(|name| self.plain_layer(name));
        ArchivedImage::assemble(json, layers.collect::<Result<_, _>>()?, image.names().collect())
    }

    fn plain_layer(&self, name: &str) -> Result<(Blob, String), LoadError> {
        let name = normalise(Path::new(name));
        let path =
            self.files.get(&name).ok_or_else(|| invalid_archive(format!("{name} is missing")))?;
        let digest = Digest::of_file(path).map_err(io_context("read", path))?;
        let size = fs::metadata(path).map_err(io_context("read", path))?.len();
        Ok((Blob { digest, size, media_type: LAYER_TYPE.to_owned() }, name))
    }
}

fn parse(json: Vec<u8>, layers: usize) -> Result<Config, LoadError> {
    let config = String::from_utf8(json).map_err(invalid_archive)?;
    let config = Config::parse(config).map_err(invalid_archive)?;
    if config.diff_ids.len() != layers {
        return Err(invalid_archive(
            "the configuration and the manifest of an image differ in their layers",
        ));
    }
    Ok(config)
}

/// Builds the descriptor by which a manifest refers to a blob.
fn descriptor(media_type: &str, digest: Digest, size: u64) -> serde_json::Value {
    json!({"mediaType": media_type, "digest": digest, "size": size})
}

/// An entry of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Vec<String>,
}

impl DockerImage {
    fn names(&self) -> impl Iterator<Item = Reference> {
        self.repo_tags.iter().flatten().filter_map(|tag| tag.parse().ok())
    }
}

/// Resolves `.` and `..` in a name. The result is only a map key, never a path on disk.
fn normalise(path: &Path) -> String {
    let mut parts: Vec<String> = Vec::new();
    for part in path.components() {
        match part {
            std::path::Component::Normal(part) => parts.push(part.to_string_lossy().into_owned()),
            std::path::Component::ParentDir => drop(parts.pop()),
            _ => {}
        }
    }
    parts.join("/")
}

impl Digest {
    /// The digest of a file's content.
    pub(super) fn of_file(path: &Path) -> io::Result<Self> {
        Self::of_reader(File::open(path)?)
    }

    fn of_reader(mut file: impl Read) -> io::Result<Self> {
        let mut hasher = Hasher::default();
        let mut chunk = vec![0; 1 << 20];
        loop {
            match file.read(&mut chunk)? {
                0 => return Ok(hasher.finish()),
                read => hasher.update(&chunk[..read]),
            }
        }
    }
}
