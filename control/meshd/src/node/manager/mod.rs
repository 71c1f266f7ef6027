//! A manager's duties beyond those of any node: it runs the leader's loops while it leads, and
//! serves the revision stream.
//!
//! - [`admit`] answers a join, [`join_check`] verifies the new node's addresses, and
//!   [`address_change`] keeps them current in the store.
//! - [`feed`] sends a node its session's updates, and [`reports`] stores what it sends back.
//! - [`redirect`] notifies the other nodes of a recovery.
//! - [`autoscale`] measures the load of services for the leader.
//! - [`voters`] keeps raft's voters in line with the managers.
//! - [`peer`] queries other nodes for the API.

pub(super) mod address_change;
pub(super) mod admit;
pub(super) mod autoscale;
pub(super) mod feed;
pub(super) mod join_check;
pub(super) mod peer;
pub(super) mod redirect;
mod reports;
mod rest;
pub(super) mod roots;
pub(super) mod secret_driver;
pub(super) mod signer;
pub(super) mod task_requests;
mod voters;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use mesh_control::{
    clones::CloneDetector,
    command::{Command, NodeReport, Outcome, Proposal, Rejection},
    events::{EventLog, Number},
    leader::{LeaderMemory, decide},
    level::Level,
    liveness::Liveness,
    model::{Node, NodeDescription, NodeStatus, Role},
    store::Store,
    timing::HEARTBEAT,
    warnings::Board,
};
use mesh_driver::timer::{aligned_after, sleep_aligned};
use mesh_metrics::list;
use mesh_paths::distance::Distance;
use mesh_raft::{ProposeError, Raft};
use mesh_server::node_api::events::Feed;
use mesh_types::{NodeId, NodeNumber, Revision};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::Instant,
};

use self::rest::Rest;
use super::base::{calls::unavailable, clock};
use crate::rpc::{RpcError, messages::ManagerAddress};

/// The interval at which the leader checks which nodes are alive.
const TICK: Duration = Duration::from_millis(500);
/// After this many ticks without an event, a follower reports only as often as nodes do.
const IDLE_TICKS: u32 = 20;
/// How long the leader waits after a node acknowledges a revision. Other nodes' acknowledgements
/// tend to follow closely, and are then handled together.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Two rounds of the leader, or two reports of a follower, are this far apart for each node. Both
/// look at every node, and would otherwise run without a break while the store changes.
const PAUSE_PER_NODE: Duration = Duration::from_micros(200);
/// The number of events that are kept for later queries.
const EVENTS_MAX: usize = 2048;
/// How long changes are batched before events are derived from them.
const EVENTS_BATCH_DELAY: Duration = Duration::from_millis(20);
/// How often the cluster's warnings are polled to derive events. A warning that comes and goes
/// between two polls produces no event.
const WARNINGS_EVERY: Duration = Duration::from_secs(2);

/// The control plane state of a manager node: its raft store, and what it tracks in memory about
/// other nodes.
pub(crate) struct Manager {
    /// The replicated store.
    pub(crate) raft: Raft,
    liveness: Mutex<Liveness>,
    copies: Mutex<CloneDetector>,
    feeds: Mutex<feed::Feeds>,
    /// Sessions wait here for their turn to build an update. A write may wake all, and in the
    /// runtime's queue they would hold up the nodes' heartbeats and the API.
    pub(super) feed_turns: Semaphore,
    reports: Mutex<reports::Queue>,
    /// The feature level that each manager has reported since this manager became the leader.
    levels: Mutex<BTreeMap<NodeNumber, Level>>,
    /// Signals a new acknowledgement or report. A leader then runs its control loops, and a
    /// follower forwards the information to the leader.
    wakeup: Notify,
    events: Feed,
    /// The sender of the event feed, until the task that publishes events takes it.
    feed_tx: Mutex<Option<watch::Sender<Number>>>,
    closed: AtomicBool,
    pub(crate) started_at: Instant,
    /// See [`LeaderMemory::first_quorum_ms`]. The wall clock is often corrected just after a boot.
    first_quorum: OnceLock<Instant>,
    /// The nodes that have reported a higher revision than this store's. See
    /// [`Manager::is_behind`].
    ahead: Mutex<BTreeSet<NodeId>>,
}

