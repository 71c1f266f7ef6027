//! The agent's state machine: what to do next with each task of this node.
//!
//! It is level-triggered: it compares a task's assignment with what is known to exist, and requests
//! the one step that brings the two closer. Each task has at most one step in progress, apart from
//! the watch for its exit and its health check. The core does no IO and reads no clock:
//! assignments, step outcomes and the time come in, and [`Action`]s go out.
//!
//! This file defines the state. `steps` defines the steps, `next` chooses the next step, and
//! `outcomes` handles its result. `polls` polls sockets, `health_gate` schedules health checks,
//! `restore` resumes after a restart, `interrupt` stops tasks when the machine shuts down, and
//! `views` exposes the tasks to the rest of the daemon. `runs` handles the runs of standalone
//! containers.
//!
//! Tasks are independent of each other, with one exception: see `writers`.

mod bandwidth;
mod health;
mod health_gate;
mod interrupt;
mod next;
mod outcomes;
mod polls;
mod restore;
mod runs;
mod steps;
mod views;
mod writers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use mesh_executor::{Exit, FoundState, HealthCheck, Portable, contract::StopPolicy};
use mesh_types::{
    Cause, Failure, Protocol, TaskId,
    bandwidth::LimitStatus,
    resources::Bytes,
    spec::Runtime,
    task::{Content, EndpointLease, InterfaceKind, TaskAssignment, TaskSet, TaskState, TaskStatus},
};

pub use self::health::{Health, HealthResult, HealthStatus};
use self::{polls::*, writers::RemovedWriters};
pub(super) use self::{restore::PersistedTask, steps::*};
use super::{AgentView, TaskView, offline_restarts::Restarts, sockets::Sockets};

