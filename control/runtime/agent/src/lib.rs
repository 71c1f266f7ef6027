//! The node's agent: runs the tasks that managers assign to this node, and reports their status.
//! It runs the node's standalone containers in the same way, for the local store.
//!
//! `Core` decides, without IO. This module runs its steps through an [`Executor`] and a
//! [`Plumber`], and feeds the outcomes back. Tasks advance in parallel. The last assignments are
//! persisted and running tasks are adopted when meshd starts, so a worker needs no manager to
//! continue.

mod core;
mod host_network;
mod payloads;
mod report;
mod resolv;
mod restarts;
mod shutdown;
mod sockets;
mod standalone;
mod state_file;
mod test;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::Context;
use async_trait::async_trait;
use mesh_executor::{
    ExecSession, ExecSpec, Executor, ExecutorError, FoundState, TaskContext, parse_signal,
};
use mesh_metrics::list;
use mesh_types::{
    Cause, Failure, TaskId,
    container::HostEntry,
    task::{EndpointLease, TaskAssignment, TaskSet, TaskState, TaskStatus},
    template,
};
use tokio::{
    sync::{Semaphore, mpsc, oneshot, watch},
    time::{sleep, timeout, timeout_at},
};

use self::{
    core::{Action, Core, Managers, Outcome, Step},
    payloads::Payloads,
    state_file::{Change, StateFile},
};
pub use self::{
    core::{Health, HealthResult, HealthStatus},
    payloads::{PayloadError, PayloadSource},
    report::StatusFeed,
    shutdown::stop_remaining_tasks,
    sockets::Sockets,
};

/// The file in the state directory that stores the node's tasks.
const STATE_FILE: &str = "agent.json";
/// How often a pull reports progress. Each report is a write to the raft log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before retrying a watch that failed although the task has not ended.
const WATCH_RETRY: Duration = Duration::from_secs(1);
/// Without a session for this long, the node restarts its tasks itself.
const ALONE_AFTER: Duration = Duration::from_secs(5);
/// The most tasks that are removed concurrently. Each removal occupies a thread.
const REMOVALS_MAX: usize = 8;
/// How long the sync of a standalone container's change is put off, so that no start waits for it.
const SYNC_DELAY: Duration = Duration::from_secs(1);
/// How often a due health check looks whether its container is still paused.
const PAUSED_POLL: Duration = Duration::from_millis(250);

/// Attaches tasks to their networks. It enforces its own timeouts on `attach` and `detach`.
#[async_trait]
pub trait Plumber: Send + Sync {
    /// Attaches the interfaces of `task.leases` to `netns`, and returns once they carry traffic and
    /// names resolve. It is called again for a running task after a restart of meshd, and must then
    /// leave existing interfaces unchanged. It is also called when the leases of a standalone
    /// container change, and then adds and removes interfaces.
    ///
    /// # Errors
    /// The error is shown to the user. A task that is not running yet is rejected with it.
    async fn attach(&self, task: &TaskAssignment, netns: &Path) -> anyhow::Result<()>;

    /// Sends new connections of a draining task to other tasks, whichever node they come from. Open
    /// connections continue.
    ///
    /// # Errors
    /// The task is stopped despite an error.
    async fn close(&self, task: TaskId) -> anyhow::Result<()>;

    /// Detaches a task, whose namespace may be gone already. Succeeds if it was never attached.
    ///
    /// # Errors
    /// The agent retries after an error.
    async fn detach(&self, task: TaskId) -> anyhow::Result<()>;

    /// The address at which a task reaches its node, for `--host NAME:host-gateway`.
    ///
    /// # Errors
    /// The node has none; the task is rejected with the reason.
    fn node_address(&self, _task: &TaskAssignment) -> anyhow::Result<std::net::IpAddr> {
        anyhow::bail!("this node does not know its own address")
    }

    /// Lists the listening sockets of the task's namespace and, if requested, their connections.
    ///
    /// # Errors
    /// When the task's process is gone.
    fn sockets(&self, netns: &Path, _connections: bool) -> std::io::Result<Sockets> {
        Sockets::of(netns)
    }
}

