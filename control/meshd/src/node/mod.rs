//! The node: in no cluster, or a member of one.
//!
//! - [`bootstrap`] makes members, [`member`] brings their parts up and down; [`admit`] lets in
//!   those that ask. [`resume`] goes on after a restart, [`address`] also with another address.
//! - [`session`] keeps records and assignments coming, [`plumbing`] plugs tasks in, [`dataplane`]
//!   drives the kernel. [`hooks`] calls the operator's programs around that.
//! - [`attachments`] are namespaces that others made, and have plugged in through CNI.
//! - [`sealed`] has packets of encrypted networks sealed, by keys that [`keys`] agrees on.
//! - [`images`] has what containers are made of, [`containers`] what becomes of them here.
//! - [`role`] makes a member a manager, and a worker again.
//! - [`autolock`] seals a manager's keys. [`recovery`] goes on after a lost quorum or from a
//!   backup, and [`redirect`] tells the other nodes.
//! - [`manager`] runs the leader's loops; [`handler`] answers other nodes; [`api`] the API.

mod address;
mod admit;
mod api;
mod attachments;
mod autolock;
mod bootstrap;
mod clock;
mod containers;
mod dataplane;
mod exec;
mod facts;
mod handler;
mod hooks;
mod images;
mod keys;
mod liveness;
mod loads;
mod logs;
mod manager;
mod member;
mod payloads;
mod persist;
mod plumbing;
mod probe;
mod program;
mod reach;
mod recovery;
mod redirect;
mod resume;
mod role;
mod roots;
mod scrape;
mod sealed;
mod secret_driver;
mod session;
mod signer;

use std::{
    os::unix::fs::PermissionsExt,
    sync::{Arc, Mutex, PoisonError, RwLock, Weak},
    time::Duration,
};

use anyhow::{Context, Result};
use mesh_server::{events::LocalEvents, node_api::EngineFacts};
use mesh_volume::Volumes;

use self::{images::NodeImages, member::Member};
use crate::{
    identity::{Identity, Lock},
    options::Options,
};

/// This machine, whether it is in a cluster or not.
struct Machine {
    options: Options,
    engine: EngineFacts,
    images: Arc<NodeImages>,
    events: Arc<LocalEvents>,
    volumes: Volumes,
    /// The identity's lock, until the membership is taken up.
    lock: Mutex<Lock>,
}

/// This node.
pub struct Node {
    machine: Machine,
    state: RwLock<State>,
    /// Held while the node joins or leaves.
    changing: tokio::sync::Mutex<()>,
    /// Held while the metrics are looked up.
    scraping: tokio::sync::Mutex<()>,
    /// For work that outlives the call that asked for it.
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
    /// Takes up the membership that is kept in the state directory, if there is one. What keeps it
    /// from that is the node's state (`docker info` shows it), not the daemon's end, and it is
    /// tried again.
    ///
    /// # Errors
    /// If the state directory cannot be used.
    pub async fn start(options: Options) -> Result<Arc<Self>> {
        private_dir(&options.state_dir)
            .with_context(|| format!("making {}", options.state_dir.display()))?;
        let engine = facts::read(&options);
        let images = Arc::new(NodeImages::open(&options).await?);
        let identity = Identity::load(&options.state_dir)?;
        let directory = options.volumes_dir();
        let open = move || Volumes::open(&directory);
        let volumes = tokio::task::spawn_blocking(open).await?.context("opening the volumes")?;
        let events = Arc::<LocalEvents>::default();
        events.hear_of(&images.store);
        let machine = Machine { options, engine, images, events, volumes, lock: Mutex::default() };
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
        tokio::spawn(resume::again(Arc::downgrade(&node)));
        Ok(node)
    }

    /// Returns when the daemon has to start anew, with the reason.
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

/// Keys, tokens and the tasks' environments are kept in it: for root alone.
fn private_dir(path: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(path)?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))
}
