//! The revision stream and the assignments, derived from the store.

mod egress;
#[cfg(test)]
mod five_thousand_tests;
mod hostnames;
#[cfg(test)]
mod last_resort_tests;
mod owners;
mod sessions;
#[cfg(test)]
mod sessions_tests;
mod shared_images;
mod tasks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use mesh_types::{
    NetworkId, NodeId, NodeNumber, Revision, ServiceId, TaskId,
    balance::Balancing,
    binding::Bindings,
    canary::Split,
    floating::parse_addresses,
    multicast,
    record::{
        Delta, EndpointRecord, EndpointState, NO_SERVICE, NetworkRecord, NodeRecord, Record,
        RecordKey, Scope, ServiceRecord,
    },
    spec::{Labels, PortSpec, ServiceMode},
    task::{EndpointLease, InterfaceKind, TaskState},
    traffic::Identity,
    zone::{PUBLIC_ADDRESS_LABEL, ZoneNode},
};

use self::hostnames::HostnameInputs;
pub(crate) use self::hostnames::{dotted_of_container, dotted_of_task, hostname};
pub(crate) use self::tasks::drain;
pub use self::{
    sessions::{SessionId, Sessions, Update},
    shared_images::{NeededImages, NeededImagesFeed},
    tasks::{NodeTasks, assignments},
};
use crate::{
    level::Level,
    model::{Attachment, Availability, Network, Node, Role, Service, Task},
    policy::PolicyIndex,
    store::{ObjectId, Store},
};

/// How many removed records a `RecordLog` remembers, and also how many ranges of skipped revisions
/// (`gaps`). Older ones are forgotten. A node that would need them receives all its records again,
/// instead of only the changes.
const TOMBSTONES_MAX: usize = 65_536;

/// One version of a record.
#[derive(Debug)]
pub struct LoggedRecord {
    revision: Revision,
    /// The record.
    pub record: Record,
    /// Its bytes on the wire. The first session that sends it leaves them here for the others.
    pub encoded: OnceLock<Box<[u8]>>,
}

/// The records derived from a store, each with the revision of its last change, plus tombstones of
/// removed records.
///
/// Every manager keeps such a log, and updates it after applying one or more raft entries. An
/// update that covers several entries dates all their changes to the last revision, and skips the
/// revisions before it.
///
/// In these cases the log cannot tell what a node must remove, so the node receives all its records
/// again:
/// - Another manager brought the node to a revision that this log skipped. The node may hold
///   records that were created and removed between two updates of this log.
/// - The node's revision is older than the log, which begins when the manager starts or installs a
///   snapshot.
#[derive(Debug)]
pub struct RecordLog {
    /// The store's revision at the last update.
    revision: Revision,
    /// The log does not remember which records were removed at this revision or earlier. So a node
    /// whose revision is below it must receive all its records again.
    floor: Revision,
    /// The cluster's feature level ([`Store::level`]) at the last update.
    level: Level,
    /// Whether the log has been updated at least once.
    is_initialized: bool,
    records: BTreeMap<RecordKey, Arc<LoggedRecord>>,
    /// The last change of each record, by scope. `None` is a removal.
    changed: BTreeMap<(Scope, Revision, RecordKey), Option<Arc<LoggedRecord>>>,
    /// The scopes that the last update changed.
    changed_scopes: BTreeSet<Scope>,
    tombstones: BTreeMap<RecordKey, Revision>,
    tombstones_by_revision: BTreeSet<(Revision, RecordKey)>,
    /// The ranges of revisions that the log skipped because one update covered several raft
    /// entries. Each range lies strictly between its key and its value.
    gaps: BTreeMap<Revision, Revision>,
    /// The keys of the records that each object produces.
    sources: BTreeMap<ObjectId, Vec<RecordKey>>,
    hostname_inputs: HostnameInputs,
    policies: PolicyIndex,
    /// The services with a canary. Their records list tasks, so each update derives them again.
    canaries: Vec<ServiceId>,
    /// The tasks that serve while they are replaced. Their records change if their node is lost.
    replaced: BTreeSet<TaskId>,
    limit: usize,
}

