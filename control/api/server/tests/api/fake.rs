//! A fake node that needs no raft, kernel or executor. It keeps the real store behind a mutex. A
//! stand-in orchestrator creates tasks, and advances each by one state per tick.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, OnceLock, Weak},
    time::{SystemTime, UNIX_EPOCH},
};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_control::{
    command::{
        Command, InitCluster, NewNode, NodeReport, Outcome, Proposal, TaskChange, VolumeChange,
    },
    events::{EventLog, Number},
    model::{
        CaRotation, Cluster, ClusterSpec, ExternalCa, NodeDescription, NodeState, NodeStatus, Role,
        UnlockKey,
    },
    store::Store,
};
use mesh_image::{Registry, RegistryConfig, Store as Images};
use mesh_server::{
    ApiError, NodeApi,
    audit::Trail,
    node_api::{
        ConnectionStream, Counter, EngineFacts, ExecInput, ExecOutput, ExecRequest, ExecSession,
        InitRequest, JoinRequest, JoinTokens, KnownManager, Leadership, LocalState, Membership,
        NextRoot, NodeStats, RestoreRequest, SwarmState,
        containers::Containers,
        events::{Feed, LocalEvents},
        volumes::{Pipe, PipeTo, pipe},
    },
    volume_copies,
};
use mesh_types::{
    ClusterId, Epoch, Mtu, NetworkId, NodeId, NodeNumber, Revision, ServiceId, Suite, TaskId,
    doctor::{DoctorRequest, DoctorResponse},
    load::LoadsResponse,
    output::{LogLine, LogsOutput, LogsRequest},
    path::{PathReport, PathRoute, PathState, PathsResponse},
    spec::ServiceMode,
    task::{TaskState, TaskStatus},
    traffic_report::{ConnectionBatch, ConnectionsRequest, TrafficReport, TrafficRequest},
    usage::{Usage, UsageRequest, UsageResponse},
};
use mesh_volume::Volumes;
use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};

/// The only join token that the fake node accepts.
pub(crate) const TOKEN: &str = "SWMTKN-1-fake-worker";

#[derive(Debug, Default)]
struct State {
    store: Store,
    standalone: Arc<crate::standalone::Local>,
    node_id: Option<NodeId>,
    role: Role,
    next_id: u128,
    no_leader: bool,
    /// The node loses its leader after the next command.
    last_command: bool,
    silent: bool,
    /// The node still knows a leader, but that leader no longer answers.
    behind: bool,
    /// Each node's prepared answers to requests for its flow counts, with the next answer last. A
    /// node with no answers left does not respond.
    loads: BTreeMap<NodeId, Vec<LoadsResponse>>,
    traffic: BTreeMap<NodeId, NodeTraffic>,
    /// The other node of a cluster of two.
    peer: Weak<Fake>,
    /// The next commit of a volume lock applies, but its answer is lost.
    loses_commit: bool,
}

fn no_answer() -> ApiError {
    ApiError::unavailable("the node does not answer")
}

/// What a fake node needs to answer requests for traffic reports. A node that has no `NodeTraffic`
/// fails such requests.
#[derive(Debug, Default)]
pub(crate) struct NodeTraffic {
    pub(crate) report: TrafficReport,
    /// The latest traffic request that the node received.
    pub(crate) request: TrafficRequest,
    /// Sends connection events to the client that most recently began to follow this node's
    /// connections.
    pub(crate) follower: Option<mpsc::Sender<ConnectionBatch>>,
}

#[derive(Debug)]
pub(crate) struct Fake {
    state: Mutex<State>,
    events: Events,
    registry: OnceLock<Registry>,
    volumes: TempVolumes,
    images: Images,
    audit: Trail,
}

/// A volume store in a temporary directory, which is removed on drop.
#[derive(Debug)]
struct TempVolumes {
    volumes: Volumes,
    _directory: TempDir,
}

