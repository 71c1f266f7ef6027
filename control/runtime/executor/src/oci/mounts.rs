//! Mounts the user's binds, volumes and tmpfs, and the secret and config files, into a container.
//!
//! libcontainer would mount by path, and does not support propagation. So the sources are opened
//! here as detached mount trees, while the process still has the host's mounts. The container's
//! first process attaches them after it has changed its root, so no symbolic link of the image can
//! lead to a file of the host.

use std::{
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    path::{Path, PathBuf},
};

use libcontainer::syscall::{
    linux::{
        AT_RECURSIVE, MOUNT_ATTR_NODEV, MOUNT_ATTR_NOSUID, MOUNT_ATTR_RDONLY,
        MOVE_MOUNT_F_EMPTY_PATH, MOVE_MOUNT_T_EMPTY_PATH, MountAttr,
    },
    syscall::create_syscall,
};
use mesh_volume::is_mounted;
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, setns, unshare},
    unistd::{chdir, getcwd},
};
use rustix::fs::{Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, fstat, fstatfs, openat2};

use super::{CGROUPS, config::OWN_FILES, rootfs::Rootfs};
use crate::{
    contract::{ContainerMount, ContainerMountSource, TaskDir},
    secret_files::SecretFiles,
};

/// `AT_EMPTY_PATH`: the call applies to the descriptor itself.
const EMPTY_PATH: u32 = libc::AT_EMPTY_PATH.cast_unsigned();

/// All of a container's mounts, outermost first.
pub(super) struct Mounts(Vec<PendingMount>);

struct PendingMount {
    target: PathBuf,
    source: Source,
}

enum Source {
    Tree { tree: OwnedFd, is_dir: bool, need: Need },
    Tmpfs { flags: MsFlags, data: String },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// The container does not start without this mount.
    Required,
    /// The mount point is created if possible. Otherwise the container starts without the mount.
    Optional,
    /// The container may start without this mount. Its target is in a directory of the host, so a
    /// missing mount point is never created.
    OptionalOnHost,
}

