//! The [`Node`]: its start, and whether it is in a cluster.

use std::{
    os::unix::fs::PermissionsExt,
    sync::{Arc, Weak},
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_server::{NodeApi, audit::Trail, node_api::events::LocalEvents};
use mesh_types::error_chain;
use mesh_volume::Volumes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::OnceCell;

use super::{
    base::clock,
    membership::{address, facts, machine::Machine, member::Member},
    resume,
    workloads::images::NodeImages,
};
use crate::{identity::Identity, options::Options};

/// This node.
pub struct Node {
    pub(super) machine: Machine,
    state: RwLock<State>,
    /// Held while the node joins or leaves.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// Held while the metrics are collected.
    pub(super) scraping: tokio::sync::Mutex<()>,
    /// A handle to this node, for spawning work that outlives the call that asked for it.
    pub(super) me: Weak<Self>,
}

#[derive(Clone)]
pub(super) enum State {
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
        volumes.listen(Arc::clone(&events) as _);
        let machine = Machine {
            audit: Trail::new(&options.state_dir.join("audit"), options.audit_to_log),
            options,
            facts,
            images,
            events,
            volumes,
            task_api: Arc::default(),
            node_api: Arc::default(),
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
        let node_api: Weak<dyn NodeApi> = Weak::<Self>::clone(&node.me);
        node.machine.node_api.get_or_init(|| node_api);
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

    pub(super) fn state(&self) -> State {
        self.state.read().clone()
    }

    pub(super) fn set_state(&self, state: State) {
        *self.state.write() = state;
    }
}

/// Creates the state directory with access for root only, because it holds keys, tokens and the
/// tasks' environment variables.
fn private_dir(path: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(path)?;
    super::network::map_sizes::note_first_start(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))
}
