//! A simulated cluster: the store, the leader's loops, and nodes that obey, fail, vanish and
//! return, over seeded random histories. The invariants are checked after every step. At the end
//! all faults are healed, and every service must converge. Simulated nodes follow the revision
//! stream through randomly chosen managers.

mod addresses;
mod failures;
mod jobs;
mod policy;
mod sessions;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_history::SeededRng;
use mesh_types::{
    NetworkId, NodeId, Revision, ServiceId, TaskId,
    record::{RecordSet, Scope},
    resources::ResourceSet,
    spec::{
        EndpointMode, FailureAction, RestartCondition, ServiceMode, ServiceSpec, UpdateOrder,
        UpdatePolicy,
    },
    task::{InterfaceKind, TaskState},
};

use crate::{
    command::Command,
    fixtures::{
        Bench, NODE_CAPACITY, network, network_id, new_node, node_id, port, service, service_id,
        target_state,
    },
    leader::replacement_deferred,
    model::{Availability, Holder, Network, Node, NodeState, Role, Stop, Task, UpdateState},
    store::{Family, Store, subnets::overlap},
    stream::{NodeTasks, RecordLog, assignments},
};

/// The default number of seeds to simulate. They take a few seconds in an unoptimised build.
const SEEDS: u64 = 200;

/// The seeds to run. The environment variable `MESH_SIM_SEED` overrides the first seed, and
/// `MESH_SIM_SEEDS` their number.
fn seeds(default: u64) -> std::ops::Range<u64> {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = variable("MESH_SIM_SEED").unwrap_or(0);
    first..first + variable("MESH_SIM_SEEDS").unwrap_or(default)
}

/// Prints how to replay a seed if its run panics.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let Self(seed) = self;
            eprintln!(
                "seed {seed} fails; again: MESH_SIM_SEED={seed} MESH_SIM_SEEDS=1 \
                 cargo test --workspace --lib -- sim::"
            );
        }
    }
}

struct Sim {
    bench: Bench,
    rng: SeededRng,
    next_object: u128,
    next_node: u8,
    /// The task that each endpoint id was leased to.
    endpoints: BTreeMap<u64, TaskId>,
    followers: Followers,
}

/// Simulated nodes that receive the revision stream. They switch at random between two managers,
/// one of which lags.
struct Followers {
    logs: [RecordLog; 2],
    subscribers: sessions::Subscribers,
    sets: Vec<RecordSet>,
    scopes: BTreeSet<Scope>,
}

impl Sim {
    fn new(seed: u64) -> Self {
        let mut bench = Bench::with_nodes(3);
        bench.manual_acks = true;
        let logs = [RecordLog::default(), RecordLog::with_tombstones(4)];
        let sets = vec![RecordSet::default(); 3];
        let subscribers = sessions::Subscribers::default();
        let scopes = BTreeSet::from([Scope::Cluster]);
        let followers = Followers { logs, subscribers, sets, scopes };
        let (rng, endpoints) = (SeededRng::new(seed), BTreeMap::new());
        Self { bench, rng, next_object: 1, next_node: 4, endpoints, followers }
    }

    fn fresh(&mut self) -> u128 {
        self.next_object += 1;
        self.next_object
    }

    fn services(&self) -> Vec<ServiceId> {
        self.bench.store.services.keys().copied().collect()
    }

    fn networks(&self) -> Vec<NetworkId> {
        let networks = self.bench.store.networks.values();
        networks.filter(|network| !network.spec.ingress).map(|network| network.id).collect()
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.bench.store.nodes.keys().copied().collect()
    }

    /// Applies a command that may be rejected. `Bench::apply` checks that a rejection changes no
    /// object.
    fn try_apply(&mut self, command: Command) {
        let _ = self.bench.apply(command);
    }