/// Settings of the agent.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The directory in which the assignments are persisted, as `agent.json`.
    pub state_dir: PathBuf,
    /// `MESH_NODE` of the tasks.
    pub node_name: String,
    /// The directory of meshctl, which is prepended to the tasks' PATH.
    pub path_dir: Option<PathBuf>,
    /// The `nameserver` lines of the tasks' `/etc/resolv.conf` are taken from this text.
    pub resolv_conf: String,
    /// The source of the tasks' secrets and configs.
    pub payloads: Arc<dyn PayloadSource>,
    /// The timeout of a step, so that no task hangs in a state without a reason.
    pub step_timeout: Duration,
}

impl AgentConfig {
    /// The default [`AgentConfig::step_timeout`].
    pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);
    /// The default `resolv.conf`: the node's resolver, with names tried as they are before the
    /// search list.
    pub const RESOLV_CONF: &str = "nameserver 127.0.0.11\noptions ndots:0\n";

    fn file(&self) -> PathBuf {
        self.state_dir.join(STATE_FILE)
    }
}

/// A task of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    /// The task's assignment.
    pub assignment: TaskAssignment,
    /// The task's status.
    pub status: TaskStatus,
    /// The task's network namespace, while it has one.
    pub netns: Option<PathBuf>,
    /// The task's health, if it has a health check.
    pub health: Option<Health>,
    /// The result of attaching a standalone container's current leases, once there is one.
    pub attached: Option<Result<(), Failure>>,
}

/// The tasks of this node at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AgentView {
    /// The assigned tasks.
    pub tasks: BTreeMap<TaskId, Arc<TaskView>>,
    /// Tasks that are no longer assigned. They are stopping, or their output is retained.
    pub left: BTreeMap<TaskId, Arc<TaskView>>,
    /// The cluster's tasks that are no longer assigned and still have to be stopped or removed.
    pub leaving: BTreeSet<TaskId>,
}

impl AgentView {
    /// Finds a task, whether it is still assigned or not.
    #[must_use]
    pub fn get(&self, task: TaskId) -> Option<&Arc<TaskView>> {
        self.tasks.get(&task).or_else(|| self.left.get(&task))
    }

    /// The assigned tasks, without the standalone containers.
    pub fn cluster_tasks(&self) -> impl Iterator<Item = (&TaskId, &Arc<TaskView>)> {
        self.tasks.iter().filter(|(_, task)| task.assignment.standalone.is_none())
    }

    /// Whether at most the retained output of the cluster's tasks is left.
    fn is_released(&self) -> bool {
        self.cluster_tasks().next().is_none() && self.leaving.is_empty()
    }
}

/// Starts agents.
#[derive(Debug)]
pub struct Agent;

/// A running agent. The agent stops when the last handle is dropped, but its tasks keep running.
#[derive(Clone)]
pub struct AgentHandle {
    inputs: mpsc::UnboundedSender<Input>,
    view: watch::Receiver<Arc<AgentView>>,
    executor: Arc<dyn Executor>,
    managed: Arc<watch::Sender<bool>>,
    /// True from a join until a leave.
    member: Arc<watch::Sender<bool>>,
}

impl std::fmt::Debug for AgentHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentHandle").field("view", &self.view).finish_non_exhaustive()
    }
}

enum Input {
    Assign(TaskSet),
    AssignLocal(TaskSet),
    Join,
    Leave,
    /// The cluster's tasks are gone. The channel is signalled when the state file has no trace of
    /// them.
    Purge(oneshot::Sender<()>),
    /// The machine shuts down. The channel is signalled when every task has stopped.
    ShutDown(oneshot::Sender<()>),
    Outcome(TaskId, Outcome),
    Managers(Managers),
}

