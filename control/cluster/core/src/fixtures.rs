//! Test fixtures: small specs, and a store to apply them to.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::{
    NetworkId, NodeId, Protocol, Revision, ServiceId, TaskId,
    container::{Mount, MountSource},
    record::{RecordSet, Scope},
    resources::ResourceSet,
    spec::{
        EndpointMode, NetworkAttachment, NetworkSpec, PortSpec, RestartPolicy, Runtime,
        ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy,
    },
    task::{TaskState, TaskStatus},
};

use crate::{
    command::{
        Command, InitCluster, NewNode, NodeReport, Outcome, Proposal, Rejection, TaskChange,
    },
    leader::{LeaderMemory, decide},
    level::Level,
    model::{
        ClusterSpec, NodeDescription, NodeState, NodeStatus, Role, Service, Silent, Stop, Task,
        UpdateState, VOLUMES_LABEL,
    },
    store::Store,
    stream::RecordLog,
    warnings,
};

/// The resources of each test node.
pub(crate) const NODE_CAPACITY: ResourceSet =
    ResourceSet { nano_cpus: 4_000_000_000, memory_bytes: 8 << 30, generic: BTreeMap::new() };

pub(crate) fn node_id(number: u128) -> NodeId {
    NodeId::from_bits(number)
}

pub(crate) fn network_id(number: u128) -> NetworkId {
    NetworkId::from_bits(1000 + number)
}

pub(crate) fn service_id(number: u128) -> ServiceId {
    ServiceId::from_bits(2000 + number)
}

/// A worker of the first release, as the log of an early cluster may have one.
pub(crate) fn old_worker(number: u8) -> NewNode {
    let mut node = new_node(number, Role::Worker);
    node.description.level = Level::FIRST;
    node
}

pub(crate) fn new_node(number: u8, role: Role) -> NewNode {
    let id = node_id(u128::from(number));
    let description = NodeDescription {
        hostname: format!("n{number}"),
        host_routes: ["192.0.2.0/24".parse().unwrap()].into(),
        nano_cpus: NODE_CAPACITY.nano_cpus,
        memory_bytes: NODE_CAPACITY.memory_bytes,
        ..NodeDescription::example()
    };
    NewNode { description, ..NewNode::example(id, role, ([192, 0, 2, number], 2377).into()) }
}

pub(crate) fn init() -> InitCluster {
    InitCluster { ingress: network_id(0), ..InitCluster::example(new_node(1, Role::Manager)) }
}

pub(crate) fn network(name: &str, subnet: Option<&str>) -> NetworkSpec {
    NetworkSpec {
        name: name.into(),
        labels: BTreeMap::new(),
        subnet: subnet.map(|text| text.parse().unwrap()),
        gateway: None,
        ip_range: None,
        ipv6: None,
        aux_addresses: BTreeMap::new(),
        mtu: None,
        attachable: false,
        internal: false,
        ingress: false,
        options: BTreeMap::new(),
        encrypted: false,
    }
}

pub(crate) fn service(name: &str, replicas: u64, networks: &[NetworkId]) -> ServiceSpec {
    ServiceSpec {
        name: name.into(),
        labels: BTreeMap::new(),
        mode: ServiceMode::Replicated { replicas },
        task: TaskSpec {
            // Use host programs, because nodes of every release can run them.
            runtime: Runtime::Process,
            command: vec!["server".into()],
            restart: RestartPolicy { delay: Duration::from_secs(5), ..RestartPolicy::default() },
            ..TaskSpec::default()
        },
        networks: networks
            .iter()
            .map(|id| NetworkAttachment { network: *id, aliases: Vec::new() })
            .collect(),
        endpoint_mode: EndpointMode::Vip,
        ports: Vec::new(),
        update: UpdatePolicy::default(),
        rollback: UpdatePolicy::default(),
        raw: None,
    }
}

/// The named volume `data` at `/data`.
pub(crate) fn volume(read_only: bool) -> Mount {
    let source = MountSource::Volume {
        name: Some("data".into()),
        no_copy: false,
        subpath: None,
        driver: None,
        options: BTreeMap::new(),
        labels: BTreeMap::new(),
    };
    Mount { target: "/data".into(), read_only, source }
}

/// Lets a service's tasks start without their data.
pub(crate) fn fail_over(spec: &mut ServiceSpec) {
    spec.labels.insert(VOLUMES_LABEL.into(), "any".into());
}

pub(crate) fn port(published: u16) -> PortSpec {
    PortSpec { protocol: Protocol::Tcp, target: 80, published }
}

/// The state that a task's node is told to reach.
pub(crate) fn target_state(task: &Task) -> TaskState {
    match task.stop {
        Stop::Draining { .. } => TaskState::Running,
        Stop::No | Stop::Released => task.desired.min(TaskState::Shutdown),
    }
}

