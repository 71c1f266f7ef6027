//! The node: in no cluster, or a member of one.
//!
//! - [`engine`] runs tasks and containers for two sources: the cluster and [`standalone`].
//! - [`bootstrap`] creates or joins a cluster, and [`admit`] answers a join. [`member`] starts and
//!   stops a member's parts. [`resume`] handles a restart, [`address`] a changed address.
//! - [`advertise`] resolves the addresses that the operator gives, [`call_back`] verifies them at a
//!   join, and [`address_change`] keeps them current in the store.
//! - [`session`] receives records and assignments, [`plumbing`] attaches tasks, [`dataplane`]
//!   drives the kernel. [`hooks`] calls the operator's programs around each attach and detach.
//! - [`records`] localizes the records for all of those, with the [`neighbours`] found behind NAT.
//! - [`attachments`] are other runtimes' namespaces, attached through CNI.
//! - [`encryption`] encrypts overlay packets, with the keys that [`keys`] exchanges.
//! - [`path_mtu`] discovers path MTUs, and finds which node's link causes a low one.
//! - [`distance`] lets the timers between nodes follow their round-trip times.
//! - [`doctor`] checks the node's dependencies on request.
//! - [`images`] and [`containers`] are this node's images and containers.
//! - [`role`] promotes and demotes this node, and [`renewal`] renews its certificate. [`shutdown`]
//!   drains it when the machine shuts down.
//! - [`autolock`] encrypts a manager's keys. [`recovery`] handles a lost quorum or restores a
//!   backup, and [`redirect`] notifies the other nodes.
//! - [`remote_api`] serves the API to users on other machines, and [`task_api`] to tasks.
//! - [`simulated`] runs the path from a delta to the maps without a cluster, for benchmarks.
//! - [`autoscale`] measures the load of services for the leader.
//! - [`traffic`] records the connections between workloads.
//! - [`warnings`] detects problems on this node.
//! - [`manager`] runs the leader's loops; [`handler`] answers other nodes; [`api`] serves the API,
//!   and queries other nodes through [`peer`].

mod address;
mod address_change;
mod admit;
mod advertise;
mod api;
mod attachments;
mod autolock;
mod autoscale;
mod bootstrap;
mod call_back;
mod clock;
mod containers;
mod dataplane;
mod distance;
mod doctor;
mod encryption;
mod engine;
mod error;
mod exec;
mod facts;
mod handler;
mod hooks;
mod host_networks;
mod images;
mod interfaces;
mod keys;
mod loads;
mod logs;
mod manager;
mod member;
mod neighbours;
mod path_mtu;
mod peer;
mod persist;
mod plumbing;
mod probe;
mod program;
pub(crate) mod records;
mod recovery;
mod redirect;
mod remote_api;
mod renewal;
mod resume;
mod role;
mod roots;
mod scrape;
mod search_list;
mod secret_driver;
mod secrets;
mod session;
mod shutdown;
mod signer;
pub mod simulated;
mod standalone;
mod task_api;
mod trace;
mod traffic;
mod warnings;

