//! A container's root file system: an overlay of the image's layers and a writable directory.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Read},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{
            ffi::OsStrExt,
            fs::{OpenOptionsExt, PermissionsExt},
        },
    },
    path::{Path, PathBuf},
};

use nix::{
    mount::{MsFlags, mount},
    sys::stat::fstat,
};
use pathrs::{InodeType, Root, flags::OpenFlags};

use crate::contract::TaskDir;

/// The most bytes that are read from a file of the image.
pub(super) const FILE_BYTES_MAX: u64 = 16 << 20;
/// Where `df`, `mount` and getmntent(3) look for the list of mounts.
pub(super) const MTAB: &str = "/etc/mtab";
/// Programs and entry point scripts test for this file to learn that they run in a container.
const MARKER: &str = "/.dockerenv";

/// Mounts an overlay of `layers`, which are listed lowest first, in the calling process's mount
/// namespace. The mount lasts as long as that namespace. The container's writes stay in the task's
/// directory.
///
/// # Errors
/// A message for the user.
pub(super) fn mount_overlay(dir: &TaskDir, layers: &[PathBuf]) -> Result<Rootfs, String> {
    mount_with_options(dir, layers, "")
}

/// Like [`mount_overlay`], but with the `volatile` option, for writes that need not survive a power
/// cut. Without that option, unmounting an overlay syncs the whole underlying file system.
pub(super) fn mount_volatile_overlay(dir: &TaskDir, layers: &[PathBuf]) -> Result<Rootfs, String> {
    mount_with_options(dir, layers, ",volatile")
}

fn mount_with_options(dir: &TaskDir, layers: &[PathBuf], extra: &str) -> Result<Rootfs, String> {
    let target = dir.root();
    let try_mount = || -> io::Result<()> {
        let [upper, work] = [dir.upper(), dir.work()];
        for path in [&target, &upper, &work] {
            fs::create_dir_all(path)?;
        }
        // An earlier `volatile` mount leaves this directory behind, and the kernel refuses to mount
        // the overlay again while it exists.
        mesh_volume::remove_tree(&work.join("work/incompat"))?;
        // Name the layers as `/proc/self/fd/N`. Their real paths could exceed the one page that
        // mount options may take, or contain separators such as `:` and `,`.
        let open_by_fd = |path: &PathBuf| -> io::Result<(File, String)> {
            let file = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path);
            let file = file.map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", path.display()))
            })?;
            let name = format!("/proc/self/fd/{}", file.as_raw_fd());
            Ok((file, name))
        };
        // Overlayfs refuses a repeated directory. Keep the topmost copy, which hides the others
        // anyway.
        let mut seen = BTreeSet::new();
        let layers = layers.iter().rev().filter(|layer| seen.insert(*layer));
        let layers = layers.map(open_by_fd).collect::<io::Result<Vec<_>>>()?;
        let lower: Vec<&str> = layers.iter().map(|(_, name)| name.as_str()).collect();
        let (upper, work) = (open_by_fd(&upper)?, open_by_fd(&work)?);
        let options =
            format!("lowerdir={},upperdir={},workdir={}{extra}", lower.join(":"), upper.1, work.1);
        mount(Some("overlay"), &target, Some("overlay"), MsFlags::empty(), Some(options.as_str()))?;
        Ok(())
    };
    try_mount().map_err(|error| format!("cannot mount the image's layers: {error}"))?;
    Rootfs::open(target)
}

/// A container's root directory, accessed from outside the container. Paths are resolved inside it,
/// so no symbolic link of the image can lead to a file of the host.
pub(super) struct Rootfs {
    pub(super) path: PathBuf,
    root: Root,
}

impl Rootfs {
    /// Opens a directory as the root.
    pub(super) fn open(path: PathBuf) -> Result<Self, String> {
        match Root::open(&path) {
            Ok(root) => Ok(Self { path, root }),
            Err(error) => Err(format!("cannot open {}: {}", path.display(), reason(&error))),
        }
    }