impl Default for TempVolumes {
    fn default() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { volumes: Volumes::open(directory.path()).unwrap(), _directory: directory }
    }
}

impl Fake {
    /// Creates a node that stores its images below `dir`.
    pub(crate) fn new(dir: &Path) -> Self {
        let images = Images::open(&dir.join("images")).unwrap();
        let events = Events::default();
        events.local.subscribe_to(&images);
        let audit = Trail::new(&dir.join("audit"), false);
        Self {
            state: Mutex::default(),
            events,
            registry: OnceLock::new(),
            volumes: TempVolumes::default(),
            images,
            audit,
        }
    }

    /// Sets the mirror of docker.io. Call this before the node's first request to a registry.
    pub(crate) fn use_mirror(&self, url: String) {
        let config = RegistryConfig { mirrors: vec![url], ..RegistryConfig::default() };
        self.registry.set(Registry::new(&config).unwrap()).unwrap();
    }
}

#[derive(Debug)]
struct Events {
    log: Arc<Mutex<EventLog>>,
    next: watch::Sender<Number>,
    local: Arc<LocalEvents>,
}

impl Default for Events {
    fn default() -> Self {
        let log = Arc::new(Mutex::new(EventLog::with_capacity(100)));
        Self { log, next: watch::Sender::new(0), local: Arc::default() }
    }
}

fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

impl State {
    fn apply(&mut self, command: Command) -> Result<Outcome, ApiError> {
        command.check(&self.store)?;
        let revision = Revision::new(self.store.revision.get() + 1).unwrap();
        let proposal = Proposal { now_ms: now_ms(), command };
        self.store.apply(revision, &proposal).map_err(ApiError::from)
    }

    fn fresh(&mut self) -> u128 {
        self.next_id += 1;
        // Spread the ids over the whole range, like random ones. The factor is odd, so no id
        // repeats.
        self.next_id.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
    }

    /// Creates missing tasks, and shuts down surplus and outdated ones.
    fn orchestrate(&mut self) {
        let mut changes = Vec::new();
        let services: Vec<_> = self.store.services.values().cloned().collect();
        let node = self.node_id.unwrap();
        for service in services {
            let mut existing: BTreeMap<u64, TaskId> = BTreeMap::new();
            let wanted = match service.spec.mode {
                _ if service.removing => 0,
                ServiceMode::Replicated { replicas } => replicas,
                ServiceMode::Global => 1,
                ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => 0,
            };
            for task in self.store.tasks.values().filter(|task| task.service == service.id) {
                let slot = task.slot.unwrap_or(1);
                let is_current = slot <= wanted && task.spec_version == service.spec_version;
                if task.desired > TaskState::Running {
                    continue;
                }
                if is_current && !task.status.state.is_final() {
                    existing.insert(slot, task.id);
                } else {
                    changes.push(TaskChange::Desire { id: task.id, state: TaskState::Shutdown });
                }
            }
            for slot in (1..=wanted).filter(|slot| !existing.contains_key(slot)) {
                let global = matches!(service.spec.mode, ServiceMode::Global);
                let id = TaskId::from_bits(self.fresh());
                changes.push(TaskChange::Create {
                    id,
                    service: service.id,
                    slot: (!global).then_some(slot),
                    node: global.then_some(node),
                    desired: TaskState::Running,
                    start_at_ms: None,
                    replaces: None,
                    spec_version: None,
                });
            }
        }
        if !changes.is_empty() {
            self.apply(Command::ChangeTasks(changes)).unwrap();
        }
    }

