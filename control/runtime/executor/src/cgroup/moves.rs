//! Moves of processes between cgroups without a wait.
//!
//! The first move waits for an RCU grace period, 10 to 20 ms, and others that follow within such a
//! time do not (`cgroup_threadgroup_rwsem` and `rcu_sync_enter` in the kernel). A container's
//! processes are moved twice while it is made. So while tasks are about to start, the daemon moves
//! itself to where it is, again and again.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

/// Shorter than any grace period.
const EVERY: Duration = Duration::from_millis(2);
/// A task is made within this, or can wait.
const LONG_ENOUGH: Duration = Duration::from_millis(100);

/// Keeps moves quick while that is wanted.
#[derive(Debug)]
pub(crate) struct QuickMoves {
    /// The list of processes of the daemon's own cgroup.
    own: PathBuf,
    /// Until when; `None` while nobody does it.
    until: Mutex<Option<Instant>>,
}

impl QuickMoves {
    /// `unified` is where the cgroup2 hierarchy is mounted.
    pub(crate) fn new(unified: &Path) -> io::Result<Arc<Self>> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        let own = unified.join(own).join("cgroup.procs");
        Ok(Arc::new(Self { own, until: Mutex::default() }))
    }

    fn until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.until.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A task is about to start.
    pub(crate) fn begin(self: &Arc<Self>) {
        if self.until().replace(Instant::now() + LONG_ENOUGH).is_none() {
            let moves = Arc::clone(self);
            let made = thread::Builder::new().name("cgroup-moves".to_owned());
            if made.spawn(move || moves.repeat()).is_err() {
                *self.until() = None;
            }
        }
    }

    /// Whether the daemon is where it began. Somebody may have moved it, or /proc may name its
    /// cgroup as seen from another cgroup namespace.
    fn is_home(&self) -> bool {
        let own = process::id().to_string();
        fs::read_to_string(&self.own).is_ok_and(|there| there.lines().any(|pid| pid == own))
    }

    fn repeat(&self) {
        let is_home = self.is_home();
        loop {
            // Where that fails, tasks start a little later.
            if is_home {
                let moved = fs::File::options().write(true).open(&self.own);
                let _ = moved.and_then(|mut own| own.write_all(b"0"));
            }
            thread::sleep(EVERY);
            let mut until = self.until();
            if until.is_none_or(|until| until <= Instant::now()) {
                *until = None;
                return;
            }
        }
    }
}