impl Agent {
    /// Adopts the running tasks, resumes the saved assignments, and serves the handle.
    ///
    /// # Errors
    /// When the persisted assignments cannot be read or the running tasks cannot be listed. Nothing
    /// has been changed in that case, and the tasks keep running.
    pub async fn start(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        plumber: Arc<dyn Plumber>,
    ) -> anyhow::Result<AgentHandle> {
        Self::start_held(config, executor, plumber).await.inspect(AgentHandle::join)
    }

    /// As [`Self::start`], but leaves the cluster's tasks alone until [`AgentHandle::join`].
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_held(
        config: AgentConfig,
        executor: Arc<dyn Executor>,
        plumber: Arc<dyn Plumber>,
    ) -> anyhow::Result<AgentHandle> {
        let state_file = StateFile::open(config.file())?;
        let found = executor.list().await.context("cannot list this node's tasks")?;
        let payloads = Payloads::default();
        // The shim of an ended task may be overwriting its secret files, so they are not read.
        let ended = |state: &FoundState| matches!(state, FoundState::Exited(_) | FoundState::Lost);
        let lives: BTreeSet<TaskId> =
            found.iter().filter(|(_, state)| !ended(state)).map(|(id, _)| *id).collect();
        let kept = state_file.tasks().map(|kept| &kept.assignment);
        payloads.adopt(&*executor, kept.filter(|task| lives.contains(&task.id)));
        let mut kept: Vec<_> = state_file.tasks().cloned().collect();
        // A shutdown may have stopped these tasks while no daemon ran.
        for task in kept.iter_mut().filter(|task| !lives.contains(&task.assignment.id)) {
            task.interrupted |= shutdown::is_interrupted(&*executor, task.assignment.id);
        }
        let is_standalone = |task| executor.files(task).is_some_and(|dir| dir.is_standalone());
        let core = Core::restore_held(now_ms(), kept, found, is_standalone);
        let (inputs, receiver) = mpsc::unbounded_channel();
        let (publisher, view) = watch::channel(Arc::default());
        let mut driver = Driver {
            runner: Arc::new(StepRunner {
                config,
                executor: Arc::clone(&executor),
                plumber,
                payloads,
                removals: Semaphore::new(REMOVALS_MAX),
                view: view.clone(),
                inputs: inputs.downgrade(),
            }),
            core,
            state_file: Arc::new(Mutex::new(state_file)),
            sync_at: None,
            leaves: false,
            shut_down: None,
            // Weak, so that the driver ends with the last handle.
            inputs: inputs.downgrade(),
            publisher,
        };
        driver.settle().await;
        tokio::spawn(driver.run(receiver));
        // There is no session yet. That matters only if it lasts.
        let (managed, changes) = watch::channel(false);
        let (member, membership) = watch::channel(false);
        tokio::spawn(report_while_member(membership, changes, inputs.downgrade()));
        Ok(AgentHandle {
            inputs,
            view,
            executor,
            managed: Arc::new(managed),
            member: Arc::new(member),
        })
    }
}

/// Runs [`report_reachability`] anew for each membership.
async fn report_while_member(
    mut member: watch::Receiver<bool>,
    managed: watch::Receiver<bool>,
    inputs: mpsc::WeakUnboundedSender<Input>,
) {
    while member.wait_for(|member| *member).await.is_ok() {
        tokio::select! {
            () = report_reachability(managed.clone(), inputs.clone()) => return,
            changed = member.changed() => if changed.is_err() { return },
        }
    }
}

/// Reports to the core whether managers are reachable: `Lost` and `There` immediately, `Away` after
/// a delay. They count as lost from the join until a manager answers.
async fn report_reachability(
    mut managed: watch::Receiver<bool>,
    inputs: mpsc::WeakUnboundedSender<Input>,
) {
    let report = |managers| match inputs.upgrade() {
        Some(inputs) => inputs.send(Input::Managers(managers)).is_ok(),
        None => false,
    };
    loop {
        if !report(Managers::Lost) {
            return;
        }
        let back = timeout(ALONE_AFTER, managed.wait_for(|managed| *managed));
        match back.await.map(|back| back.is_ok()) {
            Ok(true) => {}
            Ok(false) => return,
            Err(_) => {
                tracing::info!("no manager decides: tasks that end are started again here");
                if !report(Managers::Away) || managed.wait_for(|managed| *managed).await.is_err() {
                    return;
                }
                tracing::info!("managers decide again about tasks that end");
            }
        }
        if !report(Managers::There) || managed.wait_for(|managed| !managed).await.is_err() {
            return;
        }
    }
}

