//! The services that a node balances: backends, weights, states and algorithm.
//!
//! These types are the same whether BPF or IPVS does the balancing. [`crate::tables`] turns them
//! into backend tables for the BPF programs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_types::{
    balance::{Affinity, Algorithm, Preference, Weight, Weights},
    ids::{EndpointId, NetworkId, NodeNumber, ServiceId},
    net::Protocol,
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord},
    spec::PortSpec,
    traffic::Identity,
};

use crate::{
    canary,
    desired::Input,
    host_ports::{self, Owner},
    object::{Key, Value},
    ports::{Answers, PortKey},
    reach::Exposure,
    shared_ports::shared_ports,
};

/// A destination at which clients reach a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SlotKey {
    /// A virtual address on a VNI.
    Vip(u32, IpAddr),
    /// A published port.
    Published(Protocol, u16),
    /// A published port at one host address. It is used if several containers or services have
    /// the port number, and takes precedence over [`Self::Published`].
    Shared(Protocol, u16, IpAddr),
}

impl SlotKey {
    /// The map entry that leads from this destination to the service.
    pub(crate) fn entry(self) -> Key {
        match self {
            Self::Vip(vni, address) => Key::MapAddress(vni, address),
            Self::Published(protocol, port) => Key::Published(protocol, port),
            Self::Shared(protocol, port, address) => Key::SharedPort(protocol, port, address),
        }
    }
}

/// The target of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Target {
    /// The task's port. 0 keeps the port that the client connected to.
    pub port: u16,
    /// Where the mesh answers the published port.
    pub answers: Answers,
    /// The address families in which the port answers, and which of them are restricted to specific
    /// addresses.
    pub exposure: Exposure,
    /// Whether a container on one of this node's local networks publishes this port number. Clients
    /// that connect to this node then reach the container, even if a cluster service publishes the
    /// same number.
    pub for_containers: bool,
    /// Whether several services publish this port number, each at addresses of its own.
    pub shared: bool,
}

impl Target {
    /// Whether the port's number leads to different backends at different addresses.
    pub(crate) fn has_rivals(&self) -> bool {
        self.for_containers || self.shared
    }
}

/// A service to balance, on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The service's id.
    pub id: ServiceId,
    /// The number by which the BPF programs identify the service's backends in network policy and
    /// traffic counts.
    pub identity: Identity,
    /// The service's name, for messages.
    pub name: String,
    /// The service's VIPs or its published ports, with each port's target.
    pub keys: BTreeMap<SlotKey, Target>,
    /// The network of the service's backends.
    pub network: NetworkId,
    /// That network's VNI.
    pub vni: u32,
    /// How the backend of a new flow is chosen.
    pub algorithm: Algorithm,
    /// Set if a client's new connections go to the same backend as its last connection.
    pub affinity: Option<Affinity>,
    /// Whether the service prefers nearby backends. These run on the node that balances the
    /// connection, or on nodes that share a label with that node.
    pub has_preference: bool,
    /// The backends, sorted by endpoint. Tasks that are still starting are not included.
    pub backends: Vec<Backend>,
    /// The number of endpoints that are ready according to the records. It is an upper bound for
    /// the number of active backends on every node.
    pub ready: usize,
    /// Whether the service's record sets weights.
    pub weighted: bool,
    /// The share of the service's canary, in percent.
    pub canary: Option<u8>,
    /// How long a failing backend is [ejected](crate::eject) for, if at all.
    pub eject: Option<Duration>,
    /// Whether the service is scaled to zero and has no tasks left. Connections to it are then
    /// refused at once. A service that merely lacks backends does not refuse them, because a
    /// backend may be ready when the client retransmits.
    pub idle: bool,
    /// Whether the ports are published on this node only (`mode=host`), and lead to one local task.
    pub host_mode: bool,
}

