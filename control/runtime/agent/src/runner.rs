//! Carries out the steps that the agent's `Core` decides on. The `Executor` runs the tasks'
//! processes, and the `Plumber` connects them to their networks.

mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use mesh_executor::{Executor, ExecutorError, Portable, TaskContext, parse_signal};
use mesh_metrics::list;
use mesh_types::{
    Cause, Failure, Protocol, TaskId,
    bandwidth::LimitStatus,
    container::HostEntry,
    task::{EndpointLease, TaskAssignment, TaskState},
    template,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};

use super::{
    AgentView, Plumber,
    core::{Check, Outcome, Step},
    health_check, host_network,
    input::{self, Input},
    resolv,
    secrets::SecretCache,
    shutdown,
    sockets::{Sockets, closings::Observer},
};
use crate::config::AgentConfig;

/// How often a pull reports progress. Each report is a write to the raft log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The delay before the agent waits for a task's exit again, if the wait failed while the task was
/// still running.
const WATCH_RETRY: Duration = Duration::from_secs(1);
/// The most tasks that are removed concurrently. Each removal occupies a thread.
pub(super) const REMOVALS_MAX: usize = 8;
/// How often a due health check polls whether its container is still paused.
const PAUSED_POLL: Duration = Duration::from_millis(250);
/// The exit status of a health check that got SIGKILL.
const KILLED: i32 = 128 + 9;
/// A program's exit kills its health check, which the shim sees a moment before that exit.
const EXIT_DELAY: Duration = Duration::from_millis(250);

/// Runs the core's steps.
pub(super) struct StepRunner {
    pub(super) config: AgentConfig,
    pub(super) executor: Arc<dyn Executor>,
    pub(super) plumber: Arc<dyn Plumber>,
    pub(super) secrets: SecretCache,
    /// The observers of the tasks whose connections outlast their drains.
    pub(super) observers: Mutex<BTreeMap<TaskId, Observer>>,
    pub(super) removals: Semaphore,
    pub(super) view: watch::Receiver<Arc<AgentView>>,
    pub(super) inputs: input::WeakSender,
}

