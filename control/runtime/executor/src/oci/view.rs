//! Mounts a container's file system as a detached mount tree, so that the daemon can access its
//! files, as for `docker cp`. The tree lasts only as long as its descriptor, so a daemon that is
//! killed leaves no mount behind.

use std::{fs::File, os::fd::OwnedFd, path::Path, thread};

use mesh_volume::is_mounted;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns, unshare},
};
use rustix::{
    fs::CWD,
    mount::{OpenTreeFlags, open_tree},
};

use super::{
    config::OWN_FILES,
    mounts::Mounts,
    rootfs::{self, Rootfs},
    unshare_mounts, user,
};
use crate::contract::{ContainerMount, ContainerMountSource, ContainerSpec, TaskDir};

/// A container's mounted files.
#[derive(Debug)]
pub(crate) struct Mounted {
    pub(crate) root: OwnedFd,
    /// The container's user and group, or why they are unknown.
    pub(crate) user: Result<Option<(u32, u32)>, String>,
}

/// The mounts whose files are on the node's disks: the container's generated files in `/etc`, its
/// binds and its volumes. As in Docker, `docker cp` sees no tmpfs, secret or config.
pub(crate) fn stored_mounts(dir: &TaskDir, container: &ContainerSpec) -> Vec<ContainerMount> {
    let etc_files = OWN_FILES.iter().filter(|name| dir.etc().join(name).exists());
    let etc_files = etc_files.map(|name| ContainerMount {
        target: Path::new("/etc").join(name),
        read_only: false,
        source: ContainerMountSource::Bind {
            path: dir.etc().join(name),
            propagation: String::new(),
            non_recursive: false,
            writable_below: false,
            within: Vec::new(),
        },
    });
    let mut mounts: Vec<_> = etc_files.chain(container.mounts.iter().cloned()).collect();
    mounts.retain_mut(|mount| match &mut mount.source {
        ContainerMountSource::Bind { path, propagation, .. } => {
            // Turn propagation off. Otherwise mounts that are made below a shared bind would also
            // appear on the host.
            propagation.clear();
            *path != dir.api_socket()
        }
        ContainerMountSource::Volume { .. } => true,
        ContainerMountSource::Tmpfs { .. } => false,
    });
    mounts
}

/// Mounts the container's root, and `mounts` below it.
///
/// `shim` is the mount namespace of the container's shim, if the shim is alive. The shim's overlay
/// is then reused, because a writable layer must not be part of two overlays at once.
///
/// # Errors
/// A message for the user.
pub(crate) fn mount_files(
    dir: &TaskDir,
    container: &ContainerSpec,
    working_dir: Option<&Path>,
    mounts: &[ContainerMount],
    shim: Option<File>,
) -> Result<Mounted, String> {
    // The first start creates the working directory, but in Docker it exists before that. A mere
    // look at a container must not create directories of the host.
    let was_started = dir.etc().exists();
    let new_dir = working_dir.filter(|path| !was_started && !is_in_bind(path, mounts));

    let work = || {
        let mounts = Mounts::open(mounts, dir)?;
        enter(shim.as_ref())
            .map_err(|error| format!("cannot create a mount namespace: {error}"))?;
        let files = match is_mounted(&dir.root()) {
            true => Rootfs::open(dir.root())?,
            false if shim.is_some() => return Err("the container is starting: try again".into()),
            // Use overlayfs's `volatile` option, which skips the sync at unmount. So `docker cp`,
            // like cp(1), does not wait for the disk.
            false => rootfs::mount_volatile_overlay(dir, &container.layers)?,
        };
        let mounted = assemble(&files, container, new_dir, &mounts);
        // Unmount explicitly. Otherwise the overlay would last until the kernel removes this
        // thread's mount namespace, which happens only some time after the thread has been joined.
        let _ = umount2(&files.path, MntFlags::MNT_DETACH);
        mounted
    };
    // The thread changes its namespace permanently, so it cannot come from a pool.
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, work);
        let thread = thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Moves the calling thread into a copy of the shim's mount namespace. Without a shim, it copies
/// the daemon's namespace.
fn enter(shim: Option<&File>) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_FS)?;
    if let Some(shim) = shim {
        setns(shim, CloneFlags::CLONE_NEWNS)?;
    }
    unshare_mounts()
}

fn is_in_bind(path: &Path, mounts: &[ContainerMount]) -> bool {
    let innermost = mounts.iter().rfind(|mount| path.starts_with(&mount.target));
    innermost.is_some_and(|mount| matches!(mount.source, ContainerMountSource::Bind { .. }))
}

fn assemble(
    files: &Rootfs,
    container: &ContainerSpec,
    new_dir: Option<&Path>,
    mounts: &Mounts,
) -> Result<Mounted, String> {
    let find_user = || {
        let (passwd, group) = (files.read_text("/etc/passwd")?, files.read_text("/etc/group")?);
        user::find(&container.user, &passwd, &group).map(|user| (user.uid, user.gid))
    };
    let user = (!container.user.is_empty()).then(find_user).transpose();
    mounts.attach_below(files)?;
    if let Some(path) = new_dir {
        // The start reports a directory that cannot be created. The other files stay accessible.
        let _ = files.create_dir(path);
    }

    if container.read_only {
        let none: Option<&str> = None;
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
        mount(none, &files.path, none, flags, none)
            .map_err(|error| format!("cannot make the root read-only: {error}"))?;
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_RECURSIVE;
    let root = open_tree(CWD, &files.path, flags);
    Ok(Mounted { root: root.map_err(|error| format!("cannot clone the mounts: {error}"))?, user })
}
