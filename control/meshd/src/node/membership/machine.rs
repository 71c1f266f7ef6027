//! What a node has whether it is in a cluster or not: its options, images, volumes and engine.

use std::sync::{Arc, OnceLock, Weak};

use anyhow::{Context, Result};
use mesh_server::{
    NodeApi,
    audit::Trail,
    node_api::{EngineFacts, events::LocalEvents},
};
use mesh_types::error_chain;
use mesh_volume::Volumes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;

use crate::{
    identity::{Identity, Lock},
    node::{
        manager::task_requests::ApiSlot,
        workloads::{engine::Engine, images::NodeImages, standalone::Standalone},
    },
    options::Options,
};

/// This machine, whether it is in a cluster or not.
pub(crate) struct Machine {
    pub(crate) options: Options,
    pub(crate) facts: EngineFacts,
    pub(crate) images: Arc<NodeImages>,
    pub(crate) events: Arc<LocalEvents>,
    pub(crate) volumes: Volumes,
    pub(crate) audit: Trail,
    pub(crate) task_api: ApiSlot,
    /// The node, once it has started. Other nodes' calls about volumes are served through it.
    pub(crate) node_api: Arc<OnceLock<Weak<dyn NodeApi>>>,
    /// Whether the node's identity is encrypted on disk (autolock), and whether it has been
    /// unlocked. This is needed only after the daemon starts, until it has resumed its cluster
    /// membership.
    pub(crate) lock: Mutex<Lock>,
    /// Runs the node's tasks and data plane. It is unset only on a machine that cannot run tasks,
    /// where the daemon stays up to report why.
    pub(crate) engine: OnceCell<Arc<Engine>>,
    /// The standalone containers. Unset if the engine could not start, or while the local store
    /// cannot be read.
    pub(crate) standalone: OnceCell<Arc<Standalone>>,
}

impl Machine {
    /// Returns the engine. First starts the engine and opens the local store, unless earlier calls
    /// have done so.
    pub(crate) async fn start_engine(&self) -> Result<Arc<Engine>> {
        let is_new = !self.standalone.initialized();
        let Self { options, facts, images, events, volumes, .. } = self;
        let start = || Engine::start(options, &facts.hostname, images, volumes, events);
        let engine = self.engine.get_or_try_init(start).await?;
        let open = || Standalone::open(options, Arc::clone(engine), Arc::clone(events));
        // A local store that cannot be opened is not fatal, since the cluster's tasks do not need
        // it.
        if let Err(error) = self.standalone.get_or_try_init(open).await {
            tracing::error!(
                error = error_chain(&error),
                "this node cannot run standalone containers"
            );
            return Ok(Arc::clone(engine));
        }
        // Outside a cluster, let the data plane start only now that the local store is open.
        // Otherwise its first reconciliation would lack the standalone containers' records, and
        // would remove their kernel state.
        if is_new && matches!(Identity::load(&options.state_dir), Ok(None)) {
            engine.run_standalone().await;
        }
        Ok(Arc::clone(engine))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Lock> {
        self.lock.lock()
    }

    /// Loads the identity from disk, and unlocks it if the operator has given the key.
    pub(crate) fn load_identity(&self) -> Result<Identity> {
        let stored =
            Identity::load(&self.options.state_dir)?.context("the node's identity is missing")?;
        let mut lock = self.lock();
        let identity = match *lock {
            Lock::Unlocked(key) => stored.unlock(key).unwrap_or(stored),
            Lock::Off | Lock::Locked(_) => stored,
        };
        if identity.is_locked() && *lock != identity.lock {
            tracing::warn!(
                "this manager is locked until `swarm unlock`; tasks and traffic continue"
            );
        }
        lock.clone_from(&identity.lock);
        Ok(identity)
    }

    /// Records in memory whether the node's keys on disk are encrypted by autolock, and the unlock
    /// key if it is known.
    pub(crate) fn set_lock(&self, lock: Lock) {
        *self.lock() = lock;
    }
}
