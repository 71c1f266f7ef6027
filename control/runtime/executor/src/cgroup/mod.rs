//! The cgroup (v2) of a task: `<parent>/<task id>` with two leaves, `task` for its processes and
//! `shim` for its shim. So killing the task spares the shim, and neither is in the daemon's cgroup,
//! where a service manager that stops meshd would kill them. [`limits`] enforces the task's limits,
//! and [`view`] shows them to the task.

mod fast_moves;
mod join;
mod limits;
mod tuning;
mod update;
mod view;

use std::{
    fs, io,
    num::NonZeroU32,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

pub use self::limits::{Hierarchies, Plan, Swap};
pub(crate) use self::{fast_moves::FastMoves, join::Cgroups};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

/// A task's cgroup.
#[derive(Debug, Clone)]
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// The name of the leaf cgroup in which a container is created. Shims of older releases use the
    /// same name.
    pub(crate) const STAGING: &str = "nursery";

    /// The cgroup at `path`, which need not exist.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// The cgroup's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The child cgroup in which a container is created. It exists only during the creation.
    pub(crate) fn staging(&self) -> PathBuf {
        self.0.join(Self::STAGING)
    }

    /// The leaf of the task's processes.
    #[must_use]
    pub fn task(&self) -> PathBuf {
        self.0.join("task")
    }

    /// The leaf of the shim.
    #[must_use]
    pub fn shim(&self) -> PathBuf {
        self.0.join("shim")
    }

    /// Creates the cgroup and its children `task` and `shim`, unless they exist.
    ///
    /// # Errors
    /// File system errors.
    pub fn create(&self) -> io::Result<()> {
        fs::create_dir_all(self.task())?;
        fs::create_dir_all(self.shim())
    }

    /// Moves the calling process into the shim's leaf.
    pub(crate) fn join_as_shim(&self) -> io::Result<()> {
        fs::write(self.shim().join("cgroup.procs"), "0")
    }

    /// Whether the OOM killer has killed a process of the task, as counted by the memory controller
    /// of this cgroup or of the task's v1 cgroups (`twins`).
    #[must_use]
    pub fn oom_killed(&self, twins: &[PathBuf]) -> bool {
        let counters = twins.iter().map(|twin| twin.join("memory.oom_control"));
        let mut counters = counters.chain([self.task().join("memory.events")]);
        let kill_count = |path| field(&fs::read_to_string(path).ok()?, "oom_kill");
        counters.any(|path: PathBuf| kill_count(path).is_some_and(|count| count > 0))
    }

    /// The task's CPU limit in cores, from this cgroup or from its v1 cgroups (`twins`).
    pub(crate) fn cpu_limit(&self, twins: &[PathBuf]) -> Option<f64> {
        let read = |dir: &Path, name: &str| fs::read_to_string(dir.join(name)).ok();
        let of_twin = |twin: &PathBuf| {
            let quota = read(twin, "cpu.cfs_quota_us")?;
            Some(format!("{quota} {}", read(twin, "cpu.cfs_period_us")?))
        };
        let text = read(&self.task(), "cpu.max").or_else(|| twins.iter().find_map(of_twin))?;

        // Without a limit, the quota is `max` or -1.
        let mut numbers = text.split_whitespace().map(str::parse::<NonZeroU32>);
        let quota = numbers.next()?.ok()?;
        let period = numbers.next()?.ok()?;
        Some(f64::from(quota.get()) / f64::from(period.get()))
    }

    /// The CPU time of the shim and its helpers. The kernel counts it without any controller.
    pub(crate) fn shim_cpu_time(&self) -> Option<Duration> {
        let text = fs::read_to_string(self.shim().join("cpu.stat")).ok()?;
        field(&text, "usage_usec").map(Duration::from_micros)
    }

    /// Sends SIGKILL to every process in `leaf` and below (`cgroup.kill`, since Linux 5.14).
    ///
    /// # Errors
    /// File system errors. A missing cgroup is not an error.
    pub fn kill(leaf: &Path) -> io::Result<()> {
        ignore_not_found(fs::write(leaf.join("cgroup.kill"), "1"))
    }

    /// Kills the cgroup's remaining processes, waits until they are gone, and removes the cgroup
    /// and the task's v1 cgroups (`twins`). Blocks for at most `timeout`.
    ///
    /// # Errors
    /// File system errors, and `TimedOut` if a process hangs in the kernel and does not die.
    pub fn destroy(&self, twins: &[PathBuf], timeout: Duration) -> io::Result<()> {
        Self::kill(&self.0)?;
        self.remove(twins, timeout)
    }

    /// As [`Self::destroy`], but kills nothing.
    pub(crate) fn remove(&self, twins: &[PathBuf], timeout: Duration) -> io::Result<()> {
        let deadline = Instant::now() + timeout;
        self.wait_empty(&self.0, deadline)?;
        for path in [self.task(), self.shim(), self.staging(), self.0.clone()] {
            remove_tree(&path)?;
        }
        twins.iter().try_for_each(|twin| {
            // Poll, since cgroup v1 does not report when the last process has left.
            loop {
                match remove_tree(twin) {
                    Err(error)
                        if error.kind() == io::ErrorKind::ResourceBusy
                            && Instant::now() < deadline =>
                    {
                        std::thread::sleep(Duration::from_millis(2));
                    }
                    result => return result,
                }
            }
        })
    }

    pub(crate) fn wait_empty(&self, path: &Path, deadline: Instant) -> io::Result<()> {
        loop {
            let text = match fs::read_to_string(path.join("cgroup.events")) {
                Ok(text) => text,
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                Err(error) => return Err(error),
            };
            if field(&text, "populated") == Some(0) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("a process in {} did not exit in time", path.display()),
                ));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Checks that `parent`, or the nearest directory above that exists, is on a cgroup2 file system.
///
/// # Errors
/// A message that says what is missing.
pub fn check_parent(parent: &Path) -> Result<(), String> {
    let existing = parent
        .ancestors()
        .find(|path| path.exists())
        .ok_or_else(|| format!("cgroup {} has no parent directory", parent.display()))?;
    let kind = statfs(existing)
        .map_err(|error| format!("cgroup {}: {error}", existing.display()))?
        .filesystem_type();
    if kind == CGROUP2_SUPER_MAGIC {
        return Ok(());
    }
    Err(format!(
        "cgroup {} is not on a cgroup2 file system: mount one with `mount -t cgroup2 none \
         /sys/fs/cgroup/unified` and name it with --cgroup-parent",
        parent.display()
    ))
}

/// Removes a cgroup, and those that a privileged container has created below it.
fn remove_tree(cgroup: &Path) -> io::Result<()> {
    match fs::remove_dir(cgroup) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {}
        result => return ignore_not_found(result),
    }
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        }
    }
    ignore_not_found(fs::remove_dir(cgroup))
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// A field of a flat keyed file (cgroup-v2.rst, "Flat keyed").
fn field(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_whole_name() {
        let text = "low 0\noom 3\noom_kill 1\noom_group_kill 0\n";
        assert_eq!(field(text, "oom_kill"), Some(1));
        assert_eq!(field(text, "absent"), None);
    }

    #[test]
    fn the_cpu_limit_is_read_from_both_cgroup_versions() {
        let dir = tempfile::tempdir().unwrap();
        let cgroup = Cgroup::new(dir.path());
        cgroup.create().unwrap();

        for (file, text, cores) in [
            ("cpu.cfs_period_us", "100000\n", None),
            ("cpu.cfs_quota_us", "-1\n", None),
            ("cpu.cfs_quota_us", "25000\n", Some(0.25)),
            ("task/cpu.max", "max 100000\n", None),
            ("task/cpu.max", "50000 100000\n", Some(0.5)),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
            assert_eq!(cgroup.cpu_limit(&[dir.path().to_owned()]), cores, "{file}: {text}");
        }
    }

    #[test]
    fn a_parent_outside_cgroup2_is_refused_with_the_remedy() {
        let message = check_parent(Path::new("/tmp/no-cgroup-here/x")).unwrap_err();
        assert!(message.contains("cgroup2") && message.contains("--cgroup-parent"), "{message}");
    }
}