impl StepRunner {
    pub(super) async fn run_step(&self, task: TaskId, step: Step) -> Outcome {
        if step == Step::Watch {
            let outcome = self.with_volumes_inspected(task, self.watch(task)).await;
            self.finish_observing(task).await;
            return outcome;
        }
        if let Step::Poll { netns, connections, observes } = step {
            let sockets = self.sockets(netns.clone(), connections).await;
            if observes && let Err(error) = self.observe(task, netns, &sockets).await {
                tracing::debug!(%task, %error, "cannot observe a task's last connections");
            }
            return Outcome::Polled(sockets, Duration::ZERO);
        }
        if let Step::Check(check) = step {
            return self.check(task, *check).await;
        }
        if let Step::ReadLimit(netns) = step {
            return Outcome::LimitRead(self.read_limit(task, &netns).await);
        }
        let name = step.name();
        tracing::debug!(%task, step = name, "task step");
        let outcome = if let Step::Fetch(assignment) = step {
            self.fetch(&assignment).await
        } else if matches!(step, Step::Attach(..) | Step::Detach) {
            // No step timeout applies here. The `Plumber` has its own, since it knows how long the
            // operator's hooks may take.
            self.attempt(task, step).await
        } else {
            // Waiting for a permit does not count against the step's timeout.
            let _permit =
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
            let reason = mesh_types::error_chain(&error);
            tracing::warn!(%task, step = name, reason, "task step failed");
            let cause = error.downcast_ref().map_or(Cause::Other, ExecutorError::cause);
            Outcome::Failed(Failure::new(cause, reason))
        })
    }

    /// Reports no sockets if they cannot be listed, since the task's process may have just exited.
    async fn sockets(&self, netns: PathBuf, connections: bool) -> Sockets {
        let plumber = Arc::clone(&self.plumber);
        let poll = move || plumber.sockets(&netns, connections).unwrap_or_default();
        tokio::task::spawn_blocking(poll).await.unwrap_or_default()
    }

    async fn observe(&self, task: TaskId, netns: PathBuf, sockets: &Sockets) -> anyhow::Result<()> {
        if sockets.open() == 0 || self.observers.lock().contains_key(&task) {
            return Ok(());
        }

        let plumber = Arc::clone(&self.plumber);
        let socket = tokio::task::spawn_blocking(move || plumber.packet_socket(&netns)).await??;

        let tcp = sockets.listening.iter().filter(|(protocol, _)| *protocol == Protocol::Tcp);
        let observer = Observer::start(socket, tcp.map(|(_, port)| *port).collect())?;
        self.observers.lock().insert(task, observer);
        Ok(())
    }

    async fn finish_observing(&self, task: TaskId) {
        let Some(observer) = self.observers.lock().remove(&task) else { return };
        if observer.finish().await {
            self.send(task, Outcome::CutRequest);
        }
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
                self.send(task, Outcome::Fetching(text));
            }
        };
        let fetch = async {
            self.executor.fetch(assignment, &sender).await?;
            let report = |reason| self.send(task, Outcome::Waiting(reason));
            let (source, expanded) =
                (&*self.config.secrets, self.expand_templates(assignment.clone())?);
            let fetched = self.secrets.fetch(source, &expanded, self.node(), report).await;
            fetched.map_err(anyhow::Error::msg)
        };
        tokio::select! {
            fetched = fetch => fetched?,
            _ = unwanted => anyhow::bail!("the task is no longer wanted"),
            () = report => {}
        }
        Ok(Outcome::Done)
    }

    /// Finds the portable sources of the adopted tasks, unless a file server is on record. Nothing
    /// waits for the result, because a file server may be down.
    pub(super) fn inspect_adopted(self: &Arc<Self>, alive: &BTreeSet<TaskId>) {
        let view = Arc::clone(&self.view.borrow());

        for task in alive.iter().filter_map(|id| view.tasks.get(id)) {
            if !has_lasting_mount(&task.assignment) || task.status.writes_file_server {
                continue;
            }
            let Ok(assignment) = self.expand_templates(task.assignment.clone()) else { continue };

            let runner = Arc::clone(self);
            let pid = task.status.pid;
            tokio::spawn(async move {
                let portable = runner.executor.portable_sources(&assignment, pid).await;
                if portable != Portable::default() {
                    runner.send(assignment.id, Outcome::Portable(portable));
                }
            });
        }
    }

    /// Sends the core an outcome that does not end a step.
    fn send(&self, task: TaskId, outcome: Outcome) {
        if let Some(inputs) = self.inputs.upgrade() {
            inputs.send(Input::Outcome(task, outcome));
        }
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
                validate(&assignment)?;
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
                let files = self.secrets.files(&assignment);
                context.files = files.map_err(anyhow::Error::msg)?;
                let prepared = self.executor.prepare(&assignment, &context).await?;
                if let Some(writes_volume) = self.executor.writes_volume(task) {
                    self.send(task, Outcome::Mounted { writes_volume });
                }
                if has_lasting_mount(&assignment) {
                    let portable = self.executor.portable_sources(&assignment, None).await;
                    self.send(task, Outcome::Portable(portable));
                }
                return Ok(Outcome::Prepared(prepared.netns, prepared.health));
            }
            Step::Start => return Ok(self.start(task).await?),
            Step::Attach(assignment, netns) => {
                self.plumber.attach(&assignment, &netns).await?;
                if assignment.standalone.is_none()
                    && !assignment.bandwidth.is_unlimited()
                    && let Some(status) = self.read_limit(task, &netns).await
                {
                    self.send(task, Outcome::Limit(status));
                }
                if let Some(reason) = self.plumber.obstacle(&assignment).await {
                    return Ok(Outcome::Obstructed(reason));
                }
            }
            Step::Close => self.plumber.close(task).await?,
            Step::Detach => {
                // A poll may have started an observer just after the task's exit.
                self.observers.lock().remove(&task);
                self.plumber.detach(task).await?;
            }
            Step::Stop { signal, grace } => {
                if let Some(observer) = self.observers.lock().get(&task) {
                    observer.note_signal();
                }
                self.executor.stop(task, signal, grace).await?;
            }
            Step::Remove => self.executor.remove(task).await?,
            Step::Fetch(_)
            | Step::Watch
            | Step::Poll { .. }
            | Step::Check(_)
            | Step::ReadLimit(_)
            | Step::Pause => {}
        }
        Ok(Outcome::Done)
    }

    pub(super) fn is_standalone(&self, task: TaskId) -> bool {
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

    async fn read_limit(&self, task: TaskId, netns: &Path) -> Option<LimitStatus> {
        let status = self.plumber.limit_status(netns).await;
        if let Err(error) = &status {
            tracing::debug!(%task, %error, "cannot read a task's bandwidth limit");
        }
        status.ok()
    }

    async fn check(&self, task: TaskId, check: Check) -> Outcome {
        // Wait while the container is paused. A check would be frozen with it, and would time out.
        while self.is_standalone(task) && self.executor.is_paused(task) {
            sleep(PAUSED_POLL).await;
        }

        let report = health_check::run(&*self.executor, task, check).await;
        if report.result.exit_code == KILLED {
            sleep(EXIT_DELAY).await;
        }

        if report.result.exit_code != 0 && self.is_flushing(task) {
            return Outcome::Flushing;
        }
        Outcome::Checked(Box::new(report))
    }

    fn is_flushing(&self, task: TaskId) -> bool {
        self.executor.files(task).is_some_and(|dir| dir.is_flushing())
    }

    async fn watch(&self, task: TaskId) -> Outcome {
        loop {
            let was_flushing = self.is_flushing(task);
            if was_flushing {
                self.send(task, Outcome::Flushing);
            }

            match self.executor.wait(task).await {
                Ok(exit) if shutdown::is_interrupted(&*self.executor, task) => {
                    return Outcome::Terminated(exit);
                }
                Ok(exit) => return Outcome::Ended(exit),
                Err(error @ ExecutorError::Lost(_)) => return Outcome::Lost(format!("{error}")),
                Err(_) if !was_flushing && self.is_flushing(task) => {}
                Err(error) => {
                    tracing::warn!(%task, %error, "cannot watch a task; trying again");
                    sleep(WATCH_RETRY).await;
                }
            }
        }
    }
}

