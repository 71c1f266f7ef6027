//! The agent's event loop around `Core`, which makes the decisions. The loop persists and publishes
//! each change of state before acting on it.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use mesh_executor::{Executor, FoundState, persist};
use mesh_metrics::list;
use mesh_types::{TaskId, record::NO_SERVICE};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot, watch},
    time::{sleep, timeout_at},
};

use super::{
    AgentHandle, AgentView, Plumber,
    core::{Action, Core, Outcome},
    now_ms,
    reachability::report_while_member,
    runner::{REMOVALS_MAX, StepRunner},
    secrets::SecretCache,
    shutdown,
    state_file::{Change, StateFile},
};
use crate::{
    config::AgentConfig,
    input::{self, Input},
};

/// How long the state file's fsync is deferred after a standalone container changes, so that
/// container starts do not wait for the disk.
const SYNC_DELAY: Duration = Duration::from_secs(1);

/// Starts agents.
#[derive(Debug)]
pub struct Agent;

impl Agent {
    /// Starts the agent and returns its handle. The agent adopts the running tasks, and resumes the
    /// saved assignments.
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
        let secrets = SecretCache::default();
        // Recover the tasks' secrets from their shims. Skip tasks that have ended, because their
        // shims may be wiping the secret files.
        let ended = |state: &FoundState| matches!(state, FoundState::Exited(_) | FoundState::Lost);
        let alive: BTreeSet<TaskId> =
            found.iter().filter(|(_, state)| !ended(state)).map(|(id, _)| *id).collect();
        let assignments = state_file.tasks().map(|task| &task.assignment);
        secrets.adopt(&*executor, assignments.filter(|task| alive.contains(&task.id)));
        let mut persisted: Vec<_> = state_file.tasks().cloned().collect();
        // A task that has ended may have been stopped by the machine's shutdown while no daemon was
        // running. The state file cannot know that, so check the task's directory.
        for task in persisted.iter_mut().filter(|task| !alive.contains(&task.assignment.id)) {
            task.interrupted |= shutdown::is_interrupted(&*executor, task.assignment.id);
        }
        // A stored task may lack `writes_volume`. The executor knows it then.
        for task in persisted.iter_mut().filter(|task| alive.contains(&task.assignment.id)) {
            let known = task.status.writes_volume;
            task.status.writes_volume =
                known.or_else(|| executor.writes_volume(task.assignment.id));
        }
        // A task may have written to a blank volume while no daemon was looking.
        for task in persisted.iter_mut().filter(|task| !task.status.volumes.is_empty()) {
            if !task.status.state.is_final() {
                let names = task.status.volumes.keys().cloned().collect();
                task.status.volumes = executor.volume_contents(names).await;
            }
        }
        let is_standalone = |task| executor.files(task).is_some_and(|dir| dir.is_standalone());
        let core = Core::restore_held(now_ms(), persisted, found, is_standalone);
        let (inputs, receiver) = input::channel();
        let (publisher, view) = watch::channel(Arc::default());
        let mut driver = Driver {
            runner: Arc::new(StepRunner {
                config,
                executor: Arc::clone(&executor),
                plumber,
                secrets,
                observers: Default::default(),
                removals: Semaphore::new(REMOVALS_MAX),
                view: view.clone(),
                inputs: inputs.downgrade(),
            }),
            core,
            state_file: Arc::new(Mutex::new(state_file)),
            sync_at: None,
            is_leaving: false,
            shut_down: None,
            // Keep only a weak sender, so that the driver ends when the last handle is dropped.
            inputs: inputs.downgrade(),
            publisher,
        };
        driver.flush_changes().await;
        driver.runner.inspect_adopted(&alive);
        tokio::spawn(driver.run(receiver));
        // The agent starts without a session to a manager. When managers are unreachable, it
        // restarts ended tasks on its own. That does not happen at once, but only after
        // `UNREACHABLE_AFTER` without a session.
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

/// The event loop around the core.
struct Driver {
    runner: Arc<StepRunner>,
    core: Core,
    state_file: Arc<Mutex<StateFile>>,
    /// When the state file is due to be synced. `None` if no unsynced change has to survive a power
    /// cut.
    sync_at: Option<tokio::time::Instant>,
    /// The node is leaving the cluster. Its session with a manager may still deliver assignments
    /// before it ends, and these are ignored.
    is_leaving: bool,
    /// Signalled when a shutdown has stopped every task.
    shut_down: Option<oneshot::Sender<()>>,
    inputs: input::WeakSender,
    publisher: watch::Sender<Arc<AgentView>>,
}

impl Driver {
    async fn run(mut self, mut receiver: input::Receiver) {
        loop {
            self.flush_changes().await;
            let mut waiting = Vec::new();
            while let Some(action) = self.core.poll_action() {
                if self.core.waits_for_disk(&action) {
                    waiting.push(action);
                } else {
                    self.spawn(action);
                }
            }
            // Sync the state file before running the actions in `waiting`. The other actions were
            // started without a sync. That is safe, because a power cut that loses the unsynced
            // state also ends the tasks that they act on.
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
            // Handle all queued inputs now, so that one write to the state file covers them.
            while let Some(input) = receiver.try_recv() {
                self.handle(input).await;
            }
        }
    }