    /// Reads a file, or returns an empty text if it is missing.
    pub(super) fn read_text(&self, path: &str) -> Result<String, String> {
        let failed =
            |error: &dyn std::fmt::Display| format!("cannot read the image's {path}: {error}");
        let Ok(handle) = self.root.resolve(path) else { return Ok(String::new()) };
        // Check the file's type before opening it. The image may have a device at this path, and
        // opening that could have side effects on the host.
        let stat = fstat(&handle).map_err(|error| failed(&error))?;
        if stat.st_mode & libc::S_IFMT != libc::S_IFREG {
            return Err(failed(&"not a regular file"));
        }
        let flags = OpenFlags::O_RDONLY | OpenFlags::O_CLOEXEC;
        let file = handle.reopen(flags).map_err(|error| failed(&reason(&error)))?;
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(|error| failed(&error))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Resolves an existing file or directory to a descriptor for system calls.
    pub(super) fn find(&self, path: &Path) -> Result<OwnedFd, String> {
        let resolved = self.root.resolve(path);
        let resolved = resolved.map(OwnedFd::from);
        resolved.map_err(|error| format!("cannot find {}: {}", path.display(), reason(&error)))
    }

    /// Removes a dangling symbolic link, since nothing could be mounted on it.
    pub(super) fn remove_dangling(&self, path: &str) {
        if self.root.resolve(path).is_err() {
            // Ignore errors, since usually nothing exists at this path.
            let _ = self.root.remove_file(path);
        }
    }

    /// Creates the empty file [`MARKER`], unless the image has something of that name.
    pub(super) fn mark_as_container(&self) -> Result<(), String> {
        let file = InodeType::File(Permissions::from_mode(0o755));
        self.create_if_absent(MARKER, &file)
    }

    /// Makes [`MTAB`] a link to `/proc/mounts`. If the image has its own file there, that file is
    /// replaced, since it lists the mounts from when the image was built.
    pub(super) fn link_mtab(&self) -> Result<(), String> {
        self.create_dir(Path::new("/etc"))?;
        // Ignore errors, since most images have no `/etc/mtab`.
        let _ = self.root.remove_file(MTAB);
        self.create_if_absent(MTAB, &InodeType::Symlink("/proc/mounts".into()))
    }

    fn create_if_absent(&self, path: &str, inode: &InodeType) -> Result<(), String> {
        match self.root.create(path, inode) {
            Err(error) if error.kind() != pathrs::error::ErrorKind::OsError(Some(libc::EEXIST)) => {
                Err(format!("cannot create the file \"{path}\": {}", reason(&error)))
            }
            _ => Ok(()),
        }
    }

    /// Resolves the symbolic links in a path inside the container's root, even if their target does
    /// not exist. The caller can then create the target instead of replacing the link, as runc
    /// does.
    fn follow(&self, path: &Path) -> PathBuf {
        /// The kernel's limit on symbolic links in one path lookup.
        const LINKS_MAX: usize = 40;
        let parts = |path: &Path| -> Vec<OsString> {
            path.components().rev().map(|part| part.as_os_str().to_owned()).collect()
        };
        let (mut resolved, mut remaining, mut links) = (PathBuf::from("/"), parts(path), 0);
        while let Some(part) = remaining.pop() {
            match part.as_bytes() {
                b"/" => resolved = "/".into(),
                b"." => {}
                b".." => drop(resolved.pop()),
                _ => {
                    resolved.push(part);
                    if links < LINKS_MAX
                        && let Ok(target) = self.root.readlink(&resolved)
                    {
                        resolved.pop();
                        remaining.extend(parts(&target));
                        links += 1;
                    }
                }
            }
        }
        resolved
    }

    /// Creates an empty file and its parent directories, unless the file exists.
    pub(super) fn create_file(&self, path: &Path) -> Result<(), String> {
        if self.root.resolve(path).is_ok() {
            return Ok(());
        }
        let target = self.follow(path);
        if let Some(parent) = target.parent() {
            self.create_dir(parent)?;
        }
        let mode = Permissions::from_mode(0o644);
        let flags = OpenFlags::O_CREAT | OpenFlags::O_EXCL | OpenFlags::O_CLOEXEC;
        match self.root.create_file(target, flags, &mode) {
            Ok(_) => Ok(()),
            Err(error) => {
                Err(format!("cannot create the file \"{}\": {}", path.display(), reason(&error)))
            }
        }
    }

    /// Creates a directory unless it exists, as Docker does for the working directory.
    pub(super) fn create_dir(&self, path: &Path) -> Result<(), String> {
        let mode = Permissions::from_mode(0o755);
        match self.root.mkdir_all(self.follow(path), &mode) {
            Ok(_) => Ok(()),
            Err(error) => Err(format!(
                "cannot create the directory \"{}\": {}",
                path.display(),
                reason(&error)
            )),
        }
    }
}

/// Describes a pathrs error by the kernel's reason or the error's sources, since its own message
/// names only the function that failed.
fn reason(error: &pathrs::error::Error) -> String {
    match error.kind() {
        pathrs::error::ErrorKind::OsError(Some(code)) => {
            nix::errno::Errno::from_raw(code).desc().to_lowercase()
        }
        _ => mesh_types::with_sources(error),
    }
}
