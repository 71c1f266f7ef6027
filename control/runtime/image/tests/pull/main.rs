//! Tests pulls from an in-process registry. The tests need root, because layers have owners and
//! devices.
#![expect(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod concurrent;
mod errors;
mod fixtures;
mod interrupted;
mod login;
mod mock_proxy;
mod mock_registry;
mod proxied;
mod retries;

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::mpsc,
    time::{Duration, Instant},
};

use mesh_image::{
    Action, Credentials, Image, LayerState, Limits, Platform, Progress, PullError, Reference,
    Registry, RegistryConfig, Retention, Store,
};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use tempfile::TempDir;
use tokio::sync::watch;

use self::{
    fixtures::{Layer, gzip, push},
    mock_registry::Server,
};

const IDLE_TIMEOUT: Duration = Duration::from_millis(300);
const DEADLINE: Duration = Duration::from_secs(20);

/// A store and a registry client, as on a node.
struct Node {
    directory: TempDir,
    store: Store,
    registry: Registry,
    credentials: Credentials,
    progress: watch::Sender<Progress>,
}

impl Node {
    fn new() -> Self {
        Self::with_limits(Limits::default())
    }

    fn with_limits(limits: Limits) -> Self {
        Self::in_directory(tempfile::tempdir().unwrap(), limits)
    }

    fn in_directory(directory: TempDir, limits: Limits) -> Self {
        let store = Store::with_rules(directory.path(), limits, Retention::default()).unwrap();
        Self::with_store(directory, store)
    }

    fn with_store(directory: TempDir, store: Store) -> Self {
        let config = RegistryConfig {
            silence: IDLE_TIMEOUT,
            pauses: vec![Duration::from_millis(10); 3],
            wait_max: Duration::from_secs(2),
            ..RegistryConfig::default()
        };
        Self {
            directory,
            store,
            registry: Registry::new(&config).unwrap(),
            credentials: Credentials::Anonymous,
            progress: watch::Sender::default(),
        }
    }

    #[expect(clippy::result_large_err, reason = "it is the error of the function under test")]
    async fn pull(&self, server: &Server, name: &str) -> Result<Image, PullError> {
        let name = named(server, name);
        let native = Platform::of_this_machine();
        self.store.pull(&self.registry, &name, &self.credentials, &native, &self.progress).await
    }

    fn count(&self, directory: &str) -> usize {
        fs::read_dir(self.directory.path().join(directory)).unwrap().count()
    }

    /// Waits until no files of any pull are left, and checks that the store has no images.
    async fn assert_empty(&self) {
        until(|| ["l", "blobs", "tmp"].iter().all(|name| self.count(name) == 0)).await;
        assert!(self.store.list().is_empty());
    }
}

async fn until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < DEADLINE, "timed out after {DEADLINE:?}");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

fn named(server: &Server, name: &str) -> Reference {
    format!("{}/{name}", server.address).parse().unwrap()
}

fn text(layer: &Path, file: &str) -> String {
    fs::read_to_string(layer.join(file)).unwrap()
}

#[tokio::test]
async fn an_image_is_pulled_once() {
    let (server, node) = (Server::start(), Node::new());
    let layers = [
        Layer::with_files(&[("etc/a", b"lower"), ("b", b"")]),
        Layer::with_files(&[("etc/a", b"upper")]),
    ];
    let pushed = push(&server, "v1", &layers);

    let image = node.pull(&server, "a/b:v1").await.unwrap();
    assert_eq!(image.id, pushed.config);
    assert_eq!(image.repo_tags, [named(&server, "a/b:v1")]);
    assert_eq!(image.repo_digests, [named(&server, "a/b:v1").at(pushed.manifest)]);
    let files: Vec<_> = image.layers.iter().map(|layer| text(layer, "etc/a")).collect();
    assert_eq!(files, ["lower", "upper"]);
    let states: Vec<_> = node.progress.borrow().layers.iter().map(|layer| layer.state).collect();
    assert_eq!(states, [LayerState::Complete; 2]);

    let again = node.pull(&server, "a/b:v1").await.unwrap();
    assert_eq!((again.id, again.layers), (image.id, image.layers));
    assert!(pushed.layers.iter().all(|layer| server.request_count(*layer) == 1));
    assert_eq!((node.count("l"), node.count("blobs"), node.count("tmp")), (2, 4, 0));
}