    fn random_spec(&mut self, name: String) -> ServiceSpec {
        let mut networks: Vec<NetworkId> = Vec::new();
        for id in self.networks() {
            if self.rng.chance(40) {
                networks.push(id);
            }
        }
        let mut spec = service(&name, self.rng.below(6), &networks);
        if self.rng.chance(25) {
            spec.mode = ServiceMode::Global;
        }
        if self.rng.chance(20) {
            spec.endpoint_mode = EndpointMode::Dnsrr;
        }
        if self.rng.chance(30) {
            spec.ports.push(port(self.rng.below(3) as u16 * 8000));
        }
        if self.rng.chance(30) {
            spec.task.restart.max_attempts = Some(self.rng.below(3));
        }
        if self.rng.chance(20) {
            spec.task.restart.condition = RestartCondition::OnFailure;
        }
        if self.rng.chance(25) {
            spec.task.constraints.push("node.labels.zone==a".parse().unwrap());
        }
        if self.rng.chance(30) {
            let reserved = &mut spec.task.resources.reserved;
            reserved.nano_cpus = self.rng.below(5) * 1_000_000_000;
            reserved.memory_bytes = self.rng.below(5) << 30;
        }
        if self.rng.chance(20) {
            spec.task.max_per_node = 1 + self.rng.below(2);
        }
        if self.rng.chance(20) {
            spec.task.spread.push("node.labels.zone".parse().unwrap());
        }
        spec.update = self.random_policy();
        spec.rollback = self.random_policy();
        spec
    }

