//! The agent's state machine: what to do next with each task of this node.
//!
//! Level-triggered: it compares what a task's assignment asks for with what is known to exist, and
//! asks for the one step that brings them closer. At most one step per task is under way, beside
//! the watch for its end. No IO and no clock: assignments, outcomes of steps and the time come in,
//! [`Action`]s go out.

mod health;
mod next;
mod testing;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use mesh_executor::{Exit, FoundState, HealthCheck, parse_signal};
use mesh_types::{
    Protocol, TaskId,
    resources::Bytes,
    spec::Runtime,
    task::{InterfaceKind, TaskAssignment, TaskSet, TaskState, TaskStatus},
};

pub use self::health::{Health, HealthResult, HealthStatus};
use super::{AgentView, TaskView, restarts::Restarts, sockets::Sockets};

/// Between SIGTERM and SIGKILL unless the service says otherwise (as in Swarm).
const GRACE: Duration = Duration::from_secs(10);
/// A step that must succeed in the end is tried again after at most this long.
const RETRY_MAX: Duration = Duration::from_secs(2);
/// A task whose published ports do not open for this long counts as running all the same: its
/// server may be slow, or none of ours to judge.
const OPEN_LIMIT: Duration = Duration::from_secs(5);
/// The same for one that publishes none: then nobody says whether it is a server at all.
const OPEN_LIMIT_UNKNOWN: Duration = Duration::from_millis(500);
/// Between two looks at the sockets of a task that starts: a quarter of the time so far, within
/// these bounds. Most servers listen after a few milliseconds.
const LOOK_OPENING_MIN: Duration = Duration::from_millis(3);
const LOOK_OPENING: Duration = Duration::from_millis(25);
/// Between two looks at the sockets of a task that is to end, while it has connections.
const LOOK_DRAINING: Duration = Duration::from_millis(100);
/// The same once it has none. All nodes have stopped sending it new ones, a round trip through a
/// manager ago: this is for packets in queues. Each step of a rolling update waits for it.
const LOOK_QUIET: Duration = Duration::from_millis(25);
/// So many looks in a row must find no connection: packets may be on their way at the first.
const LOOKS_QUIET: u32 = 2;
/// An unhealthy task is not stopped before: only when it fell ill did anybody hear of it.
const UNHEALTHY_LEAVES: Duration = Duration::from_secs(1);

/// One step for one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Action {
    pub(super) task: TaskId,
    pub(super) step: Step,
    /// Wait this long first: the step failed before.
    pub(super) after: Duration,
}

/// What to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Bring what it is made of onto this node.
    Fetch(Box<TaskAssignment>),
    /// Make its namespaces.
    Prepare(Box<TaskAssignment>),
    /// Plug its interfaces (again, after a restart of meshd: that may change nothing).
    Attach(Box<TaskAssignment>, PathBuf),
    Start,
    /// Tell its end by [`Outcome::Ended`] or [`Outcome::Lost`]; not a step in the sequence.
    Watch,
    /// Look at the sockets of its network namespace.
    Look {
        netns: PathBuf,
        /// Also at its connections.
        connections: bool,
    },
    /// Find out whether it is well; not a step in the sequence.
    Test(Box<Test>),
    /// Give its new connections to others.
    Close,
    Stop {
        /// That of what it is made of if not given.
        signal: Option<i32>,
        grace: Duration,
    },
    Detach,
    /// End what is left of it and remove all that is on disk.
    Remove,
    /// Nothing: the pause before it is started again.
    Pause,
}

/// One test of a task's health.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Test {
    /// Of this process, and no later one of the task.
    pub(super) pid: Option<u32>,
    pub(super) argv: Vec<String>,
    pub(super) timeout: Duration,
}

/// How a test went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tested {
    pub(super) pid: Option<u32>,
    /// How long it was waited for before.
    pub(super) after: Duration,
    pub(super) took: Duration,
    pub(super) result: HealthResult,
}