impl AgentHandle {
    /// Resumes the cluster's tasks, and accepts assignments again after [`Self::stop_all`].
    pub fn join(&self) {
        let _ = self.inputs.send(Input::Join);
        self.member.send_replace(true);
    }

    /// Sets whether this node has a session with a manager that follows a leader. After a while
    /// without one, the agent restarts ended tasks by their restart policies, until there is a
    /// session again.
    pub fn set_managed(&self, managed: bool) {
        self.managed.send_if_modified(|old| std::mem::replace(old, managed) != managed);
    }

    /// Gives the agent this node's tasks, or changes to them. A task that is no longer assigned is
    /// stopped and removed. The output of ended tasks is retained.
    pub fn assign(&self, set: TaskSet) {
        // The driver lives as long as a handle does.
        let _ = self.inputs.send(Input::Assign(set));
    }

    /// The statuses to report to a manager.
    #[must_use]
    pub fn statuses(&self) -> StatusFeed {
        StatusFeed::new(self.view.clone())
    }

    /// The current tasks of this node.
    #[must_use]
    pub fn snapshot(&self) -> Arc<AgentView> {
        Arc::clone(&self.view.borrow())
    }

    /// Subscribes to changes of this node's tasks.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<AgentView>> {
        self.view.clone()
    }

    /// Runs an additional process in a task of this node.
    ///
    /// # Errors
    /// See [`Executor::exec`].
    pub async fn exec(&self, task: TaskId, spec: ExecSpec) -> Result<ExecSession, ExecutorError> {
        self.executor.exec(task, spec).await
    }

    /// The executor of this node's tasks. The agent notices when a task ends, whoever stopped it.
    #[must_use]
    pub fn executor(&self) -> &Arc<dyn Executor> {
        &self.executor
    }

    /// The files with a task's output, oldest first; they may not exist.
    #[must_use]
    pub fn logs(&self, task: TaskId) -> [PathBuf; 2] {
        self.executor.logs(task)
    }

    /// Waits at most `limit` for the managers to unassign all tasks, and for the tasks to be gone.
    pub async fn released(&self, limit: Duration) {
        let mut view = self.view.clone();
        let gone = view.wait_for(|view| view.is_released());
        // `stop_all` stops the tasks that remain after the timeout.
        let _ = timeout(limit, gone).await;
    }

    /// Stops and removes the cluster's tasks with their output, for `swarm leave`. Standalone
    /// containers stay. The agent accepts no tasks from managers until [`Self::join`].
    ///
    /// # Errors
    /// When tasks remain after `limit`.
    pub async fn stop_all(&self, limit: Duration) -> anyhow::Result<()> {
        let _ = self.inputs.send(Input::Leave);
        self.member.send_replace(false);
        self.set_managed(false);
        let mut view = self.view.clone();
        let gone = view.wait_for(|view| {
            view.is_released()
                && view.left.values().all(|task| task.assignment.standalone.is_some())
        });
        let in_time = timeout(limit, gone).await.is_ok();
        let left = self.view.borrow().leaving.len();
        anyhow::ensure!(in_time, "{left} tasks are still ending after {} s", limit.as_secs());
        let (waiter, purged) = oneshot::channel();
        let _ = self.inputs.send(Input::Purge(waiter));
        purged.await.context("the agent has ended")
    }
}

