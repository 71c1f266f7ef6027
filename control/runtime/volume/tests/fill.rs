//! An image's content as a volume's first, and what a volume's options mount. Needs root: without
//! it the tests pass and say so.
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

/// Layers as overlayfs has them: the upper one replaces a file, and the lower one has a link.
struct Image {
    dir: tempfile::TempDir,
    layers: Vec<PathBuf>,
}

impl Image {
    fn new() -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("skipped: mounting needs root");
            return None;
        }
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
        // It leads to a place of the image, not of this machine.
        symlink("/srv/data", layers[0].join("data")).unwrap();
        Some(Self { dir, layers: layers.into() })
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

/// What another directory is mounted in place of.
fn bound(name: &str, device: &Path) -> NewVolume {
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
fn an_empty_volume_gets_all_and_another_one_nothing() {
    let Some(image) = Image::new() else { return };
    let volumes = image.volumes();
    let data = volumes.create(named("data")).unwrap().path;
    image.fill(&volumes, "data");
    assert_eq!(names(&data), ["kept", "old"]);
    assert_eq!(fs::read_to_string(data.join("old")).unwrap(), "upper");
    let about = fs::metadata(&data).unwrap();
    assert_eq!((about.uid(), about.gid(), about.mode() & 0o7777), (7, 8, 0o750));
    fs::remove_file(data.join("old")).unwrap();
    image.fill(&volumes, "data");
    assert_eq!(names(&data), ["kept"]);
    // An image without such a place leaves it as it is.
    let other = volumes.create(named("other")).unwrap().path;
    volumes.fill("other", &image.layers, Path::new("/no/such")).unwrap();
    assert_eq!(names(&other), [""; 0]);
}

#[test]
fn a_copy_that_was_killed_does_not_count() {
    let Some(image) = Image::new() else { return };
    let volumes = image.volumes();
    // Killed while it copied.
    let data = volumes.create(named("half")).unwrap().path;
    let beside = data.parent().unwrap();
    fs::create_dir(beside.join("copy.part")).unwrap();
    fs::write(beside.join("copy.part/old"), "up").unwrap();
    image.fill(&volumes, "half");
    assert_eq!(fs::read_to_string(data.join("old")).unwrap(), "upper");
    // Killed while the copy moved in: a file is there and has changed since, another one is not.
    let data = volumes.create(named("whole")).unwrap().path;
    let beside = data.parent().unwrap();
    fs::create_dir(beside.join("copy")).unwrap();
    fs::write(beside.join("copy/kept"), "lower").unwrap();
    fs::write(data.join("old"), "changed").unwrap();
    image.fill(&volumes, "whole");
    assert_eq!(names(&data), ["kept", "old"]);
    assert_eq!(fs::read_to_string(data.join("old")).unwrap(), "changed");
    assert_eq!(names(beside), ["_data", "volume.json"]);
}

#[test]
fn options_mount_something_else_while_it_is_used() {
    let Some(image) = Image::new() else { return };
    let volumes = image.volumes();
    let elsewhere = image.dir.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    let path = volumes.take(bound("bound", &elsewhere), "a").unwrap().path;
    image.fill(&volumes, "bound");
    assert_eq!(names(&elsewhere), ["kept", "old"]);
    volumes.take(named("bound"), "b").unwrap();
    volumes.release("a").unwrap();
    assert_eq!(names(&path), ["kept", "old"]);
    volumes.release("b").unwrap();
    assert_eq!(names(&path), [""; 0]);
    volumes.remove("bound").unwrap();
    assert_eq!(names(&elsewhere), ["kept", "old"], "the volume goes, the directory stays");
    let error = volumes.take(bound("missing", Path::new("/no/such")), "a").unwrap_err().to_string();
    assert!(error.contains("/no/such") && error.contains("No such file"), "{error}");
}

/// A file system whose server never answers. It is gone when this is dropped.
struct Dead(PathBuf, Option<File>);

impl Dead {
    fn mount(at: &Path) -> Option<Self> {
        let Ok(server) = OpenOptions::new().read(true).write(true).open("/dev/fuse") else {
            eprintln!("skipped: this machine has no FUSE");
            return None;
        };
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd());
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("dead"), at, Some("fuse"), flags, Some(options.as_str())).unwrap();
        Some(Self(at.to_owned(), Some(server)))
    }
}