impl Default for RecordLog {
    fn default() -> Self {
        Self {
            revision: Revision::MIN,
            floor: Revision::MIN,
            level: Level::FIRST,
            is_initialized: false,
            records: BTreeMap::new(),
            changed: BTreeMap::new(),
            changed_scopes: BTreeSet::new(),
            tombstones: BTreeMap::new(),
            tombstones_by_revision: BTreeSet::new(),
            gaps: BTreeMap::new(),
            sources: BTreeMap::new(),
            hostname_inputs: HostnameInputs::default(),
            policies: PolicyIndex::default(),
            canaries: Vec::new(),
            replaced: BTreeSet::new(),
            limit: TOMBSTONES_MAX,
        }
    }
}

impl RecordLog {
    /// Brings the log up to date with the store. The cost is linear in the objects that changed.
    pub fn update(&mut self, store: &Store) {
        if self.is_initialized && store.revision <= self.revision {
            return;
        }
        self.changed_scopes.clear();

        // A higher level may change the records of objects that did not change.
        let is_incremental = self.is_initialized && self.level == store.level;
        let changes = store.changes(self.revision).filter(|_| is_incremental);
        if !self.is_initialized {
            self.is_initialized = true;
            self.floor = store.revision;
        } else if self.revision.next() != Some(store.revision) {
            self.gaps.insert(self.revision, store.revision);
        }
        // The feature level rose, so the managers were upgraded. Nodes may still hold records from
        // a manager of the older release, which lack the newer fields. Raising `floor` sends them
        // all records again.
        if std::mem::replace(&mut self.level, store.level) < store.level {
            self.floor = store.revision;
            self.changed_scopes.insert(Scope::Cluster);
        }
        self.revision = store.revision;
        for (workload, record) in self.policies.update(store, changes.as_ref()) {
            match record {
                Some(record) => self.insert(Record::Policy(Arc::new(record))),
                None => self.remove(RecordKey::Policy(workload)),
            }
        }
        let mut changes = changes
            .unwrap_or_else(|| store.objects().chain(self.sources.keys().copied()).collect());
        let renamed = self.hostname_inputs.affected_tasks(store, &changes);
        let rebound = with_host_ports(store, &changes);
        changes.extend(renamed.into_iter().chain(rebound).map(ObjectId::Task));
        changes.extend(std::mem::take(&mut self.canaries).into_iter().map(ObjectId::Service));
        if matches!(changes.first(), Some(ObjectId::Node(_))) {
            self.derive_nodes(store, &changes);
            changes.extend(self.replaced.iter().copied().map(ObjectId::Task));
        }
        changes.extend(egress::affected_network(store, &changes));
        for id in changes {
            let records = match id {
                ObjectId::Node(node) => {
                    for it in store.attachments.on(node) {
                        self.derive(ObjectId::Attachment(it.id), attachment_records(store, it));
                    }
                    continue;
                }
                ObjectId::Secret(_) => continue,
                ObjectId::Network(id) => {
                    store.networks.get(&id).map(|n| vec![network_record(store, n)])
                }
                ObjectId::Service(id) => {
                    let service = store.services.get(&id);
                    self.canaries.extend(service.and_then(|it| it.canary).map(|_| id));
                    service.map(|service| service_records(store, service))
                }
                ObjectId::Task(id) => {
                    let task = store.tasks.get(&id);
                    if task.is_some_and(serves_while_replaced) {
                        self.replaced.insert(id);
                    } else {
                        self.replaced.remove(&id);
                    }
                    task.map(|task| endpoint_records(store, task))
                }
                ObjectId::Attachment(id) => {
                    store.attachments.get(&id).map(|it| attachment_records(store, it))
                }
            };
            self.derive(id, records.unwrap_or_default());
        }
        self.compact();
    }

