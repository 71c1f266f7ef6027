//! Answers the RPCs of other nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream::BoxStream};
use mesh_agent::AgentHandle;
use mesh_control::{
    model::{ImageFacts, Role},
    store::Store,
};
use mesh_driver::{dataplane, encryption::Encryptor, path_mtu::MtuDiscovery};
use mesh_esp::keys;
use mesh_raft::RpcKind;
use mesh_server::{NodeApi, volume_copies};
use mesh_types::{
    NodeId, NodeNumber, Revision, TaskId,
    audit::{AuditPage, AuditRequest},
    multicast::Groups,
    record::{NodeRecord, RecordSet},
    task::TaskStatus,
    task_socket::SocketRequest,
    trace::{TraceRequest, TraceResponse},
    traffic_report::{ConnectionBatch, ConnectionsRequest, TrafficReport, TrafficRequest},
    usage::NodeCounters,
};
use mesh_volume::Volumes;
use parking_lot::RwLock;
use tokio::{sync::watch, time::timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::{
    dns_process::Resolver,
    gossip::{Answers, Unanswered},
    identity::Identity,
    node::{
        base::{
            calls::{denied, proposal_error, unavailable},
            clock,
            contact::Contact,
        },
        diagnosis::{counters, doctor, trace::Tracer, traffic},
        manager::{
            Manager, address_change,
            admit::Admission,
            catch_up, feed,
            redirect::ManagerTracker,
            secret_driver::Drivers,
            signer::sign,
            task_requests::{self, ApiSlot},
        },
        network::{
            floating::{self, Outgoing, TakeOver},
            metrics, multicast,
            neighbours::Finder,
        },
        workloads::{
            attachments, containers, exec, logs,
            secrets::{self, SecretLookup},
            shared_images::{self, Sharing},
            sockets,
        },
    },
    pki::{self, Subject},
    rpc::{
        Joiner, Refusals, RpcError, RpcErrorKind, RpcHandler, Standing,
        frames::{FrameReader, FrameWriter},
        images::{FactsRequest, ImagePart, ImageRequest, Permit, PermitRequest},
        messages::{
            AttachmentsRequest, AttachmentsResponse, CopyRequest, CounterValue, CoverRequest,
            CoverResponse, DoctorRequest, DoctorResponse, ExecInput, ExecOutput, ExecRequest,
            JoinRequest, JoinResponse, LinkRequest, LinkResponse, LoadsRequest, LoadsResponse,
            LogsOutput, LogsRequest, NeighbourRequest, NeighbourResponse, OutgoingClaim,
            OutgoingTask, PathsRequest, PathsResponse, RecoveryRequest, RecoveryResponse,
            RenewRequest, RenewResponse, ReportRequest, ReportResponse, SecretRequest,
            SecretResponse, SessionRequest, StatsResponse, TakeOverRequest, TakeOverResponse,
            UsageRequest, UsageResponse, VolumeRequest, VolumeResponse, WithheldResets,
        },
        pipe::Pipe,
        session::EncodedUpdate,
        task_api::{TaskApiOutput, TaskApiRequest},
    },
};

/// The maximum length of each text in a task's status, in bytes.
const TEXT_MAX: usize = 4096;
/// How long a request for held ports waits for its revision. The caller's timeout is one second.
const APPLY_WAIT: Duration = Duration::from_millis(250);
const OLD_COPY: &str = "the node knows a later state of the cluster than the manager. If the \
    manager's state directory was restored from a copy, run `swarm init --force-new-cluster` there";
const STARTING: &str = "the node is still starting";

/// The components of a fully started cluster member that RPC handlers use.
pub(super) struct Parts {
    pub(super) agent: AgentHandle,
    pub(super) volumes: Volumes,
    pub(super) sharing: Arc<Sharing>,
    pub(super) node_api: Arc<OnceLock<Weak<dyn NodeApi>>>,
    pub(super) audit: mesh_server::audit::Trail,
    pub(super) dataplane: dataplane::Handle,
    pub(super) mtu_discovery: MtuDiscovery,
    pub(super) resolver: Arc<Resolver>,
    pub(super) doctor: doctor::Sources,
    pub(super) flows: traffic::Sources,
    pub(super) take_over: Arc<TakeOver>,
    pub(super) floating: watch::Receiver<floating::Status>,
    pub(super) outgoing: Arc<Outgoing>,
    pub(super) manager_tracker: Arc<ManagerTracker>,
    /// This node's identity, which it presents to external CAs.
    pub(super) identity: watch::Receiver<Arc<Identity>>,
}

/// The components that answer RPCs, each set once its stage of the member's startup is done.
///
/// The node listens before they all exist, because startup itself needs calls from peers. A caller
/// whose component is not ready is told to retry.
#[derive(Default)]
pub(super) struct Stages {
    /// `Answers` serves gossip's anti-entropy calls. `Finder` serves peers that test whether they
    /// can reach this node at its private address.
    pub(super) control: Option<(Answers, Arc<Finder>)>,
    /// Answers key exchanges. It is set before `parts`, because the data plane's startup waits for
    /// the keys.
    pub(super) encryptor: Option<Arc<Encryptor>>,
    pub(super) parts: Option<Arc<Parts>>,
    /// Answers the requests that tasks send to their read-only API sockets.
    pub(super) api: Option<ApiSlot>,
}

/// Answers the RPCs of other nodes.
pub(crate) struct Handler {
    /// Set only on managers. It changes when the node is promoted or demoted.
    manager: RwLock<Option<Arc<Manager>>>,
    stages: RwLock<Stages>,
    /// The cluster's records from the revision stream. They tell the handler which callers are
    /// members, and which are managers.
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    /// Fetches secrets from external stores.
    drivers: Arc<Drivers>,
    /// The results of this node's own calls to managers.
    pub(super) contact: Arc<Contact>,
    /// The network's round-trip time, without load, to the farthest other manager.
    pub(super) managers_distance: watch::Sender<Duration>,
    /// Traces a packet for a manager.
    pub(crate) tracer: Arc<Tracer>,
    /// Records the connections between workloads.
    pub(crate) traffic: Arc<traffic::Monitor>,
    /// Admits new nodes.
    admission: Admission,
    /// Counts the refused connections and calls.
    refusals: Refusals,
}

impl Handler {
    pub(super) fn new(records: watch::Receiver<Arc<RecordSet>>, secret_drivers: PathBuf) -> Self {
        Self {
            manager: RwLock::default(),
            stages: RwLock::default(),
            records,
            drivers: Drivers::new(secret_drivers),
            contact: Arc::default(),
            managers_distance: watch::Sender::default(),
            tracer: Arc::default(),
            traffic: Arc::default(),
            admission: Admission::default(),
            refusals: Refusals::default(),
        }
    }

    /// Lets the handler serve more RPCs as the node starts up. Each startup stage calls this, and
    /// `add` stores the components that the stage has created.
    pub(super) fn advance(&self, add: impl FnOnce(&mut Stages)) {
        add(&mut self.stages.write());
    }

    fn stage<T: Clone>(&self, pick: fn(&Stages) -> &Option<T>) -> Result<T, RpcError> {
        let stages = self.stages.read();
        pick(&stages).clone().ok_or_else(|| unavailable(STARTING))
    }

    /// Returns the agent, the data plane and the other components that RPC handlers use. Fails
    /// while the node is still starting.
    fn parts(&self) -> Result<Arc<Parts>, RpcError> {
        self.stage(|stages| &stages.parts)
    }

    fn node_api(&self) -> Result<Arc<dyn NodeApi>, RpcError> {
        let parts = self.parts()?;
        parts.node_api.get().and_then(Weak::upgrade).ok_or_else(|| unavailable(STARTING))
    }

    /// Looks up a caller's node number in the cluster's records, so that a caller cannot claim
    /// another node's number.
    fn number_of(&self, caller: NodeId) -> Option<NodeNumber> {
        self.records.borrow().nodes.values().find(|node| node.id == caller).map(|it| it.number)
    }

    /// Sets the `Manager` that serves manager RPCs from now on, or `None` if this node is not a
    /// manager.
    pub(crate) fn set_manager(&self, manager: Option<Arc<Manager>>) {
        *self.manager.write() = manager;
    }

    fn caller(&self) -> Option<Arc<Identity>> {
        self.parts().ok().map(|parts| Arc::clone(&parts.identity.borrow()))
    }

    fn manager(&self) -> Result<Arc<Manager>, RpcError> {
        let manager = self.manager.read().clone();
        manager.ok_or_else(|| unavailable("this node is not a manager, or is still starting"))
    }

    /// Refuses a caller unless this node's records list it as a node that satisfies `is_allowed`.
    fn require_record(
        &self,
        caller: NodeId,
        kind: &str,
        is_allowed: impl Fn(&NodeRecord) -> bool,
    ) -> Result<(), RpcError> {
        let records = self.records.borrow();
        if records.nodes.values().any(|node| node.id == caller && is_allowed(node)) {
            return Ok(());
        }
        if records.nodes.is_empty() {
            // No manager has sent any records yet.
            return Err(unavailable(STARTING));
        }
        Err(denied(format!("node {caller} is not a {kind} that this node knows")))
    }

    /// Refuses a caller that may not take part in raft. This runs on raft's thread.
    fn check_raft_peer(&self, caller: NodeId) -> Result<(), RpcError> {
        if self.manager()?.raft.admits(caller) {
            return Ok(());
        }
        Err(denied(format!("node {caller} is not a manager of this cluster")))
    }

    /// Returns this node's counters, its applied revision, and the published ports that are already
    /// bound by other processes on this host.
    ///
    /// With a revision, this waits a short time for that revision, and leaves out the counters.
    pub(crate) async fn node_report(
        &self,
        since: Option<Revision>,
    ) -> Result<StatsResponse, RpcError> {
        let dataplane = &self.parts()?.dataplane;
        if let Some(since) = since {
            let mut applied = dataplane.applied();
            let _ = timeout(APPLY_WAIT, applied.wait_for(|applied| *applied >= since)).await;
        }
        // The reported ports must be at least as new as the reported revision, so read the revision
        // first. The data plane driver writes in the opposite order: `held_ports` first, then the
        // applied revision.
        let applied = Some(*dataplane.applied().borrow());
        let held_ports = dataplane.held_ports().borrow().clone();
        let without_room = dataplane.services_without_room();
        let counters = if since.is_some() { Vec::new() } else { self.counters().await? };
        Ok(StatsResponse { counters, applied, held_ports, without_room })
    }

    /// Collects this node's counters for the data plane, gossip, refused calls and joins, the
    /// resolver and encryption.
    pub(crate) async fn counters(&self) -> Result<Vec<CounterValue>, RpcError> {
        let parts = self.parts()?;
        let mut counters = parts.dataplane.read(metrics::counters).await.map_err(unavailable)?;
        let gossip = self.stage(|stages| &stages.control)?.0.counters().into_iter();
        counters.extend(gossip.map(|(name, value)| CounterValue {
            name: name.to_owned(),
            value,
            is_drop: false,
        }));
        let (refused, admission) = (self.refusals.counters(), self.admission.counters());
        counters.extend(refused.into_iter().chain(admission).map(|(name, value)| CounterValue {
            name: name.to_owned(),
            value,
            is_drop: false,
        }));
        counters.extend(parts.resolver.counters().map(|(name, value, is_drop)| CounterValue {
            name: name.to_owned(),
            value,
            is_drop,
        }));
        let encryptor = self.stage(|stages| &stages.encryptor)?;
        for (name, value) in encryptor.drops().await {
            // The BPF programs and the packet process share some drop reasons, so add up counters
            // of the same name.
            match counters.iter_mut().find(|counter| counter.name == name) {
                Some(counter) => counter.value = counter.value.wrapping_add(value),
                None => counters.push(CounterValue { name: name.into(), value, is_drop: true }),
            }
        }
        Ok(counters)
    }

    /// Runs the checks of `meshctl doctor` on this node.
    pub(crate) async fn run_doctor(
        &self,
        request: DoctorRequest,
    ) -> Result<DoctorResponse, RpcError> {
        doctor::answer(&self.parts()?.doctor, request).await
    }

    /// Reports the state of the encrypted paths from this node to its peers.
    pub(crate) async fn encrypted_paths(
        &self,
        request: PathsRequest,
    ) -> Result<PathsResponse, RpcError> {
        Ok(self.parts()?.doctor.encrypted_paths(request).await)
    }

    /// Returns this node's `Manager`, after checking that `node` is in the cluster. A `NotFound`
    /// error means that `node` was removed, so it should not retry.
    async fn manager_knowing(&self, node: NodeId) -> Result<Arc<Manager>, RpcError> {
        let manager = self.manager()?;
        let known = || manager.raft.read(|store| store.nodes.contains_key(&node));
        if known() {
            return Ok(manager);
        }
        // Fail at once if this manager is still joining and its store is empty. A joining manager
        // first tries to open its session with itself, and must quickly move on to another manager.
        // It receives the store only after it has reported there and become `Ready`.
        if manager.raft.read(|store| store.cluster.is_none()) {
            return Err(unavailable(STARTING));
        }
        // This manager's store may be too far behind to list a new node, so catch up and check
        // again.
        manager.raft.read_barrier().await.map_err(unavailable)?;
        if known() {
            return Ok(manager);
        }
        let why = format!("node {node} is not in the cluster any more");
        Err(RpcError::new(RpcErrorKind::NotFound, why))
    }
}

/// Refuses a node whose stored release cannot take part in the cluster.
fn check_level(manager: &Manager, node: NodeId) -> Result<(), RpcError> {
    let check = |store: &Store| store.check_node_level(&store.nodes.get(&node)?.description).err();
    let Some(rejection) = manager.raft.read(check) else { return Ok(()) };

    // The node runs its tasks as long as it keeps calling, so it must not count as dead.
    manager.record_reached(&[node]);
    Err(RpcError::new(RpcErrorKind::Invalid, rejection))
}

/// Keeps one status for each of the node's own tasks, and truncates its texts. This bounds the size
/// of the report, which every manager must store.
fn sanitize_statuses(
    store: &Store,
    node: NodeId,
    mut statuses: Vec<(TaskId, TaskStatus)>,
) -> Vec<(TaskId, TaskStatus)> {
    let mut seen = BTreeSet::new();
    statuses.retain(|(task, _)| {
        store.tasks.get(task).is_some_and(|task| task.node == Some(node)) && seen.insert(*task)
    });
    for (_, status) in &mut statuses {
        sanitize_status(store, status);
    }
    statuses
}

fn sanitize_status(store: &Store, status: &mut TaskStatus) {
    // Every manager stores these texts and users' terminals show them, so trust no node's own.
    status.clean();
    if !store.is_current() {
        status.drop_new_fields();
    }
    for text in [&mut status.message, &mut status.err] {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
    }
}

#[async_trait]
impl RpcHandler for Handler {
    async fn vouch(&self, from: Subject, standing: Standing) -> Result<(), RpcError> {
        match standing {
            Standing::None => Ok(()),
            Standing::Stored => self.manager_knowing(from.node).await.map(drop),
            Standing::Voice => self.check_raft_peer(from.node),
            Standing::RecordedNode => self.require_record(from.node, "node", |_| true),
            Standing::RecordedManager => {
                self.require_record(from.node, "manager", |node| node.manager)
            }
        }
    }

    fn knows(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        self.records.borrow().nodes.values().any(|node| node.address == ip || node.vtep == ip)
    }

    fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    async fn join(&self, from: Joiner, request: JoinRequest) -> Result<JoinResponse, RpcError> {
        self.admission.admit(&*self.manager()?, &from, request, self.caller().as_deref()).await
    }

    async fn raft(&self, _: Subject, kind: RpcKind, body: Bytes) -> Result<Bytes, RpcError> {
        self.manager()?.raft.serve(kind, body).await.map_err(unavailable)
    }

    async fn encoded_session(
        &self,
        from: Subject,
        request: SessionRequest,
    ) -> Result<BoxStream<'static, EncodedUpdate>, RpcError> {
        let manager = self.manager()?;
        // Catch up with the leader before opening the session. A lagging manager would send stale
        // tasks, and a partitioned manager would not know if it or the calling node had been
        // removed.
        catch_up(&manager).await?;
        self.manager_knowing(from.node).await?;
        // This manager has just caught up with the leader, so no node should know a later revision.
        // If one does, the managers were restored from an old copy of their state.
        if manager.is_behind(from.node, request.revision) {
            tracing::warn!(node = %from.node, reason = OLD_COPY, "refused a node's session");
            return Err(RpcError::new(RpcErrorKind::Invalid, OLD_COPY));
        }
        let moved = address_change::follow(&manager, self.caller(), from.node, &request).await;
        moved.map_err(|error| proposal_error(&error))?;
        let described = manager.update_description(from.node, request.description).await;
        described.map_err(|error| proposal_error(&error))?;
        // The stored description lets `status` name a node that is too old.
        check_level(&manager, from.node)?;
        // Count the node as alive only after every step that could refuse its session. A node
        // without a session cannot receive tasks.
        manager.record_heartbeats(&[from.node]);
        Ok(feed::start(manager, from.node, request.revision, request.scopes))
    }

    async fn report(
        &self,
        from: Subject,
        mut request: ReportRequest,
    ) -> Result<ReportResponse, RpcError> {
        let manager = self.manager_knowing(from.node).await?;
        // A session may have opened just before the level rose. What a follower forwards names no
        // daemon, and must pass, since the leader learns the managers' levels from it.
        if request.daemon.is_some() {
            check_level(&manager, from.node)?;
        }

        manager.record_heartbeats(&[from.node]);
        let kept = manager.restore_heartbeat(from.node, from.role, &mut request);
        let slow = kept && manager.allow_slow_heartbeat(from.node, &request.reached);

        // The caller may have been demoted since its certificate was issued, so check its role in
        // the store too.
        let voter = manager.raft.read(|store| {
            let node = store.nodes.get(&from.node)?;
            (node.spec.role == Role::Manager).then(|| node.voter())
        });
        if let Some(voter) = voter.filter(|_| from.role == Role::Manager) {
            manager.record_level(voter, request.level);
            let reporters = manager.retain_known_nodes(request.reporters, |node| *node);
            manager.record_heartbeats(&reporters);
            manager.set_distances(&reporters, &request.distances_ms);
            let mut missed: BTreeMap<_, _> = request.missed_by.into_iter().collect();
            let mut encrypted_only: BTreeMap<_, _> =
                request.encrypted_only_by.into_iter().collect();
            let mut clear_only: BTreeMap<_, _> = request.clear_only_by.into_iter().collect();
            for node in reporters {
                let take = |by_node: &mut BTreeMap<_, _>| by_node.remove(&node).unwrap_or_default();
                manager.record_clear_only(node, take(&mut clear_only));
                manager.record_missed(node, take(&mut missed), take(&mut encrypted_only));
            }
            for (node, revision) in manager.retain_known_nodes(request.acks, |(node, _)| *node) {
                manager.record_ack(node, revision);
            }
        }
        manager.record_reached(&manager.retain_known_nodes(request.reached, |node| *node));
        if let Some(missed) = request.missed {
            manager.set_distances(&[from.node], &request.distances_ms);
            let known = |nodes| manager.retain_known_nodes(nodes, |node| *node);
            manager.record_clear_only(from.node, known(request.clear_only));
            manager.record_missed(from.node, known(missed), known(request.encrypted_only));
        }
        // A raft follower also uses this call to forward other nodes' reports, and then sets
        // `acked` to the placeholder `Revision::MIN`. The placeholder must not overwrite the
        // revision that the follower itself has acknowledged.
        if request.acked > Revision::MIN {
            manager.record_ack(from.node, request.acked);
        }
        // The node reports again when the level rises. So the answer must not name a higher level
        // than the one at which this report is stored.
        let level = manager.raft.read(|store| store.level);
        // A heartbeat must not wait for a write, so the node sends its description separately.
        let describe = request.daemon.is_some_and(|daemon| manager.reported_by(from.node, daemon));
        if let Some(description) = request.description {
            let described = manager.update_description(from.node, description).await;
            described.map_err(|error| proposal_error(&error))?;
        }
        if !request.statuses.is_empty() {
            let statuses =
                manager.raft.read(|store| sanitize_statuses(store, from.node, request.statuses));
            manager.tasks_reported(from.node, statuses).await?;
        }
        let answer = |store: &Store| ReportResponse {
            revision: store.revision,
            level,
            kept,
            slow,
            describe,
            now_ms: Some(clock::wall_ms()),
        };
        Ok(manager.raft.read(answer))
    }

    async fn exec(
        &self,
        _: Subject,
        request: ExecRequest,
        input: FrameReader<ExecInput>,
        output: FrameWriter<ExecOutput>,
    ) {
        match self.parts() {
            Ok(parts) => exec::serve(&parts.agent, request, input, output).await,
            Err(_) => {
                let _ = output.send(&ExecOutput::Failed(STARTING.to_owned())).await;
            }
        }
    }

    fn task_socket(
        &self,
        request: SocketRequest,
        input: FrameReader<ExecInput>,
        output: FrameWriter<ExecOutput>,
    ) -> Result<(), RpcError> {
        tokio::spawn(sockets::serve(self.parts()?.agent.clone(), request, input, output));
        Ok(())
    }

    async fn renew(&self, from: Subject, request: RenewRequest) -> Result<RenewResponse, RpcError> {
        let invalid = |error| RpcError::new(RpcErrorKind::Invalid, error);
        let key = pki::PublicKey::from_der(&request.public_key).map_err(invalid)?;
        let manager = self.manager_knowing(from.node).await?;
        catch_up(&manager).await?;
        let (node, cluster) = manager
            .raft
            .read(|store| Some((store.nodes.get(&from.node)?.clone(), store.cluster.clone()?)))
            .ok_or_else(|| unavailable("the node or its cluster is gone"))?;
        // Each promotion gives a node a new raft voter number. If the request has an old number,
        // the node was demoted and promoted again without noticing, so issue a worker's certificate
        // to complete the demotion first. A node deletes its raft store when it becomes a worker,
        // so refuse any worker's certificate until raft has removed the old voter.
        let role = match request.voter {
            Some(voter) if voter != node.voter() => Role::Worker,
            _ => node.spec.role,
        };
        if role == Role::Worker && request.voter.is_some_and(|voter| !manager.raft.is_out(voter)) {
            return Err(unavailable("the node's vote is still being removed"));
        }
        let (applicant, caller) = ((&key, request.csr.as_deref()), self.caller());
        let cert_pem = sign(&cluster, (from.node, role), applicant, caller.as_deref()).await?;
        tracing::info!(node = %from.node, role = role.name(), "signed a node's new key");
        let unlock_key = cluster.unlock_key.filter(|_| role == Role::Manager);
        Ok(RenewResponse { role, voter: node.voter(), cert_pem, unlock_key })
    }

    async fn logs(&self, _: Subject, request: LogsRequest, output: FrameWriter<LogsOutput>) {
        let served = match self.parts() {
            Ok(parts) => logs::serve(&parts.agent, &request, &output).await,
            Err(_) => Err(STARTING.to_owned()),
        };
        if let Err(why) = served {
            let _ = output.send(&LogsOutput::Failed(why)).await;
        }
    }

    async fn anti_entropy(&self, from: Subject, body: Bytes) -> Result<Bytes, RpcError> {
        let (gossip, _) = self.stage(|stages| &stages.control)?;
        gossip.answer(from.node, body).await.map_err(|error| match error {
            Unanswered::Busy(why) => unavailable(why),
            Unanswered::Refused(_) => RpcError::new(RpcErrorKind::Invalid, error),
        })
    }

    async fn keys(&self, from: Subject, request: keys::Request) -> Result<keys::Answer, RpcError> {
        let encryptor = self.stage(|stages| &stages.encryptor).ok();
        let handle = encryptor.as_ref().and_then(|encryptor| encryptor.keys());
        let handle =
            handle.ok_or_else(|| unavailable("this node has not started encryption yet"))?;
        let number = self.number_of(from.node).ok_or_else(|| unavailable(STARTING))?;
        handle.answer(number, request).await.map_err(unavailable)
    }

    fn recovery(&self, request: RecoveryRequest) -> Result<RecoveryResponse, RpcError> {
        Ok(self.parts()?.manager_tracker.answer(request))
    }

    fn managers(&self) -> Result<RecoveryRequest, RpcError> {
        let parts = self.parts()?;
        let own = parts.identity.borrow().node;
        Ok(parts.manager_tracker.describe(own, self.manager().ok().as_deref()))
    }

    async fn stats(&self, _: Subject) -> Result<StatsResponse, RpcError> {
        self.node_report(None).await
    }

    async fn held_ports(&self, _: Subject, since: Revision) -> Result<StatsResponse, RpcError> {
        self.node_report(Some(since)).await
    }

    async fn paths(&self, _: Subject, request: PathsRequest) -> Result<PathsResponse, RpcError> {
        self.encrypted_paths(request).await
    }

    async fn loads(&self, _: Subject, request: LoadsRequest) -> Result<LoadsResponse, RpcError> {
        let dataplane = &self.parts()?.dataplane;
        dataplane.loads(request.service).await.map_err(unavailable)
    }

    async fn take_over(
        &self,
        from: Subject,
        request: TakeOverRequest,
    ) -> Result<TakeOverResponse, RpcError> {
        let connections = self.parts()?.take_over.hand_over(from.node, request.addresses).await;
        Ok(TakeOverResponse { connections: connections.map_err(unavailable)? })
    }

    async fn routed_copy(
        &self,
        from: Subject,
        request: CopyRequest,
    ) -> Result<TakeOverResponse, RpcError> {
        let connections = self.parts()?.take_over.list(from.node, request).await;
        Ok(TakeOverResponse { connections: connections.map_err(unavailable)? })
    }

    async fn routed_cover(&self, request: CoverRequest) -> Result<CoverResponse, RpcError> {
        let parts = self.parts()?;
        if parts.manager_tracker.manager().is_none() {
            return Ok(CoverResponse::default());
        }

        let records = Arc::clone(&self.records.borrow());
        Ok(parts.floating.borrow().routed.covered(&records, request.addresses))
    }

    async fn routed_resets(&self, from: Subject, report: WithheldResets) -> Result<(), RpcError> {
        self.parts()?.take_over.receive_resets(from.node, report.resets).map_err(unavailable)
    }

    async fn outgoing(&self, from: Subject, claim: OutgoingClaim) -> Result<(), RpcError> {
        self.parts()?.outgoing.receive(from.node, &claim.addresses).map_err(unavailable)
    }

    async fn outgoing_task(&self, task: OutgoingTask) -> Result<(), RpcError> {
        let parts = self.parts()?;
        let ready = floating::first_packet::answer(&parts.take_over, &parts.dataplane, task).await;
        ready.map_err(unavailable)
    }

    async fn groups(&self, from: Subject, groups: Groups) -> Result<(), RpcError> {
        let parts = self.parts()?;
        multicast::note(&parts.dataplane, &self.records.borrow(), from.node, groups)
            .map_err(unavailable)
    }

    async fn audit(&self, request: AuditRequest) -> Result<AuditPage, RpcError> {
        self.parts()?.audit.read(request).await.map_err(unavailable)
    }

    async fn traffic(&self, request: TrafficRequest) -> Result<TrafficReport, RpcError> {
        let report = self.traffic.report(&self.parts()?.flows, request).await;
        report.map_err(|error| unavailable(mesh_types::error_chain(&error)))
    }

    async fn connections(
        &self,
        request: ConnectionsRequest,
    ) -> Result<BoxStream<'static, ConnectionBatch>, RpcError> {
        let batches = self.traffic.follow(&self.parts()?.flows, request).await;
        let batches = batches.map_err(|error| unavailable(mesh_types::error_chain(&error)))?;
        Ok(ReceiverStream::new(batches).boxed())
    }

    async fn volume(&self, request: VolumeRequest) -> Result<VolumeResponse, RpcError> {
        let volumes = self.parts()?.volumes.clone();
        let exists = tokio::task::spawn_blocking(move || volumes.get(&request.name).is_ok());
        Ok(VolumeResponse { exists: exists.await.map_err(unavailable)? })
    }

    fn volume_work(&self, pipe: Pipe) -> Result<(), RpcError> {
        tokio::spawn(volume_copies::serve_manager(self.node_api()?, pipe));
        Ok(())
    }

    fn volume_fetch(&self, from: Subject, pipe: Pipe) -> Result<(), RpcError> {
        tokio::spawn(volume_copies::serve_target(self.node_api()?, from.node, pipe));
        Ok(())
    }

    async fn volume_records(&self, from: Subject, query: Bytes) -> Result<Bytes, RpcError> {
        let node_api = self.node_api()?;
        volume_copies::answer_node(&node_api, from.node, &query).await.map_err(unavailable)
    }

    async fn image_facts(&self, request: FactsRequest) -> Result<Option<ImageFacts>, RpcError> {
        self.parts()?.sharing.facts(&request.image).await
    }

    async fn image_permit(&self, request: PermitRequest) -> Result<Option<Permit>, RpcError> {
        let manager = self.manager()?;
        catch_up(&manager).await?;
        Ok(manager.raft.read(|store| shared_images::permit(store, request)))
    }

    async fn image(
        &self,
        from: Subject,
        request: ImageRequest,
    ) -> Result<BoxStream<'static, ImagePart>, RpcError> {
        self.parts()?.sharing.send(from.node, request).await
    }

    async fn doctor(&self, _: Subject, request: DoctorRequest) -> Result<DoctorResponse, RpcError> {
        self.run_doctor(request).await
    }

    async fn link(&self, from: Subject, request: LinkRequest) -> Result<LinkResponse, RpcError> {
        Ok(self.parts()?.mtu_discovery.link(self.number_of(from.node), request).await)
    }

    async fn neighbour(
        &self,
        from: Subject,
        remote: IpAddr,
        request: NeighbourRequest,
    ) -> Result<NeighbourResponse, RpcError> {
        let (_, finder) = self.stage(|stages| &stages.control)?;
        Ok(finder.answer(from.node, remote, request).await)
    }

    async fn trace(&self, request: TraceRequest) -> Result<TraceResponse, RpcError> {
        let dataplane = &self.parts()?.dataplane;
        let done = self.tracer.serve(dataplane, request).await;
        done.map_err(|error| unavailable(mesh_types::error_chain(&error)))
    }

    async fn usage(&self, _: Subject, request: UsageRequest) -> Result<UsageResponse, RpcError> {
        let parts = self.parts()?;
        let mut usage = containers::usage_of(&parts.agent, request.clone()).await;
        if request.counters {
            let missed = counters::missed_names(&parts.resolver, &request.tasks);
            let mut sampled = counters::sample(
                &parts.agent,
                &parts.dataplane,
                request.tasks,
                counters::LISTED_MAX,
            )
            .await;
            counters::add_throttling(&mut sampled, &usage);
            usage.counters = Some(NodeCounters { missed, ..sampled });
        }
        Ok(usage)
    }

    async fn secrets(
        &self,
        from: Subject,
        request: SecretRequest,
    ) -> Result<SecretResponse, RpcError> {
        let manager = self.manager()?;
        let is_leader = manager.raft.leadership().borrow().me_leader;
        match manager.raft.read(|store| secrets::part(store, from.node, request))? {
            SecretLookup::Stored(response) => Ok(response),
            SecretLookup::External(_) if !is_leader => {
                Err(unavailable("only a leader runs secret drivers"))
            }
            SecretLookup::External(question) => Ok(self.drivers.ask(question).await),
        }
    }

    async fn task_api(
        &self,
        from: Subject,
        request: TaskApiRequest,
    ) -> Result<BoxStream<'static, TaskApiOutput>, RpcError> {
        let manager = self.manager()?;
        task_requests::authorize(&manager, from.node, request.task).await?;
        let api = self.stage(|stages| &stages.api)?.get().and_then(Weak::upgrade);
        let api = api.ok_or_else(|| unavailable(STARTING))?;
        task_requests::start(Arc::unwrap_or_clone(api), &manager, from.node, request)
    }

    async fn attachments(
        &self,
        from: Subject,
        request: AttachmentsRequest,
    ) -> Result<AttachmentsResponse, RpcError> {
        attachments::managers::answer(&*self.manager()?, from.node, request).await
    }

    async fn leave(&self, from: Subject) -> Result<(), RpcError> {
        let manager = self.manager_knowing(from.node).await?;
        manager.record_leave(from.node).await.map_err(|error| proposal_error(&error))
    }
}

#[cfg(test)]
pub(crate) mod tests;