impl std::fmt::Debug for Manager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Manager").finish_non_exhaustive()
    }
}

impl Manager {
    /// Wraps a started raft.
    #[must_use]
    pub(crate) fn new(raft: Raft) -> Arc<Self> {
        let (feed_tx, next) = watch::channel(0);
        let events = Feed { log: Arc::new(Mutex::new(EventLog::with_capacity(EVENTS_MAX))), next };
        Arc::new(Self {
            raft,
            events,
            feed_tx: Mutex::new(Some(feed_tx)),
            liveness: Mutex::default(),
            copies: Mutex::default(),
            feeds: Mutex::default(),
            feed_turns: Semaphore::new(feed::TURNS),
            reports: Mutex::default(),
            levels: Mutex::default(),
            wakeup: Notify::new(),
            closed: AtomicBool::new(false),
            started_at: Instant::now(),
            first_quorum: OnceLock::new(),
            ahead: Mutex::default(),
        })
    }

    /// The pause for work whose cost grows with the number of nodes. A small cluster has none.
    fn pause(&self, per_node: Duration) -> Option<Duration> {
        let nodes = u32::try_from(self.raft.read(|store| store.nodes.len())).unwrap_or(u32::MAX);
        Some(per_node.saturating_mul(nodes).min(HEARTBEAT / 2)).filter(|it| *it > BATCH_DELAY)
    }

    /// Marks this node as no longer a manager, which ends the sessions that it serves.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }

    /// Whether this node has stopped being a manager. See [`Manager::close`].
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// Whether this manager's store is an outdated copy: `node` has at some time reported a higher
    /// revision than the store had.
    ///
    /// A true result is remembered. New writes eventually raise the store's revision past the
    /// node's, but the store still lacks changes that the node has seen.
    pub(crate) fn is_behind(&self, node: NodeId, revision: Revision) -> bool {
        if revision > self.raft.read(|store| store.revision) {
            self.ahead.lock().insert(node);
        }
        self.ahead.lock().contains(&node)
    }

    /// Proposes a command, timestamped with this node's clock. If another manager is the leader,
    /// the proposal is forwarded to it.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.check_writable(&command)?;

