//! Tests populating volumes from images, and mounting volumes by their options. The tests need
//! root.
#![allow(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

use std::{
    fs::{self, File, OpenOptions},
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    },
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use mesh_volume::{NewVolume, Volumes};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// Two layers in overlayfs format. The upper one replaces a file, and the lower one has a symlink.
struct Image {
    dir: tempfile::TempDir,
    layers: Vec<PathBuf>,
}

impl Image {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let layers = ["lower", "upper"].map(|layer| dir.path().join(layer));
        for layer in &layers {
            fs::create_dir_all(layer.join("srv/data")).unwrap();
        }
        let data = layers[0].join("srv/data");
        fs::write(data.join("old"), "lower").unwrap();
        fs::write(data.join("kept"), "lower").unwrap();
        fs::write(layers[1].join("srv/data/old"), "upper").unwrap();
        chown(layers[1].join("srv/data"), Some(7), Some(8)).unwrap();
        fs::set_permissions(layers[1].join("srv/data"), fs::Permissions::from_mode(0o750)).unwrap();
        // This link must resolve within the image, not on the host.
        symlink("/srv/data", layers[0].join("data")).unwrap();
        Self { dir, layers: layers.into() }
    }

    fn volumes(&self) -> Volumes {
        Volumes::open(&self.dir.path().join("volumes")).unwrap()
    }

    fn fill(&self, volumes: &Volumes, name: &str) {
        volumes.fill(name, &self.layers, Path::new("/data")).unwrap();
    }
}

fn named(name: &str) -> NewVolume {
    NewVolume { name: Some(name.into()), ..NewVolume::default() }
}

/// A volume that is a bind mount of `device`.
fn bind_volume(name: &str, device: &Path) -> NewVolume {
    let device = device.to_string_lossy();
    let options = [("type", "none"), ("o", "bind"), ("device", &device)];
    let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
    NewVolume { options: options.into(), ..named(name) }
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn only_an_empty_volume_is_filled() {
    let image = Image::new();
    let volumes = image.volumes();
    let data = volumes.create(named("data")).unwrap().path;
    image.fill(&volumes, "data");
    assert_eq!(names(&data), ["kept", "old"]);
    assert_eq!(fs::read_to_string(data.join("old")).unwrap(), "upper");
    let metadata = fs::metadata(&data).unwrap();
    assert_eq!((metadata.uid(), metadata.gid(), metadata.mode() & 0o7777), (7, 8, 0o750));
    fs::remove_file(data.join("old")).unwrap();
    image.fill(&volumes, "data");
    assert_eq!(names(&data), ["kept"]);
    // If the image lacks the path, the volume stays empty.
    let other = volumes.create(named("other")).unwrap().path;
    volumes.fill("other", &image.layers, Path::new("/no/such")).unwrap();
    assert_eq!(names(&other), [""; 0]);
}

#[test]
fn an_interrupted_copy_is_redone_or_completed() {
    let image = Image::new();
    let volumes = image.volumes();
    // Simulate a process that was killed while it copied the image's files.
    let data = volumes.create(named("half")).unwrap().path;
    let volume_dir = data.parent().unwrap();
    fs::create_dir(volume_dir.join("copy.part")).unwrap();
    fs::write(volume_dir.join("copy.part/old"), "up").unwrap();
    image.fill(&volumes, "half");
    assert_eq!(fs::read_to_string(data.join("old")).unwrap(), "upper");
    // Simulate a process that was killed while it moved the copied files into the volume. The file
    // `old` was already moved and has changed since, so it must be left alone. The file `kept` must
    // still be moved.
    let data = volumes.create(named("whole")).unwrap().path;
    let volume_dir = data.parent().unwrap();
    fs::create_dir(volume_dir.join("copy")).unwrap();
    fs::write(volume_dir.join("copy/kept"), "lower").unwrap();
    fs::write(data.join("old"), "changed").unwrap();
    image.fill(&volumes, "whole");
    assert_eq!(names(&data), ["kept", "old"]);
    assert_eq!(fs::read_to_string(data.join("old")).unwrap(), "changed");
    assert_eq!(names(volume_dir), ["_data", "volume.json"]);
}

#[test]
fn a_device_is_mounted_while_the_volume_is_used() {
    let image = Image::new();
    let volumes = image.volumes();
    let elsewhere = image.dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let path = volumes.take(bind_volume("bound", &elsewhere), "a").unwrap().path;
    image.fill(&volumes, "bound");
    assert_eq!(names(&elsewhere), ["kept", "old"]);
    volumes.take(named("bound"), "b").unwrap();
    volumes.release("a").unwrap();
    assert_eq!(names(&path), ["kept", "old"]);
    volumes.release("b").unwrap();
    assert_eq!(names(&path), [""; 0]);
    volumes.remove("bound").unwrap();
    assert_eq!(names(&elsewhere), ["kept", "old"], "the volume goes, the directory stays");
    let error =
        volumes.take(bind_volume("missing", Path::new("/no/such")), "a").unwrap_err().to_string();
    assert!(error.contains("/no/such") && error.contains("No such file"), "{error}");
}

/// A FUSE mount whose server never responds. Dropping it unmounts it.
struct HungMount(PathBuf, Option<File>);

impl HungMount {
    fn mount(path: &Path) -> Option<Self> {
        let Ok(server) = OpenOptions::new().read(true).write(true).open("/dev/fuse") else {
            eprintln!("skipped: this machine has no FUSE");
            return None;
        };
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("dead"), path, Some("fuse"), flags, Some(options.as_str())).unwrap();
        Some(Self(path.to_owned(), Some(server)))
    }
}

