//! Starts what a member runs only as a manager: the raft store and the leader's loops.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use mesh_control::level::Level;
use mesh_executor::remove_tree;
use mesh_metrics::list;
use mesh_raft::{Raft, RaftConfig, Timed};
use mesh_types::NodeNumber;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{handler::Handler, session::in_ms};
use crate::{
    identity::Identity,
    node::{
        base::{clock, contact::Contact},
        manager::{FollowerReport, Manager, ReportForwarder, autoscale, redirect},
        network::distance,
    },
    options::Options,
    rpc::{RaftTransport, RpcClient, RpcServer, messages::ReportRequest, session::Heartbeats},
    threads,
    tls::Expect,
};

/// The store, background loops and RPC server that only a manager runs. Dropping them stops the
/// manager.
pub(super) struct ManagerParts {
    pub(super) manager: Arc<Manager>,
    pub(super) run: tokio::task::AbortHandle,
    /// Listens on the managers' port.
    pub(super) server: RpcServer,
}

impl Drop for ManagerParts {
    fn drop(&mut self) {
        self.run.abort();
        self.manager.close();
    }
}

/// Starts a manager: it answers other nodes and runs the leader's loops.
pub(super) fn start_manager(
    handler: &Handler,
    client: &RpcClient,
    manager: Arc<Manager>,
    server: RpcServer,
) -> ManagerParts {
    let run = spawn_loops(handler, client, &manager);
    ManagerParts { manager, run, server }
}

pub(super) fn spawn_loops(
    handler: &Handler,
    client: &RpcClient,
    manager: &Arc<Manager>,
) -> tokio::task::AbortHandle {
    handler.set_manager(Some(Arc::clone(manager)));
    let forward = Forward {
        client: client.clone(),
        contact: Arc::clone(&handler.contact),
        last: Mutex::default(),
    };
    let (manager, client) = (Arc::clone(manager), client.clone());
    let distance = handler.managers_distance.subscribe();
    let run = async move {
        tokio::join!(
            Arc::clone(&manager).run(forward),
            redirect::announce(&manager, &client),
            autoscale::run(&manager, &client),
            distance::pace(&manager.raft, distance),
        );
    };
    tokio::spawn(run).abort_handle()
}

/// Builds a manager's raft configuration from the log's directory and encryption key, and the
/// manager's voter number and address.
pub(crate) fn raft_config(
    options: &Options,
    identity: &Identity,
    address: SocketAddr,
) -> RaftConfig {
    RaftConfig::new(options.raft_dir(), identity.voter, address, identity.data_key)
}

/// Starts a manager's raft. Set `resume` if the node has run as this manager before: a missing
/// store is then an error.
pub(crate) async fn start_raft(
    options: &Options,
    identity: &Identity,
    address: SocketAddr,
    client: &RpcClient,
    resume: bool,
) -> Result<Raft> {
    // Sync the state directory first. After a cluster recovery, starting raft erases the old log,
    // so the manager's new identity must already be safe on disk.
    let synced = async { tokio::fs::File::open(&options.state_dir).await?.sync_all().await };
    synced.await.context("syncing the state directory")?;
    let mut config = raft_config(options, identity, address);
    config.resume = resume;
    config.observe = |timed, elapsed| {
        let metric = match timed {
            Timed::Write => &list::SWARM_TRANSACTION,
            Timed::Apply => &list::SWARM_WRITE,
            Timed::Snapshot => &list::SWARM_SNAPSHOT,
        };
        metric.observe(&[], elapsed);
    };
    let transport = Arc::new(RaftTransport::new(client.clone()).on(threads::raft()));
    Raft::start_on(&threads::raft(), config, transport).await.context("starting the store")
}

/// Removes a manager's raft directory, but not its identity.
pub(super) fn remove_store(options: &Options) -> Result<()> {
    let dir = options.raft_dir();
    remove_tree(&dir).with_context(|| format!("removing {}", dir.display()))
}

struct Forward {
    client: RpcClient,
    contact: Arc<Contact>,
    /// The leader that answered the last report, and what it was sent.
    last: Mutex<Option<(NodeNumber, Heartbeats)>>,
}

impl ReportForwarder for Forward {
    async fn forward(&self, leader: NodeNumber, address: SocketAddr, report: FollowerReport) {
        let FollowerReport {
            reporters,
            reached,
            missed,
            encrypted_only,
            clear_only,
            acks,
            distances,
        } = report;
        let request = ReportRequest {
            distances_ms: distances.into_iter().filter_map(in_ms).collect(),
            reporters,
            reached,
            missed_by: missed,
            encrypted_only_by: encrypted_only,
            clear_only_by: clear_only,
            acks,
            level: Level::OWN,
            ..ReportRequest::default()
        };

        let mut heartbeats = match self.last.lock().take() {
            Some((receiver, heartbeats)) if receiver == leader => heartbeats,
            _ => Heartbeats::new(Instant::now()),
        };
        let request = heartbeats.send(request, Instant::now());

        let sent_ms = clock::wall_ms();
        let sent =
            self.client.ask(address, Expect::Manager, &request, Duration::from_secs(1)).await;
        match sent {
            Ok(answer) => {
                self.contact.compare(address, sent_ms, answer.now_ms);
                heartbeats.answered(&answer);
                *self.last.lock() = Some((leader, heartbeats));
            }
            Err(error) => tracing::debug!(%error, "could not forward the nodes' heartbeats"),
        }
    }
}
