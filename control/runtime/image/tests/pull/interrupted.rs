//! Tests pulls that are interrupted by a broken connection, a cancellation, a killed process or a
//! full disk.

use std::{
    env,
    os::unix::process::ExitStatusExt as _,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};

use mesh_image::Source;

use super::*;
use crate::mock_registry::{Request, Response};

/// The environment variable that gives the child process of [`a_killed_pull_resumes`] its directory
/// and its image.
const KILLED: &str = "MESH_TEST_KILLED_PULL";

/// Makes the server close the connection after `after` bytes of each blob response, except for the
/// requests that `is_exempt` selects.
fn cut_blobs(
    server: &Server,
    after: usize,
    is_exempt: impl Fn(&Request) -> bool + Send + Sync + 'static,
) {
    server.set_hook(move |request, response| {
        let cut = request.path.contains("/blobs/") && !is_exempt(request);
        Some(if cut { response.cut(after) } else { response })
    });
}

#[tokio::test]
async fn a_broken_download_resumes_at_its_offset() {
    let (server, node) = (Server::start(), Node::new());
    let layer = Layer::large("a");
    let times = layer.compressed.len().div_ceil(300_000);
    let pushed = push(&server, "v1", &[layer]);
    cut_blobs(&server, 300_000, |_| false);
    node.pull(&server, "a:v1").await.unwrap();
    let ranges: Vec<_> = server
        .requests()
        .iter()
        .filter(|request| request.path.ends_with(&pushed.layers[0].to_string()))
        .map(|request| request.header("range").unwrap_or_default().to_owned())
        .collect();
    assert_eq!(ranges.len(), times);
    assert_eq!(ranges[..3], ["", "bytes=300000-", "bytes=600000-"]);
}

/// Some registries ignore `Range` and send the whole blob again. The client must skip the bytes
/// that it already has.
#[tokio::test]
async fn a_download_resumes_if_the_range_is_ignored() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::large("a")]);
    let (layer, all) = (pushed.layers[0].to_string(), server.content(pushed.layers[0]));
    let requests = AtomicUsize::new(0);
    server.set_hook(move |request, normal| {
        if !request.path.ends_with(&layer) {
            return Some(normal);
        }
        let length = 200_000 * (1 + requests.fetch_add(1, Ordering::Relaxed));
        Some(Response::new(200, &all[..]).cut(length))
    });
    node.pull(&server, "a:v1").await.unwrap();
    assert!(server.request_count(pushed.layers[0]) > 2);
}

#[tokio::test]
async fn a_download_without_progress_fails() {
    let (server, node) = (Server::start(), Node::new());
    let pushed = push(&server, "v1", &[Layer::large("a")]);
    cut_blobs(&server, 0, |request| request.header("range").is_none());
    let config = pushed.config.to_string();
    cut_blobs(&server, 0, move |request| request.path.ends_with(&config));
    let error = node.pull(&server, "a:v1").await.unwrap_err().to_string();
    assert!(error.contains("stopped responding"), "{error}");
    // The client must give up on the layer after one attempt and three retries.
    assert_eq!(server.request_count(pushed.layers[0]), 4);
    node.assert_empty().await;
}

#[tokio::test]
async fn a_dropped_pull_leaves_nothing() {
    let (server, node) = (Server::start(), Node::new());
    push(&server, "v1", &[Layer::with_files(&[("a", b"")]), Layer::large("b"), Layer::large("c")]);
    server.set_hook(|_, normal| Some(normal.hang(500_000)));
    let is_halfway = || node.count("l") == 1 && node.count("tmp") == 4;
    tokio::select! {
        _ = node.pull(&server, "a:v1") => panic!("the pull must hang on two layers"),
        _ = until(is_halfway) => {}
    }
    node.assert_empty().await;
    server.set_hook(|_, normal| Some(normal));
    node.pull(&server, "a:v1").await.unwrap();
}