        let proposal = Proposal { now_ms: clock::wall_ms(), command };
        self.raft.propose(proposal).await.map(|applied| applied.outcome)
    }

    /// Filters another node's report down to the items about nodes of this cluster. Other items
    /// would be kept in memory to no purpose.
    pub(crate) fn retain_known_nodes<T>(
        &self,
        mut items: Vec<T>,
        node_of: impl Fn(&T) -> NodeId,
    ) -> Vec<T> {
        self.raft.read(|store| items.retain(|item| store.nodes.contains_key(&node_of(item))));
        items
    }

    /// Records a heartbeat of these nodes, received directly or through another manager.
    pub(crate) fn record_heartbeats(&self, nodes: &[NodeId]) {
        let now = clock::monotonic();
        let mut liveness = self.liveness.lock();
        for node in nodes {
            liveness.record_heartbeat(*node, now);
        }
        drop(liveness);
    }

    /// Records the network latency that delays each node's heartbeats. A node that is in `nodes`
    /// but not in `distances_ms` gets a latency of zero.
    pub(crate) fn set_distances(&self, nodes: &[NodeId], distances_ms: &[(NodeId, u32)]) {
        let reported: BTreeMap<_, _> = distances_ms.iter().copied().collect();
        let mut liveness = self.liveness.lock();
        for node in nodes {
            let ms = reported.get(node).copied().unwrap_or_default();
            liveness.set_distance(*node, Duration::from_millis(ms.into()));
        }
    }

    /// Records which daemon process sent a report for `node`, to detect two daemons that use one
    /// identity, as on a cloned machine. Returns whether the node must describe itself again,
    /// because its `copied` flag or its announcement of a shutdown may be out of date.
    pub(crate) fn reported_by(&self, node: NodeId, daemon: u64) -> bool {
        let now = clock::monotonic();
        self.raft.read(|store| {
            let mut copies = self.copies.lock();
            copies.reported(node, daemon, now);
            copies.prune(store.nodes.len(), |id| store.nodes.contains_key(id));

            let Some(stored) = store.nodes.get(&node) else { return false };
            let may_have_booted = stored.description.is_shutting_down() && !stored.is_down();
            may_have_booted || stored.description.copied != copies.is_copied(node, now)
        })
    }

    /// Stores a node's description if it has changed.
    pub(crate) async fn update_description(
        &self,
        node: NodeId,
        mut description: NodeDescription,
    ) -> Result<(), ProposeError> {
        description.copied = self.copies.lock().is_copied(node, clock::monotonic());
        // Drop warnings about a peer that is known to be down. Every node reports such a warning,
        // and each would cost two raft writes: one to store it and one to clear it. Nodes resend
        // their warnings, so a warning that still applies is stored once the peer is back.
        self.raft.read(|store| {
            let is_down = |peer: NodeId| store.nodes.get(&peer).is_none_or(Node::is_down);
            description.warnings.retain(|warning| !warning.peer.is_some_and(is_down));
            if let Some(stored) = store.nodes.get(&node) {
                description.preserve_reachability(&stored.description);
                description.preserve_shutdown(stored);
            }
        });
        let known = self
            .raft
            .read(|store| store.nodes.get(&node).is_some_and(|n| n.description == description));
        if known {
            return Ok(());
        }
        description.check().map_err(|why| ProposeError::Rejected(Rejection::Invalid(why)))?;
        let report = NodeReport { id: node, status: None, description: Some(description) };
        self.propose(Command::ReportNodes(vec![report])).await.map(drop)
    }

    /// Records the feature level that a manager's release supports.
    pub(crate) fn record_level(&self, manager: NodeNumber, level: Level) {
        if self.levels.lock().insert(manager, level) == Some(level) {
            return;
        }
        if level < Level::OWN && self.raft.leadership().borrow().me_leader {
            tracing::info!(
                number = %manager,
                "this manager runs an older version of meshd: newer features are used once all \
                 nodes are upgraded"
            );
        }
        self.wakeup.notify_one();
    }

    /// Records that the data paths of these nodes have just answered probes.
    pub(crate) fn record_reached(&self, nodes: &[NodeId]) {
        let now = clock::monotonic();
        let mut liveness = self.liveness.lock();
        for node in nodes {
            liveness.reached(*node, now);
        }
    }

    /// Records the failed data-path probes of node `reporter`. The nodes in `peers` do not answer
    /// it. The nodes in `encrypted_only` answer only its encrypted probes.
    pub(crate) fn record_missed(
        &self,
        reporter: NodeId,
        peers: Vec<NodeId>,
        encrypted_only: Vec<NodeId>,
    ) {
        let (peers, encrypted_only) =
            (peers.into_iter().collect(), encrypted_only.into_iter().collect());
        if self.liveness.lock().misses(reporter, peers, encrypted_only) {
            self.wakeup.notify_one();
        }
    }

    /// Records the `peers` that answer the unencrypted probes of node `reporter`, but not its
    /// encrypted probes.
    pub(crate) fn record_clear_only(&self, reporter: NodeId, peers: Vec<NodeId>) {
        self.liveness.lock().reaches_clear_only(reporter, peers.into_iter().collect());
    }

    /// Builds this follower's report to the leader. It says which nodes have recently sent
    /// heartbeats or answered probes, and which revisions they have applied.
    ///
    /// `distance` is the network's round-trip time from this manager to the leader.
    fn follower_report(&self, distance: Duration) -> FollowerReport {
        let (now, window) = (clock::monotonic(), HEARTBEAT * 2);
        let liveness = self.liveness.lock();
        let reporters = liveness.recent(now, window);
        let reached = liveness.recently_reached(now, window);
        let (missed, encrypted_only) = liveness.missed(now, window);
        let clear_only = liveness.clear_only(&reporters);
        let distances =
            reporters.iter().map(|it| (*it, liveness.distance(it) + distance)).collect();
        drop(liveness);
        let acked = self.acks_of_sessions();
        let acks = reporters.iter().filter_map(|node| Some((*node, *acked.get(node)?))).collect();
        FollowerReport { reporters, reached, missed, encrypted_only, clear_only, acks, distances }
    }

    /// Handles a node's announcement that it is leaving. The node is marked as down at once, so
    /// that its tasks are replaced.
    ///
    /// A node that never had a session is removed instead, because it is rolling back a failed
    /// join.
    pub(crate) async fn record_leave(&self, node: NodeId) -> Result<(), ProposeError> {
        if self.raft.read(|store| store.nodes.get(&node).is_some_and(|it| it.description.joining)) {
            return self.propose(Command::RemoveNode { id: node, force: true }).await.map(drop);
        }
        let report = NodeReport { id: node, status: Some(NodeStatus::left()), description: None };
        self.propose(Command::ReportNodes(vec![report])).await.map(drop)
    }

    /// Lists the managers that nodes can call, the leader first.
    pub(crate) fn managers(&self) -> Vec<Node> {
        let leader = self.raft.leadership().borrow().leader.map(|(number, _)| number);
        let mut managers: Vec<Node> = self.raft.read(|store| {
            store.nodes.values().filter(|n| n.spec.role == Role::Manager).cloned().collect()
        });
        managers.sort_by_key(|node| Some(node.voter()) != leader);
        managers
    }

    /// Runs the manager's background loops until aborted.
    pub(crate) async fn run(self: Arc<Self>, forward: impl ReportForwarder) {
        tokio::join!(
            self.pulse_liveness(),
            self.note_first_quorum(),
            self.run_feeds(),
            self.lead_or_follow(forward),
            self.run_voters(),
            self.run_events()
        );
    }

    /// Returns the feed of the cluster's events.
    pub(crate) fn events(&self) -> Feed {
        self.events.clone()
    }

    /// Derives cluster events from the store's changes and warnings. All event subscriptions end
    /// when this future ends.
    async fn run_events(&self) {
        let Some(feed_tx) = self.feed_tx.lock().take() else { return };
        tokio::select! {
            () = self.publish_changes(&feed_tx) => {}
            () = self.publish_warnings(&feed_tx) => {}
        }
    }

    async fn publish_warnings(&self, feed_tx: &watch::Sender<Number>) {
        let (mut revisions, mut board) = (self.raft.watch(), Board::default());
        let mut cost = Duration::ZERO;
        loop {
            sleep_aligned(WARNINGS_EVERY.max(rest::after(cost))).await;
            revisions.borrow_and_update();

            let events = self.raft.read(|store| {
                let began = Instant::now();
                let events = board.poll(store, clock::wall_ms());
                cost = began.elapsed();
                events
            });
            let next = self.events.log.lock().append(events);
            feed_tx.send_if_modified(|known| std::mem::replace(known, next) != next);
            if board.is_empty() && revisions.changed().await.is_err() {
                return;
            }
        }
    }

    async fn publish_changes(&self, feed_tx: &watch::Sender<Number>) {
        let mut revisions = self.raft.watch();
        loop {
            revisions.borrow_and_update();
            let poll = |store: &Store| self.events.log.lock().poll(store, clock::wall_ms());
            let next = self.raft.read(poll);
            feed_tx.send_if_modified(|known| std::mem::replace(known, next) != next);
            if revisions.changed().await.is_err() {
                return;
            }
            tokio::time::sleep(EVENTS_BATCH_DELAY).await;
        }
    }

    /// Calls [`Liveness::pulse`] regularly, even while the leader's loops wait for the store.
    /// `Liveness` takes a gap between calls to mean that this machine was paused, and restarts
    /// every node's heartbeat timeout.
    async fn pulse_liveness(&self) {
        loop {
            self.liveness.lock().pulse(clock::monotonic());
            sleep_aligned(HEARTBEAT).await;
        }
    }

    /// Records when this manager is first part of a quorum. A known leader does not prove one,
    /// because raft remembers its last leader across a restart.
    async fn note_first_quorum(&self) {
        while self.raft.read_barrier().await.is_err() {
            tokio::time::sleep(TICK).await;
        }
        self.first_quorum.get_or_init(Instant::now);
    }

    /// Runs the leader's loops while this node leads, and otherwise forwards reports to the leader.
    async fn lead_or_follow(&self, forward: impl ReportForwarder) {
        let mut revisions = self.raft.watch();
        let mut leadership = self.raft.leadership();
        let mut memory = LeaderMemory::default();
        let mut rest = None;
        let mut led_term = None;
        let mut led_by = None;
        let mut wake = Instant::now();
        let mut idle_ticks = 0_u32;
        let mut to_leader = Distance::default();
        loop {
            if let Some(pause) = self.pause(PAUSE_PER_NODE) {
                tokio::time::sleep(pause).await;
            }

            let ticks = std::mem::take(&mut idle_ticks);
            // Both channels close when raft stops, for example on a full disk. Match only `Ok`, or
            // this loop would spin from then on.
            tokio::select! {
                Ok(()) = revisions.changed() => {}
                Ok(()) = leadership.changed() => {}
                () = self.wakeup.notified() => tokio::time::sleep(BATCH_DELAY).await,
                () = tokio::time::sleep_until(wake) => idle_ticks = ticks.saturating_add(1),
            }
            let leading = leadership.borrow_and_update().clone();

            // The daemon's other jobs wake it at the next whole second anyway.
            wake = aligned_after(HEARTBEAT / 2);
            if leading.me_leader || idle_ticks < IDLE_TICKS {
                wake = wake.min(Instant::now() + TICK);
            }

            if std::mem::replace(&mut led_by, leading.leader) != leading.leader {
                list::RAFT_LEADER_CHANGES.count(&[]);
            }
            if !leading.me_leader {
                if let Some((number, address)) = leading.leader {
                    let report = self.follower_report(to_leader.get().unwrap_or_default());
                    let (began, mut successor) = (Instant::now(), leadership.clone());
                    tokio::select! {
                        () = forward.forward(number, address, report) => {
                            to_leader.record(began.elapsed());
                        }
                        // Abandon the call when the leadership changes, so that a dead leader does
                        // not delay the report to the new one.
                        Ok(()) = successor.changed() => {}
                    }
                }
                continue;
            }
            // Reset the leader's state only once per term, not after each brief loss of the quorum.
            // On a busy machine such losses recur, and each reset would restart the timeouts that
            // detect dead nodes.
            if led_term != Some(leading.term) {
                led_term = Some(leading.term);
                memory = LeaderMemory::default();
                self.raft.read(|store| self.liveness.lock().lead(store, clock::monotonic()));
                *self.levels.lock() = BTreeMap::from([(self.raft.number(), Level::OWN)]);
                tracing::info!(term = leading.term, "leading");
            }
            // A store without writes cannot remove a dead learner, so it must not wait for one.
            let counts_learners = !self.raft.read(Store::is_below_oldest);
            let mut members = Vec::from_iter(leading.voters.keys());
            if counts_learners {
                members.extend(&leading.learners);
            }
            let levels = self.levels.lock().clone();
            let level = |member| levels.get(member).copied().unwrap_or_default();
            memory.members = members.into_iter().map(|member| (*member, level(member))).collect();
            // Mark the current revision as seen, so that any later change runs the leader's loops
            // again.
            revisions.borrow_and_update();
            let began = std::time::Instant::now();
            if let Some(at) = self.round(leading.term, &mut memory, &mut rest).await {
                wake = wake.min(at);
            }
            list::RECONCILER_SECONDS.observe_since(&["leader"], began);
            list::RECONCILER_ROUNDS.count(&["leader", "done"]);
        }
    }

    /// Runs each of the leader's control loops once. Returns the time by which they must run again,
    /// if any.
    async fn round(
        &self,
        term: u64,
        memory: &mut LeaderMemory,
        rest: &mut Option<Rest>,
    ) -> Option<Instant> {
        let reports = self.raft.read(|store| {
            let (now, now_ms) = (clock::monotonic(), clock::wall_ms());
            let mut liveness = self.liveness.lock();
            // Always count the leader's own node as reachable. After a restart, it may lead before
            // the rest of its daemon sends heartbeats. It would then declare itself lost and
            // replace its own tasks, which have been running all along.
            let own = store.nodes.values().find(|node| node.voter() == self.raft.number());
            own.into_iter().for_each(|node| liveness.reached(node.id, now));
            liveness.wait_for_heartbeats(store, now);
            liveness.verdicts(store, now, now_ms)
        });
        if !reports.is_empty() {
            for report in &reports {
                let status = report.status.clone().unwrap_or_default();
                let NodeStatus { state, message, lost, .. } = status;
                let state = state.name();
                tracing::info!(node = %report.id, state, lost, reason = message, "node state");
            }
            self.propose_logged(term, Command::ReportNodes(reports)).await;
        }
        let now_ms = clock::wall_ms();
        let with_quorum = self.first_quorum.get_or_init(Instant::now).elapsed();
        let with_quorum_ms = u64::try_from(with_quorum.as_millis()).unwrap_or(u64::MAX);
        memory.first_quorum_ms = now_ms.checked_sub(with_quorum_ms);

        memory.acked = self.acks();
        (memory.silent, memory.listening) = self.raft.read(|store| {
            let (now, liveness) = (clock::monotonic(), self.liveness.lock());
            (liveness.silent(store, now), liveness.listening(now))
        });
        let decision = self.raft.read(|store| {
            let inputs = rest::Inputs::of(store.revision, memory);
            if let Some(same) = rest.as_ref().and_then(|rest| rest.decision(&inputs, now_ms)) {
                return same;
            }

            let began = Instant::now();
            let decision = decide(store, memory, now_ms, &mut rand::random);
            *rest = Rest::begin(inputs, &decision, now_ms, began.elapsed());
            decision
        });
        for command in decision.commands {
            self.propose_logged(term, command).await;
        }
        decision
            .wake_at_ms
            .map(|at| Instant::now() + Duration::from_millis(at.saturating_sub(now_ms)))
    }

    fn check_writable(&self, command: &Command) -> Result<(), ProposeError> {
        self.raft.read(|store| store.check_writable(command)).map_err(ProposeError::NotWritable)
    }

    /// Proposes as the leader of `term`, so that a decision of this term cannot apply in a later
    /// one.
    pub(super) async fn propose_logged(&self, term: u64, command: Command) {
        if let Err(error) = self.check_writable(&command) {
            return tracing::debug!(%error, "a leader's proposal must wait");
        }

        let proposal = Proposal { now_ms: clock::wall_ms(), command };
        let proposed = self.raft.propose_leading(term, proposal).await;
        list::LEADER_COMMANDS.count(&[if proposed.is_ok() { "done" } else { "failed" }]);
        if let Err(error) = proposed {
            // No retry is needed: the leader's loops run again, and decide afresh from the store.
            tracing::warn!(%error, "a leader's proposal failed");
        }
    }
}

