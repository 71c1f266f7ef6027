//! Avoids the kernel's delay when processes move between cgroups.
//!
//! The first move waits for an RCU grace period of 10 to 20 ms, but moves that follow within that
//! time do not (see `cgroup_threadgroup_rwsem` and `rcu_sync_enter` in the kernel). A container's
//! processes are moved twice during its creation. So while tasks are about to start, the daemon
//! repeatedly moves itself into the cgroup that it is already in. The container's moves then always
//! follow a recent move, and do not wait.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// How often the daemon moves itself into its own cgroup while tasks start. The kernel makes a
/// cgroup move fast only if another happened within the last RCU grace period, so this is shorter
/// than any grace period.
const INTERVAL: Duration = Duration::from_millis(2);
/// How long the daemon keeps cgroup moves fast once a task is about to start. A later move waits
/// for an RCU grace period, which hardly matters for a task that is already this slow.
const ACTIVE_FOR: Duration = Duration::from_millis(100);

/// Keeps cgroup moves fast while tasks are starting.
#[derive(Debug)]
pub(crate) struct FastMoves {
    /// The `cgroup.procs` file of the daemon's own cgroup.
    procs: PathBuf,
    /// The deadline until which a background thread keeps cgroup moves fast. It is `None` if that
    /// thread is not running.
    until: Mutex<Option<Instant>>,
}

impl FastMoves {
    /// `unified` is where the cgroup2 hierarchy is mounted.
    pub(crate) fn new(unified: &Path) -> io::Result<Arc<Self>> {
        let procs = fs::read_to_string("/proc/self/cgroup")?;
        let procs = procs.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        let procs = unified.join(procs).join("cgroup.procs");
        Ok(Arc::new(Self { procs, until: Mutex::default() }))
    }

    /// Keeps cgroup moves fast for the next `ACTIVE_FOR`. Called when a task is about to start.
    pub(crate) fn begin(self: &Arc<Self>) {
        if self.until.lock().replace(Instant::now() + ACTIVE_FOR).is_none() {
            let moves = Arc::clone(self);
            let builder = thread::Builder::new().name("cgroup-moves".to_owned());
            if builder.spawn(move || moves.repeat()).is_err() {
                *self.until.lock() = None;
            }
        }
    }

    /// Whether the daemon really is in the cgroup of `self.procs`. It may have been moved, or
    /// `/proc` may have shown the path as seen from another cgroup namespace.
    fn is_in_own_cgroup(&self) -> bool {
        let own_pid = process::id().to_string();
        fs::read_to_string(&self.procs).is_ok_and(|pids| pids.lines().any(|pid| pid == own_pid))
    }

    fn repeat(&self) {
        let is_in_own_cgroup = self.is_in_own_cgroup();
        loop {
            // If this fails, tasks only start a little later.
            if is_in_own_cgroup {
                let moved = fs::File::options().write(true).open(&self.procs);
                let _ = moved.and_then(|mut procs| procs.write_all(b"0"));
            }
            thread::sleep(INTERVAL);
            let mut until = self.until.lock();
            if until.is_none_or(|until| until <= Instant::now()) {
                *until = None;
                return;
            }
        }
    }
}