/// How a step went.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Of a fetch that goes on: how far it is.
    Fetching(String),
    /// Of a fetch that cannot go on yet: why.
    Waiting(String),
    Prepared(PathBuf, Option<HealthCheck>),
    Started(u32),
    /// Of a look, with how long it took from when it was asked for.
    Looked(Sockets, Duration),
    Tested(Box<Tested>),
    /// Of a step without a result: fetch, attach, close, stop, detach, remove.
    Done,
    /// Of any step, with the reason for the user.
    Failed(String),
    /// Of a watch.
    Ended(Exit),
    /// Of a watch.
    Lost(String),
}

/// A task as it is kept on disk, so that a restarted meshd goes on without a manager.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Kept {
    pub(super) assignment: TaskAssignment,
    pub(super) status: TaskStatus,
    #[serde(default)]
    pub(super) restarts: Restarts,
    #[serde(default)]
    pub(super) health: Option<Health>,
}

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

/// What the looks at a task's sockets came to so far. They are counted by the time that they took,
/// so that a clock that is set moves nothing.
#[derive(Debug, Default)]
struct Looks {
    waited: Duration,
    any: bool,
    /// So many in a row found no connection.
    quiet: u32,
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
    /// What it is made of is on this node.
    fetched: bool,
    process: Process,
    netns: Option<PathBuf>,
    plugged: Plugged,
    /// Something may be on disk.
    files: bool,
    busy: Option<Busy>,
    watched: bool,
    /// It was started, and is waited for until it listens.
    opening: Option<Looks>,
    /// If anybody wants it tested.
    health: Option<Health>,
    /// A test is due or under way.
    testing: bool,
    /// It gets no new connections any more.
    closed: bool,
    /// It is to end, and its connections are waited for.
    draining: Option<Looks>,
    /// It was asked to end.
    stopping: bool,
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
            busy: None,
            watched: false,
            opening: None,
            health: None,
            testing: false,
            closed: false,
            draining: None,
            stopping: false,
            stop_sent: false,
            failed: None,
            restarts: Restarts::default(),
            paused: false,
            end: None,
            status: TaskStatus::default(),
        }
    }

    /// How far the assignment wants it to go, if it is to live at all.
    fn wanted(&self) -> Option<TaskState> {
        let desired = self.assignment.as_ref()?.desired;
        (desired <= TaskState::Running).then_some(desired)
    }

    /// All that is left of it is its output, which is kept.
    fn rests(&self) -> bool {
        self.kept && self.files && self.process == Process::Ended && self.busy.is_none()
    }

    /// It is in no set any more, but not gone yet.
    fn leaves(&self) -> bool {
        !self.named && !self.rests()
    }

    fn view(&self) -> Option<TaskView> {
        Some(TaskView {
            assignment: self.assignment.clone()?,
            status: self.status.clone(),
            netns: self.netns.clone(),
            health: self.health.clone(),
        })
    }

    /// Nothing of it needs to be kept.
    fn forgettable(&self) -> bool {
        !self.kept && self.assignment.as_ref().is_none_or(|a| a.desired == TaskState::Remove)
    }

    fn say(&mut self, now_ms: u64, state: TaskState, message: &str) {
        self.report(TaskStatus {
            state,
            since_ms: now_ms,
            message: message.to_owned(),
            pid: self.status.pid,
            unhealthy: self.is(HealthStatus::Unhealthy),
            ..TaskStatus::default()
        });
    }

    /// Takes a status over unless it would go back or says nothing new.
    fn report(&mut self, status: TaskStatus) {
        let same = TaskStatus { since_ms: self.status.since_ms, ..status.clone() } == self.status;
        if status.state >= self.status.state && !self.status.state.is_final() && !same {
            self.status = status;
        }
    }

    /// How long to wait before this step: not at all, unless it just failed or was taken.
    fn step_after(&self, step: Busy) -> Duration {
        match self.failed {
            _ if step == Busy::Look => self.look_after(),
            _ if step == Busy::Pause => {
                self.assignment.as_ref().map_or(Duration::ZERO, |a| a.spec.restart.delay)
            }
            Some((failed, times)) if failed == step => {
                RETRY_MAX.min(Duration::from_millis(100) * 2u32.pow(times.min(10)))
            }
            _ => Duration::ZERO,
        }
    }

    /// Counts a failure of a step that is tried again, and says why the task waits.
    fn failed_again(&mut self, step: Busy, reason: String) {
        let times = match self.failed {
            Some((failed, times)) if failed == step => times.saturating_add(1),
            _ => 1,
        };
        self.failed = Some((step, times));
        let mut status = self.status.clone();
        status.err = reason;
        self.report(status);
    }
}