    fn random_policy(&mut self) -> UpdatePolicy {
        let orders = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
        let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback];
        UpdatePolicy {
            parallelism: self.rng.below(3),
            delay: Duration::from_secs(self.rng.below(3)),
            on_failure: self.rng.pick(&actions).unwrap(),
            monitor: Duration::from_secs(self.rng.below(6)),
            max_failure_ppm: self.rng.pick(&[0, 300_000]).unwrap(),
            order: self.rng.pick(&orders).unwrap(),
            deadline: self.rng.chance(30).then_some(Duration::from_secs(8)),
        }
    }

    /// Lets random nodes acknowledge the current revision, fall silent, or recover.
    fn acknowledge(&mut self) {
        let memory = &mut self.bench.memory;
        for node in self.bench.store.nodes.keys() {
            if self.rng.chance(20) {
                memory.acked.insert(*node, self.bench.store.revision);
            }
            if self.rng.chance(5) && !memory.silent.remove(node) {
                memory.silent.insert(*node);
            }
        }
    }

    /// Runs the leader's `decide` once. Checks that no task is stopped while a node may still send
    /// it new connections.
    fn round(&mut self) {
        let before = self.bench.store.clone();
        self.bench.round();
        check_stop_first(&before, &self.bench.store);
        let memory = &self.bench.memory;
        for (id, task) in before.tasks.iter() {
            let Stop::Draining { at, since_ms } = task.stop else { continue };
            if self.bench.store.tasks.get(id).is_none_or(|task| task.stop != Stop::Released) {
                continue;
            }
            let lost = before.nodes.get(&task.node.unwrap()).is_none_or(|node| node.status.lost);
            let waits_for = |node: &&Node| {
                !node.is_down()
                    && !memory.silent.contains(&node.id)
                    && memory.acked.get(&node.id).is_none_or(|acked| *acked < at)
            };
            let late = self.bench.now_ms >= since_ms + 10_000;
            let known = !before.nodes.values().any(|node| waits_for(&node));
            assert!(lost || late || known, "released too early: {task:#?}");
        }
    }

    fn step(&mut self) {
        self.acknowledge();
        self.bench.now_ms += self.rng.below(2_000);
        match self.rng.below(20) {
            0 => {
                let number = self.fresh();
                let subnet = format!("10.77.{}.0/29", self.rng.below(4));
                let subnet = self.rng.chance(60).then_some(subnet.as_str().to_owned());
                let mut spec = network(&format!("net{}", self.rng.below(6)), subnet.as_deref());
                spec.internal = self.rng.chance(30);
                spec.encrypted = self.rng.chance(50);
                self.try_apply(Command::CreateNetwork { id: network_id(number), spec });
            }
            1 => {
                let networks = self.networks();
                let Some(id) = self.rng.pick(&networks) else { return };
                if self.rng.chance(30) {
                    self.try_apply(Command::RotateKeys { network: Some(id) });
                    return;
                }
                self.try_apply(Command::RemoveNetwork { id });
            }
            2 | 3 => {
                let number = self.fresh();
                let name = format!("svc{}", self.rng.below(5));
                let spec = Box::new(self.random_spec(name));
                self.try_apply(Command::CreateService { id: service_id(number), spec });
            }
            4 | 5 => {
                let services = self.services();
                let Some(id) = self.rng.pick(&services) else { return };
                let old = self.bench.store.services[&id].clone();
                let mut spec = self.random_spec(old.spec.name.clone());
                if self.rng.chance(50) {
                    // Keep the old spec except for its mode, which holds the replica count.
                    spec = ServiceSpec { mode: spec.mode, ..old.spec };
                }
                let version = old.meta.version;
                self.try_apply(Command::UpdateService { id, version, spec: Box::new(spec) });
            }
            6 => {
                let services = self.services();
                let Some(id) = self.rng.pick(&services) else { return };
                if self.rng.chance(40) {
                    self.try_apply(Command::RemoveService { id });
                } else {
                    let version = self.bench.version(id);
                    self.try_apply(Command::RollBackService { id, version });
                }
            }
            7 | 8 => self.change_nodes(),
            9..=13 => self.nodes_report(),
            _ => self.round(),
        }
    }

    fn change_nodes(&mut self) {
        let nodes = self.nodes();
        let Some(id) = self.rng.pick(&nodes) else { return };
        match self.rng.below(6) {
            0 if self.next_node < 40 => {
                let number = self.next_node;
                self.next_node += 1;
                let mut node = new_node(number, Role::Worker);
                if self.rng.chance(20) {
                    // Reuse an existing node's address, as if its machine had rejoined under a new
                    // id.
                    node.vtep = self.bench.store.nodes[&id].vtep;
                }
                self.try_apply(Command::AddNode(Box::new(node)));
                self.bench.node_state(number, NodeState::Ready);
            }
            1 => self
                .try_apply(Command::RemoveNode { id, force: self.bench.now_ms.is_multiple_of(3) }),
            2 | 3 => {
                let states =
                    [NodeState::Down, NodeState::Ready, NodeState::Ready, NodeState::Unknown];
                let state = self.rng.pick(&states).unwrap_or_default();
                let number = u8::try_from(id.bits()).unwrap();
                if state == NodeState::Down && self.rng.chance(30) {
                    let lost = self.rng.chance(50);
                    self.bench.cut_off(number, lost);
                } else if state == NodeState::Down && self.rng.chance(50) {
                    // Only the node's daemon is silent.
                    self.bench.node_status(number, NodeState::Disconnected, false);
                } else {
                    self.bench.node_state(number, state);
                }
            }
            _ => {
                let all = [
                    Availability::Active,
                    Availability::Active,
                    Availability::Pause,
                    Availability::Drain,
                ];
                let node = self.bench.store.nodes[&id].clone();
                let mut spec = node.spec;
                spec.availability = self.rng.pick(&all).unwrap_or_default();
                let zone = self.rng.pick(&["a", "b"]).unwrap_or_default();
                spec.labels.insert("zone".into(), zone.into());
                self.try_apply(Command::UpdateNode { id, version: node.meta.version, spec });
            }
        }
    }

    /// Reports random progress and failures for the tasks of reachable nodes.
    fn nodes_report(&mut self) {
        for node in self.nodes() {
            let seen = &self.bench.store.nodes[&node];
            if seen.is_down() && !seen.is_cut_off() {
                continue;
            }
            for assigned in assignments(&self.bench.store, node) {
                let task = &self.bench.store.tasks[&assigned.id];
                let state = task.status.state;
                let next = match self.rng.below(10) {
                    0 => TaskState::Failed,
                    1 if state < TaskState::Ready => TaskState::Rejected,
                    2 if state == TaskState::Running => TaskState::Complete,
                    3 => TaskState::Assigned,
                    _ if assigned.desired > TaskState::Running => TaskState::Shutdown,
                    _ => assigned.desired,
                };
                self.bench.report(assigned.id, next);
            }
        }
    }

    fn check(&mut self) {
        check_leases(&self.bench.store);
        check_tasks(&self.bench.store);
        check_capacity(&self.bench.store);
        for task in self.bench.store.tasks.values() {
            for lease in &task.leases {
                let owner = *self.endpoints.entry(lease.endpoint.get()).or_insert(task.id);
                assert_eq!(owner, task.id, "endpoint ids are never reused");
            }
        }
        self.followers.step(&self.bench.store, &mut self.rng);
    }

    /// Heals all nodes and advances time until the cluster converges.
    fn heal(&mut self) {
        self.bench.manual_acks = false;
        self.bench.memory.silent.clear();
        for id in self.nodes() {
            let node = self.bench.store.nodes[&id].clone();
            let mut spec = node.spec;
            spec.availability = Availability::Active;
            spec.labels.insert("zone".into(), "a".into());
            self.try_apply(Command::UpdateNode { id, version: node.meta.version, spec });
            self.bench.node_state(u8::try_from(id.bits()).unwrap(), NodeState::Ready);
        }
        for _ in 0..400 {
            self.bench.run();
            self.check();
            match self.bench.settle() {
                Some(wake) => self.bench.now_ms = self.bench.now_ms.max(wake),
                None => return,
            }
        }
        panic!("the cluster does not converge");
    }

    fn check_converged(&self) {
        let store = &self.bench.store;
        for service in store.services.values() {
            let wanted: Vec<&Task> = store
                .tasks
                .values()
                .filter(|task| task.service == service.id && task.desired <= TaskState::Running)
                .collect();
            let count = match service.spec.mode {
                ServiceMode::Replicated { replicas } => usize::try_from(replicas).unwrap(),
                ServiceMode::Global => store.nodes.len(),
                // `sim/jobs.rs` checks jobs.
                ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => continue,
            };
            // An update stays in progress while a task waits for capacity.
            let waits = wanted.iter().any(|task| lacks_capacity(task));
            assert!(waits || service.active_rollout().is_none(), "{service:#?}");
            // In a start-first update, the old task keeps running while its successor waits for
            // capacity. Count such a pair only once.
            let successors =
                wanted.iter().filter(|task| lacks_capacity(task) && task.replaces.is_some());
            let successors =
                successors.filter(|new| wanted.iter().any(|old| new.replaces == Some(old.id)));
            assert_eq!(wanted.len() - successors.count(), count, "places of {}", service.spec.name);
            for task in wanted {
                let done = task.status.state.is_final()
                    && (task.spec.restart.condition != RestartCondition::Any
                        || task.spec.restart.max_attempts.is_some());
                let starved = task.status.state == TaskState::New
                    && task.status.err.starts_with("no free address on network");
                let runs = task.status.state == TaskState::Running;
                assert!(done || starved || runs || lacks_capacity(task), "{task:#?}");
                // A failed update may leave tasks with the old spec.
                let gave_up =
                    service.active_rollout().is_none() && !service.update_failures.is_empty();
                assert!(gave_up || waits || !service.outdates(task), "{service:#?} {task:#?}");
            }
        }
        for task in store.tasks.values().filter(|task| task.desired > TaskState::Running) {
            assert!(task.status.state.is_final(), "{task:#?}");
        }
    }
}

