//! What an image has at a place becomes the first content of an empty volume.
//!
//! The copy is made beside the volume's content (inside, where that is another file system),
//! synced, and given its final name; only then does it move in, entry by entry. Whoever is killed
//! before leaves nothing that counts; what was killed while it moved in goes on at the next use.
//!
//! All of it happens on a thread with mounts and a root directory of its own: the image's layers
//! are stacked there, and no symbolic link, of the image or of a container that uses the volume
//! already, leads to the host's files. When the thread ends, the kernel takes the mounts away.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::OpenOptionsExt,
    },
    path::{Path, PathBuf},
    thread,
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    unistd::{chdir, chroot},
};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2, syncfs};

use crate::{
    VolumeError,
    copy::{copy_looks, copy_tree},
    device::is_mounted,
    doing, remove_tree,
    store::HALF,
};

/// The beginning of names that only we use in a volume's own file system.
const OURS: &str = ".mesh-";

/// Brings an image's content into a volume, whose directory is `volume`, unless it has some.
pub(crate) fn fill(volume: &Path, layers: &[PathBuf], path: &Path) -> Result<(), VolumeError> {
    let data = volume.join("_data");
    let mounted = is_mounted(&data);
    let (part, whole) = if mounted {
        // Other nodes may copy to the same server right now.
        let part = format!("_data/{OURS}{:016x}.part", rand::random::<u64>());
        (part, format!("_data/{OURS}copy"))
    } else {
        ("copy.part".to_owned(), "copy".to_owned())
    };
    let there = |name: &str| fs::symlink_metadata(volume.join(name)).is_ok();
    if !there(&whole) && !there(&part) && !is_empty(&data).map_err(doing("read", &data))? {
        return Ok(());
    }
    let jailed = thread::scope(|scope| {
        let work = || {
            // A container that has the volume already sees our copy where something is mounted: it
            // must lead to nothing else of ours.
            let (seen, at) = if mounted { (&*data, "volume/_data") } else { (volume, "volume") };
            let image = enter_jail((seen, at), volume.with_file_name(HALF), layers, path)?;
            let root = Path::new("/volume");
            copy_in(&root.join(part), &root.join(whole), image)
        };
        scope.spawn(work).join().unwrap_or_else(|_| Err(io::Error::other("the copy failed")))
    });
    let what = format!("copy the image's {} into", path.display());
    jailed.map_err(doing(&what, &data))
}

fn is_empty(data: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(data)? {
        if !entry?.file_name().to_string_lossy().starts_with(OURS) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Gives the calling thread a root directory, mounted at `root`, that has what it may change at a
/// place of its own, and `/image` if the image has a directory at `path`; says whether it has.
fn enter_jail(
    (volume, at): (&Path, &str),
    root: PathBuf,
    layers: &[PathBuf],
    path: &Path,
) -> io::Result<bool> {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // What the host unmounts meanwhile must not stay mounted here.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    // By descriptors, which lead to the old places once these are covered, and since the options of
    // overlayfs have a page in all.
    let open = |path: &Path| -> io::Result<(File, String)> {
        let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_PATH).open(path)?;
        let name = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok((file, name))
    };
    let (_volume, volume_name) = open(volume)?;
    // Overlayfs refuses a directory that comes twice.
    let mut seen = BTreeSet::new();
    let layers = layers.iter().rev().filter(|layer| seen.insert(*layer));
    let layers = layers.map(|layer| open(layer)).collect::<io::Result<Vec<_>>>()?;

    mount(Some("tmpfs"), &root, Some("tmpfs"), MsFlags::empty(), Some("mode=700,size=1m"))?;
    for name in [at, "layers", "image", "empty"] {
        fs::create_dir_all(root.join(name))?;
    }
    let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(volume_name.as_str()), &root.join(at), none, bind, none)?;
    // It wants two at least.
    let (_empty, empty_name) = open(&root.join("empty"))?;
    let mut lower: Vec<&str> = layers.iter().map(|(_, name)| name.as_str()).collect();
    lower.push(&empty_name);
    let options = format!("lowerdir={}", lower.join(":"));
    let stack = root.join("layers");
    let flags = MsFlags::MS_RDONLY;
    mount(Some("overlay"), &stack, Some("overlay"), flags, Some(options.as_str()))?;
    let image = find(&stack, path)?;
    if let Some(image) = &image {
        let name = format!("/proc/self/fd/{}", image.as_raw_fd());
        mount(Some(name.as_str()), &root.join("image"), none, MsFlags::MS_BIND, none)?;
    }
    chroot(&root)?;
    chdir("/")?;
    Ok(image.is_some())
}

/// The image's directory at `path`, as its own symbolic links lead.
fn find(stack: &Path, path: &Path) -> io::Result<Option<OwnedFd>> {
    let root = File::open(stack)?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    match openat2(&root, path, flags, Mode::empty(), inside) {
        Ok(found) => Ok(Some(found)),
        Err(error) => match io::Error::from(error) {
            error if error.kind() == io::ErrorKind::NotFound => Ok(None),
            error if error.kind() == io::ErrorKind::NotADirectory => Ok(None),
            error => Err(error),
        },
    }
}

/// Copies the image's directory to `part`, which becomes `whole`, and moves that in.
fn copy_in(part: &Path, whole: &Path, image: bool) -> io::Result<()> {
    let data = Path::new("/volume/_data");
    if fs::symlink_metadata(whole).is_err() {
        remove_tree(part)?;
        if !image || !is_empty(data)? {
            return Ok(());
        }
        let copied = copy_tree(Path::new("/image"), part)
            .and_then(|()| Ok(syncfs(File::open(part)?)?))
            .and_then(|()| if is_empty(data)? { fs::rename(part, whole) } else { Ok(()) });
        // Its place may be needed by others.
        let removed = remove_tree(part);
        match copied {
            // Another node was quicker, and has the same.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => removed?,
            copied => copied.and(removed)?,
        }
    }
    match move_in(whole, data) {
        // Another node has moved the rest.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        moved => moved,
    }
}

fn move_in(whole: &Path, data: &Path) -> io::Result<()> {
    // A list that changes while it is read may lack some.
    for entry in fs::read_dir(whole)?.collect::<io::Result<Vec<_>>>()? {
        let to = data.join(entry.file_name());
        // A container that has the volume already may have been quicker.
        if fs::symlink_metadata(&to).is_err() {
            match fs::rename(entry.path(), to) {
                // So may another node.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
        }
    }
    copy_looks(whole, &fs::symlink_metadata(whole)?, data)?;
    syncfs(File::open(data)?)?;
    remove_tree(whole)
}