impl Service {
    /// Whether the outcomes of the service's connections are counted.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.eject.is_some() || self.canary.is_some()
    }

    /// The backends that get new flows.
    pub fn active(&self) -> impl Iterator<Item = &Backend> {
        self.backends.iter().filter(|backend| backend.state == BackendState::Active)
    }

    /// The service's first VIP or published port. No two services share a VIP or port, so it
    /// identifies the service on this node.
    pub(crate) fn first_key(&self) -> Option<SlotKey> {
        self.keys.keys().next().copied()
    }

    /// Whether the service's keys are ports, and not VIPs.
    pub(crate) fn is_published(&self) -> bool {
        matches!(self.first_key(), Some(SlotKey::Published(..) | SlotKey::Shared(..)))
    }

    /// Whether another service publishes one of the service's ports.
    pub(crate) fn shares_a_port(&self) -> bool {
        self.keys.last_key_value().is_some_and(|(_, target)| target.shared)
    }

    /// The service's id, folded to 64 bits.
    pub(crate) fn seed(&self) -> u64 {
        (self.id.bits() >> 64) as u64 ^ self.id.bits() as u64
    }

    /// Whether IPVS may balance IPv4 connections to this service's published ports of `protocol`.
    pub(crate) fn suits_ipvs(&self, protocol: Protocol) -> bool {
        // If the service prefers near backends, the distant ones get weight 0. That rules out
        // IPVS's source-hash scheduler (`sh`), which would still assign hash buckets to them.
        let wastes_buckets = self.has_preference && self.algorithm == Algorithm::SourceHash;
        !self.host_mode
            && !self.is_watched()
            && !wastes_buckets
            && self.affinity.is_none()
            && protocol != Protocol::Sctp
    }
}

/// An endpoint that serves a service's flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backend {
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The endpoint's primary address.
    pub address: IpAddr,
    /// The backend's share of new flows.
    pub weight: Weight,
    /// Whether the backend gets new flows.
    pub state: BackendState,
}

/// Whether a backend gets new flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendState {
    /// The backend gets new flows.
    Active,
    /// The backend only keeps its existing flows: its task is stopping or unhealthy, its node is
    /// considered unreachable, it is ejected, or the service prefers other backends.
    Draining,
}

/// Returns the services that a node balances, and whether any VIP or port is claimed twice.
///
/// `objects` is the desired kernel state so far. It must already contain the endpoints, because an
/// endpoint that is missing from it does not become a backend.
pub(crate) fn services(input: &Input, objects: &BTreeMap<Key, Value>) -> (Vec<Service>, bool) {
    let mut endpoints: BTreeMap<_, Vec<&EndpointRecord>> = BTreeMap::new();
    for endpoint in input.records.endpoints.values() {
        endpoints.entry((endpoint.network, endpoint.service)).or_default().push(endpoint);
    }
    let (containers, shared) =
        (host_ports::of_containers(input.records), shared_ports(input.records));
    let gateways = input.records.networks.values().flat_map(|it| it.routes.values()).collect();
    let builder = ServiceBuilder { input, objects, containers, shared, gateways };
    let mut taken = BTreeSet::new();
    let (mut services, mut contested) = (Vec::new(), false);
    for (key, record) in &input.records.services {
        let Some(network) = input.records.networks.get(&record.network) else { continue };
        let mut keys = builder.keys(record, network);
        keys.retain(|key, target| !(target.shared && taken.contains(key)));
        contested |=
            keys.keys().any(|key| taken.contains(key) || objects.contains_key(&key.entry()));
        keys.retain(|key, _| taken.insert(*key));
        if !keys.is_empty() {
            let endpoints = endpoints.get(key).map_or(&[][..], Vec::as_slice);
            services.push(builder.service(record, network, keys, endpoints));
        }
    }
    let own = host_ports::of_node(input.records, input.node, |_| true);
    contested |= own.keys().any(|port| taken.contains(&SlotKey::Published(port.0, port.1)));
    let host_services = builder.host_ports(taken);
    let mut keys = host_services.iter().flat_map(|service| service.keys.keys());
    contested |= keys.any(|key| matches!(key, SlotKey::Shared(..)));
    services.extend(host_services);
    (services, contested)
}

struct ServiceBuilder<'a> {
    input: &'a Input<'a>,
    objects: &'a BTreeMap<Key, Value>,
    containers: BTreeMap<PortKey, Vec<Owner<'a>>>,
    shared: BTreeMap<PortKey, BTreeSet<IpAddr>>,
    /// The services that have routes.
    gateways: BTreeSet<&'a ServiceId>,
}