/// Checks the stop-first update order: the leader must never start a new task while the task that
/// it replaces is known to be running.
fn check_stop_first(before: &Store, after: &Store) {
    let started = |task: &&Task| {
        let waited = before.tasks.get(&task.id).is_none_or(|was| was.desired < TaskState::Running);
        waited && task.desired == TaskState::Running && task.replaces.is_none()
    };
    for new in after.tasks.values().filter(started) {
        let spec = &before.services[&new.service].spec;
        if [spec.update.order, spec.rollback.order].contains(&UpdateOrder::StartFirst) {
            continue;
        }
        let earlier = before.tasks.of(new.service).filter(|old| old.place() == new.place());
        let last = earlier.filter(|old| old.running.is_some()).max_by_key(|old| old.age());
        let Some(old) = last.filter(|old| old.status.state == TaskState::Running) else { continue };
        let node = &before.nodes[&old.node.unwrap()];
        assert!(node.status.lost && !node.is_cut_off(), "{new:#?} starts beside {old:#?}");
    }
}

/// Checks that every lease has exactly one holder, that the holder lists the lease too, and that
/// ended tasks hold no leases.
fn check_leases(store: &Store) {
    let mut vnis = BTreeSet::new();
    let mut endpoints = BTreeSet::new();
    let mut ports = BTreeSet::new();
    for network in store.networks.values() {
        assert!(vnis.insert(network.vni));
        check_subnets(store, network);
        for (address, holder) in &network.leases {
            let known = match holder {
                Holder::Auxiliary => network.spec.aux_addresses.values().any(|aux| aux == address),
                Holder::Gateway => network.subnets().any(|subnet| subnet.gateway == *address),
                Holder::Vip(service) => {
                    store.services[service].vips.contains(&(network.id, *address))
                }
                Holder::Endpoint(task, endpoint) => store.tasks[task].leases.iter().any(|lease| {
                    lease.endpoint == *endpoint
                        && lease.addresses().any(|own| own.ip() == *address)
                        && lease.kind.network() == Some(network.id)
                }),
            };
            assert!(known, "{address} is held by {holder:?}, which has no such lease");
        }
    }
    for service in store.services.values() {
        for (network, vip) in &service.vips {
            assert_eq!(store.networks[network].leases[vip], Holder::Vip(service.id));
        }
        for port in &service.ports {
            assert!(port.published != 0 && ports.insert((port.protocol, port.published)));
        }
    }
    let mut local = 0;
    for task in store.tasks.values() {
        let state = task.status.state;
        assert!(task.leases.is_empty() || !state.is_final());
        for lease in &task.leases {
            assert!(endpoints.insert(lease.endpoint));
            let holder = Holder::Endpoint(task.id, lease.endpoint);
            match lease.kind {
                InterfaceKind::Overlay { network, .. } => {
                    let network = &store.networks[&network];
                    assert!(lease.addresses().map(|it| Family::of(it.ip())).eq(network.families()));
                    assert!(lease.addresses().all(|it| network.leases[&it.ip()] == holder));
                }
                InterfaceKind::IngressGateway { network } => {
                    assert_eq!(lease.address6.is_some(), store.any_routed(&task.networks));
                    assert_eq!(store.networks[&network].leases[&lease.address.ip()], holder);
                }
                InterfaceKind::Local { .. } => panic!("managers lease nothing on local networks"),
                InterfaceKind::LocalGateway => {
                    let node = task.node.expect("a node-local address is on a node");
                    assert_eq!(store.local_gateways[&node][&lease.address.ip()], task.id);
                    local += 1;
                }
            }
        }
        if state >= TaskState::Assigned && !state.is_final() {
            assert!(store.nodes.contains_key(&task.node.unwrap()));
            let overlays =
                task.leases.iter().filter(|l| matches!(l.kind, InterfaceKind::Overlay { .. }));
            assert_eq!(overlays.count(), task.networks.len());
        }
    }
    assert_eq!(store.local_gateways.values().map(BTreeMap::len).sum::<usize>(), local);
}