/// As in Docker, a pull by tag emits an event even if the image is up to date. A pull by digest
/// emits none if the store already has the image.
#[tokio::test]
async fn a_pull_emits_an_event() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::with_files(&[("a", b"")])]);
    let (sender, events) = mpsc::channel();
    node.store.listen(move |event| {
        let name = event.name.map(ToString::to_string).unwrap_or_default();
        sender.send((event.action, event.id, name)).unwrap();
    });
    let (tag, digest) = ("a:v1".to_owned(), format!("a@{}", pushed.manifest));
    for name in [&digest, &tag, &tag, &digest] {
        node.pull(&server, name).await.unwrap();
    }
    let pulled = |name| (Action::Pull, pushed.config, named(&server, name).to_string());
    let events: Vec<_> = events.try_iter().collect();
    assert_eq!(events, [pulled(&digest), pulled(&tag), pulled(&tag)]);
}

#[tokio::test]
async fn every_layer_compression_is_supported() {
    let (server, node) = (Server::start(), Node::new());
    let mut layers = ["gzip", "parts", "zstd", "plain"].map(Layer::large);
    let [_, parts, zstd, plain] = &mut layers;
    let (start, end) = parts.archive.split_at(1000);
    parts.compressed = [gzip(start), gzip(end)].concat();
    zstd.compressed = compress_to_vec(&zstd.archive[..], CompressionLevel::Fastest);
    plain.compressed = plain.archive.clone();
    push(&server, "v1", &layers);
    let image = node.pull(&server, "a:v1").await.unwrap();
    for (path, layer) in ["gzip", "parts", "zstd", "plain"].iter().zip(&image.layers) {
        assert_eq!(fs::metadata(layer.join(path)).unwrap().len(), 1 << 20);
    }
    assert_eq!(image.size, 4 << 20);
}

/// Two images share a layer that adds a file below `/tmp` without a tar entry for `/tmp`, as some
/// builders do. Each image must keep the mode and owner that its own lower layer gave `/tmp`.
#[tokio::test]
async fn implied_directories_inherit_their_metadata() {
    let (server, node) = (Server::start(), Node::new());
    for (tag, mode, owner) in [("v1", 0o1777, 5), ("v2", 0o700, 6)] {
        let below = Layer::directory("tmp", mode, owner);
        let file = Layer::with_files(&[("tmp/a/b", b"")]);
        push(&server, tag, &[below, Layer::with_files(&[("c", b"")]), file]);
    }
    let first = node.pull(&server, "a:v1").await.unwrap();
    let second = node.pull(&server, "a:v2").await.unwrap();
    assert_eq!(first.layers[1..3], second.layers[1..3]);
    for (image, mode, owner) in [(first, 0o1777, 5), (second, 0o700, 6)] {
        assert_eq!(image.layers.len(), 4);
        let tmp = fs::metadata(image.layers[3].join("tmp")).unwrap();
        assert_eq!((tmp.mode() & 0o7777, tmp.uid(), tmp.mtime()), (mode, owner, 7));
        // The image store adds a fourth layer on top, which restores the metadata of directories
        // such as `tmp`. No archive has an entry for `tmp/a`, so it has no metadata to restore and
        // must not be in that layer.
        assert!(!image.layers[3].join("tmp/a").exists());
        node.store.remove(&image.id.to_string(), true).await.unwrap();
    }
    node.assert_empty().await;
}