/// What a follower has learned about nodes, to be forwarded to the leader.
#[derive(Debug, Default)]
pub(crate) struct FollowerReport {
    /// The nodes whose daemons sent a heartbeat.
    pub(crate) reporters: Vec<NodeId>,
    /// The nodes whose data paths answered.
    pub(crate) reached: Vec<NodeId>,
    /// For each node, the peers that do not answer its data-path probes. Nodes without such peers
    /// are omitted.
    pub(crate) missed: Vec<(NodeId, Vec<NodeId>)>,
    /// For each node, the peers that answer its encrypted probes but not its unencrypted ones.
    pub(crate) encrypted_only: Vec<(NodeId, Vec<NodeId>)>,
    /// For each node, those of its peers in `missed` that still answer its unencrypted probes.
    pub(crate) clear_only: Vec<(NodeId, Vec<NodeId>)>,
    /// The revision that each node's kernel has applied.
    pub(crate) acks: Vec<(NodeId, Revision)>,
    /// For each node, the network latency on the path that its heartbeats take to the leader.
    pub(crate) distances: Vec<(NodeId, Duration)>,
}

/// How a follower forwards its reports to the leader.
pub(crate) trait ReportForwarder: Send + Sync + 'static {
    /// Sends a report to the leader.
    fn forward(
        &self,
        leader: NodeNumber,
        address: std::net::SocketAddr,
        follower_report: FollowerReport,
    ) -> impl Future<Output = ()> + Send;
}

