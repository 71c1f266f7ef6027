//! The agent's state machine: what to do next with each task of this node.
//!
//! Level-triggered: it compares what a task's assignment asks for with what is known to exist, and
//! asks for the one step that brings them closer. At most one step per task is under way, beside
//! the watch for its end. No IO and no clock: assignments, outcomes of steps and the time come in,
//! [`Action`]s go out.
//!
//! This file has the state. `steps` names the steps, `next` chooses one, and `outcomes` takes its
//! result. `looks` watches sockets, `testing` runs health checks, `restore` resumes after a
//! restart, `interrupt` stops tasks for the machine's shutdown, and `views` shows the tasks to
//! others.

mod health;
mod interrupt;
mod looks;
mod next;
mod outcomes;
mod restore;
mod steps;
mod testing;
mod views;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use mesh_executor::{Exit, FoundState, HealthCheck, contract::StopPolicy};
use mesh_types::{
    Cause, Failure, Protocol, TaskId,
    resources::Bytes,
    spec::Runtime,
    task::{InterfaceKind, TaskAssignment, TaskSet, TaskState, TaskStatus},
};

pub use self::health::{Health, HealthResult, HealthStatus};
use self::looks::*;
pub(super) use self::{restore::Kept, steps::*};
use super::{AgentView, TaskView, restarts::Restarts, sockets::Sockets};