/// Checks that a network's subnets overlap no other subnet, and that it counts its leases
/// correctly.
fn check_subnets(store: &Store, network: &Network) {
    for subnet in network.subnets() {
        let all = store.networks.values().flat_map(Network::subnets);
        assert_eq!(all.filter(|other| overlap(other.range, subnet.range)).count(), 1);
    }
    for family in network.families() {
        let leases = network.leases.iter().filter(|(address, _)| Family::of(**address) == family);
        let held = leases.filter(|(_, holder)| **holder != Holder::Gateway).count();
        assert_eq!(network.usage_of(family).1, held as u128);
    }
}

/// Checks that no node's reservations exceed its capacity.
fn check_capacity(store: &Store) {
    let mut reserved: BTreeMap<NodeId, ResourceSet> = BTreeMap::new();
    for task in store.tasks.values() {
        let state = task.status.state;
        if let Some(node) = task.node.filter(|_| state >= TaskState::Assigned && !state.is_final())
        {
            let sum = reserved.entry(node).or_default();
            *sum = sum.plus(&task.spec.resources.reserved);
        }
    }
    for (node, sum) in reserved {
        assert_eq!(sum.min(&NODE_CAPACITY), sum, "node {node} is overcommitted");
    }
}

/// Whether a task is pending because the nodes lack resources or have reached the per-node replica
/// limit.
fn lacks_capacity(task: &Task) -> bool {
    task.status.state == TaskState::Pending
        && ["insufficient", "max replicas"].iter().any(|word| task.status.err.contains(word))
}