impl Drop for HungMount {
    fn drop(&mut self) {
        // Closing `/dev/fuse` makes all calls that hang on the mount fail.
        drop(self.1.take());
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Returns the result of `work`, or `None` if it takes more than 20 seconds.
fn with_timeout<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || sender.send(work()));
    receiver.recv_timeout(Duration::from_secs(20)).ok()
}

#[test]
fn the_store_opens_despite_stuck_mounts() {
    let image = Image::new();
    let directory = image.dir.path().join("volumes");
    let volumes = image.volumes();
    let data = volumes.create(named("data")).unwrap().path;
    // Leave a half-removed volume behind, and mount something on it so that it cannot be deleted.
    // The store must still open.
    let stuck = directory.join(".half/stuck");
    fs::create_dir(&stuck).unwrap();
    mount(Some("x"), &stuck, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let opened = Volumes::open(&directory).map(|volumes| volumes.list().len());
    umount2(&stuck, MntFlags::MNT_DETACH).unwrap();
    assert_eq!(opened.unwrap(), 1);
    let Some(_dead) = HungMount::mount(&data) else { return };
    let opened =
        with_timeout(move || Volumes::open(&directory).map(|volumes| volumes.list().len()));
    assert_eq!(opened.expect("open hangs on a dead server").unwrap(), 1);
}

#[test]
fn a_dead_server_blocks_only_its_own_volume() {
    let image = Image::new();
    let volumes = image.volumes();
    let mount_point = image.dir.path().join("dead");
    fs::create_dir(&mount_point).unwrap();
    let Some(dead) = HungMount::mount(&mount_point) else { return };
    let (sender, errors) = mpsc::channel();
    let take = |user: &'static str| {
        let (volumes, new) = (volumes.clone(), bind_volume("far", &mount_point.join("srv")));
        let sender = sender.clone();
        thread::spawn(move || {
            let taken = volumes.take(new, user).map(|volume| volume.name);
            sender.send(taken.unwrap_err().to_string())
        });
    };
    let next_error = || errors.recv_timeout(Duration::from_secs(20)).expect("every attempt hangs");
    // Two threads try to use the volume. One gets the volume's lock and hangs while mounting it.
    // The other must time out waiting for the lock.
    ["a", "b"].into_iter().for_each(take);
    let waited = next_error();
    assert!(waited.contains("still waiting for") && waited.contains("dead/srv"), "{waited}");
    let from = Instant::now();
    take("c");
    assert_eq!(next_error(), waited);
    assert!(from.elapsed() < Duration::from_secs(10), "a later attempt has waited for the lock");
    // While the mount hangs, releasing the volume must not block, and other volumes must still
    // work.
    for user in ["a", "b", "c"] {
        let volumes = volumes.clone();
        with_timeout(move || volumes.release(user)).expect("a release hangs").unwrap();
    }
    volumes.take(named("near"), "d").unwrap();
    drop(dead);
    next_error();
    volumes.remove("far").unwrap();
}

#[test]
fn a_foreign_mount_on_a_volume_is_left_alone() {
    let image = Image::new();
    let volumes = image.volumes();
    let data = volumes.take(named("disk"), "a").unwrap().path;
    mount(Some("x"), &data, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    fs::write(data.join("row"), "").unwrap();
    volumes.release("a").unwrap();
    let after_release = names(&data);
    let removed = volumes.remove("disk").map_err(|error| error.to_string());
    let after_removal = names(&data);
    let _ = umount2(&data, MntFlags::MNT_DETACH);
    assert_eq!((after_release, after_removal), (vec!["row".to_owned()], vec!["row".to_owned()]));
    assert!(removed.unwrap_err().contains("volume is in use - [what is mounted at"));
    volumes.remove("disk").unwrap();
}

#[test]
fn nodes_that_share_a_directory_fill_it_together() {
    let image = Image::new();
    for number in 0..500 {
        fs::write(image.layers[0].join(format!("srv/data/{number}")), "text").unwrap();
    }
    let nodes = ["n1", "n2", "n3"].map(|node| {
        let directory = image.dir.path().join(node);
        Volumes::open(&directory).unwrap()
    });
    for round in 0..5 {
        let shared = image.dir.path().join(format!("shared-{round}"));
        fs::create_dir(&shared).unwrap();
        let name = format!("data-{round}");
        thread::scope(|scope| {
            for volumes in &nodes {
                scope.spawn(|| {
                    let path = volumes.take(bind_volume(&name, &shared), "a").unwrap().path;
                    image.fill(volumes, &name);
                    assert_eq!(names(&path).iter().filter(|n| !n.starts_with('.')).count(), 502);
                });
            }
        });
        assert_eq!(names(&shared).len(), 502);
        nodes.iter().for_each(|volumes| volumes.release("a").unwrap());
    }
}