/// The event loop around the core.
struct Driver {
    runner: Arc<StepRunner>,
    core: Core,
    state_file: Arc<Mutex<StateFile>>,
    /// When the written changes are synced, if any of them must survive a power cut.
    sync_at: Option<tokio::time::Instant>,
    /// The node is leaving. A session that is being aborted may still send assignments, which are
    /// ignored.
    leaves: bool,
    /// Signalled when a shutdown has stopped every task.
    shut_down: Option<oneshot::Sender<()>>,
    inputs: mpsc::WeakUnboundedSender<Input>,
    publisher: watch::Sender<Arc<AgentView>>,
}

impl Driver {
    async fn run(mut self, mut receiver: mpsc::UnboundedReceiver<Input>) {
        loop {
            self.settle().await;
            let mut waiting = Vec::new();
            while let Some(action) = self.core.poll_action() {
                if self.core.waits_for_disk(&action) {
                    waiting.push(action);
                } else {
                    self.spawn(action);
                }
            }
            // The other steps run during the sync, since a power cut would end their tasks anyway.
            let is_urgent = !waiting.is_empty() || self.shut_down.is_some();
            if self.sync_at.take_if(|at| is_urgent || *at <= tokio::time::Instant::now()).is_some()
            {
                self.with_state_file(StateFile::sync).await;
            }
            waiting.into_iter().for_each(|action| self.spawn(action));
            if let Some(waiter) = self.shut_down.take_if(|_| self.core.is_shut_down()) {
                let _ = waiter.send(());
            }
            let received = match self.sync_at {
                Some(at) => timeout_at(at, receiver.recv()).await,
                None => Ok(receiver.recv().await),
            };
            let Ok(received) = received else { continue };
            let Some(input) = received else { return };
            self.handle(input).await;
            // Batch the queued inputs into the same write.
            while let Ok(input) = receiver.try_recv() {
                self.handle(input).await;
            }
        }
    }

    /// Persists and publishes the changed tasks.
    async fn settle(&mut self) {
        let changed = self.core.take_changed();
        if changed.is_empty() {
            return;
        }
        // Persist before acting: after a restart, meshd must know every task that has started.
        self.persist(&changed).await;
        self.publisher.send_if_modified(|view| {
            let view = Arc::make_mut(view);
            let mut notify = false;
            for id in &changed {
                notify |= self.core.show(*id, view);
            }
            notify
        });
        let view = self.publisher.borrow();
        let is_over =
            |task: &&TaskId| view.tasks.get(task).is_none_or(|task| task.status.state.is_final());
        let over = changed.iter().filter(is_over);
        over.for_each(|task| self.runner.payloads.forget(*task));
    }

    async fn handle(&mut self, input: Input) {
        match input {
            Input::Leave => {
                self.leaves = true;
                self.core.handle_leave(now_ms());
            }
            Input::Join => {
                self.leaves = false;
                self.core.handle_join(now_ms());
            }
            Input::AssignLocal(set) => self.core.handle_assign_local(now_ms(), set),
            Input::Purge(waiter) => {
                self.with_state_file(StateFile::purge).await;
                let _ = waiter.send(());
            }
            Input::ShutDown(waiter) => {
                self.shut_down = Some(waiter);
                self.core.handle_shutdown(now_ms());
            }
            Input::Assign(_) if self.leaves => {}
            Input::Assign(set) => self.core.handle_assign(now_ms(), set),
            Input::Managers(managers) => self.core.handle_managers(now_ms(), managers),
            Input::Outcome(task, outcome) => {
                let ended = matches!(
                    outcome,
                    Outcome::Ended(_) | Outcome::Terminated(_) | Outcome::Lost(_)
                );
                self.core.handle_outcome(now_ms(), task, outcome);
                if ended {
                    self.log_exit(task);
                }
            }
        }
    }

    /// Counts and logs how a task's process ended.
    fn log_exit(&self, task: TaskId) {
        let Some(status) = self.core.status(task) else { return };
        let service = self.publisher.borrow().tasks.get(&task).map(|view| view.assignment.service);
        let service = service.map(tracing::field::display);
        let state = status.state.name();
        list::TASK_EXITS.count(&[state]);
        tracing::info!(%task, service, state, reason = status.err, "task ended");
    }