/// How long a call waits for this manager to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until this manager has applied every write that was committed before the call.
pub(super) async fn catch_up(manager: &Manager) -> Result<(), RpcError> {
    let barrier = tokio::time::timeout(CATCH_UP_TIMEOUT, manager.raft.read_barrier()).await;
    let timed_out = |_| unavailable("this manager cannot reach a majority of the managers");
    barrier.map_err(timed_out)?.map(drop).map_err(unavailable)
}

/// Returns the addresses of one manager.
pub(super) fn address(node: &Node) -> ManagerAddress {
    let private = node.description.nat.map(|nat| nat.address);
    ManagerAddress { node: node.id, number: node.voter(), address: node.address, private }
}

/// Lists the managers' addresses, to be sent to nodes. The list is sorted, so that it stays the
/// same when the leader changes.
pub(super) fn addresses(manager: &Manager) -> Vec<ManagerAddress> {
    let mut managers: Vec<ManagerAddress> = manager.managers().iter().map(address).collect();
    managers.sort_unstable();
    managers
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use async_trait::async_trait;
    use bytes::Bytes;
    use mesh_raft::{RaftConfig, RpcKind, Transport, TransportError};

    use super::*;

    /// A transport that reaches no other manager.
    pub(in crate::node) struct NoPeers;

    #[async_trait]
    impl Transport for NoPeers {
        async fn call(
            &self,
            _: NodeNumber,
            _: SocketAddr,
            _: RpcKind,
            _: Bytes,
            _: Duration,
        ) -> Result<Bytes, TransportError> {
            Err(TransportError::Unreachable("nobody is there".to_owned()))
        }
    }

    impl ReportForwarder for NoPeers {
        async fn forward(&self, _: NodeNumber, _: SocketAddr, _: FollowerReport) {}
    }

    /// Returns this thread's CPU time. The first field of `schedstat` holds it in nanoseconds.
    fn cpu_time() -> Duration {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        Duration::from_nanos(text.split(' ').next().unwrap().parse().unwrap())
    }

    /// Raft can stop, for example on a full disk. The manager's loops must not busy-loop then,
    /// because the rest of the node still needs the CPU.
    #[tokio::test]
    async fn a_manager_whose_raft_stopped_does_not_spin() {
        let dir = std::env::temp_dir().join(format!("meshd-manager-{}", std::process::id()));
        let address = (Ipv4Addr::LOCALHOST, 2377).into();
        let config = RaftConfig::new(dir.clone(), NodeNumber::MIN, address, [1; 32]);
        let raft = Raft::start(config, Arc::new(NoPeers)).await.unwrap();
        let manager = Manager::new(raft.clone());
        raft.shutdown().await;
        let began = cpu_time();
        let window = Duration::from_millis(500);
        let result = tokio::time::timeout(window, Arc::clone(&manager).run(NoPeers)).await;
        let busy = cpu_time() - began;
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(result.is_err(), "the manager's loops ended");
        assert!(busy < window / 5, "it was busy for {busy:?} of {window:?}");
    }
}