/// Shows a task as it is now; whether those who follow must hear of it. Tests that found it well
/// come all the time, and are there for who looks.
fn replace(all: &mut BTreeMap<TaskId, Arc<TaskView>>, id: TaskId, now: Option<TaskView>) -> bool {
    let before = all.get(&id).map(|before| &**before);
    if before == now.as_ref() {
        return false;
    }
    let health = |view: &TaskView| view.health.as_ref().map(Health::kept);
    let news = before.zip(now.as_ref()).is_none_or(|(before, now)| {
        (&before.assignment, &before.status, &before.netns)
            != (&now.assignment, &now.status, &now.netns)
            || health(before) != health(now)
    });
    match now {
        Some(now) => all.insert(id, Arc::new(now)),
        None => all.remove(&id),
    };
    news
}

/// The state machine of a node's tasks.
#[derive(Debug, Default)]
pub(super) struct Core {
    tasks: BTreeMap<TaskId, Task>,
    actions: VecDeque<Action>,
    /// A whole set has come. Before, what has no assignment is left alone: it may be ours, and only
    /// the file with the assignments was lost.
    assigned: bool,
    /// The tasks that something but looks happened to since this was asked last.
    changed: BTreeSet<TaskId>,
    managers: Managers,
}

/// Whether there are managers that replace what ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Managers {
    /// They are told, and decide.
    #[default]
    There,
    /// Not heard, but perhaps only for a moment: who decides about what ends is open.
    Lost,
    /// Not there: what ends is started again here.
    Away,
}

impl Core {
    /// Goes on after a restart from what was kept and what was found; no manager was heard yet.
    pub(super) fn restore(now_ms: u64, kept: Vec<Kept>, found: Vec<(TaskId, FoundState)>) -> Self {
        let mut core = Self { managers: Managers::Lost, ..Self::default() };
        for Kept { assignment, status, restarts, health } in kept {
            let mut task = Task::new();
            let id = assignment.id;
            task.assignment = Some(assignment);
            task.named = true;
            task.status = status;
            (task.restarts, task.health) = (restarts, health);
            core.tasks.insert(id, task);
        }
        let mut found: BTreeMap<TaskId, FoundState> = found.into_iter().collect();
        for id in found.keys() {
            core.tasks.entry(*id).or_insert_with(Task::new);
        }
        for (id, task) in &mut core.tasks {
            task.restore(now_ms, found.remove(id));
        }
        core.advance_all(now_ms);
        core
    }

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