    /// Derives the records of the changed nodes.
    ///
    /// If several nodes have the same tunnel address, as after a machine rejoined under a new id,
    /// only one of them gets a record: a live node wins over a node that is down, and otherwise the
    /// newest node wins. A change to any node may change the winner, so all the winners are
    /// recomputed. Outbound-only nodes always get a record, because they may share the address of
    /// their NAT router.
    fn derive_nodes(&mut self, store: &Store, changes: &BTreeSet<ObjectId>) {
        let mut owners: BTreeMap<IpAddr, (bool, NodeNumber)> = BTreeMap::new();
        let claim = |node: &Node| (!node.is_down(), node.number);
        for node in store.nodes.values().filter(|node| !node.is_outbound_only()) {
            let owner = owners.entry(node.vtep).or_insert(claim(node));
            *owner = (*owner).max(claim(node));
        }
        let is_removed =
            |id: &&ObjectId| matches!(id, ObjectId::Node(node) if !store.nodes.contains_key(node));
        changes.iter().filter(is_removed).for_each(|id| self.derive(*id, Vec::new()));
        for node in store.nodes.values() {
            let current = node.is_outbound_only() || owners.get(&node.vtep) == Some(&claim(node));
            let id = ObjectId::Node(node.id);
            if changes.contains(&id) || current != self.sources.contains_key(&id) {
                let record = current.then(|| node_record(node));
                self.derive(id, record.into_iter().collect());
            }
        }
    }

    /// The delta that brings a node from revision `from` up to date. A scope is a group of records:
    /// the cluster-wide ones, or one network's. The node already has the scopes `held`, and needs
    /// the scopes `wanted`.
    ///
    /// A node that is ahead of this manager receives nothing new. That includes new scopes, because
    /// their records would be older than the node's revision.
    #[must_use]
    pub fn delta(&self, from: Revision, held: &BTreeSet<Scope>, wanted: &BTreeSet<Scope>) -> Delta {
        let (mut delta, upserts) = self.shared_delta(from, held, wanted);
        delta.upserts = upserts.iter().map(|logged| logged.record.clone()).collect();
        delta
    }

    /// Like [`Self::delta`], but the upserts come apart from it, and are not copied.
    fn shared_delta(
        &self,
        from: Revision,
        held: &BTreeSet<Scope>,
        wanted: &BTreeSet<Scope>,
    ) -> (Delta, Vec<Arc<LoggedRecord>>) {
        if from > self.revision {
            let scopes = held.intersection(wanted).copied().collect();
            return (Delta { to: from, scopes, ..Delta::default() }, Vec::new());
        }
        let skipped = self.gaps.range(..from).next_back().is_some_and(|(_, end)| from < *end);
        let reset: BTreeSet<Scope> = if from < self.floor || skipped {
            wanted.clone()
        } else {
            wanted.difference(held).copied().collect()
        };

        let mut upserts = Vec::new();
        for scope in &reset {
            upserts.extend(self.of_scope(*scope).cloned());
        }

        let mut removals = Vec::new();
        for scope in wanted.difference(&reset) {
            let Some(next) = from.next() else { break };
            let later = self.changed.range((*scope, next, FIRST_KEY)..);
            for ((.., key), change) in later.take_while(|((other, ..), _)| other == scope) {
                match change {
                    Some(logged) => upserts.push(Arc::clone(logged)),
                    None => removals.push(*key),
                }
            }
        }

        let scopes = wanted.clone();
        (Delta { to: self.revision, reset, scopes, upserts: Vec::new(), removals }, upserts)
    }

    fn of_scope(&self, scope: Scope) -> impl Iterator<Item = &Arc<LoggedRecord>> {
        use mesh_types::EndpointId;
        let all = u128::MAX;
        let ranges = match scope {
            Scope::Cluster => vec![
                RecordKey::Node(NodeNumber::MIN)..=RecordKey::Node(NodeNumber::MAX),
                RecordKey::Network(NetworkId::from_bits(0))
                    ..=RecordKey::Network(NetworkId::from_bits(all)),
                RecordKey::Policy(Identity::from_bits(0))
                    ..=RecordKey::Policy(Identity::from_bits(u64::MAX)),
            ],
            Scope::Network(id) => vec![
                RecordKey::Service(id, ServiceId::from_bits(0))
                    ..=RecordKey::Service(id, ServiceId::from_bits(all)),
                RecordKey::Endpoint(id, EndpointId::MIN)..=RecordKey::Endpoint(id, EndpointId::MAX),
            ],
        };
        ranges.into_iter().flat_map(|range| self.records.range(range)).map(|(_, logged)| logged)
    }

    /// Replaces the records of one object.
    fn derive(&mut self, source: ObjectId, records: Vec<Record>) {
        let keys: Vec<RecordKey> = records.iter().map(Record::key).collect();
        let before = match keys.is_empty() {
            true => self.sources.remove(&source),
            false => self.sources.insert(source, keys.clone()),
        };
        for key in before.into_iter().flatten().filter(|key| !keys.contains(key)) {
            self.remove(key);
        }
        for record in records {
            self.insert(record);
        }
    }