/// A simulated node that follows the revision stream for all networks, and applies each change to
/// its own copy of the records.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    log: RecordLog,
    records: RecordSet,
}

impl Follower {
    pub(crate) fn follow(&mut self, store: &Store) -> &RecordSet {
        self.log.update(store);
        let networks = store.networks.keys().copied().map(Scope::Network);
        let wanted: BTreeSet<Scope> = networks.chain([Scope::Cluster]).collect();
        let delta = self.log.delta(self.records.revision, &self.records.scopes, &wanted);
        self.records.apply(delta);
        &self.records
    }
}

/// A store with a clock that the test advances.
#[derive(Debug, Default)]
pub(crate) struct Bench {
    pub(crate) store: Store,
    pub(crate) now_ms: u64,
    pub(crate) memory: LeaderMemory,
    /// If set, the test decides which revision each node has acknowledged. Otherwise every node
    /// acknowledges each revision at once.
    pub(crate) manual_acks: bool,
    ids: u128,
}

impl Bench {
    /// A cluster of `count` ready nodes. The first node is the manager.
    pub(crate) fn with_nodes(count: u8) -> Self {
        Self::with_spec(count, ClusterSpec::default())
    }

    fn with_spec(count: u8, spec: ClusterSpec) -> Self {
        Self::build(count, spec, Level::OWN)
    }

    /// Like [`Self::with_nodes`], but the store and all nodes have this level.
    pub(crate) fn at_level(count: u8, level: Level) -> Self {
        Self::build(count, ClusterSpec::default(), level)
    }

    fn build(count: u8, spec: ClusterSpec, level: Level) -> Self {
        let mut bench = Self { now_ms: 1_000_000, ..Self::default() };
        let mut init = InitCluster { spec, ..init() };
        init.first.description.level = level;
        bench.apply(Command::Init(Box::new(init))).unwrap();

        for number in 2..=count {
            let mut node = new_node(number, Role::Worker);
            node.description.level = level;
            bench.apply(Command::AddNode(Box::new(node))).unwrap();
        }
        for number in 1..=count {
            bench.node_state(number, NodeState::Ready);
        }

        bench.apply(Command::RaiseLevel(level)).unwrap();
        bench
    }

    /// Like [`Self::with_nodes`], with these settings and with IPv6 on every node.
    pub(crate) fn with_ipv6_nodes(count: u8, spec: ClusterSpec) -> Self {
        let mut bench = Self::with_spec(count, spec);
        for number in 1..=count {
            bench.describe(number, |description| description.ipv6 = true);
        }
        bench
    }

    pub(crate) fn node_level(&mut self, number: u8, level: Level) {
        self.describe(number, |description| description.level = level);
    }

    pub(crate) fn describe(&mut self, number: u8, change: impl FnOnce(&mut NodeDescription)) {
        let id = node_id(u128::from(number));
        let mut description = self.store.nodes[&id].description.clone();
        change(&mut description);
        let report = NodeReport { id, status: None, description: Some(description) };
        self.apply(Command::ReportNodes(vec![report])).unwrap();
    }

    /// Applies a command. If it is rejected, asserts that the store's contents are unchanged.
    pub(crate) fn apply(&mut self, command: Command) -> Result<Outcome, Rejection> {
        let mut before = self.store.clone();
        let revision = self.store.revision.next().unwrap();
        let outcome = self.store.apply(revision, &Proposal { now_ms: self.now_ms, command });
        if outcome.is_err() {
            before.revision = revision;
            assert_eq!(before, self.store, "a rejected command left a trace");
        }
        outcome
    }

    pub(crate) fn node_state(&mut self, number: u8, state: NodeState) {
        self.node_status(number, state, state == NodeState::Down);
    }

    pub(crate) fn node_status(&mut self, number: u8, state: NodeState, lost: bool) {
        self.set_node_status(number, NodeStatus { state, lost, ..NodeStatus::default() });
    }

    /// Marks a node's data path as unreachable while its daemon stays connected.
    pub(crate) fn cut_off(&mut self, number: u8, lost: bool) {
        let state = if lost { NodeState::Down } else { NodeState::Disconnected };
        let silent = Silent::DataPath;
        self.set_node_status(number, NodeStatus { state, lost, silent, ..NodeStatus::default() });
    }

    pub(crate) fn set_node_status(&mut self, number: u8, status: NodeStatus) {
        let id = node_id(u128::from(number));
        let report = NodeReport { id, status: Some(status), description: None };
        self.apply(Command::ReportNodes(vec![report])).unwrap();
    }

    pub(crate) fn create_network(&mut self, number: u128, spec: NetworkSpec) -> NetworkId {
        let id = network_id(number);
        self.apply(Command::CreateNetwork { id, spec }).unwrap();
        id
    }