/// The longest delay before retrying a step that must eventually succeed.
const RETRY_MAX: Duration = Duration::from_secs(2);
/// The minimum drain time of an unhealthy task. It gives the other nodes time to learn that they
/// must stop sending it connections.
const UNHEALTHY_DRAIN_MIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Process {
    /// No process exists. An earlier attempt may have left files on disk.
    Absent,
    /// The namespaces exist, but the program has not started.
    Created,
    Running,
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attached {
    No,
    /// The task's network interfaces may exist: either attaching them was attempted, or meshd has
    /// restarted and does not know.
    Maybe,
    Yes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StepKind {
    Fetch,
    Prepare,
    Attach,
    Start,
    Poll,
    Close,
    Stop,
    Detach,
    Remove,
    Pause,
}

/// Where a task's assignment comes from. A set of tasks from the cluster never affects the local
/// store's tasks, and vice versa.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Cluster,
    /// The node's store of standalone containers.
    Local,
}

#[derive(Debug)]
struct Task {
    source: Source,
    /// `None` if the task was found on disk without an assignment. A task that is no longer
    /// assigned keeps its last assignment, with `Remove` as the desired state, so that it is
    /// stopped with its service's settings.
    assignment: Option<TaskAssignment>,
    /// The assignment for a standalone container's next start, which waits until the current run
    /// has ended.
    next_run: Option<Box<TaskAssignment>>,
    /// The task is currently assigned to this node.
    is_assigned: bool,
    /// The task has ended, and the managers want its output retained.
    retains_output: bool,
    /// The task's image is on this node.
    fetched: bool,
    /// See [`TaskStatus::writes_volume`].
    writes_volume: Option<bool>,
    process: Process,
    netns: Option<PathBuf>,
    attached: Attached,
    /// The leases with which a standalone container's interfaces are being attached right now.
    attaching: Option<Vec<EndpointLease>>,
    /// The last finished attempt to attach a standalone container's interfaces: the leases that it
    /// used, and its result.
    last_attach: Option<(Vec<EndpointLease>, Result<(), Failure>)>,
    /// The assignment's bandwidth limit has changed since the last attach began.
    has_new_limit: bool,
    /// A [`Step::ReadLimit`] is under way.
    is_reading_limit: bool,
    /// See [`Outcome::Flushing`].
    is_flushing: bool,
    /// The task may have files on disk.
    has_files: bool,
    /// The task restarts under the same id, so it has output and volumes from an earlier run.
    ran_before: bool,
    busy: Option<StepKind>,
    watched: bool,
    /// Set while the agent waits for the newly started task to open a listening socket.
    opening: Option<Polls>,
    /// The task's health, if it has a health check.
    health: Option<Health>,
    /// A health check is due or running.
    checking: bool,
    /// The task no longer receives new connections.
    closed: bool,
    /// Set before the stop, while the agent waits for the task's connections to close.
    draining: Option<Polls>,
    /// The task is no longer wanted and is being stopped.
    stopping: bool,
    /// The task is being stopped, or was stopped, for the machine's shutdown. Cleared when it
    /// starts again.
    interrupted: bool,
    /// The stop request has been sent.
    stop_sent: bool,
    /// The step that failed last, and the number of its consecutive failures.
    failed: Option<(StepKind, u32)>,
    restarts: Restarts,
    /// The task has ended and is detached, and its restart delay has begun.
    paused: bool,
    /// The final status. It is reported only once the interfaces are gone, because the report
    /// releases the task's leases.
    end: Option<TaskStatus>,
    status: TaskStatus,
}

impl Task {
    fn new() -> Self {
        Self {
            source: Source::Cluster,
            assignment: None,
            next_run: None,
            is_assigned: false,
            retains_output: false,
            fetched: false,
            writes_volume: None,
            process: Process::Absent,
            netns: None,
            attached: Attached::No,
            attaching: None,
            last_attach: None,
            has_new_limit: false,
            is_reading_limit: false,
            is_flushing: false,
            has_files: false,
            ran_before: false,
            busy: None,
            watched: false,
            opening: None,
            health: None,
            checking: false,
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

    /// The desired state, or `None` if the task has no assignment or is meant to stop.
    fn wanted(&self) -> Option<TaskState> {
        let desired = self.assignment.as_ref()?.desired;
        (desired <= TaskState::Running).then_some(desired)
    }

    /// Whether only the task's retained output is left.
    fn only_output_remains(&self) -> bool {
        self.retains_output
            && self.has_files
            && self.process == Process::Ended
            && self.busy.is_none()
    }

    /// Whether all traces of the task may be removed.
    fn is_removable(&self) -> bool {
        !self.retains_output
            && self.assignment.as_ref().is_none_or(|a| a.desired == TaskState::Remove)
    }

    fn report_progress(&mut self, now_ms: u64, state: TaskState, message: &str) {
        self.report(self.progress(now_ms, state, message));
    }

    /// Reports the progress of the image pull.
    fn report_pulling(&mut self, now_ms: u64, message: &str) {
        let status = self.progress(now_ms, TaskState::Preparing, message);
        self.report(TaskStatus { cause: Some(Cause::Pulling), ..status });
    }

    /// Adds an error to the current status.
    fn report_error(&mut self, failure: Failure) {
        self.report(self.status.clone().with_error(failure));
    }

    /// Builds a status without an error.
    fn progress(&self, now_ms: u64, state: TaskState, message: &str) -> TaskStatus {
        TaskStatus {
            state,
            since_ms: now_ms,
            message: message.to_owned(),
            pid: self.status.pid,
            // A task that is stopping because the machine shuts down is reported as unhealthy too.
            // The managers then take the task out of load balancing.
            unhealthy: self.has_health(HealthStatus::Unhealthy)
                || self.interrupted
                || self.is_flushing,
            writes_volume: self.writes_volume,
            ..TaskStatus::default()
        }
    }

    /// Sets the task's status. Does nothing if that would move the task back to an earlier state,
    /// if only the timestamp differs, or if the task's state is already final.
    fn report(&mut self, mut status: TaskStatus) {
        // The final status needs the sources too, or the managers would take them for local data.
        status.portable_sources.clone_from(&self.status.portable_sources);
        status.writes_file_server = self.status.writes_file_server;
        status.volumes.clone_from(&self.status.volumes);
        status.bandwidth.clone_from(&self.status.bandwidth);
        status.clean();

        let unchanged =
            TaskStatus { since_ms: self.status.since_ms, ..status.clone() } == self.status;
        if status.state >= self.status.state && !self.status.state.is_final() && !unchanged {
            self.status = status;
        }
    }
}

/// The state machine of a node's tasks.
#[derive(Debug, Default)]
pub(super) struct Core {
    tasks: BTreeMap<TaskId, Task>,
    actions: VecDeque<Action>,
    /// The managers have sent the complete set of this node's tasks. Until then, tasks without an
    /// assignment are left alone: the state file may have been lost, and they may still be assigned
    /// to this node.
    assigned: bool,
    /// The sources of tasks that are not ready yet. The agent does not act on their tasks. The
    /// cluster is ready once the node has joined or resumed its membership, and the local store
    /// once it has sent its complete set of tasks.
    held: BTreeSet<Source>,
    /// The tasks that changed since the last [`Core::take_changed`]. Polling a task's sockets
    /// counts only if it changes the task's status or ends its drain.
    changed: BTreeSet<TaskId>,
    managers: Managers,
    /// The machine is shutting down, so running tasks are stopped and no task is started.
    shutting_down: bool,
    removed_writers: RemovedWriters,
}

/// Whether managers are reachable to replace ended tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Managers {
    /// The managers receive the statuses and decide about restarts.
    #[default]
    Reachable,
    /// The managers are unreachable, perhaps only briefly, so this node does not restart ended
    /// tasks yet.
    Lost,
    /// The managers have been unreachable for a while. This node restarts ended tasks itself.
    Unreachable,
}

impl Core {
    /// Handles assignments from the managers: first the complete set, then changes to it.
    pub(super) fn handle_assign(&mut self, now_ms: u64, mut set: TaskSet) {
        self.assigned = true;
        set.assigned.retain(|assignment| assignment.standalone.is_none());
        self.assign(now_ms, Source::Cluster, set);
    }

    /// Handles assignments from the local store: first the complete set, then changes to it.
    pub(super) fn handle_assign_local(&mut self, now_ms: u64, set: TaskSet) {
        if set.gone.is_none() {
            self.held.remove(&Source::Local);
        }
        self.assign(now_ms, Source::Local, set);
    }

    /// Lets the agent act on the cluster's tasks again, now that the node has joined or has resumed
    /// its membership.
    pub(super) fn handle_join(&mut self, now_ms: u64) {
        self.held.remove(&Source::Cluster);
        self.advance_all(now_ms);
    }

    /// Stops and removes the cluster's tasks because the node is leaving. This includes tasks that
    /// were left untouched because the daemon could not resume its membership.
    pub(super) fn handle_leave(&mut self, now_ms: u64) {
        self.held.remove(&Source::Cluster);
        self.handle_assign(now_ms, TaskSet::default());
    }

    fn assign(&mut self, now_ms: u64, source: Source, set: TaskSet) {
        let TaskSet { assigned, ended, gone } = set;
        // An incremental update lists the removed tasks in `gone`. A complete set has no such list:
        // every task that the set does not name is gone.
        let mut updates: BTreeMap<TaskId, Option<TaskAssignment>> = gone
            .unwrap_or_else(|| self.tasks.keys().copied().collect())
            .into_iter()
            .chain(ended.iter().copied())
            .map(|id| (id, None))
            .collect();
        updates.extend(assigned.into_iter().map(|assignment| (assignment.id, Some(assignment))));
        updates.retain(|id, assignment| {
            // A source (the cluster or the local store) may update only its own tasks. As an
            // exception, the local store may claim any task that has no assignment: after a power
            // cut, a standalone container's directory may lack its `standalone` marker, and so look
            // like a cluster task's.
            let claims = source == Source::Local && assignment.is_some();
            let is_own =
                |task: &Task| task.source == source || (claims && task.assignment.is_none());
            self.tasks.get(id).is_none_or(is_own)
        });
        let ids: Vec<TaskId> = updates.keys().copied().collect();
        for (id, mut assignment) in updates {
            let is_new = !self.tasks.contains_key(&id);
            if is_new && assignment.is_none() {
                continue;
            }
            let task = self.tasks.entry(id).or_insert_with(Task::new);
            task.is_assigned = assignment.is_some();
            task.retains_output = ended.contains(&id);
            task.next_run = None;
            if let Some(container) = assignment.take_if(|_| source == Source::Local) {
                task.assign_run(container);
            } else if let Some(mut assignment) = assignment {
                // The managers may shorten the grace period of a stop that has begun.
                let grace = |assignment: &TaskAssignment| assignment.spec.grace_period();
                task.stop_sent &=
                    task.assignment.as_ref().is_none_or(|old| grace(old) <= grace(&assignment));
                task.assign_limit(&mut assignment);
                // Keep the old service labels. Once a service is removed, its tasks' assignments
                // carry no labels, but the templates in their mounts may still need them.
                if let Some(old) = task.assignment.take()
                    && assignment.desired == TaskState::Remove
                {
                    assignment.service_labels = old.service_labels;
                }
                task.assignment = Some(assignment);
            } else if let Some(assignment) = &mut task.assignment {
                assignment.desired = TaskState::Remove;
                // Skip the drain: the managers have forgotten the task, so its addresses may soon
                // be reassigned.
                assignment.drain = Duration::ZERO;
            }
            if is_new {
                task.report_progress(now_ms, TaskState::Accepted, "accepted");
            }
        }
        self.advance_each(now_ms, &ids);
    }

    /// Handles a change in the managers' reachability.
    pub(super) fn handle_managers(&mut self, now_ms: u64, managers: Managers) {
        self.managers = managers;
        if managers == Managers::Reachable {
            // While the managers are unreachable, this node restarts ended tasks itself. Now that
            // they are back, report the end of each task that is still waiting for such a restart,
            // so that they can decide.
            let paused = |task: &&mut Task| task.busy == Some(StepKind::Pause);
            self.tasks.values_mut().filter(paused).for_each(|task| task.report_end(now_ms));
        }
        self.advance_all(now_ms);
    }

    fn advance_all(&mut self, now_ms: u64) {
        let ids: Vec<TaskId> = self.tasks.keys().copied().collect();
        self.advance_each(now_ms, &ids);
    }

    fn advance_each(&mut self, now_ms: u64, ids: &[TaskId]) {
        // First note which removed tasks still write to a volume or bind mount, since a new task
        // that uses the same files must not start yet.
        self.track_writers(now_ms, ids);
        for &id in ids {
            self.advance(now_ms, id);
            self.changed.insert(id);
        }
    }

    /// Handles the outcome of a step.
    pub(super) fn handle_outcome(&mut self, now_ms: u64, id: TaskId, outcome: Outcome) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        let progress = |task: &Task| (task.status.clone(), task.stop_sent);
        let is_poll = matches!(outcome, Outcome::Polled(..) | Outcome::LimitRead(_));
        let before_poll = is_poll.then(|| progress(task));
        match outcome {
            Outcome::Fetching(progress) => {
                if task.busy == Some(StepKind::Fetch) {
                    task.report_pulling(now_ms, &progress);
                }
                self.changed.insert(id);
                return;
            }
            Outcome::Waiting(reason) => {
                if task.busy == Some(StepKind::Fetch) {
                    task.report_error(reason.into());
                }
                self.changed.insert(id);
                return;
            }
            Outcome::Mounted { writes_volume } => {
                task.writes_volume = Some(writes_volume);
                return;
            }
            Outcome::Portable(Portable { sources, has_file_server }) => {
                task.status.portable_sources = sources;
                task.status.writes_file_server = has_file_server;
                task.status.clean();
                self.changed.insert(id);
                return;
            }
            Outcome::Volumes(contents) => {
                task.status.volumes = contents;
                task.status.clean();
                self.changed.insert(id);
                return;
            }
            Outcome::CutRequest => {
                if let Some(polls) = &mut task.draining {
                    polls.has_cut_request = true;
                }
                return;
            }
            Outcome::Limit(status) => task.report_limit(status),
            Outcome::LimitRead(status) => task.limit_read(status),
            Outcome::Flushing => task.report_flushing(now_ms),
            Outcome::Ended(exit) => task.ended(now_ms, &exit),
            Outcome::Terminated(exit) => task.terminated(now_ms, &exit),
            Outcome::Lost(reason) => task.lost(now_ms, reason),
            Outcome::Checked(report) => task.checked(now_ms, *report),
            outcome => task.step_done(now_ms, outcome),
        }
        self.advance(now_ms, id);
        self.track_writers(now_ms, &[id]);
        // Every outcome marks the task as changed, except a poll of its sockets or limit. Polls
        // are frequent, so they count only if they changed the task's status or ended its drain.
        if before_poll.is_none() || before_poll != self.tasks.get(&id).map(progress) {
            self.changed.insert(id);
        }
    }

    /// The task's current status, or its pending final status if its process has ended.
    pub(super) fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        let task = self.tasks.get(&id)?;
        Some(task.end.as_ref().unwrap_or(&task.status))
    }

    pub(super) fn is_standalone(&self, id: TaskId) -> bool {
        self.tasks.get(&id).is_some_and(Task::is_standalone)
    }

    /// Returns the tasks that have changed since the last call, so that the driver can persist and
    /// publish them.
    pub(super) fn take_changed(&mut self) -> BTreeSet<TaskId> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the next action for the driver.
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Decides the next step of one task.
    fn advance(&mut self, now_ms: u64, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if self.held.contains(&task.source) {
            return;
        }
        task.detect_lease_change();
        task.detect_limit_change();
        if task.process == Process::Running && !task.watched {
            task.watched = true;
            self.actions.push_back(Action { task: id, step: Step::Watch, after: Duration::ZERO });
        }
        if self.shutting_down {
            task.interrupt(now_ms);
        }
        if let Some((check, after)) = task.next_check() {
            let step = Step::Check(Box::new(check));
            self.actions.push_back(Action { task: id, step, after });
        }
        if let Some(step) = task.next_limit_read() {
            self.actions.push_back(Action { task: id, step, after: bandwidth::read_delay(now_ms) });
        }
        let may_be_assigned = !self.assigned && !task.is_standalone();
        if task.busy.is_some() || (task.assignment.is_none() && may_be_assigned) {
            return;
        }
        if self.shutting_down && task.waits_for_boot(self.managers, now_ms) {
            return;
        }
        let held_back = self.removed_writers.hold_back(task);
        if let Some((busy, step)) = task.next_step(now_ms, self.managers, held_back) {
            task.busy = Some(busy);
            let after = task.step_delay(busy);
            self.actions.push_back(Action { task: id, step, after });
        } else if task.begin_next_run(now_ms) {
            self.advance(now_ms, id);
        } else if !task.is_assigned
            && !task.only_output_remains()
            && task.process != Process::Running
        {
            self.tasks.remove(&id);
        }
    }
}

#[cfg(test)]
#[path = "core_tests.rs"]
pub(super) mod tests;
