//! The manager's end of a session: it sends a node the changes of the store that concern it.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_control::{
    level::Level,
    model::{ClusterSpec, Role},
    store::{ObjectId, Store},
    stream::{NeededImagesFeed, NodeTasks},
    timing::HEARTBEAT,
};
use mesh_types::{Encryption, NodeId, Revision, record::Scope, task::TaskSet};
use tokio::time::{sleep_until, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;

use super::{Manager, addresses};
use crate::rpc::messages::{ClusterKeys, ManagerAddress, NodeUpdate, ServiceNames};

/// Store changes that follow each other within this time are sent to a node as one session update.
const BATCH_GAP: Duration = Duration::from_millis(1);
/// The longest that a session update is delayed to batch further store changes.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Two updates of a session are this far apart for each node of the cluster. Every write costs each
/// session an update and a report, so this limits all sessions together to 1,000 a second.
const PAUSE_PER_NODE: Duration = Duration::from_millis(1);

/// Starts the updates for a node of this `level`, which has the scopes `held` at `revision`.
pub(crate) fn start(
    manager: Arc<Manager>,
    node: NodeId,
    level: Level,
    revision: Revision,
    held: BTreeSet<Scope>,
) -> ReceiverStream<NodeUpdate> {
    let (tasks, managers) = (NodeTasks::new(node), Vec::new());
    let mut feed = Feed {
        node,
        revision,
        held,
        tasks,
        level,
        managers,
        keys: None,
        names_revision: None,
        images: NeededImagesFeed::default(),
    };
    let (updates, stream) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        let mut revisions = manager.raft.watch();
        // An update is built only when there is room for it, so a slow node gets fewer of them.
        while let Ok(room) = updates.reserve().await {
            let turn = manager.feed_turn.lock().await;
            // The lock alone would never make a session wait, because building does not await.
            tokio::task::yield_now().await;
            if updates.is_closed() {
                return;
            }
            revisions.borrow_and_update();
            let Some(update) = feed.next_update(&manager) else { return };
            drop(turn);
            room.send(update);
            let sent = tokio::time::Instant::now();
            if let Ok(Ok(())) = timeout_at(sent + HEARTBEAT, revisions.changed()).await {
                let started = Instant::now();
                if let Some(pause) = manager.pause(PAUSE_PER_NODE) {
                    sleep_until(sent + pause).await;
                }
                while started.elapsed() < BATCH_DELAY
                    && let Ok(Ok(())) = timeout(BATCH_GAP, revisions.changed()).await
                {
                }
            }
        }
    });
    ReceiverStream::new(stream)
}

/// The state of one session: what the node has been sent so far.
struct Feed {
    node: NodeId,
    revision: Revision,
    held: BTreeSet<Scope>,
    tasks: NodeTasks,
    /// The feature level of the node's release, as reported when it opened this session. The level
    /// in the store may date from before an upgrade or downgrade.
    level: Level,
    managers: Vec<ManagerAddress>,
    keys: Option<(ClusterKeys, SharedSpec)>,
    /// The store revision up to which the session's node has been told the cluster's service names.
    names_revision: Option<Revision>,
    images: NeededImagesFeed,
}

/// The parts of the cluster's spec that all nodes apply.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SharedSpec {
    data_path_port: u16,
    encryption: Encryption,
}

impl SharedSpec {
    fn from_spec(spec: &ClusterSpec) -> Self {
        Self { data_path_port: spec.data_path_port, encryption: spec.encryption }
    }
}

impl Feed {
    /// Builds the session's next update, with everything that its node has not been sent yet.
    /// Returns `None` if that node has left the cluster, or if the local node is no longer a
    /// manager.
    fn next_update(&mut self, manager: &Manager) -> Option<NodeUpdate> {
        if manager.is_closed() {
            return None;
        }
        let view = manager.view(self.node, self.revision, &self.held, &mut self.tasks)?;
        self.revision = view.delta.to;
        self.held.clone_from(&view.delta.scopes);
        let undecided = !manager.raft.leadership().borrow().has_quorum;
        let delta = self.level.fit_delta(view.delta);
        let mut update = NodeUpdate { delta, undecided, ..NodeUpdate::default() };
        if let Some(changes) = view.tasks {
            // Release 1 does not understand incremental updates of its tasks.
            let set = if self.level > Level::FIRST { changes } else { self.tasks.full_set() };
            let TaskSet { assigned, ended, gone } = set;
            (update.assignments, update.ended, update.gone) = (Some(assigned), ended, gone);
        }
        let has_same_managers = manager.raft.read(|store: &Store| {
            let history = self.names_revision.and_then(|seen| store.history(seen));
            update.services = ServiceNames::since(store, &mut self.names_revision);
            update.needed_images = self.images.update(store);
            let is_or_was_manager = |id: NodeId| {
                store.nodes.get(&id).is_some_and(|node| node.spec.role == Role::Manager)
                    || self.managers.iter().any(|known| known.node == id)
            };
            history.is_some_and(|mut changes| {
                !changes.any(|(id, _)| matches!(id, ObjectId::Node(id) if is_or_was_manager(id)))
            })
        });
        let managers = (!has_same_managers).then(|| addresses(manager));
        update.managers = managers.filter(|managers| *managers != self.managers);
        if let Some(managers) = &update.managers {
            self.managers.clone_from(managers);
        }
        let keys = manager.raft.read(|store| {
            let cluster = store.cluster.as_ref()?;
            Some((ClusterKeys::of(cluster), SharedSpec::from_spec(&cluster.spec)))
        });
        if self.keys != keys {
            let (cluster_keys, spec) = keys.clone().unzip();
            update.keys = cluster_keys;
            update.data_path_port = spec.map(|spec: SharedSpec| spec.data_path_port);
            update.encryption = spec.map(|spec| spec.encryption);
            self.keys = keys;
        }
        Some(update)
    }
}