impl Mounts {
    /// Opens the mounts' sources, whose paths are resolved in the calling process's mount
    /// namespace.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn open(mounts: &[ContainerMount], dir: &TaskDir) -> Result<Self, String> {
        let mut entries = mounts.iter().map(open_mount).collect::<Result<Vec<_>, _>>()?;
        // If the user mounts something over `/etc`, mount the task's generated `resolv.conf`,
        // `hostname` and `hosts` on top of it.
        let etc = mounts.iter().enumerate().find(|(_, mount)| mount.target == Path::new("/etc"));
        if let Some((index, etc)) = etc {
            let need = match &etc.source {
                ContainerMountSource::Bind { .. } => Need::OptionalOnHost,
                // A volume that is itself a mount point may be a bind of a host directory, so treat
                // it like a bind.
                ContainerMountSource::Volume { path, .. } if is_mounted(path) => {
                    Need::OptionalOnHost
                }
                ContainerMountSource::Volume { .. } | ContainerMountSource::Tmpfs { .. } => {
                    Need::Optional
                }
            };
            // The generated `resolv.conf`, `hostname` and `hosts` do not exist before the
            // container's first start. Skip them in that case.
            for name in OWN_FILES.iter().filter(|_| dir.etc().exists()) {
                let target = Path::new("/etc").join(name);
                if !entries.iter().any(|entry| entry.target == target) {
                    let file = File::open(dir.etc().join(name));
                    let file = file.map_err(|error| format!("cannot open {name}: {error}"))?;
                    let attributes = attributes(0, libc::MS_PRIVATE);
                    let tree = clone_tree(&file, false, &attributes, false)?;
                    let source = Source::Tree { tree, is_dir: false, need };
                    entries.insert(index + 1, PendingMount { target, source });
                }
            }
        }
        Ok(Self(entries))
    }

    /// Adds the secret and config files. They come last, because their directory may be in a
    /// volume.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn add_secrets(&mut self, secrets: &SecretFiles) -> Result<(), String> {
        let flags = MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID | MOUNT_ATTR_NODEV;
        for (target, file) in secrets.files() {
            let tree = clone_tree(file, false, &attributes(flags, libc::MS_PRIVATE), false)?;
            let source = Source::Tree { tree, is_dir: false, need: Need::Required };
            self.0.push(PendingMount { target: target.clone(), source });
        }
        Ok(())
    }

    /// Adds the `/dev/shm` of the container that has this mount namespace. The kernel clones a
    /// mount only from inside its namespace, so a thread goes there.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn share_shm(&mut self, namespace: &Path) -> Result<(), String> {
        let target = PathBuf::from("/dev/shm");
        let clone = || -> io::Result<_> {
            unshare(CloneFlags::CLONE_FS)?;
            setns(File::open(namespace)?, CloneFlags::CLONE_NEWNS)?;
            let attributes = attributes(0, libc::MS_PRIVATE);
            clone_tree(&open(&target)?, false, &attributes, false).map_err(io::Error::other)
        };
        let tree = std::thread::scope(|scope| scope.spawn(clone).join());
        let tree = tree.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let tree = tree.map_err(|error| format!("cannot share the other /dev/shm: {error}"))?;
        let source = Source::Tree { tree, is_dir: true, need: Need::Required };
        self.0.insert(0, PendingMount { target, source });
        Ok(())
    }

    /// Whether something is mounted at exactly this path.
    pub(super) fn has_target(&self, target: &Path) -> bool {
        self.0.iter().any(|entry| entry.target == target)
    }

    /// Creates the mount points that the image lacks, while its root is still writable.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn create_mount_points(&self, files: &Rootfs) -> Result<(), String> {
        // Skip the optional mounts: their targets are inside other mounts, not in the image.
        let needed = self.0.iter().filter(|entry| entry.need() == Need::Required);
        needed.into_iter().try_for_each(|entry| entry.create_mount_point(files))
    }

    /// Attaches the required mounts below the container's root directory, `files`. This is for a
    /// thread that accesses the container's files from outside, without changing its own root.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn attach_below(&self, files: &Rootfs) -> Result<(), String> {
        self.0.iter().filter(|entry| entry.need() == Need::Required).try_for_each(|entry| {
            let attached = entry.create_mount_point(files).and_then(|()| entry.attach(files));
            attached
                .map_err(|reason| format!("cannot mount at {}: {reason}", entry.target.display()))
        })
    }

    /// Attaches all mounts in the calling process's container. Then enters the working directory
    /// again, since a mount may now cover it.
    ///
    /// # Errors
    /// A message for the user.
    pub(super) fn attach(&self, dir: Option<&Path>, privileged: bool) -> Result<(), String> {
        if self.0.is_empty() {
            return Ok(());
        }
        let files = Rootfs::open("/".into())?;
        for entry in &self.0 {
            let need = entry.need();
            if need == Need::Optional {
                files.remove_dangling(&entry.target.to_string_lossy());
            }
            let created = if need == Need::OptionalOnHost {
                Ok(())
            } else {
                entry.create_mount_point(&files)
            };
            if let Err(reason) = created.and_then(|()| entry.attach(&files))
                && need == Need::Required
            {
                return Err(format!("cannot mount at {}: {reason}", entry.target.display()));
            }
        }
        if !privileged {
            protect_cgroups(&files)?;
        }
        let dir = dir.unwrap_or(Path::new("/"));
        files.create_dir(dir)?;
        chdir(dir).and_then(|()| getcwd().map(drop)).map_err(|error| {
            format!("working directory \"{}\": {}", dir.display(), error.desc().to_lowercase())
        })
    }
}

impl PendingMount {
    fn need(&self) -> Need {
        match self.source {
            Source::Tree { need, .. } => need,
            Source::Tmpfs { .. } => Need::Required,
        }
    }

    fn create_mount_point(&self, files: &Rootfs) -> Result<(), String> {
        match self.source {
            Source::Tree { is_dir: false, .. } => files.create_file(&self.target),
            Source::Tree { .. } | Source::Tmpfs { .. } => files.create_dir(&self.target),
        }
    }

    fn attach(&self, files: &Rootfs) -> Result<(), String> {
        let mount_point = find_target(files, &self.target)?;
        match &self.source {
            Source::Tree { tree, .. } => {
                let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
                let moved = create_syscall().move_mount(
                    tree.as_fd(),
                    None,
                    mount_point.as_fd(),
                    None,
                    flags,
                );
                moved.map_err(|error| mesh_types::with_sources(&error))
            }
            Source::Tmpfs { flags, data } => {
                let path = format!("/proc/self/fd/{}", mount_point.as_raw_fd());
                mount(Some("tmpfs"), path.as_str(), Some("tmpfs"), *flags, Some(data.as_str()))
                    .map_err(|error| format!("tmpfs with the options `{data}`: {}", error.desc()))
            }
        }
    }
}

