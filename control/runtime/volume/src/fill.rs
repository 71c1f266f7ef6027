//! Populates an empty volume with the files that the image has at the mount path.
//!
//! The files are first copied to a temporary directory next to `_data`, or inside `_data` if that
//! is another file system. The copy is synced and renamed to mark it complete. Only then are its
//! entries moved into the volume, one by one. After a crash, an incomplete copy is ignored, and an
//! interrupted move resumes the next time that the volume is used.
//!
//! The work runs on a thread with its own mount namespace and root directory, where the image's
//! layers are stacked. So no symbolic link can lead to the host's files, whether it comes from the
//! image or from a container that already uses the volume. The kernel removes the mounts when the
//! thread ends.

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
    attributes::Origin,
    copy::{copy_attributes, copy_tree},
    device::is_mounted,
    io_context, remove_tree,
    store::STAGING_DIR,
    tree,
};

/// The prefix of the temporary names that this module creates inside a mounted volume.
const TEMP_PREFIX: &str = ".mesh-";
/// The complete copy beside `_data`, whose entries have not all been moved yet.
const COMPLETE: &str = "copy";

/// Copies the image's files at `path` into the volume whose directory is `volume`, unless the
/// volume already has content. Returns `false` if it has, or if the image lacks that directory.
pub(crate) fn fill(volume: &Path, layers: &[PathBuf], path: &Path) -> Result<bool, VolumeError> {
    let data = volume.join("_data");
    let mounted = is_mounted(&data);
    let (partial, complete) = if mounted {
        // The name is random because other nodes may be copying into the same file server share
        // right now.
        let partial = format!("_data/{TEMP_PREFIX}{:016x}.part", rand::random::<u64>());
        (partial, format!("_data/{TEMP_PREFIX}copy"))
    } else {
        ("copy.part".to_owned(), COMPLETE.to_owned())
    };
    let exists = |name: &str| fs::symlink_metadata(volume.join(name)).is_ok();
    if !exists(&complete)
        && !exists(&partial)
        && !is_empty(&data).map_err(io_context("read", &data))?
    {
        return Ok(false);
    }
    let jailed = thread::scope(|scope| {
        let work = || {
            // If `_data` is a mount point, the temporary copy is made inside it, where a running
            // container could plant symlinks. In that case, expose only `_data` in this thread's
            // new root, so that no symlink can lead to the volume's other files, such as
            // `volume.json`.
            let (source, target) =
                if mounted { (&*data, "volume/_data") } else { (volume, "volume") };
            let image =
                enter_jail((source, target), volume.with_file_name(STAGING_DIR), layers, path)?;
            let root = Path::new("/volume");
            copy_in(&root.join(partial), &root.join(complete), image)?;
            Ok(image)
        };
        scope.spawn(work).join().unwrap_or_else(|_| Err(io::Error::other("the copy failed")))
    });
    let what = format!("copy the image's {} into", path.display());
    jailed.map_err(io_context(&what, &data))
}

/// Completes an interrupted move into a plain volume. The volume must have no writer, since this
/// runs outside the jail.
pub(crate) fn resume(volume: &Path) -> io::Result<()> {
    let complete = volume.join(COMPLETE);
    if complete.try_exists()? { move_in(&complete, &volume.join("_data")) } else { Ok(()) }
}

/// Keeps an interrupted move into a plain volume from resuming, by moving its rest to `discarded`.
pub(crate) fn cancel(volume: &Path, discarded: &Path) -> io::Result<()> {
    let complete = volume.join(COMPLETE);
    if complete.try_exists()? {
        fs::rename(complete, discarded)?;
        tree::sync(volume)?;
    }
    Ok(())
}

fn is_empty(data: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(data)? {
        if !entry?.file_name().to_string_lossy().starts_with(TEMP_PREFIX) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Confines the calling thread to a new root directory, a tmpfs that is mounted at `root`.
///
/// Inside it, the directory `volume` is mounted writable at `target`, and the image's directory
/// `path` appears as `/image`. Returns whether the image has that directory.
fn enter_jail(
    (volume, target): (&Path, &str),
    root: PathBuf,
    layers: &[PathBuf],
    path: &Path,
) -> io::Result<bool> {
    let none: Option<&str> = None;
    unshare(CloneFlags::CLONE_NEWNS)?;
    // Let the host's unmounts propagate into this namespace, or it would keep those file systems
    // mounted.
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    // Refer to directories as `/proc/self/fd/N`. Such a name still works after a mount covers the
    // real path. It is also short, which matters because overlayfs's list of layers must fit in one
    // page.
    let open = |path: &Path| -> io::Result<(File, String)> {
        let file = OpenOptions::new().read(true).custom_flags(nix::libc::O_PATH).open(path)?;
        let name = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok((file, name))
    };
    let (_volume, volume_name) = open(volume)?;
    // Overlayfs rejects a layer that is listed twice.
    let mut seen = BTreeSet::new();
    let layers = layers.iter().rev().filter(|layer| seen.insert(*layer));
    let layers = layers.map(|layer| open(layer)).collect::<io::Result<Vec<_>>>()?;

    mount(Some("tmpfs"), &root, Some("tmpfs"), MsFlags::empty(), Some("mode=700,size=1m"))?;
    for name in [target, "layers", "image", "empty"] {
        fs::create_dir_all(root.join(name))?;
    }
    let bind = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(volume_name.as_str()), &root.join(target), none, bind, none)?;
    // Add an empty layer, because a read-only overlay needs at least two layers and the image may
    // have only one.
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

/// Opens the image's directory at `path`. Symbolic links are resolved within the image.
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

/// Copies the image's directory to `partial`, renames `partial` to `complete`, and moves the
/// entries of `complete` into the volume.
fn copy_in(partial: &Path, complete: &Path, image: bool) -> io::Result<()> {
    let data = Path::new("/volume/_data");
    if fs::symlink_metadata(complete).is_err() {
        remove_tree(partial)?;
        if !image || !is_empty(data)? {
            return Ok(());
        }
        let copied = fs::create_dir(partial)
            .and_then(|()| copy_tree(Path::new("/image"), partial, Origin::Image))
            .and_then(|()| if is_empty(data)? { fs::rename(partial, complete) } else { Ok(()) });
        // Remove the partial copy if it was not renamed, so that it does not waste disk space.
        let removed = remove_tree(partial);
        match copied {
            // Another node that mounts the same file server finished its copy first.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => removed?,
            copied => copied.and(removed)?,
        }
    }
    match move_in(complete, data) {
        // Another node that mounts the same file server has moved the remaining entries.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        moved => moved,
    }
}

fn move_in(complete: &Path, data: &Path) -> io::Result<()> {
    // Collect first: reading a directory while it changes can skip entries.
    for entry in fs::read_dir(complete)?.collect::<io::Result<Vec<_>>>()? {
        let to = data.join(entry.file_name());
        // Do not overwrite a file that a container has created in the volume meanwhile.
        if fs::symlink_metadata(&to).is_err() {
            match fs::rename(entry.path(), to) {
                // Another node that mounts the same file server has moved this entry.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
        }
    }
    copy_attributes(complete, data, Origin::Image)?;
    syncfs(File::open(data)?)?;
    remove_tree(complete)
}