    fn insert(&mut self, record: Record) {
        let key = record.key();
        if let Some(known) = self.records.get(&key) {
            if known.record == record {
                return;
            }
            self.changed.remove(&(key.scope(), known.revision, key));
        }
        if let Some(revision) = self.tombstones.remove(&key) {
            self.tombstones_by_revision.remove(&(revision, key));
            self.changed.remove(&(key.scope(), revision, key));
        }

        let revision = self.revision;
        let logged = Arc::new(LoggedRecord { revision, record, encoded: OnceLock::new() });
        self.changed.insert((key.scope(), revision, key), Some(Arc::clone(&logged)));
        self.changed_scopes.insert(key.scope());
        self.records.insert(key, logged);
    }

    fn remove(&mut self, key: RecordKey) {
        let Some(known) = self.records.remove(&key) else { return };
        self.changed.remove(&(key.scope(), known.revision, key));
        self.changed.insert((key.scope(), self.revision, key), None);
        self.changed_scopes.insert(key.scope());
        self.tombstones.insert(key, self.revision);
        self.tombstones_by_revision.insert((self.revision, key));
    }

    fn compact(&mut self) {
        while self.tombstones_by_revision.len() > self.limit {
            let Some((revision, key)) = self.tombstones_by_revision.pop_first() else { break };
            self.tombstones.remove(&key);
            self.changed.remove(&(key.scope(), revision, key));
            self.floor = self.floor.max(revision);
        }
        while self.gaps.len() > self.limit {
            let Some((_, end)) = self.gaps.pop_first() else { break };
            self.floor = self.floor.max(end);
        }
    }
}

/// Sorts before every other key.
const FIRST_KEY: RecordKey = RecordKey::Node(NodeNumber::MIN);

/// The tasks that have host ports and belong to a changed service. Their records must be derived
/// again, because a label of the service says to which host addresses or interfaces those ports are
/// bound.
fn with_host_ports(store: &Store, changes: &BTreeSet<ObjectId>) -> Vec<TaskId> {
    let services = changes.iter().filter_map(|change| match change {
        ObjectId::Service(id) => Some(*id),
        _ => None,
    });
    let tasks = services.flat_map(|id| store.tasks.of(id));
    tasks.filter(|task| !task.host_ports.is_empty()).map(|task| task.id).collect()
}

/// The tasks and the share of a service's canary.
fn split(store: &Store, service: &Service) -> Option<Box<Split>> {
    let percent = service.canary_settings()?.percent;
    let live = store.tasks.of(service.id).filter(|task| assigned_node(task).is_some());
    let tasks = live.filter(|task| service.is_canary(task)).map(|task| task.id).collect();
    Some(Box::new(Split { percent, tasks }))
}

fn node_record(node: &Node) -> Record {
    // Labels in the node's spec override the labels that its daemon reports (`engine_labels`).
    let mut labels = node.description.engine_labels.clone();
    labels.extend(node.spec.labels.clone());
    Record::Node(NodeRecord {
        id: node.id,
        number: node.number,
        name: node.name().to_owned(),
        vtep: node.vtep,
        address: node.address.ip(),
        manager: node.spec.role == Role::Manager,
        gossip_port: node.description.gossip_port,
        esp_port: node.description.esp_port.unwrap_or(NodeRecord::ESP_PORT),
        lost: node.status.lost,
        drained: node.spec.availability == Availability::Drain,
        shares_watching: node.description.level >= Level::OLDEST,
        in_zone: in_zone(node, &labels),
        nat: node.description.nat,
        ipv6: node.description.ipv6,
        labels,
    })
}

/// How outside clients reach a node, if they can and should.
fn in_zone(node: &Node, labels: &Labels) -> Option<Box<ZoneNode>> {
    let description = &node.description;
    if description.zone.is_empty() || description.is_shutting_down() {
        return None;
    }
    let public = match labels.get(PUBLIC_ADDRESS_LABEL).and_then(|it| parse_addresses(it).ok()) {
        Some(labelled) => labelled,
        None if node.is_outbound_only() => return None,
        None => description.nat.iter().map(|_| node.address.ip()).collect(),
    };
    let held_ports = description.held_ports.keys().cloned().collect();
    Some(Box::new(ZoneNode { own: description.zone.clone(), public, held_ports }))
}