/// Resolves a mount's target, and refuses a target in the container's `/proc`.
///
/// A symbolic link in the image can lead there, and such a mount could divert the write that sets
/// the AppArmor profile. A target in a bind of the host's `/proc` is allowed, because that is a
/// different file system.
fn find_target(files: &Rootfs, target: &Path) -> Result<OwnedFd, String> {
    let mount_point = files.find(target)?;
    let device = |fd: &OwnedFd| fstat(fd).ok().map(|stat| stat.st_dev);
    if fstatfs(&mount_point).is_ok_and(|stat| stat.f_type == PROC_SUPER_MAGIC)
        && files.find(Path::new("/proc")).is_ok_and(|proc| device(&proc) == device(&mount_point))
    {
        return Err("the path leads into /proc: choose another target".to_owned());
    }
    Ok(mount_point)
}

/// Makes all mounts at `/sys/fs/cgroup` read-only. A bind of the host's `/sys` exposes the host's
/// cgroups there, through which a container could lift its own limits or kill other tasks.
fn protect_cgroups(files: &Rootfs) -> Result<(), String> {
    let path = Path::new(CGROUPS);
    if !is_mounted(path) {
        return Ok(());
    }
    let mount_point = files.find(path)?;
    // Also stop propagation, or a cgroup hierarchy that the host mounts later would appear writable
    // in the container.
    let read_only = attributes(MOUNT_ATTR_RDONLY, libc::MS_PRIVATE);
    let (flags, size) = (EMPTY_PATH | AT_RECURSIVE, size_of::<MountAttr>());
    let set =
        create_syscall().mount_setattr(mount_point.as_fd(), Path::new(""), flags, &read_only, size);
    set.map_err(|error| {
        format!("cannot make {CGROUPS} read-only: {}", mesh_types::with_sources(&error))
    })
}

fn attributes(attr_set: u64, propagation: libc::c_ulong) -> MountAttr {
    MountAttr { attr_set, attr_clr: 0, propagation, userns_fd: 0 }
}

/// Opens the source of one mount.
fn open_mount(mount: &ContainerMount) -> Result<PendingMount, String> {
    let target = mount.target.clone();
    let attr_set = if mount.read_only { MOUNT_ATTR_RDONLY } else { 0 };
    let (source, recursive, attributes, top_only) = match &mount.source {
        ContainerMountSource::Tmpfs { options } => {
            let (mut flags, data) = parse_options(options);
            flags.set(MsFlags::MS_RDONLY, flags.contains(MsFlags::MS_RDONLY) || mount.read_only);
            return Ok(PendingMount { target, source: Source::Tmpfs { flags, data } });
        }
        ContainerMountSource::Bind { path, propagation, non_recursive, writable_below, within } => {
            let propagation = match propagation.trim_start_matches('r') {
                "shared" => libc::MS_SHARED,
                "slave" => libc::MS_SLAVE,
                _ => libc::MS_PRIVATE,
            };
            let source = open(path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => format!(
                    "invalid mount config for type \"bind\": bind source path does not exist: {}",
                    path.display()
                ),
                _ => format!("cannot open {}: {error}", path.display()),
            })?;
            within.iter().try_for_each(|dir| check_within(&source, path, dir))?;
            (source, !non_recursive, attributes(attr_set, propagation), *writable_below)
        }
        ContainerMountSource::Volume { name, path, subpath } => {
            let failed = |error: &dyn std::fmt::Display| {
                let subpath = subpath.as_deref().unwrap_or(Path::new(""));
                format!("cannot open {}/{} of a volume: {error}", name, subpath.display())
            };
            let mut source = open(path).map_err(|error| failed(&error))?;
            if let Some(subpath) = subpath {
                source = open_subpath(&source, subpath).map_err(|error| failed(&error))?;
            }
            (source, true, attributes(attr_set, libc::MS_PRIVATE), false)
        }
    };
    let stat = fstat(&source).map_err(|error| format!("{}: {error}", target.display()))?;
    let is_dir = stat.st_mode & libc::S_IFMT == libc::S_IFDIR;
    let tree = clone_tree(&source, recursive, &attributes, top_only)?;
    Ok(PendingMount { target, source: Source::Tree { tree, is_dir, need: Need::Required } })
}

fn open(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
}

