//! The manager's end of a session: it sends a node the changes of the store that concern it.
//!
//! One loop follows the store, and wakes the sessions that [`Sessions`] names. The others send only
//! a keepalive each second, which carries the revision and the names of new services.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use mesh_control::{
    model::Role,
    store::{ObjectId, Store},
    stream::{NeededImages, NeededImagesFeed, SessionId, Sessions, Update},
    timing::HEARTBEAT,
};
use mesh_driver::timer::aligned_after;
use mesh_types::{Encryption, NodeId, Revision, record::Scope, task::TaskSet};
use tokio::{
    sync::{Notify, SemaphorePermit, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Manager, address, clock};
use crate::rpc::{
    messages::{ClusterKeys, ManagerAddress, NodeUpdate, ReportRequest, ServiceNames},
    session::{EncodedUpdate, KeptHeartbeats},
};

/// Store changes that follow each other within this time are sent to a node as one session update.
const BATCH_GAP: Duration = Duration::from_millis(1);
/// The longest that a session update is delayed to batch further store changes.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Two changes of a session are this far apart for each node of the cluster. That limits the cost
/// of a series of writes that concern all nodes, such as joins.
const PAUSE_PER_NODE: Duration = Duration::from_millis(1);
/// The same for the loop that follows the store.
const FOLLOW_PAUSE_PER_NODE: Duration = Duration::from_micros(10);
/// So many sessions build an update before the other tasks of the runtime have run again.
pub(super) const TURNS: usize = 32;
const TURN_TIMEOUT: Duration = HEARTBEAT;

/// What the sessions of a manager share. It is locked after the store, never before.
#[derive(Default)]
pub(super) struct Feeds {
    sessions: Sessions,
    wakers: BTreeMap<SessionId, Arc<Notify>>,
    seen: Option<Revision>,
    common: Arc<Common>,
    images: NeededImagesFeed,
    heartbeats: KeptHeartbeats,
    /// The revision that each node has acknowledged, directly or through a follower.
    acked: BTreeMap<NodeId, Revision>,
}

/// What every node gets besides records.
#[derive(Clone, Default, PartialEq, Eq)]
struct Common {
    managers: Option<Vec<ManagerAddress>>,
    keys: Option<ClusterKeys>,
    data_path_port: Option<u16>,
    encryption: Option<Encryption>,
    images: Option<Arc<NeededImages>>,
    /// The revision, if the cluster has floating addresses or names in the zone. Without managers,
    /// nodes compare revisions to decide about those, so none may seem to have missed a write.
    compared_revision: Option<Revision>,
}

impl Feeds {
    /// Follows the store, and wakes the sessions that have something to send.
    fn advance(&mut self, store: &Store) {
        let seen = self.seen.replace(store.revision);
        if seen == self.seen {
            return;
        }

        for id in self.sessions.advance(store) {
            if let Some(waker) = self.wakers.get(&id) {
                waker.notify_one();
            }
        }

        let mut common = Common::clone(&self.common);
        let history = seen.and_then(|seen| store.history(seen));
        if history.is_none_or(|mut all| all.any(|(id, _)| matches!(id, ObjectId::Node(_)))) {
            let managers = store.nodes.values().filter(|node| node.spec.role == Role::Manager);
            common.managers = Some(managers.map(address).collect());
            self.acked.retain(|node, _| store.nodes.contains_key(node));
            self.heartbeats.retain(|node| store.nodes.contains_key(node));
        }
        if let Some(cluster) = &store.cluster {
            common.keys = Some(ClusterKeys::of(cluster));
            common.data_path_port = Some(cluster.spec.data_path_port);
            common.encryption = Some(cluster.spec.encryption);
        }
        if let Some(images) = self.images.update(store) {
            common.images = Some(Arc::new(images));
        }
        if let Some(ingress) = store.ingress()
            && !(ingress.floating.is_empty()
                && ingress.egress.is_empty()
                && ingress.dns_names.is_empty())
        {
            common.compared_revision = Some(store.revision);
        }

        if common != *self.common {
            self.common = Arc::new(common);
            self.wakers.values().for_each(|waker| waker.notify_one());
        }
    }
}

impl Manager {
    /// Wakes the sessions that each write concerns, until raft stops.
    pub(in crate::node) async fn run_feeds(&self) {
        let mut revisions = self.raft.watch();
        while revisions.changed().await.is_ok() {
            self.raft.read(|store| self.feeds.lock().advance(store));
            if let Some(pause) = self.pause(FOLLOW_PAUSE_PER_NODE) {
                sleep(pause).await;
            }
        }
    }

    /// Waits until a session may build an update. After [`TURN_TIMEOUT`] it may do so without a
    /// turn, because its node would take a silent manager for dead, and a new session costs more.
    async fn feed_turn(&self) -> Option<SemaphorePermit<'_>> {
        let began = Instant::now();
        let turn = timeout(TURN_TIMEOUT, self.feed_turns.acquire()).await;
        self.liveness.lock().record_backlog(began.elapsed(), clock::monotonic());
        let turn = turn.ok()?.ok()?;

        // Building does not await, so without this no two sessions of a thread would ever meet.
        tokio::task::yield_now().await;
        Some(turn)
    }

    /// See [`KeptHeartbeats::restore`].
    pub(crate) fn restore_heartbeat(
        &self,
        node: NodeId,
        role: Role,
        request: &mut ReportRequest,
    ) -> bool {
        self.feeds.lock().heartbeats.restore(node, role, request)
    }

    /// Records the revision that a node's kernel has applied. This is kept in memory, never stored.
    pub(crate) fn record_ack(&self, node: NodeId, revision: Revision) {
        let mut feeds = self.feeds.lock();
        let is_awaited = feeds.sessions.acknowledge(node, revision);
        if feeds.acked.insert(node, revision) != Some(revision) || is_awaited {
            self.wakeup.notify_one();
        }
    }

    /// The revision that each node has applied, with the later ones that do not concern it.
    pub(in crate::node) fn acks(&self) -> BTreeMap<NodeId, Revision> {
        self.raft.read(|store| self.feeds.lock().advance(store));

        let feeds = self.feeds.lock();
        let mut acks = feeds.acked.clone();
        for (node, applied) in feeds.sessions.applied() {
            acks.entry(node).and_modify(|acked| *acked = applied.max(*acked));
        }
        acks
    }

    /// The [`Self::acks`] to forward. That of a node which has moved would undo its newer one.
    pub(super) fn acks_of_sessions(&self) -> BTreeMap<NodeId, Revision> {
        let mut acks = self.acks();
        let feeds = self.feeds.lock();
        acks.retain(|node, _| feeds.sessions.serves(*node));
        acks
    }
}