fn check_tasks(store: &Store) {
    for task in store.tasks.values() {
        assert!(!task.status.message.is_empty(), "{task:#?}");
        assert!(task.history.is_sorted_by(|a, b| a.0 < b.0), "{:?}", task.history);
        assert_eq!(task.history.last().map(|(state, _)| *state), Some(task.status.state));
        let live = task.desired <= TaskState::Running && !task.status.state.is_final();
        let duplicates = store.tasks.values().filter(|other| {
            live && other.id != task.id
                && other.replaces != Some(task.id)
                && task.replaces != Some(other.id)
                && other.service == task.service
                && (other.slot, other.slot.map_or(other.node, |_| None))
                    == (task.slot, task.slot.map_or(task.node, |_| None))
                && other.desired <= TaskState::Running
                && !other.status.state.is_final()
        });
        assert_eq!(duplicates.count(), 0, "a place has one live task: {task:#?}");
    }
}

fn snapshot(log: &RecordLog, wanted: &BTreeSet<Scope>) -> RecordSet {
    let mut set = RecordSet::default();
    set.apply(log.delta(Revision::MIN, &BTreeSet::new(), wanted));
    set
}

impl Followers {
    /// The scopes that a node needs.
    fn scopes_of(store: &Store, node: NodeId) -> BTreeSet<Scope> {
        let mut tasks = NodeTasks::new(node);
        tasks.update(store);
        tasks.scopes(store)
    }

    fn step(&mut self, store: &Store, rng: &mut SeededRng) {
        self.scopes.extend(store.networks.keys().map(|id| Scope::Network(*id)));
        let [current, late] = &mut self.logs;
        current.update(store);
        if rng.chance(30) {
            late.update(store);
        }
        if rng.chance(3) {
            // The lagging manager restarts.
            *late = RecordLog::with_tombstones(4);
            late.update(store);
        }
        let mut truth = RecordLog::default();
        truth.update(store);
        self.subscribers.step(store, &truth);
        let everything = self.scopes.clone();
        assert_eq!(snapshot(&self.logs[0], &everything), snapshot(&truth, &everything));
        let index = rng.below(self.sets.len() as u64) as usize;
        let manager = rng.below(2) as usize;
        let wanted: BTreeSet<Scope> = if rng.chance(50) {
            let nodes: Vec<NodeId> = store.nodes.keys().copied().collect();
            rng.pick(&nodes).map(|node| Self::scopes_of(store, node)).unwrap_or_default()
        } else {
            self.scopes.iter().filter(|_| rng.chance(60)).copied().collect()
        };
        let (log, set) = (&self.logs[manager], &mut self.sets[index]);
        let from = set.revision;
        let delta = log.delta(from, &set.scopes, &wanted);
        let behind = delta.to == from && delta.scopes != wanted;
        // A delta may be delivered twice.
        set.apply(delta.clone());
        set.apply(delta);
        assert!(set.revision >= from);
        let expected = snapshot(log, &wanted);
        if !behind && expected.revision == set.revision {
            assert_eq!(*set, expected);
        }
    }
}

#[test]
fn random_histories_preserve_the_invariants_and_converge() {
    for seed in seeds(SEEDS) {
        let _replay = Replay(seed);
        let mut sim = Sim::new(seed);
        let steps = 60 + sim.rng.below(120);
        for _ in 0..steps {
            sim.step();
            sim.check();
        }
        sim.heal();
        sim.check_converged();
        let bytes = rmp_serde::to_vec_named(&sim.bench.store).unwrap();
        assert_eq!(rmp_serde::from_slice::<Store>(&bytes).unwrap(), sim.bench.store);
    }
}