fn network_record(store: &Store, network: &Network) -> Record {
    Record::Network(NetworkRecord {
        id: network.id,
        name: network.spec.name.clone(),
        vni: network.vni,
        subnet: network.subnet,
        gateway: network.gateway,
        more_subnets: network.more_subnets.clone(),
        publish_ipv6: network.spec.ingress && store.publishes_ipv6(),
        floating: egress::floating(store, network),
        routed: store.routed_among(network.floating.keys()),
        dns_names: network.dns_names.clone(),
        egress: egress::with_holders(store, network),
        routes: network.routes.clone(),
        multicast: multicast::rate(&network.spec.options).ok().flatten(),
        mtu: network.spec.mtu,
        internal: network.spec.internal,
        ingress: network.spec.ingress,
        encrypted: network.spec.encrypted,
        rotated: network.rotated,
        local: None,
    })
}

fn service_records(store: &Store, service: &Service) -> Vec<Record> {
    let vips = |network: NetworkId| {
        let mut own = service.vips.iter().filter(|(id, _)| *id == network).map(|(_, vip)| *vip);
        match (own.next(), own.next()) {
            (primary, Some(IpAddr::V6(second))) => (primary, Some(second)),
            (primary, _) => (primary, None),
        }
    };
    let record = |network, (vip, vip6), aliases: &[String], ports: &[PortSpec]| {
        Record::Service(ServiceRecord {
            network,
            id: service.id,
            name: service.spec.name.clone(),
            aliases: aliases.to_vec(),
            mode: service.spec.endpoint_mode,
            vip,
            vip6,
            ports: ports.to_vec(),
            bindings: if ports.is_empty() { Bindings::default() } else { service.answers_at() },
            idle: service.spec.mode == ServiceMode::Replicated { replicas: 0 },
            balancing: Balancing {
                canary: split(store, service),
                ..Balancing::in_effect(&service.spec.labels)
            },
            stack: service.spec.stack().map(str::to_owned),
            private_aliases: service.private_aliases.clone().filter(|_| !aliases.is_empty()),
        })
    };
    let mut records: Vec<Record> = service
        .spec
        .networks
        .iter()
        .map(|joined| record(joined.network, vips(joined.network), &joined.aliases, &[]))
        .collect();
    if let Some(ingress) = store.ingress().filter(|_| !service.ports.is_empty()) {
        records.push(record(ingress.id, (None, None), &[], &service.ports));
    }
    records
}

/// A task that is scaled away, or whose service is removed, has the desired state `Remove`.
fn serves_while_replaced(task: &Task) -> bool {
    task.desired == TaskState::Shutdown
        && task.status.state == TaskState::Running
        && !task.status.unhealthy
}

/// A task's endpoints exist from its assignment until it has ended.
fn endpoint_records(store: &Store, task: &Task) -> Vec<Record> {
    let Some(node) = assigned_node(task).and_then(|node| store.nodes.get(&node)) else {
        return Vec::new();
    };
    let state = if task.desired > TaskState::Running || task.status.unhealthy {
        EndpointState::Draining
    } else if task.status.state == TaskState::Running {
        EndpointState::Ready
    } else {
        EndpointState::Starting
    };
    let hostname = hostname(store, task, node);
    let dotted = hostname.as_ref().and_then(|name| dotted_of_task(store, task, name));
    task.leases
        .iter()
        .filter_map(|lease| {
            let is_overlay = matches!(lease.kind, InterfaceKind::Overlay { .. });
            let (host_ports, bindings) = match lease.kind {
                InterfaceKind::IngressGateway { .. } if !task.host_ports.is_empty() => {
                    (task.host_ports.clone(), store.bindings_of(task))
                }
                _ => (Vec::new(), Bindings::default()),
            };
            Some(Record::Endpoint(EndpointRecord {
                id: lease.endpoint,
                network: lease.kind.network()?,
                node: node.number,
                address: lease.address.ip(),
                address6: lease.address6.map(|address| address.ip()),
                task: task.id,
                task_name: task.name(),
                service: task.service,
                state,
                host_ports,
                bindings,
                aliases: Vec::new(),
                hostname: hostname.clone().filter(|_| is_overlay),
                dotted_hostname: if is_overlay { dotted.clone() } else { None },
                last_resort: serves_while_replaced(task) && !node.status.lost,
            }))
        })
        .collect()
}