/// Starts the updates for a node that has the scopes `held` at `revision`.
pub(crate) fn start(
    manager: Arc<Manager>,
    node: NodeId,
    revision: Revision,
    held: BTreeSet<Scope>,
) -> BoxStream<'static, EncodedUpdate> {
    let waker = Arc::new(Notify::new());
    let mut feeds = manager.feeds.lock();
    let id = feeds.sessions.open(node, revision, held);
    feeds.wakers.insert(id, Arc::clone(&waker));
    drop(feeds);

    let feed = Feed {
        revisions: manager.raft.watch(),
        manager,
        id,
        waker,
        common: Arc::default(),
        names_revision: None,
        undecided: false,
        keepalive_at: Instant::now(),
        paused_until: Instant::now(),
    };
    stream::unfold(feed, Feed::next).boxed()
}

/// One session.
struct Feed {
    manager: Arc<Manager>,
    id: SessionId,
    waker: Arc<Notify>,
    revisions: watch::Receiver<Revision>,
    /// What the node was last sent.
    common: Arc<Common>,
    /// The store revision up to which the node has been told the cluster's service names.
    names_revision: Option<Revision>,
    /// Whether the node was last told that there is no quorum.
    undecided: bool,
    keepalive_at: Instant,
    paused_until: Instant,
}