    fn spawn(&self, action: Action) {
        let runner = Arc::clone(&self.runner);
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            // Even a zero sleep takes a millisecond, and starting a task takes several steps.
            if !action.after.is_zero() {
                sleep(action.after).await;
            }
            let mut outcome = runner.carry_out(action.task, action.step).await;
            match &mut outcome {
                Outcome::Polled(_, took) => *took = began.elapsed(),
                Outcome::Tested(tested) => {
                    tested.after = began.elapsed().saturating_sub(tested.took);
                }
                _ => {}
            }
            if let Some(inputs) = inputs.upgrade() {
                let _ = inputs.send(Input::Outcome(action.task, outcome));
            }
        });
    }

    async fn persist(&mut self, changed: &BTreeSet<TaskId>) {
        let change = |task: &TaskId| Change { task: *task, kept: self.core.kept(*task) };
        let changes = changed.iter().map(change).collect();
        // A removed container is only in the view by now, and a new one only in the core.
        let is_standalone =
            |task: &TaskId| self.core.is_standalone(*task) || self.runner.is_standalone(*task);
        let delay = if changed.iter().all(is_standalone) { SYNC_DELAY } else { Duration::ZERO };
        if self.with_state_file(|state_file| state_file.persist(changes)).await == Some(true) {
            let due = tokio::time::Instant::now() + delay;
            self.sync_at = Some(self.sync_at.map_or(due, |at| at.min(due)));
        }
    }

    /// Runs blocking IO on the state file. A failure is only logged, because running tasks matter
    /// more than recovery after a later restart.
    async fn with_state_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut StateFile) -> std::io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let state_file = Arc::clone(&self.state_file);
        let work = move || work(&mut state_file.lock().unwrap_or_else(PoisonError::into_inner));
        let done = tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other);
        let complain = |error: &std::io::Error| {
            let path = self.runner.config.file();
            tracing::error!(path = %path.display(), %error, "cannot keep the assignments");
        };
        done.flatten().inspect_err(complain).ok()
    }
}

/// Runs the core's steps.
struct StepRunner {
    config: AgentConfig,
    executor: Arc<dyn Executor>,
    plumber: Arc<dyn Plumber>,
    payloads: Payloads,
    removals: Semaphore,
    view: watch::Receiver<Arc<AgentView>>,
    inputs: mpsc::WeakUnboundedSender<Input>,
}

impl StepRunner {
    async fn carry_out(&self, task: TaskId, step: Step) -> Outcome {
        if step == Step::Watch {
            return self.watch(task).await;
        }
        if let Step::Poll { netns, connections } = step {
            let plumber = Arc::clone(&self.plumber);
            // The process may exit at any time, and then has no sockets.
            let poll = move || plumber.sockets(&netns, connections).unwrap_or_default();
            let polled = tokio::task::spawn_blocking(poll).await;
            return Outcome::Polled(polled.unwrap_or_default(), Duration::ZERO);
        }
        if let Step::Test(asked) = step {
            // The check would be frozen with its container, and fail by its timeout.
            while self.is_standalone(task) && self.executor.is_paused(task) {
                sleep(PAUSED_POLL).await;
            }
            return Outcome::Tested(Box::new(test::run(&*self.executor, task, *asked).await));
        }
        let name = step.name();
        tracing::debug!(%task, step = name, "task step");
        let outcome = if let Step::Fetch(assignment) = step {
            self.fetch(&assignment).await
        } else if matches!(step, Step::Attach(..) | Step::Detach) {
            // The plumber has its own timeouts, since it knows how long hooks may take.
            self.attempt(task, step).await
        } else {
            // Waiting for a permit does not count against the step's timeout.
            let _turn =
                if step == Step::Remove { self.removals.acquire().await.ok() } else { None };
            let limit = self.config.step_timeout;
            let outcome = timeout(limit, self.attempt(task, step)).await;
            outcome.unwrap_or_else(|_| {
                Err(anyhow::anyhow!("{name} did not finish within {} s", limit.as_secs()))
            })
        };
        let result = if outcome.is_ok() { "done" } else { "failed" };
        list::TASK_STEPS.count(&[&name.replace(' ', "_"), result]);
        outcome.unwrap_or_else(|error| {
            let reason = mesh_types::whole(&error);
            tracing::warn!(%task, step = name, reason, "task step failed");
            let cause = error.downcast_ref().map_or(Cause::Other, ExecutorError::cause);
            Outcome::Failed(Failure::new(cause, reason))
        })
    }