use std::{
    os::unix::fs::PermissionsExt,
    sync::{Arc, Mutex, PoisonError, RwLock, Weak},
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_server::{audit::Trail, events::LocalEvents, node_api::EngineFacts};
use mesh_types::error_chain;
use mesh_volume::Volumes;
use tokio::sync::OnceCell;

use self::{engine::Engine, images::NodeImages, member::Member, standalone::Standalone};
pub use self::{remote_api::RemoteApi, task_api::TaskApi};
use crate::{
    identity::{Identity, Lock},
    options::Options,
};

/// This machine, whether it is in a cluster or not.
struct Machine {
    options: Options,
    facts: EngineFacts,
    images: Arc<NodeImages>,
    events: Arc<LocalEvents>,
    volumes: Volumes,
    audit: Trail,
    task_api: task_api::ApiSlot,
    /// Whether the node's identity is encrypted on disk (autolock), and whether it has been
    /// unlocked. This is needed only after the daemon starts, until it has resumed its cluster
    /// membership.
    lock: Mutex<Lock>,
    /// Runs the node's tasks and data plane. It is unset only on a machine that cannot run tasks,
    /// where the daemon stays up to report why.
    engine: OnceCell<Arc<Engine>>,
    /// The standalone containers. Unset if the engine could not start, or while the local store
    /// cannot be read.
    standalone: OnceCell<Arc<Standalone>>,
}

impl Machine {
    /// Returns the engine. First starts the engine and opens the local store, unless earlier calls
    /// have done so.
    async fn start_engine(&self) -> Result<Arc<Engine>> {
        let is_new = !self.standalone.initialized();
        let engine = self.engine.get_or_try_init(|| Engine::start(self)).await?;
        let Self { options, events, .. } = self;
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
}

/// This node.
pub struct Node {
    machine: Machine,
    state: RwLock<State>,
    /// Held while the node joins or leaves.
    changing: tokio::sync::Mutex<()>,
    /// Held while the metrics are collected.
    scraping: tokio::sync::Mutex<()>,
    /// A handle to this node, for spawning work that outlives the call that asked for it.
    me: Weak<Self>,
}

#[derive(Clone)]
enum State {
    Inactive,
    Pending,
    Active(Arc<Member>),
    Error(String),
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("options", &self.machine.options).finish_non_exhaustive()
    }
}

impl Node {
    /// Resumes the membership in the state directory, if there is one. A failure to resume does not
    /// end the daemon: `docker info` shows it, and it is retried.
    ///
    /// # Errors
    /// If the state directory cannot be used.
    pub async fn start(options: Options, version: &str) -> Result<Arc<Self>> {
        private_dir(&options.state_dir)
            .with_context(|| format!("creating {}", options.state_dir.display()))?;
        clock::set_ahead(Duration::from_secs(options.fault_clock_ahead.into()));
        let facts = facts::read(&options, version);
        let images = Arc::new(NodeImages::open(&options).await?);
        let identity = Identity::load(&options.state_dir)?;
        let directory = options.volumes_dir();
        let open = move || Volumes::open(&directory);
        let volumes = tokio::task::spawn_blocking(open).await?.context("opening the volumes")?;
        let events = Arc::<LocalEvents>::default();
        events.subscribe_to(&images.store);
        let machine = Machine {
            audit: Trail::new(&options.state_dir.join("audit"), options.audit_to_log),
            options,
            facts,
            images,
            events,
            volumes,
            task_api: Arc::default(),
            lock: Mutex::default(),
            engine: OnceCell::new(),
            standalone: OnceCell::new(),
        };
        if let Err(error) = machine.start_engine().await {
            tracing::error!(error = error_chain(&error), "this node cannot run tasks");
        }
        let state = match identity {
            None => State::Inactive,
            Some(_) => resume::attempt(&machine, Duration::ZERO).await,
        };
        let node = Arc::new_cyclic(|me| Self {
            machine,
            state: RwLock::new(state),
            changing: tokio::sync::Mutex::new(()),
            scraping: tokio::sync::Mutex::new(()),
            me: Weak::clone(me),
        });
        tokio::spawn(resume::retry(Arc::downgrade(&node)));
        Ok(node)
    }

    /// Waits until the daemon must restart because the node's address has changed, and returns the
    /// reason.
    pub async fn must_restart(&self) -> String {
        loop {
            let member = match self.state() {
                State::Active(member) => Arc::downgrade(&member),
                State::Inactive | State::Pending | State::Error(_) => Weak::new(),
            };
            if let Some(why) = address::lost(member).await {
                return why;
            }
        }
    }

    fn state(&self) -> State {
        self.state.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_state(&self, state: State) {
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = state;
    }
}

/// Creates the state directory with access for root only, because it holds keys, tokens and the
/// tasks' environment variables.
fn private_dir(path: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))
}