/// Checks that the opened source of a bind mount lies in `dir`. The kernel names the place of the
/// descriptor that will be mounted, so a link that is replaced meanwhile changes nothing.
fn check_within(source: &OwnedFd, path: &Path, dir: &Path) -> Result<(), String> {
    let place = |fd: &OwnedFd| fs::read_link(format!("/proc/thread-self/fd/{}", fd.as_raw_fd()));
    let is_within = open(dir).and_then(|dir| Ok(place(source)?.starts_with(place(&dir)?)));
    let (path, dir) = (path.display(), dir.display());
    match is_within.map_err(|error| format!("cannot resolve {path}: {error}"))? {
        true => Ok(()),
        false => Err(format!(
            "bind source {path} leads out of {dir}, in which a deployer can write: remove the \
             symbolic link, or mount its target. See /usr/share/doc/mesh/docs/roles.md#grants"
        )),
    }
}

/// Opens a subpath of a volume. Symbolic links that a container left there must not lead out of the
/// volume.
fn open_subpath(volume: &OwnedFd, subpath: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    openat2(volume, subpath, flags, Mode::empty(), inside).map_err(|error| {
        if error == rustix::io::Errno::XDEV {
            io::Error::other("the subpath leads out of the volume")
        } else {
            error.into()
        }
    })
}

/// Clones the mount at `source` as a detached tree, and applies `attributes` to it. With
/// `top_only`, flags such as read-only apply only to the top mount, while the propagation type
/// still applies to submounts too.
fn clone_tree(
    source: &impl AsRawFd,
    recursive: bool,
    attributes: &MountAttr,
    top_only: bool,
) -> Result<OwnedFd, String> {
    let system = create_syscall();
    let recursion = if recursive { AT_RECURSIVE } else { 0 };
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | EMPTY_PATH | recursion;
    let copy = || {
        let tree = system.open_tree(source.as_raw_fd(), None, flags)?;
        let set = |recursion: u32, attributes: &MountAttr| {
            let size = size_of::<MountAttr>();
            let flags = EMPTY_PATH | recursion;
            system.mount_setattr(tree.as_fd(), Path::new(""), flags, attributes, size)
        };
        if top_only {
            set(0, &MountAttr { propagation: 0, ..attributes.clone() })?;
            set(recursion, &MountAttr { attr_set: 0, ..attributes.clone() })?;
        } else {
            set(recursion, attributes)?;
        }
        Ok(tree)
    };
    copy().map_err(|error: libcontainer::syscall::SyscallError| {
        format!("cannot clone a mount's source: {}", mesh_types::with_sources(&error))
    })
}

/// Splits mount(8) options into mount flags and tmpfs data. For each flag, the last option wins.
fn parse_options(options: &[String]) -> (MsFlags, String) {
    let (mut flags, mut data) = (MsFlags::empty(), Vec::new());
    for option in options {
        let (flag, set) = match option.as_str() {
            "ro" => (MsFlags::MS_RDONLY, true),
            "rw" => (MsFlags::MS_RDONLY, false),
            "nosuid" => (MsFlags::MS_NOSUID, true),
            "suid" => (MsFlags::MS_NOSUID, false),
            "nodev" => (MsFlags::MS_NODEV, true),
            "dev" => (MsFlags::MS_NODEV, false),
            "noexec" => (MsFlags::MS_NOEXEC, true),
            "exec" => (MsFlags::MS_NOEXEC, false),
            "noatime" => (MsFlags::MS_NOATIME, true),
            "atime" => (MsFlags::MS_NOATIME, false),
            "sync" => (MsFlags::MS_SYNCHRONOUS, true),
            "async" => (MsFlags::MS_SYNCHRONOUS, false),
            _ => {
                data.push(option.as_str());
                continue;
            }
        };
        flags.set(flag, set);
    }
    (flags, data.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_leads_a_mount_into_proc() {
        let (dir, files) = (tempfile::tempdir().unwrap(), Rootfs::open("/".into()).unwrap());
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/proc", &link).unwrap();
        assert!(find_target(&files, &link).unwrap_err().contains("leads into /proc"));
        assert!(find_target(&files, dir.path()).is_ok());
    }

    #[test]
    fn the_users_options_override_the_defaults() {
        let options = ["noexec", "nosuid", "size=4096", "exec", "uid=5"].map(str::to_owned);
        assert_eq!(parse_options(&options), (MsFlags::MS_NOSUID, "size=4096,uid=5".to_owned()));
    }
}