impl Drop for Dead {
    fn drop(&mut self) {
        // Who waits gets an error then.
        drop(self.1.take());
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// What `work` gives, if it does within some seconds.
fn soon<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || sender.send(work()));
    receiver.recv_timeout(Duration::from_secs(20)).ok()
}

#[test]
fn the_store_opens_whatever_is_in_the_way() {
    let Some(image) = Image::new() else { return };
    let directory = image.dir.path().join("volumes");
    let volumes = image.volumes();
    let data = volumes.create(named("data")).unwrap().path;
    // It cannot be removed while something is mounted there.
    let stuck = directory.join(".half/stuck");
    fs::create_dir(&stuck).unwrap();
    mount(Some("x"), &stuck, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let opened = Volumes::open(&directory).map(|volumes| volumes.list().len());
    umount2(&stuck, MntFlags::MNT_DETACH).unwrap();
    assert_eq!(opened.unwrap(), 1);
    let Some(_dead) = Dead::mount(&data) else { return };
    let opened = soon(move || Volumes::open(&directory).map(|volumes| volumes.list().len()));
    assert_eq!(opened.expect("it waits for a dead server").unwrap(), 1);
}

#[test]
fn a_dead_server_holds_up_its_own_volume_alone() {
    let Some(image) = Image::new() else { return };
    let volumes = image.volumes();
    let place = image.dir.path().join("dead");
    fs::create_dir(&place).unwrap();
    let Some(dead) = Dead::mount(&place) else { return };
    let (sender, answers) = mpsc::channel();
    let take = |user: &'static str| {
        let (volumes, new) = (volumes.clone(), bound("far", &place.join("srv")));
        let sender = sender.clone();
        thread::spawn(move || {
            let taken = volumes.take(new, user).map(|volume| volume.name);
            sender.send(taken.unwrap_err().to_string())
        });
    };
    let told = || answers.recv_timeout(Duration::from_secs(20)).expect("each attempt waits");
    // One of them mounts it, and hangs.
    ["a", "b"].into_iter().for_each(take);
    let waited = told();
    assert!(waited.contains("still waiting for") && waited.contains("dead/srv"), "{waited}");
    let from = Instant::now();
    take("c");
    assert_eq!(told(), waited);
    assert!(from.elapsed() < Duration::from_secs(2), "it has been waited for already");
    // Others go on, and those who wait can be let go.
    for user in ["a", "b", "c"] {
        let volumes = volumes.clone();
        soon(move || volumes.release(user)).expect("a release waits").unwrap();
    }
    volumes.take(named("near"), "d").unwrap();
    drop(dead);
    told();
    volumes.remove("far").unwrap();
}

#[test]
fn what_others_mounted_in_a_volume_stays() {
    let Some(image) = Image::new() else { return };
    let volumes = image.volumes();
    let data = volumes.take(named("disk"), "a").unwrap().path;
    mount(Some("x"), &data, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    fs::write(data.join("row"), "").unwrap();
    volumes.release("a").unwrap();
    let kept = names(&data);
    let removed = volumes.remove("disk").map_err(|error| error.to_string());
    let still = names(&data);
    let _ = umount2(&data, MntFlags::MNT_DETACH);
    assert_eq!((kept, still), (vec!["row".to_owned()], vec!["row".to_owned()]));
    assert!(removed.unwrap_err().contains("volume is in use - [what is mounted at"));
    volumes.remove("disk").unwrap();
}

#[test]
fn nodes_that_share_a_directory_fill_it_together() {
    let Some(image) = Image::new() else { return };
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
                    let path = volumes.take(bound(&name, &shared), "a").unwrap().path;
                    image.fill(volumes, &name);
                    assert_eq!(names(&path).iter().filter(|n| !n.starts_with('.')).count(), 502);
                });
            }
        });
        assert_eq!(names(&shared).len(), 502);
        nodes.iter().for_each(|volumes| volumes.release("a").unwrap());
    }
}