/// The endpoint records of an attachment, which is a container that joins an overlay network
/// without being a task. They have the same form as a task's records, so nodes of every release can
/// read them.
fn attachment_records(store: &Store, attachment: &Attachment) -> Vec<Record> {
    let Attachment { id, node, spec, leases, services } = attachment;
    let Some(node) = store.nodes.get(node) else { return Vec::new() };
    let is_unreachable = !node.serves();
    let record = |(index, lease): (usize, &EndpointLease)| {
        // The last lease is for the gateway interface `gw0`, which has no entry in `interfaces`.
        let interface = spec.interfaces.get(index);
        let names = interface.map(|it| std::iter::once(&spec.name).chain(&it.aliases).cloned());
        Some(Record::Endpoint(EndpointRecord {
            id: lease.endpoint,
            network: lease.kind.network()?,
            node: node.number,
            address: lease.address.ip(),
            address6: lease.address6.map(|address| address.ip()),
            task: *id,
            task_name: spec.name.clone(),
            service: interface.and_then(|it| services.get(&it.ifname)).map_or(NO_SERVICE, |id| *id),
            state: match interface.is_some_and(|it| it.starting) {
                // An attached container is not replaced when its node is lost, as a task would be.
                // Mark it as draining, so that DNS and VIPs still exclude it.
                _ if is_unreachable => EndpointState::Draining,
                true => EndpointState::Starting,
                false => EndpointState::Ready,
            },
            host_ports: if interface.is_none() { spec.ports() } else { Vec::new() },
            bindings: if interface.is_none() { spec.bindings() } else { Bindings::default() },
            aliases: names.into_iter().flatten().collect(),
            hostname: None,
            dotted_hostname: interface.and_then(|own| dotted_of_container(own, node)),
            last_resort: false,
        }))
    };
    leases.iter().enumerate().filter_map(record).collect()
}

/// The endpoints of a service on all networks, as they are sent to nodes.
#[must_use]
pub fn backends(store: &Store, service: ServiceId) -> Vec<EndpointRecord> {
    let task_records = store.tasks.of(service).flat_map(|task| endpoint_records(store, task));
    let attached = store.attached_for(service);
    let all = task_records.chain(attached.flat_map(|it| attachment_records(store, it)));
    let own = |record| match record {
        Record::Endpoint(endpoint) if endpoint.service == service => Some(endpoint),
        _ => None,
    };
    all.filter_map(own).collect()
}

/// A task's node, from the task's assignment until it has ended.
fn assigned_node(task: &Task) -> Option<NodeId> {
    let is_live = task.status.state >= TaskState::Assigned && !task.status.state.is_final();
    task.node.filter(|_| is_live)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl RecordLog {
        /// A log that keeps only `limit` tombstones, for tests.
        pub(crate) fn with_tombstones(limit: usize) -> Self {
            Self { limit, ..Self::default() }
        }
    }

    #[test]
    fn records_from_before_the_last_manager_was_upgraded_are_sent_anew() {
        let (mut log, mut store) = (RecordLog::default(), Store::default());
        let scopes = BTreeSet::from([Scope::Cluster]);
        let mut step = |level| {
            let from = store.revision;
            (store.revision, store.level) = (from.next().unwrap(), level);
            log.update(&store);
            !log.delta(from, &scopes, &scopes).reset.is_empty()
        };
        let levels = [Level::FIRST, Level::FIRST, Level::OWN, Level::OWN];
        assert_eq!(levels.map(&mut step), [true, false, true, false]);
    }

    #[test]
    fn a_node_that_is_ahead_gets_nothing_new() {
        let mut log = RecordLog::default();
        log.update(&Store::default());
        let ahead = Revision::new(7).unwrap();
        let held = BTreeSet::from([Scope::Cluster]);
        let wanted = BTreeSet::from([Scope::Cluster, Scope::Network(NetworkId::from_bits(1))]);
        let delta = log.delta(ahead, &held, &wanted);
        assert_eq!(delta, Delta { to: ahead, scopes: held, ..Delta::default() });
    }
}