impl ServiceBuilder<'_> {
    fn keys(&self, record: &ServiceRecord, network: &NetworkRecord) -> BTreeMap<SlotKey, Target> {
        if !network.ingress {
            let vip = |vip| (SlotKey::Vip(network.vni.get(), vip), Target::default());
            return record.vips().map(vip).collect();
        }
        let mut keys = BTreeMap::new();
        for port @ &PortSpec { protocol, published, target } in &record.ports {
            let shared =
                self.shared.get(&port.key()).and_then(|_| record.bindings.shareable(*port));
            let target = Target { shared: shared.is_some(), ..self.target(port.key(), target) };
            keys.insert(SlotKey::Published(protocol, published), target);
            // A container that has the port on this node does not get the floating addresses.
            let floating = network.floating.iter().filter(|(address, owner)| {
                target.for_containers
                    && **owner == record.id
                    && !record.bindings.is_elsewhere(*port, **address)
            });
            let addresses = shared.into_iter().flatten().chain(floating.map(|(it, _)| *it));
            keys.extend(addresses.map(|it| (SlotKey::Shared(protocol, published, it), target)));
        }
        keys
    }

    fn target(&self, published: PortKey, port: u16) -> Target {
        let (answers, reach) = self.input.ports.opening(published);
        let for_containers = self.containers.contains_key(&published);
        Target { port, answers, exposure: reach.exposure, for_containers, shared: false }
    }

    fn service(
        &self,
        record: &ServiceRecord,
        network: &NetworkRecord,
        keys: BTreeMap<SlotKey, Target>,
        endpoints: &[&EndpointRecord],
    ) -> Service {
        let withdrawn = self.input.withdrawn_on(network);
        let reachable = |it: &EndpointRecord| self.serves(it) && !withdrawn.contains(&it.node);
        // If no endpoint seems reachable, use them anyway. The probes may be wrong, and nothing is
        // gained by refusing all clients.
        let none_reachable = !endpoints.iter().any(|endpoint| reachable(endpoint));
        let is_up =
            |it: &EndpointRecord| if none_reachable { self.serves(it) } else { reachable(it) };
        // Backends may have gone since the others were ejected, so count the half again.
        let up = || endpoints.iter().filter(|it| is_up(it)).map(|it| (it.network, it.id));
        let room = record.balancing.eject.map_or(0, |_| up().count() / 2);
        let out = BTreeSet::from_iter(up().filter(|it| self.input.ejected.contains(it)).take(room));
        let is_ready = |it: &EndpointRecord| is_up(it) && !out.contains(&(it.network, it.id));
        let is_near = |it: &EndpointRecord| self.is_near(&record.balancing.prefer, it.node);
        // A tunnel that a peer opens must end at the task that has the routes, which is the oldest.
        let is_gateway = network.ingress && self.gateways.contains(&record.id);
        let only = is_gateway.then(|| endpoints.iter().find(|it| is_ready(it))).flatten();
        let backends_of = |version: &[&EndpointRecord]| {
            let has_near = version.iter().any(|endpoint| is_near(endpoint) && is_ready(endpoint));
            let is_chosen = |it: &EndpointRecord| match only {
                Some(only) => only.id == it.id,
                None => is_ready(it) && (!has_near || is_near(it)),
            };
            Vec::from_iter(version.iter().filter_map(|it| {
                let weight = record.balancing.weights.of(&it.task_name, self.node_name(it.node));
                self.backend(it, weight, is_chosen(it))
            }))
        };
        let (algorithm, backends) = match &record.balancing.canary {
            None => (record.balancing.algorithm, backends_of(endpoints)),
            Some(split) => {
                let (new, old): (Vec<_>, Vec<_>) =
                    endpoints.iter().copied().partition(|it| split.tasks.contains(&it.task));
                let (mut all, mut new) = (backends_of(&old), backends_of(&new));
                canary::weigh(&mut all, &mut new, split.percent);
                all.extend(new);
                all.sort_by_key(|backend| backend.endpoint);
                (canary::algorithm(record.balancing.algorithm), all)
            }
        };
        Service {
            id: record.id,
            identity: Identity::of_service(record.id),
            name: record.name.clone(),
            keys,
            network: network.id,
            vni: network.vni.get(),
            algorithm,
            affinity: record.balancing.affinity,
            has_preference: is_gateway || !record.balancing.prefer.is_none(),
            backends,
            ready: endpoints.iter().filter(|it| it.state == EndpointState::Ready).count(),
            weighted: record.balancing.weights != Weights::default()
                || record.balancing.canary.is_some(),
            canary: record.balancing.canary.as_ref().map(|split| split.percent),
            eject: record.balancing.eject,
            idle: record.idle && endpoints.is_empty(),
            host_mode: false,
        }
    }

    /// Builds a single-backend [`Service`] for each endpoint on this node that has host ports
    /// (`mode=host`).
    ///
    /// `taken` holds the ports that services already publish cluster-wide. Other nodes forward
    /// those services' clients to this node, so the services keep these ports. A task's conflicting
    /// port is skipped. A standalone container's conflicting port gets [`SlotKey::Shared`] keys
    /// instead.
    fn host_ports(&self, mut taken: BTreeSet<SlotKey>) -> Vec<Service> {
        let Input { records, node, .. } = *self.input;
        let mut by_endpoint = BTreeMap::new();
        for (port, (endpoint, target)) in host_ports::of_node(records, node, |e| self.serves(e)) {
            let key = SlotKey::Published(port.0, port.1);
            if taken.insert(key) {
                let (_, keys) =
                    by_endpoint.entry(endpoint.id).or_insert((endpoint, BTreeMap::new()));
                keys.insert(key, self.target(port, target));
            }
        }
        for (&(protocol, number), owners) in &self.containers {
            for owner @ Owner { endpoint, port } in owners {
                let (_, keys) =
                    by_endpoint.entry(endpoint.id).or_insert((*endpoint, BTreeMap::new()));
                let target = self.target(port.key(), port.target);
                let port_key =
                    Some(SlotKey::Published(protocol, number)).filter(|it| taken.insert(*it));
                keys.extend(port_key.map(|key| (key, target)));
                if port_key.is_none() || owners.len() > 1 {
                    let shared = |address| SlotKey::Shared(protocol, number, address);
                    let shared = owner.addresses().into_iter().map(shared);
                    keys.extend(shared.filter(|it| !taken.contains(it)).map(|it| (it, target)));
                }
            }
        }
        let service = |(endpoint, keys): (&EndpointRecord, _)| Service {
            id: endpoint.service,
            // A container that is not a task may belong to a service, but the record of its gateway
            // interface (`gw0`) names none. So prefer the identity in the endpoint's BPF map entry
            // to the record's.
            identity: match self.objects.get(&Key::Endpoint(endpoint.id)) {
                Some(Value::Endpoint(entry)) => entry.identity,
                _ => Identity::of_endpoint(endpoint),
            },
            name: endpoint.task_name.clone(),
            keys,
            network: endpoint.network,
            vni: records.networks.get(&endpoint.network).map_or(0, |network| network.vni.get()),
            algorithm: Algorithm::default(),
            affinity: None,
            has_preference: false,
            backends: Vec::from_iter(self.backend(endpoint, Weight::ONE, self.serves(endpoint))),
            ready: 1,
            weighted: false,
            canary: None,
            eject: None,
            idle: false,
            host_mode: true,
        };
        by_endpoint.into_values().map(service).collect()
    }

    fn backend(&self, endpoint: &EndpointRecord, weight: Weight, active: bool) -> Option<Backend> {
        let started = endpoint.state != EndpointState::Starting;
        (started && self.objects.contains_key(&Key::Endpoint(endpoint.id))).then_some(Backend {
            endpoint: endpoint.id,
            address: endpoint.address,
            weight,
            state: if active { BackendState::Active } else { BackendState::Draining },
        })
    }

    /// Whether an endpoint takes new flows.
    fn serves(&self, endpoint: &EndpointRecord) -> bool {
        let entry = self.objects.get(&Key::Endpoint(endpoint.id));
        endpoint.state == EndpointState::Ready
            && matches!(entry, Some(Value::Endpoint(entry)) if !entry.closed)
    }

    /// Whether this node prefers the backends on `node`. If the preference is by a node label that
    /// this node lacks, no node is preferred.
    fn is_near(&self, preference: &Preference, node: NodeNumber) -> bool {
        match preference {
            Preference::None => false,
            Preference::Node => node == self.input.node,
            Preference::Label(key) => {
                let nodes = &self.input.records.nodes;
                let label = |node: NodeNumber| nodes.get(&node).and_then(|it| it.labels.get(key));
                label(self.input.node).is_some_and(|own| label(node) == Some(own))
            }
        }
    }

    fn node_name(&self, node: NodeNumber) -> &str {
        self.input.records.nodes.get(&node).map_or("", |node| &node.name)
    }
}

/// The greatest common divisor of the weights, or 1 if there are none.
pub(crate) fn weights_gcd(weights: impl Iterator<Item = u32>) -> u32 {
    fn gcd(a: u32, b: u32) -> u32 {
        if b == 0 { a } else { gcd(b, a % b) }
    }
    weights.fold(0, gcd).max(1)
}