    /// Fetches the task's image, secrets and configs. There is no timeout, but the fetch is
    /// cancelled when the task is no longer wanted.
    async fn fetch(&self, assignment: &TaskAssignment) -> anyhow::Result<Outcome> {
        let task = assignment.id;
        let mut view = self.view.clone();
        let unwanted = view.wait_for(|view| {
            let task = view.tasks.get(&task);
            task.is_none_or(|task| task.assignment.desired > TaskState::Running)
        });
        let (sender, mut progress) = watch::channel(String::new());
        let report = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                if progress.changed().await.is_err() {
                    return std::future::pending::<()>().await;
                }
                let text = progress.borrow_and_update().clone();
                if let Some(inputs) = self.inputs.upgrade() {
                    let _ = inputs.send(Input::Outcome(task, Outcome::Fetching(text)));
                }
            }
        };
        let fetch = async {
            self.executor.fetch(assignment, &sender).await?;
            let report = |why| {
                if let Some(inputs) = self.inputs.upgrade() {
                    let _ = inputs.send(Input::Outcome(task, Outcome::Waiting(why)));
                }
            };
            let (source, filled) =
                (&*self.config.payloads, self.expand_templates(assignment.clone())?);
            let fetched = self.payloads.fetch(source, &filled, self.node(), report).await;
            fetched.map_err(anyhow::Error::msg)
        };
        tokio::select! {
            fetched = fetch => fetched?,
            _ = unwanted => anyhow::bail!("it is not wanted any more"),
            () = report => {}
        }
        Ok(Outcome::Done)
    }

    fn node(&self) -> template::NodeFacts<'_> {
        let architecture = std::env::consts::ARCH;
        template::NodeFacts { hostname: &self.config.node_name, architecture }
    }

    /// Expands the task's templates for this node, and adds the environment variables that name its
    /// generic resources. A standalone container has neither.
    fn expand_templates(&self, task: TaskAssignment) -> anyhow::Result<TaskAssignment> {
        if task.standalone.is_some() {
            return Ok(task);
        }
        let mut spec = template::expand(&task, self.node()).map_err(anyhow::Error::msg)?;
        spec.env.extend(task.generic.environment());
        Ok(TaskAssignment { spec, ..task })
    }

    async fn attempt(&self, task: TaskId, step: Step) -> anyhow::Result<Outcome> {
        match step {
            Step::Prepare(assignment) => {
                check(&assignment)?;
                let mut assignment = self.expand_templates(*assignment)?;
                // If the file is unreadable, the task starts without the node's search list.
                let node_resolv_conf =
                    host_network::read(resolv::NODE_FILE).await.unwrap_or_default();
                let mut context = context(&self.config, &assignment, &node_resolv_conf);
                if assignment.spec.host_network {
                    let node = &self.config.node_name;
                    host_network::adapt(&mut context, &assignment.spec, node).await?;
                }
                if assignment.spec.container.host_access.uts {
                    context.hostname.clone_from(&self.config.node_name);
                }
                if !assignment.spec.container.node_names.is_empty() {
                    let address = self.plumber.node_address(&assignment)?;
                    let container = &mut assignment.spec.container;
                    let names = std::mem::take(&mut container.node_names);
                    container.hosts.push(HostEntry { address, names });
                }
                let files = self.payloads.files(&assignment);
                context.files = files.map_err(anyhow::Error::msg)?;
                let prepared = self.executor.prepare(&assignment, &context).await?;
                return Ok(Outcome::Prepared(prepared.netns, prepared.health));
            }
            Step::Start => return Ok(self.start(task).await?),
            Step::Attach(assignment, netns) => self.plumber.attach(&assignment, &netns).await?,
            Step::Close => self.plumber.close(task).await?,
            Step::Detach => self.plumber.detach(task).await?,
            Step::Stop { signal, grace } => self.executor.stop(task, signal, grace).await?,
            Step::Remove => self.executor.remove(task).await?,
            Step::Fetch(_) | Step::Watch | Step::Poll { .. } | Step::Test(_) | Step::Pause => {}
        }
        Ok(Outcome::Done)
    }

    fn is_standalone(&self, task: TaskId) -> bool {
        self.view.borrow().get(task).is_some_and(|task| task.assignment.standalone.is_some())
    }

    async fn start(&self, task: TaskId) -> Result<Outcome, ExecutorError> {
        match self.executor.start(task).await {
            Err(error @ ExecutorError::Start(_)) if self.is_standalone(task) => {
                self.executor.wait(task).await.map(Outcome::NotStarted).map_err(|_| error)
            }
            started => started.map(Outcome::Started),
        }
    }

    async fn watch(&self, task: TaskId) -> Outcome {
        loop {
            match self.executor.wait(task).await {
                Ok(exit) if shutdown::is_interrupted(&*self.executor, task) => {
                    return Outcome::Terminated(exit);
                }
                Ok(exit) => return Outcome::Ended(exit),
                Err(error @ ExecutorError::Lost(_)) => return Outcome::Lost(format!("{error}")),
                Err(error) => {
                    tracing::warn!(%task, %error, "cannot watch a task; trying again");
                    sleep(WATCH_RETRY).await;
                }
            }
        }
    }
}

