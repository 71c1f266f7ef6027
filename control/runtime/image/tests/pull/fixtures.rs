//! Builds images for tests.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use mesh_image::Digest;
use serde_json::json;
use tar::{Builder, EntryType, Header};

use crate::mock_registry::Server;

/// A layer's tar archive, and the blob that a registry serves for it.
pub(crate) struct Layer {
    pub(crate) archive: Vec<u8>,
    pub(crate) compressed: Vec<u8>,
}

impl Layer {
    /// Builds a layer of regular files, compressed with gzip as most layers are.
    pub(crate) fn with_files(files: &[(&str, &[u8])]) -> Self {
        let mut builder = Builder::new(Vec::new());
        for (path, content) in files {
            let mut header = Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            builder.append_data(&mut header, path, *content).unwrap();
        }
        let archive = builder.into_inner().unwrap();
        Self { compressed: gzip(&archive), archive }
    }

    /// Builds a layer with one directory.
    pub(crate) fn directory(path: &str, mode: u32, owner: u64) -> Self {
        let mut builder = Builder::new(Vec::new());
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Directory);
        header.set_size(0);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_mtime(7);
        builder.append_data(&mut header, path, &[][..]).unwrap();
        let archive = builder.into_inner().unwrap();
        Self { compressed: gzip(&archive), archive }
    }

    /// Builds a layer with one file that compresses poorly, so that the download has several
    /// chunks.
    pub(crate) fn large(path: &str) -> Self {
        let mut seed = Digest::of(path.as_bytes()).hex();
        let mut content = Vec::new();
        while content.len() < 1 << 20 {
            seed = Digest::of(seed.as_bytes()).hex();
            content.extend(seed.as_bytes());
        }
        Self::with_files(&[(path, &content)])
    }
}

/// Builds a layer with a file of zeros, which compresses about a thousandfold.
pub(crate) fn zeros(bytes: usize) -> Layer {
    Layer::with_files(&[("zeros", &vec![0; bytes])])
}

pub(crate) fn gzip(content: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(content).unwrap();
    encoder.finish().unwrap()
}

/// The digests of an image in the registry.
#[derive(Debug, Clone)]
pub(crate) struct TestImage {
    pub(crate) manifest: Digest,
    pub(crate) config: Digest,
    pub(crate) diff_ids: Vec<Digest>,
    /// The digests of the compressed layers.
    pub(crate) layers: Vec<Digest>,
}

/// Puts an image for this machine into the registry.
pub(crate) fn push(server: &Server, tag: &str, layers: &[Layer]) -> TestImage {
    let architecture = mesh_image::Platform::of_this_machine().architecture;
    push_for(server, tag, layers, &architecture)
}

/// Puts an image for the given architecture into the registry.
pub(crate) fn push_for(
    server: &Server,
    tag: &str,
    layers: &[Layer],
    architecture: &str,
) -> TestImage {
    let diff_ids: Vec<_> = layers.iter().map(|layer| Digest::of(&layer.archive)).collect();
    let config = json!({"architecture": architecture, "os": "linux", "config": {"Cmd": [tag]},
        "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    let config = config.to_string();
    let config_id = server.add(config.as_bytes());
    let blobs: Vec<_> = layers.iter().map(|layer| server.add(&layer.compressed[..])).collect();
    let blob = |kind: &str, digest: Digest, size: usize| {
        let media_type = format!("application/vnd.oci.image.{kind}");
        json!({"mediaType": media_type, "digest": digest, "size": size})
    };
    let named = layers.iter().zip(&blobs);
    let named =
        named.map(|(layer, digest)| blob("layer.v1.tar+gzip", *digest, layer.compressed.len()));
    let manifest = json!({"schemaVersion": 2, "layers": named.collect::<Vec<_>>(),
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": blob("config.v1+json", config_id, config.len())});
    let manifest = server.add(manifest.to_string());
    server.tag(tag, manifest);
    TestImage { manifest, config: config_id, diff_ids, layers: blobs }
}