    pub(crate) fn create_service(&mut self, number: u128, spec: ServiceSpec) -> ServiceId {
        let id = service_id(number);
        self.apply(Command::CreateService { id, spec: Box::new(spec) }).unwrap();
        id
    }

    pub(crate) fn update_service(
        &mut self,
        id: ServiceId,
        change: impl FnOnce(&mut ServiceSpec),
    ) -> Result<Outcome, Rejection> {
        let Service { meta, mut spec, .. } = self.store.services[&id].clone();
        change(&mut spec);
        self.apply(Command::UpdateService { id, version: meta.version, spec: Box::new(spec) })
    }

    /// Completes a service's update, as the leader does after the monitoring period.
    pub(crate) fn complete_update(&mut self, service: ServiceId) {
        let completed = TaskChange::Update {
            service,
            spec_version: self.store.services[&service].spec_version,
            state: UpdateState::Completed,
            message: String::new(),
        };
        self.apply(Command::ChangeTasks(vec![completed])).unwrap();
    }

    /// Runs the leader's `decide` once and applies its commands. Returns whether there were any,
    /// and the next wake-up time.
    pub(crate) fn round(&mut self) -> (bool, Option<u64>) {
        if !self.manual_acks {
            let all = self.store.nodes.keys();
            self.memory.acked = all.map(|node| (*node, self.store.revision)).collect();
        }
        let fresh = |ids: &mut u128| {
            *ids += 1;
            // Scramble the ids, because real ids are not sequential.
            ids.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
        };
        let (mut uncached, mut same_ids) = (self.memory.without_cache(), self.ids);
        let expected =
            decide(&self.store, &mut uncached, self.now_ms, &mut || fresh(&mut same_ids));
        let ids = &mut self.ids;
        let decision = decide(&self.store, &mut self.memory, self.now_ms, &mut || fresh(ids));
        assert_eq!(decision, expected, "a full scan gives a different decision");
        let busy = !decision.commands.is_empty();
        for command in decision.commands {
            self.apply(command).unwrap();
        }
        (busy, decision.wake_at_ms)
    }

    /// Runs the leader's `decide` until it proposes nothing. Panics if that takes too many calls.
    pub(crate) fn settle(&mut self) -> Option<u64> {
        for _ in 0..8 {
            let (busy, wake) = self.round();
            if !busy {
                return wake;
            }
        }
        let last = decide(&self.store, &mut self.memory, self.now_ms, &mut || 0);
        panic!("decide does not converge: {last:?}");
    }

    pub(crate) fn report(&mut self, task: TaskId, state: TaskState) {
        let Some(node) = self.store.tasks.get(&task).and_then(|task| task.node) else { return };
        let status = TaskStatus { state, since_ms: self.now_ms, ..TaskStatus::default() };
        self.apply(Command::ReportTasks { node, statuses: vec![(task, status)] }).unwrap();
    }

    /// Runs the leader until the cluster converges. Each task reaches its desired state at once,
    /// unless its node's daemon is disconnected.
    pub(crate) fn run(&mut self) {
        for _ in 0..200 {
            self.settle();
            let reports: Vec<(TaskId, TaskState)> = self
                .store
                .tasks
                .values()
                .filter(|task| task.status.state >= TaskState::Assigned)
                .filter(|task| !task.status.state.is_final())
                .filter(|task| !self.is_daemon_silent(task))
                .filter_map(|task| {
                    let goal = target_state(task);
                    (task.status.state < goal).then_some((task.id, goal))
                })
                .collect();
            if reports.is_empty() {
                return;
            }
            for (task, state) in reports {
                self.report(task, state);
            }
        }
        panic!("the cluster does not converge");
    }

    /// Whether the task has no node, or its node's daemon is disconnected or stalled.
    pub(crate) fn is_daemon_silent(&self, task: &Task) -> bool {
        let node = task.node.and_then(|id| self.store.nodes.get(&id));
        node.is_none_or(|node| (node.is_down() && !node.is_cut_off()) || node.is_stalled())
    }

    /// The tasks of a service that have not ended.
    pub(crate) fn live(&self, service: ServiceId) -> Vec<&Task> {
        self.store
            .tasks
            .values()
            .filter(|task| task.service == service && !task.status.state.is_final())
            .collect()
    }

    pub(crate) fn running(&self, service: ServiceId) -> usize {
        self.live(service).iter().filter(|task| task.status.state == TaskState::Running).count()
    }

    /// The texts of all warnings, one on each line.
    pub(crate) fn warnings(&self) -> String {
        let all = warnings::all(&self.store, None, self.now_ms);
        all.into_iter().map(|warning| warning.text).collect::<Vec<_>>().join("\n")
    }

    pub(crate) fn version(&self, service: ServiceId) -> Revision {
        self.store.services[&service].meta.version
    }
}
