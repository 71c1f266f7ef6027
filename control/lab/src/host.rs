//! What all labs on a host share.
//!
//! This module defines the paths of their files, cgroups, BPF pins and namespaces. It also manages
//! the mounts that they need: the first lab creates any that are missing, and the last lab removes
//! them.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use mesh_files::Replacement;
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::statfs::{BPF_FS_MAGIC, statfs},
};

use crate::topology::LabName;

/// Holds each lab's sockets, pid files and description (`lab.json`).
pub const RUN_DIR: &str = "/run/mesh-lab";
/// State directories and logs of each lab.
pub const STATE_DIR: &str = "/var/lib/mesh-lab";
/// The directory in which `ip netns` finds named namespaces.
pub const NETNS_DIR: &str = "/run/netns";
/// The mount point of the host's bpffs.
pub const BPFFS: &str = "/sys/fs/bpf";

/// Files that a kernel with CONFIG_BPF_PRELOAD puts into every bpffs. They do not mean that the
/// mount is in use.
const PRELOADED_FILES: [&str; 2] = ["maps.debug", "progs.debug"];
/// The interval at which [`wait_for`] polls its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The directories of one lab.
#[derive(Debug, Clone)]
pub struct Places {
    /// `/run/mesh-lab/LAB`, which holds the sockets, the pid files and `lab.json`.
    pub run: PathBuf,
    /// State directories and logs: `/var/lib/mesh-lab/LAB`.
    pub state: PathBuf,
    /// `mesh/LAB` below the host's cgroup2 mount.
    pub cgroup: PathBuf,
    /// `mesh/LAB` below the host's bpffs.
    pub pins: PathBuf,
}

impl Places {
    /// Returns the directories of lab `name`.
    ///
    /// # Errors
    /// When the host has no cgroup2 mounted.
    pub fn of(name: &LabName) -> Result<Self> {
        Ok(Self {
            run: Path::new(RUN_DIR).join(name.as_str()),
            state: Path::new(STATE_DIR).join(name.as_str()),
            cgroup: cgroup_root()?.join("mesh").join(name.as_str()),
            pins: Path::new(BPFFS).join("mesh").join(name.as_str()),
        })
    }

    /// The file that holds the lab's persisted description.
    #[must_use]
    pub fn record(&self) -> PathBuf {
        self.run.join("lab.json")
    }

    /// The socket of a node's API.
    #[must_use]
    pub fn socket(&self, node: &str) -> PathBuf {
        self.run.join(format!("{node}.sock"))
    }

    /// The file that is mounted over `/etc/WHAT` in a machine.
    #[must_use]
    pub fn machine_file(&self, member: &str, what: &str) -> PathBuf {
        self.run.join(format!("{member}.{what}"))
    }

    /// The state directory of a node's daemon.
    #[must_use]
    pub fn state_dir(&self, node: &str) -> PathBuf {
        self.state.join(node)
    }

    /// The hooks directory of a node's daemon. A test that installs hooks must create it.
    #[must_use]
    pub fn hooks_dir(&self, node: &str) -> PathBuf {
        self.state_dir(node).join("hooks")
    }

    /// The log file of a node's daemon.
    #[must_use]
    pub fn log(&self, node: &str) -> PathBuf {
        self.state.join(format!("{node}.log"))
    }

    /// A machine's cgroup.
    #[must_use]
    pub fn cgroup_of(&self, member: &str) -> PathBuf {
        self.cgroup.join(member)
    }

    /// The leaf cgroup for a machine's processes other than tasks. A cgroup with processes of its
    /// own cannot hand controllers to its children (cgroup-v2, "No Internal Process Constraint").
    #[must_use]
    pub fn system_cgroup(&self, member: &str) -> PathBuf {
        self.cgroup_of(member).join("system")
    }

    /// The bpffs directory in which a node's daemon pins its programs and maps.
    #[must_use]
    pub fn pins_of(&self, node: &str) -> PathBuf {
        self.pins.join(node)
    }
}

/// Returns the path at which `ip netns` keeps a named network namespace.
#[must_use]
pub fn netns_path(netns: &str) -> PathBuf {
    Path::new(NETNS_DIR).join(netns)
}