    /// Advances every task by one state.
    fn advance(&mut self) {
        let node = self.node_id.unwrap();
        let (mut changes, mut statuses) = (Vec::new(), Vec::new());
        for task in self.store.tasks.values() {
            let next = match task.status.state {
                TaskState::New => {
                    changes.push(TaskChange::Allocate { id: task.id });
                    continue;
                }
                TaskState::Pending => {
                    changes.push(TaskChange::Assign { id: task.id, node });
                    continue;
                }
                state if state.is_final() => continue,
                _ if task.desired > TaskState::Running => TaskState::Shutdown,
                TaskState::Assigned => TaskState::Preparing,
                TaskState::Preparing => TaskState::Starting,
                TaskState::Starting => TaskState::Running,
                _ => continue,
            };
            let running = next == TaskState::Running;
            statuses.push((
                task.id,
                TaskStatus {
                    state: next,
                    since_ms: now_ms(),
                    message: if running { "started" } else { "on its way" }.into(),
                    err: String::new(),
                    pid: running.then_some(4711),
                    ..TaskStatus::default()
                },
            ));
        }
        if !changes.is_empty() {
            self.apply(Command::ChangeTasks(changes)).unwrap();
        }
        if !statuses.is_empty() {
            self.apply(Command::ReportTasks { node, statuses }).unwrap();
        }
    }
}

impl Fake {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs the stand-in orchestrator once.
    pub(crate) fn tick(&self) {
        let mut state = self.lock();
        if state.store.cluster.is_some() && state.role == Role::Manager {
            state.orchestrate();
            state.advance();
            let next = self.events.log.lock().poll(&state.store, now_ms());
            self.events.next.send_replace(next);
        }
    }

    /// Makes the node lose or regain its leader.
    pub(crate) fn set_leaderless(&self, no_leader: bool) {
        self.lock().no_leader = no_leader;
    }

    /// Makes the node lose its leader after the next command.
    pub(crate) fn lose_leader_after_command(&self) {
        self.lock().last_command = true;
    }

    /// Makes the node stop answering requests for its data plane's counters.
    pub(crate) fn stop_responding(&self) {
        self.lock().silent = true;
    }

    /// Queues the answers that `node` gives to the next requests for its flow counts.
    pub(crate) fn set_load_answers(&self, node: NodeId, answers: &[LoadsResponse]) {
        self.lock().loads.insert(node, answers.iter().rev().cloned().collect());
    }

    /// Reads or changes a fake node's traffic state. Until this is called for a node, it fails
    /// traffic requests.
    pub(crate) fn traffic_of<T>(&self, node: NodeId, f: impl FnOnce(&mut NodeTraffic) -> T) -> T {
        f(self.lock().traffic.entry(node).or_default())
    }

    /// Lets this node call another about volumes.
    pub(crate) fn set_peer(&self, peer: &Arc<Self>) {
        self.lock().peer = Arc::downgrade(peer);
    }

    pub(crate) fn id(&self) -> NodeId {
        self.lock().node_id.unwrap()
    }

    pub(crate) fn lose_answer_to_commit(&self) {
        self.lock().loses_commit = true;
    }

    pub(crate) fn fall_behind(&self) {
        self.lock().behind = true;
    }

    fn check(state: &State) -> Result<(), ApiError> {
        match (&state.node_id, state.role, state.no_leader) {
            (None, ..) => Err(ApiError::not_in_swarm()),
            (_, Role::Worker, _) => Err(ApiError::worker()),
            (_, _, true) => Err(ApiError::no_leader()),
            _ => Ok(()),
        }
    }
}

fn description() -> NodeDescription {
    NodeDescription {
        hostname: "m1".into(),
        architecture: "x86_64".into(),
        os: "linux".into(),
        engine_version: "0.1.0".into(),
        nano_cpus: 2_000_000_000,
        memory_bytes: 1 << 30,
        engine_labels: [("disk".to_owned(), "ssd".to_owned())].into(),
        held_ports: [("22/tcp".to_owned(), "sshd".to_owned())].into(),
        ..NodeDescription::default()
    }
}

#[async_trait]
impl NodeApi for Fake {
    fn volumes(&self) -> &Volumes {
        &self.volumes.volumes
    }

