//! The file system of a host program: the host's, except for the task's own `/etc` files, `/proc`
//! and `/sys`.

use std::{
    fs::{self, DirEntry, File},
    io,
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::{MetadataExt as _, fchown, symlink},
    },
    path::{Path, PathBuf},
};

use libcontainer::syscall::{
    linux::{AT_RECURSIVE, MOUNT_ATTR_NODEV, MOUNT_ATTR_NOSUID, MOUNT_ATTR_RDONLY, MountAttr},
    syscall::create_syscall,
};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use crate::contract::TaskDir;

/// Mounts a host program's own `/etc`, `/proc` and `/sys`. The calling process must have its own
/// mount namespace.
///
/// # Errors
/// A message for the user.
pub(super) fn mount_all(dir: &TaskDir) -> Result<(), String> {
    let attempt = |target: &str, result: nix::Result<()>| {
        result.map_err(|error| format!("cannot mount {target}: {error}"))
    };
    let none: Option<&str> = None;
    // Slave rather than private: the task's mounts do not propagate to the host, but the host's
    // unmounts propagate to the task, so that a task does not keep the host's file systems busy.
    let slave = MsFlags::MS_REC | MsFlags::MS_SLAVE;
    attempt("/ as slave", mount(none, "/", none, slave, none))?;
    mount_etc(&dir.etc()).map_err(|error| format!("cannot create the task's /etc: {error}"))?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    attempt("/proc", mount(Some("proc"), "/proc", Some("proc"), flags, none))?;
    // Unmount everything that is stacked at `/sys`, rather than mounting over it. A covered mount
    // stays in mountinfo, where the JVM would find the host's cgroups before the task's and then
    // ignore the task's limits. These are slave mounts by now, so the unmounts do not affect the
    // host.
    while umount2("/sys", MntFlags::MNT_DETACH).is_ok() {}
    // Mount a new sysfs, because a sysfs shows the network namespace of whoever mounted it.
    let mount_sys = |kind: &str| mount(Some(kind), "/sys", Some(kind), flags, none);
    let mounted = match mount_sys("sysfs") {
        // A security module may have forbidden the unmount of `/sys`. On the host network, the new
        // sysfs is the same file system as the old, and cannot be mounted directly on top of
        // itself. So put a tmpfs between them.
        Err(nix::Error::EBUSY) => mount_sys("tmpfs").and_then(|()| mount_sys("sysfs")),
        mounted => mounted,
    };
    attempt("/sys", mounted)?;
    // Best effort: a host may lack `/dev/shm`, and a task rarely needs it.
    let shm = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let _ = mount(Some("shm"), "/dev/shm", Some("tmpfs"), shm, Some("mode=1777,size=64m"));
    Ok(())
}

/// Creates a read-only `/etc` from the files in `task_etc`, copies of the host's other files, and
/// bind mounts of the host's directories.
///
/// An overlay would not do, since its contents are undefined once the host changes the lower layer.
/// Nor would a mount over a single file: it disappears when the host replaces that file by a
/// rename, as most programs do (see `detach_mounts` in the kernel).
fn mount_etc(task_etc: &Path) -> io::Result<()> {
    // The descriptor keeps the host's directory reachable after the mount covers it.
    let host = File::open("/etc")?;
    let host_etc = PathBuf::from(format!("/proc/self/fd/{}", host.as_raw_fd()));
    mount(Some("mesh-etc"), "/etc", Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    for entry in fs::read_dir(task_etc)?.chain(fs::read_dir(host_etc)?) {
        let entry = entry?;
        let to = Path::new("/etc").join(entry.file_name());
        let added = add(&entry, &to);
        let error_kind = added.as_ref().err().map(io::Error::kind);
        // Two errors are expected. `AlreadyExists`: the task's own file was added first, and
        // overrides the host's. `NotFound`: the host has removed the file meanwhile.
        if !matches!(error_kind, Some(io::ErrorKind::AlreadyExists | io::ErrorKind::NotFound)) {
            added.map_err(|error| {
                io::Error::new(error.kind(), format!("{}: {error}", to.display()))
            })?;
        }
    }
    let etc = File::open("/etc")?;
    let attr_set = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV;
    let attributes = MountAttr { attr_set, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let flags = libc::AT_EMPTY_PATH.cast_unsigned() | AT_RECURSIVE;
    let size = size_of::<MountAttr>();
    let set = create_syscall().mount_setattr(etc.as_fd(), Path::new(""), flags, &attributes, size);
    set.map_err(io::Error::other)
}

/// Adds one directory entry to the task's `/etc`.
fn add(entry: &DirEntry, to: &Path) -> io::Result<()> {
    let (from, kind) = (entry.path(), entry.file_type()?);
    if kind.is_dir() {
        fs::create_dir(to)?;
        let none: Option<&str> = None;
        return Ok(mount(Some(&from), to, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?);
    }
    if kind.is_symlink() {
        return symlink(fs::read_link(from)?, to);
    }
    // Skip special files. A copy of a socket or a pipe would not be connected to its other end on
    // the host.
    if !kind.is_file() {
        return Ok(());
    }
    let mut from = File::open(from)?;
    let metadata = from.metadata()?;
    let mut file = File::create_new(to)?;
    io::copy(&mut from, &mut file)?;
    fchown(&file, Some(metadata.uid()), Some(metadata.gid()))?;
    file.set_permissions(metadata.permissions())
}