/// Returns cgroup2's mount point. That is usually `/sys/fs/cgroup`, or `/sys/fs/cgroup/unified` on
/// a host that also has cgroup v1.
///
/// # Errors
/// When it is not mounted.
pub fn cgroup_root() -> Result<PathBuf> {
    let mounts = mounts()?;
    let Some(found) = mounts.into_iter().find(|m| m.kind == "cgroup2") else {
        bail!("cgroup2 is not mounted: mount -t cgroup2 none /sys/fs/cgroup");
    };
    Ok(found.point)
}

/// Returns the counterparts of `cgroup` in the cgroup v1 hierarchies. On a host with both versions,
/// daemons set their tasks' limits there.
pub(crate) fn v1_cgroups(cgroup: &Path) -> Result<Vec<PathBuf>> {
    let root = cgroup_root()?;
    let Ok(relative) = cgroup.strip_prefix(&root) else { return Ok(Vec::new()) };
    let v1 = mounts()?.into_iter().filter(|mount| mount.kind == "cgroup");
    Ok(v1.map(|mount| mount.point.join(relative)).filter(|v1_cgroup| v1_cgroup.exists()).collect())
}

/// One line of `/proc/self/mountinfo`.
#[derive(Debug)]
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    pub(crate) kind: String,
}

/// The mounts of this process's namespace.
pub(crate) fn mounts() -> Result<Vec<Mount>> {
    let text = fs::read_to_string("/proc/self/mountinfo").context("read /proc/self/mountinfo")?;
    Ok(text.lines().filter_map(parse_mount).collect())
}

/// Parses a mountinfo line, which looks like `36 35 98:0 /root /point options [tags…] - type source
/// super-options` (proc(5)).
fn parse_mount(line: &str) -> Option<Mount> {
    let (left, right) = line.split_once(" - ")?;
    let point = left.split(' ').nth(4)?;
    let kind = right.split(' ').next()?;
    Some(Mount { point: PathBuf::from(unescape(point)), kind: kind.to_owned() })
}

/// Decodes the octal escapes that mountinfo uses for whitespace and backslashes.
fn unescape(field: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(field.to_owned(), |text, (from, to)| text.replace(from, to))
}

/// Whether this process may create labs.
#[must_use]
pub fn is_root() -> bool {
    nix::unistd::geteuid().is_root()
}