    fn registry(&self) -> &Registry {
        self.registry.get_or_init(|| Registry::new(&RegistryConfig::default()).unwrap())
    }

    fn containers(&self) -> Option<Arc<dyn Containers>> {
        let state = self.lock();
        let store = state.node_id.map(|_| state.store.clone()).unwrap_or_default();
        Some(Arc::new(crate::containers::StoreContainers(store, Arc::clone(&state.standalone))))
    }

    async fn trace(
        &self,
        _: NodeId,
        _: mesh_types::trace::TraceRequest,
    ) -> Result<mesh_types::trace::TraceResponse, ApiError> {
        Err(ApiError::unavailable("it has no data plane"))
    }

    fn attachments(
        &self,
    ) -> Result<Arc<dyn mesh_server::node_api::attachments::Attachments>, ApiError> {
        Err(ApiError::not_in_swarm())
    }

    fn images(&self) -> &Images {
        &self.images
    }

    fn local(&self) -> LocalState {
        let state = self.lock();
        let engine = EngineFacts {
            hostname: "m1".into(),
            version: "0.1.0".into(),
            kernel: "6.1".into(),
            operating_system: "Debian".into(),
            os_version: "12".into(),
            architecture: "x86_64".into(),
            cpus: 2,
            memory_bytes: 1 << 30,
            state_dir: "/var/lib/mesh".into(),
            advice: Vec::new(),
            ipvs_netns: None,
            warnings: Vec::new(),
            security: vec!["name=apparmor".into()],
            can_limit: [true, true, false],
            has_cpusets: true,
            cgroup_version: 1,
            cluster: ClusterSpec::default(),
            labels: description().engine_labels,
            log_driver: "local".into(),
            registry_mirrors: vec!["https://mirror.test".into()],
            insecure_registries: vec!["10.0.0.0/8".into(), "reg.test:5000".into()],
            http_proxy: String::new(),
            https_proxy: "http://xxxxx:xxxxx@proxy.test:3128".into(),
            no_proxy: ".test".into(),
        };
        let swarm = match state.node_id {
            None => SwarmState::Inactive,
            Some(node) => SwarmState::Active(Membership {
                node,
                number: NodeNumber::MIN,
                cluster: state.store.cluster.as_ref().map_or(ClusterId::from_bits(0), |c| c.id),
                role: state.role,
                address: [192, 0, 2, 11].into(),
                nat: None,
                managers: vec![(node, ([192, 0, 2, 11], 2377).into())],
            }),
        };
        LocalState { engine, swarm }
    }

    fn leadership(&self) -> Option<Leadership> {
        let state = self.lock();
        Self::check(&state).ok()?;
        let reachable = BTreeSet::from([NodeNumber::MIN]);
        Some(Leadership {
            voters: reachable.clone(),
            quorum: 1,
            leader: NodeNumber::MIN,
            reachable,
        })
    }

