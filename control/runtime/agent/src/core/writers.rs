//! Prevents a task from starting while a removed task of another service still writes to its volume
//! or bind source.
//!
//! Within one service, the managers decide when a new task may start after an old one. But to them,
//! a service that is renamed, or removed and created again, is unrelated to the old service. In
//! that case the node must order the tasks. The new task is prepared while it waits, as in a
//! stop-first update. The wait needs no timeout, since the old task is killed after its drain
//! timeout and its grace period.

use std::{
    fmt,
    path::{Component, Path},
};

use mesh_types::{
    ServiceId,
    container::MountSource,
    template::{self, NodeFacts},
};

use super::*;

/// The values that replace templates such as `{{.Node.Hostname}}` in mount sources. The real host
/// name is not needed, because mounts are compared only between tasks of this node.
const THIS_NODE: NodeFacts<'static> =
    NodeFacts { hostname: "{{.Node.Hostname}}", architecture: std::env::consts::ARCH };

/// The source of a mount whose files outlive the task.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Storage {
    Volume(String),
    Bind(PathBuf),
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Bind(path) => write!(f, "{}", path.display()),
        }
    }
}

#[derive(Debug)]
struct Writer {
    name: String,
    service: ServiceId,
    storage: BTreeSet<Storage>,
}

/// Tracks removed tasks that are still running with a writable mount, and new tasks that must wait
/// for them to end. Nothing here is persisted, because a restarted agent can derive it from its
/// assignments and the running processes.
#[derive(Debug, Default)]
pub(super) struct RemovedWriters {
    running: BTreeMap<TaskId, Writer>,
    waiting: BTreeSet<TaskId>,
}

impl RemovedWriters {
    /// Checks whether a removed task of another service still writes to a volume or bind source
    /// that `task` will write to. If so, returns the reason why `task` must wait. It is checked
    /// again whenever a removed task with a writable mount ends.
    pub(super) fn hold_back(&mut self, task: &Task) -> Option<Failure> {
        if self.running.is_empty() || task.process != Process::Created || task.is_standalone() {
            return None;
        }
        let assignment = task.assignment.as_ref()?;
        let own = writable_storage(assignment);
        let (name, shared) =
            self.running.values().filter(|writer| writer.service != assignment.service).find_map(
                |writer| Some((&writer.name, writer.storage.intersection(&own).next()?)),
            )?;
        let text = format!("waits for {name} to end: that removed task still writes to {shared}");
        self.waiting.insert(assignment.id);
        Some(Failure::new(Cause::MountInUse, text))
    }
}

impl Core {
    /// Records which of these tasks are being removed but may still write to their mounts. If such
    /// a task has ended, the tasks that wait to start are checked again.
    pub(super) fn track_writers(&mut self, now_ms: u64, ids: &[TaskId]) {
        let running = &mut self.removed_writers.running;
        let mut any_ended = false;
        for id in ids {
            if let Some(assignment) = self.tasks.get(id).and_then(Task::as_removed_writer) {
                running.entry(*id).or_insert_with(|| Writer {
                    name: assignment.name.clone(),
                    service: assignment.service,
                    storage: writable_storage(assignment),
                });
            } else {
                any_ended |= running.remove(id).is_some();
            }
        }
        if any_ended {
            for id in std::mem::take(&mut self.removed_writers.waiting) {
                self.advance(now_ms, id);
                self.changed.insert(id);
            }
        }
    }
}

impl Task {
    /// The task's assignment, if the task is being removed and may still write to its mounts.
    fn as_removed_writer(&self) -> Option<&TaskAssignment> {
        let assignment = self.assignment.as_ref()?;
        let runs = self.process == Process::Running || self.busy == Some(StepKind::Start);
        let removed = assignment.desired == TaskState::Remove;
        (removed && runs && assignment.spec.container.has_persistent_mount()).then_some(assignment)
    }
}

/// The named volumes and bind sources that a task can write to, with their templates expanded.
fn writable_storage(assignment: &TaskAssignment) -> BTreeSet<Storage> {
    // Drop the host name, since only the mounts matter here. Its template could expand to an
    // invalid name with the placeholder in `THIS_NODE`.
    let mut assignment = assignment.clone();
    assignment.spec.hostname = None;
    let spec = template::expand(&assignment, THIS_NODE).unwrap_or(assignment.spec);
    let writable = spec.container.mounts.into_iter().filter(|mount| !mount.read_only);
    writable
        .filter_map(|mount| match mount.source {
            MountSource::Volume { name, .. } => name.map(Storage::Volume),
            MountSource::Bind { path, .. } => Some(Storage::Bind(normalize(&path))),
            MountSource::Tmpfs { .. } => None,
        })
        .collect()
}

/// An absolute path without `.`, `..` and surplus slashes. Symbolic links are not followed.
fn normalize(path: &str) -> PathBuf {
    let mut normalized = PathBuf::new();
    for component in Path::new(path).components() {
        if component == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(component);
        }
    }
    normalized
}