impl Step {
    fn name(&self) -> &'static str {
        match self {
            Self::Fetch(_) => "pulling",
            Self::Prepare(_) => "preparing",
            Self::Attach(..) => "attaching the network",
            Self::Start => "starting",
            Self::Watch => "watching",
            Self::Poll { .. } => "looking at the sockets",
            Self::Test(_) => "testing its health",
            Self::Stop { .. } => "stopping",
            Self::Close => "closing to new connections",
            Self::Detach => "detaching the network",
            Self::Remove => "removing",
            Self::Pause => "pausing",
        }
    }
}

/// Rejects settings that the API should have refused already.
fn check(assignment: &TaskAssignment) -> anyhow::Result<()> {
    if let Some(signal) = &assignment.spec.stop_signal {
        parse_signal(signal).map_err(anyhow::Error::msg).context("stop signal")?;
    }
    Ok(())
}

fn context(config: &AgentConfig, task: &TaskAssignment, node_resolv_conf: &str) -> TaskContext {
    let hostname = task.spec.hostname.clone().unwrap_or_else(|| task.id.hostname());
    // The gateway address is not meant for connections, so it gets the host name only if the task
    // has no other address.
    let is_own = |lease: &&EndpointLease| !lease.kind.is_gateway();
    let has_own = task.leases.iter().any(|lease| is_own(&lease));
    let leases = task.leases.iter().filter(|lease| !has_own || is_own(lease));
    let addresses = leases.flat_map(EndpointLease::addresses);
    TaskContext {
        hosts: addresses.map(|address| (address.ip(), hostname.clone())).collect(),
        hostname,
        resolv_conf: resolv::resolv_conf(&config.resolv_conf, node_resolv_conf, &task.spec.dns),
        env: if task.standalone.is_some() {
            Vec::new()
        } else {
            vec![
                format!("MESH_TASK={}", task.name),
                format!("MESH_TASK_ID={}", task.id),
                format!("MESH_SERVICE={}", task.service_name),
                format!("MESH_NODE={}", config.node_name),
            ]
        },
        path_dir: config.path_dir.clone(),
        files: Vec::new(),
    }
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