    /// Whether there are managers changed.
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
                    task.say(now_ms, TaskState::Preparing, &progress);
                }
                self.changed.insert(id);
                return;
            }
            Outcome::Waiting(why) => {
                if task.busy == Some(Busy::Fetch) {
                    task.report(TaskStatus { err: why, ..task.status.clone() });
                }
                self.changed.insert(id);
                return;
            }
            Outcome::Ended(exit) => task.ended(now_ms, &exit),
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

    /// Of which tasks there may be something new to keep or to publish since this was asked last.
    pub(super) fn take_changed(&mut self) -> BTreeSet<TaskId> {
        std::mem::take(&mut self.changed)
    }

    /// The next thing to do.
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// What must survive a restart of a task.
    pub(super) fn kept(&self, id: TaskId) -> Option<Kept> {
        let task = self.tasks.get(&id)?;
        Some(Kept {
            assignment: task.assignment.clone()?,
            status: task.status.clone(),
            restarts: task.restarts.clone(),
            health: task.health.as_ref().map(Health::kept),
        })
    }

    /// Shows others how a task is now; whether that is anything new.
    pub(super) fn show(&self, id: TaskId, view: &mut AgentView) -> bool {
        let task = self.tasks.get(&id);
        let named = task.filter(|task| task.named).and_then(Task::view);
        let left = task.filter(|task| !task.named).and_then(Task::view);
        let leaves = task.is_some_and(Task::leaves);
        let left_before = if leaves { !view.leaving.insert(id) } else { view.leaving.remove(&id) };
        let news = [replace(&mut view.tasks, id, named), replace(&mut view.left, id, left)];
        news.contains(&true) || leaves != left_before
    }

    /// Decides the next step of one task.
    fn advance(&mut self, now_ms: u64, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.process == Process::Running && !task.watched {
            task.watched = true;
            self.actions.push_back(Action { task: id, step: Step::Watch, after: Duration::ZERO });
        }
        if let Some((test, after)) = task.next_test() {
            let step = Step::Test(Box::new(test));
            self.actions.push_back(Action { task: id, step, after });
        }
        if task.busy.is_some() || (task.assignment.is_none() && !self.assigned) {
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

impl Task {
    fn restore(&mut self, now_ms: u64, found: Option<FoundState>) {
        self.files = found.is_some();
        // Whoever plugs it knows nothing after a restart either.
        self.plugged = Plugged::Maybe;
        let started = self.status.state >= TaskState::Starting;
        if self.status.state.is_final() && self.assignment.is_some() {
            self.process = match found {
                Some(FoundState::Created { .. } | FoundState::Running { .. }) => Process::Created,
                _ => Process::Ended,
            };
            return;
        }
        match found {
            Some(FoundState::Created { netns }) => {
                self.process = Process::Created;
                self.netns = Some(netns);
            }
            Some(FoundState::Running { netns, pid }) => {
                self.process = Process::Running;
                self.netns = Some(netns);
                self.running(now_ms, pid);
            }
            Some(FoundState::Exited(exit)) => {
                self.stopping = self.wanted().is_none();
                self.ended(now_ms, &exit);
            }
            Some(FoundState::Lost) | None if started => {
                let reason = "task: lost while meshd was away (the machine restarted, or its shim \
                              was killed)";
                self.lost(now_ms, reason.to_owned());
            }
            Some(FoundState::Lost) | None => {}
        }
    }

    fn running(&mut self, now_ms: u64, pid: u32) {
        self.status.pid = Some(pid);
        let message = self.restarts.message();
        self.serve(now_ms, &message);
    }

    /// Its process runs. Others may send to it once it listens.
    fn started(&mut self, now_ms: u64, pid: u32) {
        if self.open_limit() == Duration::ZERO {
            return self.running(now_ms, pid);
        }
        self.status.pid = Some(pid);
        self.opening = Some(Looks::default());
        self.say(now_ms, TaskState::Starting, "started; it does not listen yet");
    }

    /// How long to wait until it listens. Nobody connects to one that is on no network.
    fn open_limit(&self) -> Duration {
        let Some(assignment) = &self.assignment else { return Duration::ZERO };
        let overlay = |kind| matches!(kind, InterfaceKind::Overlay { .. });
        if !assignment.ports.is_empty() {
            OPEN_LIMIT
        } else if assignment.leases.iter().any(|lease| overlay(lease.kind)) {
            OPEN_LIMIT_UNKNOWN
        } else {
            Duration::ZERO
        }
    }

    /// After a restart of meshd: what was wrong with its network is over.
    fn attached_again(&mut self, now_ms: u64) {
        let message = self.status.message.clone();
        self.serve(now_ms, &message);
    }

    fn drain_limit(&self) -> Duration {
        self.assignment.as_ref().map_or(Duration::ZERO, |assignment| assignment.drain)
    }

    /// The first look is taken at once.
    fn look_after(&self) -> Duration {
        match (&self.draining, &self.opening) {
            (Some(looks), _) if looks.any => {
                let pause = if looks.quiet > 0 { LOOK_QUIET } else { LOOK_DRAINING };
                pause.min(self.drain_limit().saturating_sub(looks.waited))
            }
            (None, Some(looks)) if looks.any => {
                (looks.waited / 4).clamp(LOOK_OPENING_MIN, LOOK_OPENING)
            }
            _ => Duration::ZERO,
        }
    }

    /// Takes in a look at its sockets.
    fn looked(&mut self, now_ms: u64, sockets: &Sockets, took: Duration) {
        let looks = self.draining.as_mut().or(self.opening.as_mut());
        let Some(looks) = looks.filter(|_| self.process == Process::Running) else { return };
        let first = !std::mem::replace(&mut looks.any, true);
        let before = looks.waited;
        looks.waited = looks.waited.saturating_add(took);
        // Each status is written to disk here, and to the log of all managers.
        let tell = first || before.as_secs() != looks.waited.as_secs();
        if self.draining.is_some() {
            self.looked_draining(now_ms, sockets.open(), tell);
        } else {
            self.looked_opening(now_ms, sockets);
        }
    }

    fn looked_draining(&mut self, now_ms: u64, open: usize, tell: bool) {
        let Some(looks) = &mut self.draining else { return };
        looks.quiet = if open == 0 { looks.quiet.saturating_add(1) } else { 0 };
        if !tell {
            return;
        }
        let message = match open {
            0 => "draining: no connection open".to_owned(),
            1 => "draining: 1 connection open".to_owned(),
            _ => format!("draining: {open} connections open"),
        };
        self.say(now_ms, TaskState::Running, &message);
    }

    fn looked_opening(&mut self, now_ms: u64, sockets: &Sockets) {
        let waited = self.opening.as_ref().map_or(Duration::ZERO, |looks| looks.waited);
        let ports = self.assignment.as_ref().map(|assignment| assignment.ports.as_slice());
        let ports = ports.unwrap_or_default();
        let missing: Vec<String> = ports
            .iter()
            .filter(|port| !sockets.listening.contains(port))
            .map(|(protocol, port)| match protocol {
                Protocol::Tcp => format!("{port}/tcp"),
                Protocol::Udp => format!("{port}/udp"),
            })
            .collect();
        let open = missing.is_empty() && !(ports.is_empty() && sockets.listening.is_empty());
        if !open && waited < self.open_limit() {
            return;
        }
        self.opening = None;
        let message = if missing.is_empty() {
            self.restarts.message()
        } else {
            let ports = missing.join(", ");
            format!("{}; nothing listens on port {ports} yet", self.restarts.message())
        };
        self.serve(now_ms, &message);
    }

    /// It is over: reports how. One that was told to go before it began was shut down.
    fn report_end(&mut self, now_ms: u64) {
        self.netns = None;
        match self.end.take() {
            Some(end) => self.report(end),
            None => self.report(self.finally(now_ms, TaskState::Shutdown, "shutdown", "")),
        }
    }

    fn finally(&self, now_ms: u64, state: TaskState, message: &str, err: &str) -> TaskStatus {
        TaskStatus {
            state,
            since_ms: now_ms,
            message: message.to_owned(),
            err: err.to_owned(),
            pid: None,
            exit_code: None,
            unhealthy: false,
        }
    }

    fn ended(&mut self, now_ms: u64, exit: &Exit) {
        self.process = Process::Ended;
        (self.opening, self.draining) = (None, None);
        self.failed = None;
        let (state, message, err) = match &exit.error {
            Some(reason) => (TaskState::Failed, "starting", reason.clone()),
            None if self.stopping => (TaskState::Shutdown, "shutdown", String::new()),
            None if self.is(HealthStatus::Unhealthy) => {
                (TaskState::Failed, "started", self.illness(exit.code))
            }
            None if exit.code == 0 => (TaskState::Complete, "finished", String::new()),
            None if exit.oom => {
                let err = format!("task: non-zero exit ({}): out of memory", exit.code);
                let memory = |assignment: &TaskAssignment| {
                    assignment.spec.resources.limits.amount.memory_bytes
                };
                let limit = self.assignment.as_ref().map_or(0, memory);
                let of =
                    if limit > 0 { format!(", limit {}", Bytes(limit)) } else { String::new() };
                (TaskState::Failed, "started", err + &of)
            }
            None => (TaskState::Failed, "started", format!("task: non-zero exit ({})", exit.code)),
        };
        let mut end = self.finally(now_ms, state, message, &err);
        end.exit_code = Some(exit.code);
        self.end = Some(end);
    }

    fn lost(&mut self, now_ms: u64, reason: String) {
        self.process = Process::Ended;
        (self.opening, self.draining) = (None, None);
        self.failed = None;
        self.end = Some(self.finally(now_ms, TaskState::Failed, "started", &reason));
    }

    /// Takes in how the step that was under way went.
    fn step_done(&mut self, now_ms: u64, outcome: Outcome) {
        let Some(busy) = self.busy.take() else { return };
        match outcome {
            Outcome::Failed(reason) => return self.step_failed(now_ms, busy, &reason),
            Outcome::Prepared(netns, check) => {
                self.process = Process::Created;
                self.netns = Some(netns);
                self.health = check.map(Health::new);
                self.testing = false;
            }
            Outcome::Started(pid) => {
                self.process = Process::Running;
                self.started(now_ms, pid);
            }
            Outcome::Looked(sockets, took) => self.looked(now_ms, &sockets, took),
            Outcome::Done
            | Outcome::Fetching(_)
            | Outcome::Waiting(_)
            | Outcome::Ended(_)
            | Outcome::Lost(_)
            | Outcome::Tested(_) => match busy {
                Busy::Fetch => self.fetched = true,
                Busy::Attach => {
                    self.plugged = Plugged::Yes;
                    match self.process {
                        Process::Created => self.say(now_ms, TaskState::Ready, "prepared"),
                        Process::Running => self.attached_again(now_ms),
                        Process::Absent | Process::Ended => {}
                    }
                }
                Busy::Close => self.closed = true,
                Busy::Detach => self.plugged = Plugged::No,
                Busy::Remove => {
                    self.files = false;
                    if self.process == Process::Created {
                        self.process = Process::Absent;
                    }
                }
                Busy::Stop | Busy::Prepare | Busy::Start | Busy::Look | Busy::Pause => {}
            },
        }
        self.failed = None;
    }

    fn step_failed(&mut self, now_ms: u64, busy: Busy, reason: &str) {
        match busy {
            // Told to go meanwhile: that is why it ended.
            Busy::Fetch if self.wanted().is_none() => {}
            Busy::Fetch | Busy::Prepare => {
                self.end = Some(self.finally(now_ms, TaskState::Rejected, "preparing", reason));
            }
            Busy::Attach if self.process == Process::Created => {
                let reason = format!("network: {reason}");
                self.end = Some(self.finally(now_ms, TaskState::Rejected, "preparing", &reason));
            }
            Busy::Start => {
                self.end = Some(self.finally(now_ms, TaskState::Failed, "starting", reason));
            }
            Busy::Pause => {}
            // Its connections and its end matter more than those that a dead daemon sends.
            Busy::Close => self.closed = true,
            // What cannot be looked at is not waited for.
            Busy::Look => self.looked(now_ms, &Sockets::default(), Duration::MAX),
            // These are tried again: what exists must be plugged, stopped, unplugged, removed.
            Busy::Attach => self.failed_again(busy, format!("network: {reason}")),
            Busy::Stop => {
                self.stop_sent = false;
                self.failed_again(busy, format!("stopping: {reason}"));
            }
            Busy::Detach => self.failed_again(busy, format!("detaching the network: {reason}")),
            Busy::Remove => self.failed_again(busy, format!("removing: {reason}")),
        }
    }
}

#[cfg(test)]
#[path = "core_tests.rs"]
pub(super) mod tests;
