//! The IO side of the local store, which is the engine's source of standalone containers.
//!
//! [`mesh_local`] makes the decisions. A change takes the container's lock ([`slot`]), edits a copy
//! of its record (the draft), writes that to [`disk`], and only then shows it to the agent and to
//! clients. Containers share no lock that is held across IO, so they start and stop in parallel.
//!
//! [`lifecycle`] and [`settings`] serve users through [`api`], and [`supervise`] acts on the
//! agent's reports. [`networks`] and [`overlays`] lease addresses and ports.

mod api;
pub(crate) mod disk;
mod error;
mod firewall;
mod lifecycle;
pub(crate) mod networks;
mod overlays;
mod settings;
mod slot;
mod supervise;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::Context as _;
use mesh_agent::AgentHandle;
use mesh_executor::{Executor, FoundState, persist};
use mesh_local::{
    Container, Found, Names, Phase,
    networks::{Holder, Leased, NetworkError},
};
use mesh_server::node_api::events::LocalEvents;
use mesh_types::{TaskId, task::TaskSet};
use parking_lot::Mutex;

use self::{
    disk::Disk,
    error::ContainerError,
    firewall::Firewall,
    networks::Networks,
    slot::{Edit, Slot},
};
use super::engine::Engine;
use crate::options::Options;

/// The directory of the containers' records, in the state directory.
pub(crate) const RECORDS_DIR: &str = "standalone";

/// This node's standalone containers and local networks.
pub(crate) struct Standalone {
    engine: Arc<Engine>,
    networks: Arc<Networks>,
    events: Arc<LocalEvents>,
    disk: Disk,
    firewall: Firewall,
    index: Mutex<Index>,
    shutting_down: AtomicBool,
    /// A handle for spawning each container's supervisor, which outlives the request that creates
    /// the container.
    me: Weak<Self>,
}

#[derive(Default)]
struct Index {
    slots: BTreeMap<TaskId, Arc<Slot>>,
    names: Names,
}

impl Standalone {
    /// Reads the local store, hands its containers to the engine, and resumes their supervision.
    ///
    /// # Errors
    /// The store cannot be read. The agent then leaves the containers as they are.
    pub(crate) async fn open(
        options: &Options,
        engine: Arc<Engine>,
        events: Arc<LocalEvents>,
    ) -> anyhow::Result<Arc<Self>> {
        let disk = Disk(options.state_dir.join(RECORDS_DIR));
        let expected = expected_containers(engine.agent());
        let loaded = on_disk(&disk, move |disk| disk.load_expecting(expected)).await;
        let mut containers = loaded.with_context(|| format!("reading {}", disk.0.display()))?;
        recover(engine.agent(), &mut containers).await?;
        let active = containers.iter().filter(|it| it.state.phase.is_active());
        let held = active.map(|it| (it.id, it.leased.clone())).collect();
        let networks = Networks::open(options, Arc::clone(&engine), Arc::clone(&events), held);
        let assigned = containers.iter().map(Container::assignment).collect();
        engine.agent().assign_local(TaskSet { assigned, ..TaskSet::default() });
        let standalone = Arc::new_cyclic(|me| Self {
            engine,
            networks,
            events,
            disk,
            firewall: Firewall::default(),
            index: Mutex::default(),
            shutting_down: AtomicBool::new(false),
            me: Weak::clone(me),
        });
        // A power cut may bring back a removed container whose name has been reused since. Sort so
        // that the name goes to the newest container that is not being removed.
        containers.sort_by_key(|it| (it.state.phase == Phase::Removing, Reverse(it.created_ms)));
        for container in containers {
            let reserved =
                standalone.index.lock().names.reserve(Some(&container.name), container.id);
            if let Err(error) = reserved {
                tracing::warn!(task = %container.id, %error, "a container is known only by its id");
            }
            standalone.adopt(container);
        }
        tokio::spawn(overlays::follow(Arc::clone(&standalone)));
        Ok(standalone)
    }

    /// Stops starting containers, because the machine is shutting down. Restarts that become due
    /// happen after the next boot.
    pub(crate) fn shut_down(&self) {
        self.shutting_down.store(true, Ordering::Relaxed);
    }

    /// The latest version of every container.
    pub(crate) fn containers(&self) -> Vec<Arc<Container>> {
        self.index.lock().slots.values().map(|slot| slot.get()).collect()
    }

    fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Relaxed)
    }

    fn slot(&self, id: TaskId) -> Result<Arc<Slot>, ContainerError> {
        self.index.lock().slots.get(&id).cloned().ok_or(ContainerError::NotFound(id))
    }

    fn executor(&self) -> &Arc<dyn Executor> {
        self.engine.agent().executor()
    }

    /// Adds a container to the index and starts its supervisor. The container must already be saved
    /// and assigned to the agent.
    fn adopt(&self, container: Container) {
        let (id, slot) = (container.id, Arc::new(Slot::new(container)));
        self.index.lock().slots.insert(id, Arc::clone(&slot));
        if let Some(standalone) = self.me.upgrade() {
            tokio::spawn(async move { standalone.supervise(&slot).await });
        }
    }

    async fn lease(&self, container: &Container) -> Result<Leased, NetworkError> {
        let Container { id, name, spec, .. } = container;
        let holder = Holder { task: *id, name, hostname: spec.task.hostname.as_deref() };
        self.networks.lease(holder, &spec.networking, overlays::dotted_hostname(spec)).await
    }

    /// Writes an edited container to disk. Use this if the change must be abandoned when the write
    /// fails, and `save_or_retry` otherwise.
    async fn save(&self, edit: &Edit<'_>) -> Result<(), ContainerError> {
        let (before, is_unsaved) = (edit.slot.get(), edit.slot.is_unsaved.load(Ordering::Relaxed));
        if edit.draft == *before && !is_unsaved {
            return Ok(());
        }
        let (draft, sync) = (edit.draft.clone(), is_unsaved || edit.draft.needs_sync(&before));
        let written = on_disk(&self.disk, move |disk| disk.append(&draft, sync)).await;
        written.map_err(ContainerError::Disk)?;
        edit.slot.is_unsaved.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Writes an edited container to disk, and retries a failure in the background. Use this for a
    /// change that must take effect even on a full disk, such as a stop or a removal.
    async fn save_or_retry(&self, edit: &Edit<'_>) {
        let id = edit.draft.id;
        if persist::note(&self.disk.path(id), self.save(edit).await).is_none()
            && !edit.slot.is_unsaved.swap(true, Ordering::Relaxed)
            && let Some(standalone) = self.me.upgrade()
        {
            tokio::spawn(standalone.retry_save(id));
        }
    }

    /// Writes a container's latest version until that succeeds, or the container is removed.
    async fn retry_save(self: Arc<Self>, id: TaskId) {
        while let Ok(slot) = self.slot(id) {
            let result = self.save(&slot.edit().await).await;
            if persist::note(&self.disk.path(id), result).is_some() {
                return;
            }
            tokio::time::sleep(persist::RETRY).await;
        }
    }

    /// Makes an edited container visible to the agent and to clients.
    fn publish(&self, edit: &Edit<'_>) {
        self.assign(&edit.draft);
        edit.slot.latest.send_replace(Arc::new(edit.draft.clone()));
    }

    fn assign(&self, container: &Container) {
        let (assigned, gone) = (vec![container.assignment()], Some(BTreeSet::new()));
        self.engine.agent().assign_local(TaskSet { assigned, gone, ..TaskSet::default() });
    }

    /// Records one of Docker's container events.
    fn emit<const N: usize>(&self, container: &Container, action: &str, more: [(&str, String); N]) {
        let Container { id, name, spec, .. } = container;
        let own = [("image", spec.image_name.clone()), ("name", name.clone())];
        let own = own.into_iter().chain(more).map(|(key, value)| (key.to_owned(), value));
        let attributes = spec.task.labels.clone().into_iter().chain(own).collect();
        self.events.record("container", action, id.container_id(), attributes);
    }
}

/// The standalone containers that the agent knows, and that must therefore have a record in the
/// local store.
///
/// The record is synced to disk before the agent gets the container, and is deleted only after
/// everything else. So if a record is missing, the store is damaged, and the container's files must
/// not be removed as leftovers.
fn expected_containers(agent: &AgentHandle) -> BTreeSet<TaskId> {
    let view = agent.snapshot();
    let tasks = view.tasks.values().map(|task| &task.assignment);
    tasks
        .filter(|task| task.standalone.as_ref().is_some_and(|it| !it.auto_remove))
        .filter(|task| agent.executor().files(task.id).is_some_and(|dir| dir.is_standalone()))
        .map(|task| task.id)
        .collect()
}

/// Updates each stored container's state, depending on whether it is still running after the
/// daemon's restart.
async fn recover(agent: &AgentHandle, containers: &mut [Container]) -> anyhow::Result<()> {
    let (view, executor) = (agent.snapshot(), agent.executor());
    let known = view.tasks.iter().filter(|(_, task)| task.netns.is_some());
    let mut alive: BTreeSet<TaskId> = known.map(|(id, _)| *id).collect();
    // A container that is stored as active may be unknown to the agent, if the agent lost its
    // assignment. It may still be running, so ask the executor.
    if containers.iter().any(|it| it.state.phase.is_active() && view.get(it.id).is_none()) {
        let found = executor.list().await.context("listing this node's containers")?;
        let running = found.iter().filter(|(_, state)| matches!(state, FoundState::Running { .. }));
        alive.extend(running.map(|(id, _)| *id));
    }
    for container in containers {
        let id = container.id;
        let run = view.get(id).and_then(|task| task.assignment.run()).unwrap_or_default();
        let is_alive = alive.contains(&id);
        container.recover(Found { run, is_alive, is_paused: is_alive && executor.is_paused(id) });
    }
    Ok(())
}

async fn on_disk<T: Send + 'static>(
    disk: &Disk,
    work: impl FnOnce(&Disk) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let disk = disk.clone();
    tokio::task::spawn_blocking(move || work(&disk)).await.map_err(io::Error::other).flatten()
}