    fn recall(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError> {
        let state = self.lock();
        match Self::check(&state) {
            Err(_) if state.no_leader => {}
            checked => checked?,
        }
        f(&state.store);
        Ok(())
    }

    fn managers(&self) -> Vec<KnownManager> {
        let state = self.lock();
        let own = state.node_id.map(|node| KnownManager {
            node,
            name: "m1".into(),
            address: ([192, 0, 2, 11], 2377).into(),
            answers: true,
        });
        own.into_iter().collect()
    }

    async fn metrics(&self) -> String {
        mesh_metrics::text()
    }

    async fn catch_up(&self) -> Result<(), ApiError> {
        if self.lock().behind { Err(ApiError::no_leader()) } else { Ok(()) }
    }

    fn read(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError> {
        let state = self.lock();
        Self::check(&state)?;
        f(&state.store);
        Ok(())
    }

    async fn next_root(
        &self,
        cluster: &Cluster,
        root: NextRoot,
        _: &mut Vec<ExternalCa>,
    ) -> Result<Option<CaRotation>, ApiError> {
        Ok((!matches!(root, NextRoot::Same)).then(|| CaRotation {
            id: [1; 32],
            cert_pem: "another certificate".into(),
            key_pem: "another key".into(),
            cross_pem: "signed by the old one".into(),
            replaces: cluster.ca_cert_pem.clone(),
            started_ms: 0,
        }))
    }

    async fn set_unlock_key(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        self.propose(Command::SetUnlockKey(key)).await.map(drop)
    }

    async fn unlock(&self, _: UnlockKey) -> Result<(), ApiError> {
        Err(ApiError::not_locked())
    }

    async fn backup(&self) -> Result<Vec<u8>, ApiError> {
        self.recall(&mut |_| ()).map(|()| b"a backup".to_vec())
    }

    async fn restore(&self, _: RestoreRequest) -> Result<NodeId, ApiError> {
        Err(ApiError::internal("this node has no disk"))
    }

    async fn propose(&self, command: Command) -> Result<Outcome, ApiError> {
        let mut state = self.lock();
        Self::check(&state)?;
        let is_commit = matches!(command, Command::ChangeVolumes(VolumeChange::Commit { .. }));
        let outcome = state.apply(command);
        if is_commit && std::mem::take(&mut state.loses_commit) {
            return Err(ApiError::deadline_exceeded());
        }
        state.no_leader = state.last_command;
        outcome
    }

    async fn volume_pipe(&self, to: PipeTo) -> Result<Pipe, ApiError> {
        let peer = self.lock().peer.upgrade().ok_or_else(no_answer)?;
        let (near, far) = pipe();
        if matches!(to, PipeTo::Node(_)) {
            tokio::spawn(volume_copies::serve_manager(peer, far));
        } else {
            tokio::spawn(volume_copies::serve_target(peer, self.id(), far));
        }
        Ok(near)
    }

    async fn ask_about_volumes(&self, query: Bytes) -> Result<Bytes, ApiError> {
        let manager: Arc<dyn NodeApi> = self.lock().peer.upgrade().ok_or_else(no_answer)?;
        volume_copies::answer_node(&manager, self.id(), &query).await
    }

    /// Pretends that a volume exists on every node if its name ends in `_left`.
    async fn has_volume(&self, _: NodeId, name: &str) -> Result<bool, ApiError> {
        Ok(name.ends_with("_left"))
    }

    fn fresh_id(&self) -> u128 {
        self.lock().fresh()
    }

    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError> {
        let mut state = self.lock();
        if state.node_id.is_some() {
            return Err(ApiError::already_in_swarm());
        }
        let (cluster, ingress, node) = (state.fresh(), state.fresh(), state.fresh());
        let id = NodeId::from_bits(node);
        let address = ([192, 0, 2, 11], 2377).into();
        let mut first =
            NewNode { description: description(), ..NewNode::example(id, Role::Manager, address) };
        first.spec.availability = request.availability;
        state.apply(Command::Init(Box::new(InitCluster {
            id: ClusterId::from_bits(cluster),
            spec: request.spec,
            ca_cert_pem: "no certificate".into(),
            ca_key_pem: "no key".into(),
            ingress: NetworkId::from_bits(ingress),
            ingress_encrypted: mesh_control::ENCRYPTED_BY_DEFAULT,
            ..InitCluster::example(first)
        })))?;
        let ready = NodeReport {
            id,
            status: Some(NodeStatus { state: NodeState::Ready, ..NodeStatus::default() }),
            description: None,
        };
        state.apply(Command::ReportNodes(vec![ready]))?;
        state.node_id = Some(id);
        state.role = Role::Manager;
        Ok(id)
    }

    async fn join(&self, request: JoinRequest) -> Result<(), ApiError> {
        let mut state = self.lock();
        if state.node_id.is_some() {
            return Err(ApiError::already_in_swarm());
        }
        if request.token != TOKEN {
            return Err(ApiError::invalid_token());
        }
        state.node_id = Some(NodeId::from_bits(state.fresh()));
        state.role = Role::Worker;
        Ok(())
    }

    async fn leave(&self, force: bool) -> Result<(), ApiError> {
        let mut state = self.lock();
        if state.node_id.is_none() {
            return Err(ApiError::not_part_of_swarm());
        }
        if state.role == Role::Manager && !force {
            return Err(ApiError::leave_as_manager(1, 1));
        }
        *state = State { next_id: state.next_id, ..State::default() };
        Ok(())
    }

    fn join_tokens(&self) -> Result<JoinTokens, ApiError> {
        let state = self.lock();
        Self::check(&state)?;
        let cluster = state.store.cluster.as_ref().unwrap();
        let token = |secret: [u8; 16]| format!("SWMTKN-1-fake-{:x}", u128::from_be_bytes(secret));
        Ok(JoinTokens {
            worker: token(cluster.worker_secret),
            manager: token(cluster.manager_secret),
        })
    }

    /// Fakes an exec. `cat` echoes its input. A command that begins with `no` fails, and the error
    /// is its command line. Any other command prints its command line to stdout and stderr, and
    /// exits with 3.
    async fn task_exec(&self, _: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError> {
        let (input, mut received) = mpsc::channel(4);
        let (send, output) = mpsc::channel(4);
        if request.argv[0].starts_with("no") {
            let why = request.argv.join(" ");
            let failed =
                if why == "no such file" { ExecOutput::NotFound } else { ExecOutput::Failed };
            let _ = send.try_send(failed(why));
            return Ok(ExecSession { input, output });
        }
        tokio::spawn(async move {
            if request.argv[0] == "cat" {
                while let Some(ExecInput::Stdin(bytes)) = received.recv().await {
                    let _ = send.send(ExecOutput::Stdout(bytes)).await;
                }
                let _ = send.send(ExecOutput::Exit(0)).await;
            } else {
                let text = Bytes::from(format!("{}\n", request.argv.join(" ")));
                let _ = send.send(ExecOutput::Stdout(text.clone())).await;
                let _ = send.send(ExecOutput::Stderr(text)).await;
                let _ = send.send(ExecOutput::Exit(3)).await;
            }
        });
        Ok(ExecSession { input, output })
    }

    /// Fakes the same log for every task: `one` on stdout at second 1, and `two` on stderr at
    /// second 2. A client that follows the log also gets `three`.
    async fn task_logs(
        &self,
        _: NodeId,
        request: LogsRequest,
    ) -> Result<mpsc::Receiver<LogsOutput>, ApiError> {
        let (send, output) = mpsc::channel(4);
        tokio::spawn(async move {
            let wanted = |stderr| if stderr { request.stderr } else { request.stdout };
            let lines_at = |second: i64, stderr, text: &'static [u8]| {
                let at_ns = second * 1_000_000_000;
                let tasks = request.tasks.iter().filter(|(_, since_ns)| *since_ns <= at_ns);
                let line = |(task, _): &(TaskId, i64)| LogLine {
                    task: *task,
                    stderr,
                    at_ns,
                    text: Bytes::from_static(text),
                };
                LogsOutput::Lines(tasks.filter(|_| wanted(stderr)).map(line).collect())
            };
            if request.tail != Some(0) {
                let _ = send.send(lines_at(1, false, b"one\n")).await;
                let _ = send.send(lines_at(2, true, b"two\n")).await;
            }
            let _ = send.send(LogsOutput::Now).await;
            if request.follow {
                let _ = send.send(lines_at(3, false, b"three\n")).await;
            }
        });
        Ok(output)
    }

    fn events(&self) -> Result<Feed, ApiError> {
        Self::check(&self.lock())?;
        Ok(Feed { log: Arc::clone(&self.events.log), next: self.events.next.subscribe() })
    }

    async fn task_usage(
        &self,
        _: NodeId,
        request: UsageRequest,
    ) -> Result<UsageResponse, ApiError> {
        let usage = Usage { tasks: 3, cpus: 2, memory: 1 << 20, ..Usage::default() };
        Ok(UsageResponse {
            counters: None,
            tasks: request.tasks.into_iter().map(|id| (id, usage.clone())).collect(),
        })
    }

    async fn loads(&self, node: NodeId, _: ServiceId) -> Result<LoadsResponse, ApiError> {
        let next = self.lock().loads.get_mut(&node).and_then(Vec::pop);
        match next {
            Some(answer) => Ok(answer),
            None => std::future::pending().await,
        }
    }

    async fn traffic(
        &self,
        node: NodeId,
        request: &TrafficRequest,
    ) -> Result<TrafficReport, ApiError> {
        let mut state = self.lock();
        let traffic = state.traffic.get_mut(&node).ok_or_else(no_answer)?;
        traffic.request = request.clone();
        Ok(traffic.report.clone())
    }

    async fn connections(
        &self,
        node: NodeId,
        _: &ConnectionsRequest,
    ) -> Result<ConnectionStream, ApiError> {
        let mut state = self.lock();
        let traffic = state.traffic.get_mut(&node).ok_or_else(no_answer)?;
        let (sender, receiver) = mpsc::channel(4);
        traffic.follower = Some(sender);
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver)))
    }

    fn audit(&self) -> Option<&Trail> {
        Some(&self.audit)
    }

    fn local_events(&self) -> Arc<LocalEvents> {
        Arc::clone(&self.events.local)
    }

    async fn doctor(&self, _: NodeId, _: DoctorRequest) -> Result<DoctorResponse, ApiError> {
        Err(no_answer())
    }

    async fn paths(&self, _: Option<NodeId>, probe: bool) -> Result<PathsResponse, ApiError> {
        self.lock().node_id.ok_or_else(ApiError::not_in_swarm)?;
        let path = PathReport {
            loss: None,
            node: NodeId::from_bits(77),
            number: NodeNumber::MIN,
            name: "w7".into(),
            backend: "kernel".into(),
            suite: Some(Suite::Aes256Gcm),
            epoch: Some(Epoch::MIN),
            keys_age_secs: Some(5),
            tx_packets: 3,
            tx_bytes: 300,
            rx_packets: 2,
            rx_bytes: 200,
            replay_drops: 1,
            auth_drops: 0,
            mtu: Mtu::new(1300).ok(),
            probed: probe.then_some(Mtu::new(1408).ok()).flatten(),
            rtt_us: Some(250),
            state: PathState::Silent("large packets are lost".into()),
            route: PathRoute::Relayed { number: NodeNumber::MAX, name: "m9".into() },
            forwarded_packets: 4,
            bpf: mesh_types::path::BpfReport::default(),
            source_ports: Vec::new(),
            forwarded_bytes: 400,
        };
        let (backend, mtu) = ("user".to_owned(), Mtu::new(1408).ok());
        let advice = vec!["a firewall drops it: let it pass".to_owned()];
        Ok(PathsResponse { backend, address: None, mtu, paths: vec![path], advice })
    }

    async fn node_stats(&self, _: Option<NodeId>) -> Result<NodeStats, ApiError> {
        if self.lock().silent {
            std::future::pending::<()>().await;
        }
        let node = self.lock().node_id.ok_or_else(ApiError::not_in_swarm)?;
        let counter = |name: &str, value, is_drop| Counter { name: name.into(), value, is_drop };
        Ok(NodeStats {
            node,
            hostname: "m1".into(),
            counters: vec![counter("forwarded", 42, false), counter("source_guard", 7, true)],
            without_room: Vec::new(),
            applied: None,
            held_ports: [("22/tcp".to_owned(), "sshd".to_owned())].into(),
        })
    }
}
