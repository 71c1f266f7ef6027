//! Frees what ended tasks no longer need: their cgroups, and the daemon's unused heap.
//!
//! A shim and its log driver stay in the cgroup for a moment after their task ends, to deliver its
//! last output. So a background thread removes each cgroup once it is empty, and the task's end is
//! reported without waiting for that.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{cgroup::Cgroup, sys};

/// The interval between attempts to remove the cgroups.
const POLL: Duration = Duration::from_millis(250);
/// How long the removal of an ended task's cgroup is retried. A cgroup that is still in use by then
/// stays until its task is removed.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(60);
/// The heap is trimmed once no task has started, ended or been removed for this long.
const QUIET: Duration = Duration::from_secs(2);

/// Removes ended tasks' cgroups and trims the heap, on a background thread that runs only while
/// there is work.
#[derive(Debug, Default)]
pub(crate) struct Reclaimer(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Maps each ended task's cgroup to its counterparts in the cgroup v1 hierarchies, and to the
    /// time when the task ended.
    cgroups: BTreeMap<PathBuf, (Vec<PathBuf>, Instant)>,
    /// When a task last started, ended or was removed. `None`: the thread is not running.
    active: Option<Instant>,
}

impl Reclaimer {
    /// Called when a task has ended. Its cgroups are removed as soon as they are empty.
    pub(crate) fn ended(self: &Arc<Self>, cgroup: PathBuf, twins: Vec<PathBuf>) {
        self.0.lock().cgroups.insert(cgroup, (twins, Instant::now()));
        self.wake();
    }

    /// Cancels the pending removal of a cgroup, since its task may be started again.
    pub(crate) fn cancel(&self, cgroup: &Path) {
        self.0.lock().cgroups.remove(cgroup);
    }

    /// Starts the background thread. If it is running already, postpones its trimming of the heap.
    pub(crate) fn wake(self: &Arc<Self>) {
        if self.0.lock().active.replace(Instant::now()).is_none() {
            let reclaimer = Arc::clone(self);
            let thread = thread::Builder::new().name("reclaim".to_owned());
            if thread.spawn(move || reclaimer.run()).is_err() {
                self.0.lock().active = None;
            }
        }
    }

    fn run(&self) {
        loop {
            thread::sleep(POLL);
            let cgroups: Vec<PathBuf> = self.0.lock().cgroups.keys().cloned().collect();
            cgroups.iter().for_each(|cgroup| self.try_remove(cgroup));
            let mut state = self.0.lock();
            if state.cgroups.is_empty() && state.active.is_none_or(|at| at.elapsed() >= QUIET) {
                state.active = None;
                drop(state);
                return sys::trim_heap();
            }
        }
    }

    /// Tries to remove an ended task's cgroups. The lock is held throughout, so that no removal is
    /// in progress once [`Self::cancel`] returns and the task starts again.
    fn try_remove(&self, path: &Path) {
        let mut state = self.0.lock();
        let Some((twins, since)) = state.cgroups.get(path) else { return };
        if Cgroup::new(path).remove(twins, Duration::ZERO).is_ok()
            || since.elapsed() > EMPTY_TIMEOUT
        {
            state.cgroups.remove(path);
        }
    }
}