/// The number of the service's tasks that receive new connections.
fn serving(bench: &Bench, id: ServiceId) -> usize {
    let tasks = bench.live(id);
    let ready = |task: &&&Task| {
        task.status.state == TaskState::Running && task.desired <= TaskState::Running
    };
    tasks.iter().filter(ready).count()
}

#[test]
fn updates_and_drains_leave_enough_tasks_serving() {
    for seed in seeds(SEEDS / 5) {
        let _replay = Replay(seed);
        let mut rng = SeededRng::new(seed);
        let mut bench = Bench::with_nodes(4);
        let replicas = 1 + rng.below(6);
        let web = bench.create_service(1, service("web", replicas, &[]));
        bench.run();
        bench.manual_acks = true;
        let drained = rng.chance(50).then(|| node_id(2 + u128::from(rng.below(3))));
        let order = if rng.chance(50) { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
        let parallelism = 1 + rng.below(2);
        // In half of the runs, the daemon of node 4 is dead. Its task keeps serving. A stop-first
        // update waits for that task to end, and a start-first update does not.
        let dead_daemon = rng.chance(50).then_some(4);
        if let Some(number) = dead_daemon {
            bench.node_status(number, NodeState::Down, false);
        }
        let begin_ms = bench.now_ms;
        let mut updated_ms = None;
        if let Some(id) = drained {
            let Node { meta, mut spec, .. } = bench.store.nodes[&id].clone();
            spec.availability = Availability::Drain;
            bench.apply(Command::UpdateNode { id, version: meta.version, spec }).unwrap();
        } else {
            bench
                .update_service(web, |spec| {
                    spec.task.force_update += 1;
                    spec.update = UpdatePolicy { parallelism, order, ..UpdatePolicy::default() };
                })
                .unwrap();
        }
        let down = match (drained, order) {
            (None, UpdateOrder::StopFirst) => parallelism,
            _ => 0,
        };
        for _ in 0..800 {
            bench.now_ms += rng.below(300);
            bench.round();
            for node in bench.store.nodes.keys() {
                if rng.chance(30) {
                    bench.memory.acked.insert(*node, bench.store.revision);
                }
            }
            let tasks: Vec<Task> = bench.live(web).into_iter().cloned().collect();
            for task in tasks.iter().filter(|task| task.status.state >= TaskState::Assigned) {
                let obeys = task.status.state < target_state(task) && !bench.is_daemon_silent(task);
                if rng.chance(30) && obeys {
                    bench.report(task.id, target_state(task));
                }
            }
            let min_serving = usize::try_from(replicas.saturating_sub(down)).unwrap();
            assert!(serving(&bench, web) >= min_serving, "seed {seed}: {:#?}", bench.live(web));
            let update = bench.store.services[&web].update.as_ref().map(|update| update.state);
            if update == Some(UpdateState::Completed) {
                updated_ms.get_or_insert(bench.now_ms);
            }
        }
        assert_eq!(serving(&bench, web) as u64, replicas);
        let deferred = bench.live(web).iter().any(|task| replacement_deferred(&bench.store, task));
        if deferred {
            assert_eq!((order, updated_ms), (UpdateOrder::StopFirst, None), "seed {seed}");
        } else if drained.is_none() {
            let took_ms = updated_ms.map(|at| at - begin_ms);
            assert!(took_ms.is_some_and(|took| took < 50_000), "seed {seed}: {took_ms:?}");
        }
        if let Some(number) = dead_daemon {
            bench.manual_acks = false;
            bench.node_state(number, NodeState::Ready);
            bench.run();
            bench.now_ms += 5_000;
            bench.run();
        }
        assert_eq!(bench.live(web).len() as u64, replicas, "seed {seed}: the old ones are gone");
        let service = &bench.store.services[&web];
        let state = service.update.as_ref().map(|update| update.state);
        assert_eq!(state, drained.is_none().then_some(UpdateState::Completed));
        for task in bench.live(web) {
            assert!(!service.outdates(task) && (drained.is_none() || task.node != drained));
        }
    }
}