/// A pull must resume after its process was killed. To get such a process, the test runs itself as
/// a child with the variable [`KILLED`] set.
#[tokio::test]
async fn a_killed_pull_resumes() {
    if let Ok(job) = env::var(KILLED) {
        let (directory, name) = job.split_once(' ').unwrap();
        let store = Store::open(Path::new(directory)).unwrap();
        let config = RegistryConfig { silence: DEADLINE, ..RegistryConfig::default() };
        let (registry, native) = (Registry::new(&config).unwrap(), Platform::of_this_machine());
        let (name, progress) = (name.parse().unwrap(), watch::Sender::default());
        let pull = store.pull(&registry, &name, &Credentials::Anonymous, &native, &progress);
        pull.await.unwrap();
        return;
    }
    let (server, directory) = (Server::start(), tempfile::tempdir().unwrap());
    let pushed = push(&server, "v1", &[Layer::large("whole"), Layer::large("half")]);
    let half = pushed.layers[1].to_string();
    server.set_hook(move |request, normal| {
        Some(if request.path.ends_with(&half) { normal.hang(400_000) } else { normal })
    });
    let job = format!("{} {}", directory.path().display(), named(&server, "a:v1"));
    let mut killed = Command::new(env::current_exe().unwrap())
        .args(["--exact", "interrupted::a_killed_pull_resumes"])
        .env(KILLED, job)
        .spawn()
        .unwrap();
    let has =
        |name: &str| fs::read_dir(directory.path().join(name)).into_iter().flatten().flatten();
    let parts = || has("tmp").filter_map(|file| Some(file.metadata().ok()?.len()));
    let state = || fs::read_to_string(directory.path().join("state.json")).unwrap_or_default();
    let has_first_layer = || state().contains(&pushed.diff_ids[0].to_string());
    until(|| has_first_layer() && parts().any(|part| part == 400_000)).await;
    killed.kill().unwrap();
    assert_eq!(killed.wait().unwrap().signal(), Some(9));

    let store = Store::open(directory.path()).unwrap();
    assert!(store.list().is_empty());
    let leftovers: Vec<_> = has("tmp").map(|file| file.file_name()).collect();
    assert_eq!(leftovers.len(), 1, "only the resumable download remains: {leftovers:?}");
    server.set_hook(|_, normal| Some(normal));
    let node = Node::with_store(directory, store);
    let image = node.pull(&server, "a:v1").await.unwrap();
    assert!(image.layers[0].join("whole").exists() && image.layers[1].join("half").exists());
    assert_eq!(server.request_count(pushed.layers[0]), 1);
    let last = server.requests().pop().unwrap();
    assert_eq!(last.header("range"), Some("bytes=400000-"));
    assert_eq!((node.count("l"), node.count("blobs"), node.count("tmp")), (2, 4, 0));
}

/// A small tmpfs, which is unmounted on drop.
struct Disk(TempDir);

impl Disk {
    fn new(size: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let size = format!("size={size}");
        let mount = ["-t", "tmpfs", "-o", &size, "tmpfs"];
        assert!(Command::new("mount").args(mount).arg(dir.path()).status().unwrap().success());
        Self(dir)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0.path()).status();
    }
}

#[tokio::test]
async fn a_full_disk_evicts_only_unused_images() {
    let (server, disk) = (Server::start(), Disk::new("6m"));
    let node = Node::in_directory(tempfile::tempdir_in(disk.0.path()).unwrap(), Limits::default());
    for (tag, layers) in [("v1", &["a", "b"][..]), ("v2", &["c", "d", "e"]), ("v3", &["f", "g"])] {
        push(&server, tag, &layers.iter().map(|name| Layer::large(name)).collect::<Vec<_>>());
    }
    node.pull(&server, "a:v1").await.unwrap();
    let second = node.pull(&server, "a:v2").await.unwrap();
    assert_eq!(node.store.list().len(), 1, "there is no space for both");
    let _held = node.store.hold(second.id, "task web.1").unwrap();

    let error = node.pull(&server, "a:v3").await.unwrap_err().to_string();
    assert!(error.contains("almost full"), "{error}");
    until(|| node.count("l") == 3 && node.count("tmp") == 0).await;
    assert!(second.layers.iter().all(|layer| layer.is_dir()));
}

/// `save` must download a garbage-collected layer again. The layer would fit on the disk, but only
/// into the space that is reserved for other programs, so `save` must fail.
#[tokio::test]
async fn a_collected_layer_is_downloaded_again_only_if_there_is_space() {
    let (server, disk) = (Server::start(), Disk::new("6m"));
    let directory = tempfile::tempdir_in(disk.0.path()).unwrap();
    let retention = Retention { unused: None, free_percent: 100 };
    let store = Store::with_rules(directory.path(), Limits::default(), retention).unwrap();
    let node = Node::with_store(directory, store);
    push(&server, "v1", &[Layer::with_files(&[("a", b"")])]);
    let image = node.pull(&server, "a:v1").await.unwrap();
    node.store.pin(image.id).await.unwrap();
    assert!(node.store.collect().await.unwrap().compressed > 0);

    let ballast = disk.0.path().join("ballast");
    let mut file = fs::File::create(&ballast).unwrap();
    let written = std::io::copy(&mut std::io::repeat(0), &mut file).unwrap_err();
    assert_eq!(written.kind(), std::io::ErrorKind::StorageFull);
    file.set_len(file.metadata().unwrap().len() - (128 << 10)).unwrap();
    let names = [named(&server, "a:v1").to_string()];
    let (registry, credentials) = (&node.registry, &Credentials::Anonymous);
    let save = || node.store.save(&names, Source { registry, credentials, known_to: None });
    let error = save().await.unwrap_err().to_string();
    assert!(error.contains("almost full"), "{error}");
    drop(file);
    fs::remove_file(ballast).unwrap();
    save().await.unwrap();
}