    /// Persists and publishes the changed tasks.
    async fn flush_changes(&mut self) {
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
                notify |= self.core.update_view(*id, view);
            }
            notify
        });
        let view = self.publisher.borrow();
        let is_finished =
            |task: &&TaskId| view.tasks.get(task).is_none_or(|task| task.status.state.is_final());
        let finished = changed.iter().filter(is_finished);
        finished.for_each(|task| self.runner.secrets.forget(*task));
    }

    async fn handle(&mut self, input: Input) {
        match input {
            Input::Leave => {
                self.is_leaving = true;
                self.core.handle_leave(now_ms());
            }
            Input::Join => {
                self.is_leaving = false;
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
            Input::Assign(_) if self.is_leaving => {}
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
        let service = service.filter(|service| *service != NO_SERVICE).map(tracing::field::display);
        let state = status.state.name();
        list::TASK_EXITS.count(&[state]);
        tracing::info!(%task, service, state, reason = status.err, "task ended");
    }

    fn spawn(&self, action: Action) {
        let runner = Arc::clone(&self.runner);
        let inputs = self.inputs.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            // Skip a sleep of zero. In tokio it would still take a millisecond, which adds up over
            // the steps of a task's start.
            if !action.after.is_zero() {
                sleep(action.after).await;
            }
            let mut outcome = runner.run_step(action.task, action.step).await;
            match &mut outcome {
                Outcome::Polled(_, took) => *took = began.elapsed(),
                Outcome::Checked(tested) => {
                    tested.after = began.elapsed().saturating_sub(tested.took);
                }
                _ => {}
            }
            if let Some(inputs) = inputs.upgrade() {
                inputs.send(Input::Outcome(action.task, outcome));
            }
        });
    }

    async fn persist(&mut self, changed: &BTreeSet<TaskId>) {
        let change = |task: &TaskId| Change { task: *task, persisted: self.core.persisted(*task) };
        let changes = changed.iter().map(change).collect();
        // The sync is deferred if only standalone containers changed. Look each task up in two
        // places. `core` has the current state, which lacks a container that was just removed.
        // `runner` reads the last published state, which lacks a container that was just added.
        let is_standalone =
            |task: &TaskId| self.core.is_standalone(*task) || self.runner.is_standalone(*task);
        let delay = if changed.iter().all(is_standalone) { SYNC_DELAY } else { Duration::ZERO };
        if self.with_state_file(|state_file| state_file.persist(changes)).await == Some(true) {
            let due = tokio::time::Instant::now() + delay;
            self.sync_at = Some(self.sync_at.map_or(due, |at| at.min(due)));
        }
    }

    /// Runs blocking IO on the state file. A failure stops no task. It schedules a sync, which
    /// writes what is missing.
    async fn with_state_file<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut StateFile) -> std::io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let state_file = Arc::clone(&self.state_file);
        let work = move || work(&mut state_file.lock());
        let result = tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other);
        let value = persist::note(&self.runner.config.file(), result.flatten());
        if value.is_none() {
            self.sync_at.get_or_insert_with(|| tokio::time::Instant::now() + persist::RETRY);
        }
        value
    }
}