impl Feed {
    /// Waits for the next update. Returns `None` if the node has left the cluster, or if the local
    /// node is no longer a manager.
    async fn next(mut self) -> Option<(EncodedUpdate, Self)> {
        let manager = Arc::clone(&self.manager);
        loop {
            self.wait().await;
            let woken = Instant::now();
            let _turn = manager.feed_turn().await;
            if manager.is_closed() {
                return None;
            }

            self.revisions.borrow_and_update();
            let (update, common) = manager.raft.read(|store| {
                let mut feeds = manager.feeds.lock();
                feeds.advance(store);
                // This update serves all wake-ups so far.
                self.waker.notified().now_or_never();
                let update = feeds.sessions.next_update(self.id, store)?;
                Some((update, Arc::clone(&feeds.common)))
            })?;
            if update.is_excused {
                manager.wakeup.notify_one();
            }

            let now = Instant::now();
            if update.is_awaited || update.tasks.is_some() || common != self.common {
                // An overloaded manager sends fewer and larger updates, which cost it less.
                let backlog = (now - woken).min(TURN_TIMEOUT);
                let pause = manager.pause(PAUSE_PER_NODE).map(|pause| pause + backlog);
                self.paused_until = now + pause.unwrap_or_default();
            } else if now < self.keepalive_at && !self.undecided {
                continue;
            }

            // All keepalives leave at the daemon's next whole second, so it wakes once for them.
            self.keepalive_at = aligned_after(HEARTBEAT / 2);
            let encoded = self.encode(update, common)?;
            return Some((encoded, self));
        }
    }

    /// Waits until there may be something to send.
    async fn wait(&mut self) {
        let is_keepalive = tokio::select! {
            () = sleep_until(self.keepalive_at) => true,
            () = self.waker.notified() => false,
            // A new leader's first entry shows that there is a quorum again.
            Ok(()) = self.revisions.changed(), if self.undecided => false,
        };

        let began = Instant::now();
        if began < self.paused_until {
            return sleep_until(self.paused_until).await;
        }

        while !is_keepalive
            && began.elapsed() < BATCH_DELAY
            && let Ok(Ok(())) = timeout(BATCH_GAP, self.revisions.changed()).await
        {}
    }

    fn encode(&mut self, update: Update, common: Arc<Common>) -> Option<EncodedUpdate> {
        let raft = &self.manager.raft;
        self.undecided = !raft.leadership().borrow().has_quorum;

        let mut message = NodeUpdate {
            delta: update.delta,
            undecided: self.undecided,
            services: raft.read(|store| ServiceNames::since(store, &mut self.names_revision)),
            ..NodeUpdate::default()
        };
        if let Some(TaskSet { assigned, ended, gone }) = update.tasks {
            message.assignments = Some(assigned);
            message.ended = ended;
            message.gone = gone;
        }

        let sent = std::mem::replace(&mut self.common, Arc::clone(&common));
        message.managers = if_changed(&sent.managers, &common.managers);
        message.keys = if_changed(&sent.keys, &common.keys);
        message.data_path_port = if_changed(&sent.data_path_port, &common.data_path_port);
        message.encryption = if_changed(&sent.encryption, &common.encryption);
        message.needed_images = if_changed(&sent.images, &common.images).map(Arc::unwrap_or_clone);

        let encoded = EncodedUpdate::new(&message, &update.upserts);
        if let Err(error) = &encoded {
            tracing::warn!(node = %self.id.node, %error, "a node's update cannot be sent");
        }
        encoded.ok()
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        let mut feeds = self.manager.feeds.lock();
        feeds.wakers.remove(&self.id);
        if let Some(applied) = feeds.sessions.close(self.id) {
            feeds.acked.entry(self.id.node).and_modify(|acked| *acked = applied.max(*acked));
        }
    }
}

fn if_changed<T: Clone + PartialEq>(sent: &Option<T>, now: &Option<T>) -> Option<T> {
    if sent == now { None } else { now.clone() }
}