/// A step that must succeed in the end is tried again after at most this long.
const RETRY_MAX: Duration = Duration::from_secs(2);
/// The least time that an unhealthy task drains: other nodes only now learn of it.
const UNHEALTHY_LEAVES: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Process {
    /// There is none. Something of an earlier attempt may be on disk.
    Absent,
    /// Namespaces stand, nothing runs.
    Created,
    Running,
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Plugged {
    No,
    /// Attempted, or known from before a restart alone.
    Maybe,
    Yes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Busy {
    Fetch,
    Prepare,
    Attach,
    Start,
    Look,
    Close,
    Stop,
    Detach,
    Remove,
    Pause,
}

#[derive(Debug)]
struct Task {
    /// `None`: it was found without one. One that has left the node's set keeps its last, with
    /// `Remove` as the desired state, so that it is stopped as its service says.
    assignment: Option<TaskAssignment>,
    /// It is in the node's set.
    named: bool,
    /// It ended, and its output is kept.
    kept: bool,
    /// Its image is on this node.
    fetched: bool,
    process: Process,
    netns: Option<PathBuf>,
    plugged: Plugged,
    /// Something may be on disk.
    files: bool,
    /// It starts again under the same id, so it has output and volumes of an earlier run.
    ran_before: bool,
    busy: Option<Busy>,
    watched: bool,
    /// It was started, and is waited for until it listens.
    opening: Option<Looks>,
    /// Its health, if it has a health check.
    health: Option<Health>,
    /// A health check is due or running.
    testing: bool,
    /// It gets no new connections any more.
    closed: bool,
    /// It is to end, and its connections are waited for.
    draining: Option<Looks>,
    /// It was asked to end.
    stopping: bool,
    /// It is stopped for the machine's shutdown, and has not been started again since.
    interrupted: bool,
    /// Its stop has been sent.
    stop_sent: bool,
    /// The step that failed last, and how often in a row.
    failed: Option<(Busy, u32)>,
    restarts: Restarts,
    /// It ended, is unplugged, and was paused for as long as its service says.
    paused: bool,
    /// What to report once its interfaces are gone, since its leases are given back then.
    end: Option<TaskStatus>,
    status: TaskStatus,
}

impl Task {
    fn new() -> Self {
        Self {
            assignment: None,
            named: false,
            kept: false,
            fetched: false,
            process: Process::Absent,
            netns: None,
            plugged: Plugged::No,
            files: false,
            ran_before: false,
            busy: None,
            watched: false,
            opening: None,
            health: None,
            testing: false,
            closed: false,
            draining: None,
            stopping: false,
            interrupted: false,
            stop_sent: false,
            failed: None,
            restarts: Restarts::default(),
            paused: false,
            end: None,
            status: TaskStatus::default(),
        }
    }

    /// Its desired state, if that is to live.
    fn wanted(&self) -> Option<TaskState> {
        let desired = self.assignment.as_ref()?.desired;
        (desired <= TaskState::Running).then_some(desired)
    }

    /// All that is left of it is its output, which is kept.
    fn rests(&self) -> bool {
        self.kept && self.files && self.process == Process::Ended && self.busy.is_none()
    }

    /// Nothing of it needs to be kept.
    fn forgettable(&self) -> bool {
        !self.kept && self.assignment.as_ref().is_none_or(|a| a.desired == TaskState::Remove)
    }

    fn say(&mut self, now_ms: u64, state: TaskState, message: &str) {
        self.report(self.progress(now_ms, state, message));
    }

    /// Reports how far the pull of its image is.
    fn pulling(&mut self, now_ms: u64, message: &str) {
        let status = self.progress(now_ms, TaskState::Preparing, message);
        self.report(TaskStatus { cause: Some(Cause::Pulling), ..status });
    }

    /// Adds an error to its present status.
    fn report_error(&mut self, failure: Failure) {
        self.report(self.status.clone().with_error(failure));
    }

    /// A status without an error.
    fn progress(&self, now_ms: u64, state: TaskState, message: &str) -> TaskStatus {
        TaskStatus {
            state,
            since_ms: now_ms,
            message: message.to_owned(),
            pid: self.status.pid,
            // Managers of every release take such a task out of balancing.
            unhealthy: self.is(HealthStatus::Unhealthy) || self.interrupted,
            ..TaskStatus::default()
        }
    }

    /// Accepts a status, unless it goes back or has no news.
    fn report(&mut self, mut status: TaskStatus) {
        status.clean();
        let same = TaskStatus { since_ms: self.status.since_ms, ..status.clone() } == self.status;
        if status.state >= self.status.state && !self.status.state.is_final() && !same {
            self.status = status;
        }
    }
}

/// The state machine of a node's tasks.
#[derive(Debug, Default)]
pub(super) struct Core {
    tasks: BTreeMap<TaskId, Task>,
    actions: VecDeque<Action>,
    /// A whole set has come. Before, what has no assignment is left alone: it may be ours, and only
    /// the file with the assignments was lost.
    assigned: bool,
    /// The tasks that changed since the last [`Core::take_changed`]. A look alone is no change.
    changed: BTreeSet<TaskId>,
    managers: Managers,
    /// The machine shuts down: running tasks are stopped, and none is started.
    shutting_down: bool,
}

/// Whether managers are there to replace ended tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Managers {
    /// They are told, and decide.
    #[default]
    There,
    /// Silent, perhaps only briefly: ended tasks wait.
    Lost,
    /// Gone: this node restarts ended tasks itself.
    Away,
}

impl Core {
    /// What managers say of this node's tasks: everything at first.
    pub(super) fn handle_assign(&mut self, now_ms: u64, set: TaskSet) {
        self.assigned = true;
        let TaskSet { assigned, ended, gone } = set;
        // Those that a whole set does not name are gone.
        let mut named: BTreeMap<TaskId, Option<TaskAssignment>> = gone
            .unwrap_or_else(|| self.tasks.keys().copied().collect())
            .into_iter()
            .chain(ended.iter().copied())
            .map(|id| (id, None))
            .collect();
        named.extend(assigned.into_iter().map(|assignment| (assignment.id, Some(assignment))));
        let ids: Vec<TaskId> = named.keys().copied().collect();
        for (id, assignment) in named {
            let is_new = !self.tasks.contains_key(&id);
            if is_new && assignment.is_none() {
                continue;
            }
            let task = self.tasks.entry(id).or_insert_with(Task::new);
            task.named = assignment.is_some();
            task.kept = ended.contains(&id);
            if assignment.is_some() {
                task.assignment = assignment;
            } else if let Some(assignment) = &mut task.assignment {
                assignment.desired = TaskState::Remove;
                // Managers know nothing of it any more, so its addresses may soon be another's.
                assignment.drain = Duration::ZERO;
            }
            if is_new {
                task.say(now_ms, TaskState::Accepted, "accepted");
            }
        }
        for id in ids {
            self.advance(now_ms, id);
            self.changed.insert(id);
        }
    }

    /// Managers became reachable or unreachable.
    pub(super) fn handle_managers(&mut self, now_ms: u64, managers: Managers) {
        self.managers = managers;
        if managers == Managers::There {
            // From now on they decide.
            let paused = |task: &&mut Task| task.busy == Some(Busy::Pause);
            self.tasks.values_mut().filter(paused).for_each(|task| task.report_end(now_ms));
        }
        self.advance_all(now_ms);
    }

    fn advance_all(&mut self, now_ms: u64) {
        let ids: Vec<TaskId> = self.tasks.keys().copied().collect();
        for id in ids {
            self.advance(now_ms, id);
            self.changed.insert(id);
        }
    }

    /// How a step went.
    pub(super) fn handle_outcome(&mut self, now_ms: u64, id: TaskId, outcome: Outcome) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let look = matches!(outcome, Outcome::Looked(..)).then(|| task.status.clone());
        match outcome {
            Outcome::Fetching(progress) => {
                if task.busy == Some(Busy::Fetch) {
                    task.pulling(now_ms, &progress);
                }
                self.changed.insert(id);
                return;
            }
            Outcome::Waiting(why) => {
                if task.busy == Some(Busy::Fetch) {
                    task.report_error(why.into());
                }
                self.changed.insert(id);
                return;
            }
            Outcome::Ended(exit) => task.ended(now_ms, &exit),
            Outcome::Terminated(exit) => task.terminated(now_ms, &exit),
            Outcome::Lost(reason) => task.lost(now_ms, reason),
            Outcome::Tested(tested) => task.tested(now_ms, *tested),
            outcome => task.step_done(now_ms, outcome),
        }
        self.advance(now_ms, id);
        // There are many looks, and most tell nothing new.
        let now = self.tasks.get(&id).map(|task| task.status.clone());
        if look.is_none() || look != now {
            self.changed.insert(id);
        }
    }

    /// How a task is, or how its process ended.
    pub(super) fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        let task = self.tasks.get(&id)?;
        Some(task.end.as_ref().unwrap_or(&task.status))
    }

    /// The tasks that may have something to save or publish, since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<TaskId> {
        std::mem::take(&mut self.changed)
    }

    /// The next thing to do.
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Decides the next step of one task.
    fn advance(&mut self, now_ms: u64, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.process == Process::Running && !task.watched {
            task.watched = true;
            self.actions.push_back(Action { task: id, step: Step::Watch, after: Duration::ZERO });
        }
        if self.shutting_down {
            task.interrupt(now_ms);
        }
        if let Some((test, after)) = task.next_test() {
            let step = Step::Test(Box::new(test));
            self.actions.push_back(Action { task: id, step, after });
        }
        if task.busy.is_some() || (task.assignment.is_none() && !self.assigned) {
            return;
        }
        if self.shutting_down && task.waits_for_boot(self.managers, now_ms) {
            return;
        }
        if let Some((busy, step)) = task.next_step(now_ms, self.managers) {
            task.busy = Some(busy);
            let after = task.step_after(busy);
            self.actions.push_back(Action { task: id, step, after });
        } else if !task.named && !task.rests() && task.process != Process::Running {
            self.tasks.remove(&id);
        }
    }
}

#[cfg(test)]
#[path = "core_tests.rs"]
pub(super) mod tests;