/// Polls `ready` until it returns true.
///
/// # Errors
/// When `ready` fails, or `what` did not come true in time.
pub fn wait_for(
    what: &str,
    timeout: Duration,
    mut ready: impl FnMut() -> Result<bool>,
) -> Result<()> {
    let deadline = Instant::now() + timeout;
    while !ready()? {
        if Instant::now() >= deadline {
            bail!("{what}: not within {timeout:?}");
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// An exclusive lock on a directory, held until this value is dropped. Another process may remove
/// and recreate the directory between our open and our lock, so a lock counts only if the path
/// still leads to the locked inode.
#[derive(Debug)]
pub(crate) struct DirLock(#[expect(dead_code, reason = "held, not read")] File);

impl DirLock {
    /// Creates the directory if it is missing, and waits for the lock.
    pub(crate) fn wait(dir: &Path) -> Result<Self> {
        loop {
            fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
            let Some(file) = open_if_exists(dir)? else { continue };
            file.lock().with_context(|| format!("lock {}", dir.display()))?;
            if is_same_inode(&file, dir) {
                return Ok(Self(file));
            }
        }
    }

    /// Like [`Self::wait`], but returns `None` at once if another process holds the lock.
    pub(crate) fn try_lock(dir: &Path) -> Result<Option<Self>> {
        loop {
            fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
            let Some(file) = open_if_exists(dir)? else { continue };
            match file.try_lock() {
                Ok(()) if is_same_inode(&file, dir) => return Ok(Some(Self(file))),
                Ok(()) => {}
                Err(fs::TryLockError::WouldBlock) => return Ok(None),
                Err(fs::TryLockError::Error(e)) => {
                    return Err(e).with_context(|| format!("lock {}", dir.display()));
                }
            }
        }
    }
}

fn open_if_exists(dir: &Path) -> Result<Option<File>> {
    match File::open(dir) {
        Ok(file) => Ok(Some(file)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("open {}", dir.display())),
    }
}

fn is_same_inode(file: &File, dir: &Path) -> bool {
    match (file.metadata(), fs::metadata(dir)) {
        (Ok(held), Ok(current)) => held.dev() == current.dev() && held.ino() == current.ino(),
        _ => false,
    }
}

/// The path of the marker file which records that a lab created a mount.
fn marker(kind: &str) -> PathBuf {
    Path::new(RUN_DIR).join(format!(".mounted-{kind}"))
}

/// Mounts the host's bpffs and `/run/netns` if needed, and records which of them it mounted.
pub(crate) fn prepare_mounts() -> Result<()> {
    let _lock = DirLock::wait(Path::new(RUN_DIR))?;
    if !is_bpffs() {
        fs::write(marker("bpffs"), "").context("record the bpffs mount")?;
        mount(Some("bpf"), BPFFS, Some("bpf"), MsFlags::empty(), Some("mode=0700"))
            .with_context(|| format!("mount bpffs at {BPFFS}"))?;
    }
    let netns_dir = Path::new(NETNS_DIR);
    if !mounts()?.iter().any(|m| m.point == netns_dir) {
        // Make the directory a shared mount, as `ip netns` does. Unmounting a network namespace
        // then propagates to all mount namespaces, whose copies would otherwise keep it alive.
        fs::create_dir_all(netns_dir).with_context(|| format!("create {NETNS_DIR}"))?;
        let none = None::<&str>;
        mount(Some(NETNS_DIR), NETNS_DIR, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)
            .with_context(|| format!("bind {NETNS_DIR}"))?;
        fs::write(marker("netns"), "").context("record the netns mount")?;
        mount(none, NETNS_DIR, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)
            .with_context(|| format!("share {NETNS_DIR}"))?;
    }
    Ok(())
}

/// Removes the mounts that labs created on the host, once the last lab is gone. A mount that other
/// programs have started to use stays. So does the directory `/run/netns`, whose removal would
/// detach what other mount namespaces have mounted there.
pub(crate) fn release_mounts() -> Result<()> {
    let run = Path::new(RUN_DIR);
    let _lock = DirLock::wait(run)?;
    if list(run)?.iter().any(|name| !name.starts_with('.')) {
        return Ok(());
    }
    for (kind, mount_point) in [("bpffs", BPFFS), ("netns", NETNS_DIR)] {
        let marker = marker(kind);
        if !marker.exists() {
            continue;
        }
        let used = list(Path::new(mount_point))?
            .iter()
            .any(|name| !PRELOADED_FILES.contains(&name.as_str()));
        if !used {
            let mounted = mounts()?.iter().any(|m| m.point == Path::new(mount_point));
            if mounted {
                umount2(mount_point, MntFlags::MNT_DETACH)
                    .with_context(|| format!("unmount {mount_point}"))?;
            }
        }
        fs::remove_file(&marker).with_context(|| format!("remove {}", marker.display()))?;
    }
    // These calls fail harmlessly if another lab has just created its directories.
    let _ = fs::remove_dir(run);
    let _ = fs::remove_dir(STATE_DIR);
    Ok(())
}

fn is_bpffs() -> bool {
    statfs(BPFFS).is_ok_and(|s| s.filesystem_type() == BPF_FS_MAGIC)
}

/// Lists the names in a directory, sorted. A missing directory counts as empty.
pub(crate) fn list(dir: &Path) -> Result<Vec<String>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(e).with_context(|| format!("list {}", dir.display())),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.with_context(|| format!("list {}", dir.display()))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Writes a file atomically, so that readers never see half of it.
pub(crate) fn write_atomically(path: &Path, text: &str) -> Result<()> {
    let written = Replacement::of(path).unsynced().write(text.as_bytes());
    written.with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_lines_with_and_without_tags() {
        let line = "36 35 98:0 / /sys/fs/cgroup\\040x rw,nosuid shared:4 master:1 - cgroup2 cg rw";
        let mount = parse_mount(line).unwrap();
        assert_eq!(mount.point, Path::new("/sys/fs/cgroup x"));
        assert_eq!(mount.kind, "cgroup2");
        let untagged = parse_mount("22 1 0:20 / /proc rw - proc proc rw").unwrap();
        assert_eq!(
            (untagged.point.as_path(), untagged.kind.as_str()),
            (Path::new("/proc"), "proc")
        );
        assert!(parse_mount("nonsense").is_none());
    }

    #[test]
    fn a_timeout_names_the_awaited_condition() {
        let error = wait_for("the moon", Duration::from_millis(20), || Ok(false)).unwrap_err();
        assert!(error.to_string().contains("the moon"), "{error}");
        wait_for("now", Duration::ZERO, || Ok(true)).unwrap();
    }
}