impl Step {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Fetch(_) => "pulling",
            Self::Prepare(_) => "preparing",
            Self::Attach(..) => "attaching the network",
            Self::ReadLimit(_) => "reading the bandwidth limit",
            Self::Start => "starting",
            Self::Watch => "watching",
            Self::Poll { .. } => "inspecting the sockets",
            Self::Check(_) => "testing its health",
            Self::Stop { .. } => "stopping",
            Self::Close => "closing to new connections",
            Self::Detach => "detaching the network",
            Self::Remove => "removing",
            Self::Pause => "pausing",
        }
    }
}

/// Whether the task's mounts may decide where and when the managers start its successor.
fn has_lasting_mount(task: &TaskAssignment) -> bool {
    task.standalone.is_none() && task.spec.container.writable_mount().is_some()
}

/// Rejects settings that the API should have refused already.
fn validate(assignment: &TaskAssignment) -> anyhow::Result<()> {
    if let Some(signal) = &assignment.spec.stop_signal {
        parse_signal(signal).map_err(anyhow::Error::msg).context("stop signal")?;
    }
    Ok(())
}

pub(super) fn context(
    config: &AgentConfig,
    task: &TaskAssignment,
    node_resolv_conf: &str,
) -> TaskContext {
    let hostname = task.spec.hostname.clone().unwrap_or_else(|| task.id.hostname());
    // The address of the task's gateway interface is not meant for incoming connections. So
    // `/etc/hosts` maps the host name to it only if the task has no other address.
    let is_own = |lease: &&EndpointLease| !lease.kind.is_gateway();
    let has_own = task.leases.iter().any(|lease| is_own(&lease));
    let leases = task.leases.iter().filter(|lease| !has_own || is_own(lease));
    let addresses = leases.flat_map(EndpointLease::addresses);
    let domain = task.standalone.as_ref().and_then(|run| run.domain.as_ref());
    let full_name =
        domain.map_or_else(|| hostname.clone(), |domain| format!("{hostname}.{domain}"));
    TaskContext {
        hosts: addresses.map(|address| (address.ip(), full_name.clone())).collect(),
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
