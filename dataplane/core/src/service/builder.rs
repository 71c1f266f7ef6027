//! Derives the services that a node balances from the records and from its ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_net_types::{
    balance::{Algorithm, Preference, Weight, Weights},
    ids::{NodeNumber, ServiceId},
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord},
    spec::PortSpec,
    traffic::Identity,
};

use super::{Backend, BackendState, Service, SlotKey, Target};
use crate::{
    canary,
    host_ports::{self, Owner},
    input::Input,
    object::{Key, Value},
    ports::{Cut, PortKey},
    shared_ports::shared_ports,
};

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

    let cuts = input.ports.cuts();
    if !cuts.is_empty() {
        for service in &mut services {
            let keys = std::mem::take(&mut service.keys).into_iter();
            service.keys =
                keys.filter_map(|(key, target)| Some((fitted(key, cuts)?, target))).collect();
        }
        services.retain(|service| !service.keys.is_empty());

        // The remaining keys no longer show that such a port depends on several records.
        contested |= cuts.values().any(|cut| *cut != Cut::Whole);
    }
    (services, contested)
}

/// What becomes of a key if its port lacks room in the maps.
fn fitted(key: SlotKey, cuts: &BTreeMap<PortKey, Cut>) -> Option<SlotKey> {
    let (protocol, port, address) = match key {
        SlotKey::Vip(..) => return Some(key),
        SlotKey::Published(protocol, port) => (protocol, port, None),
        SlotKey::Shared(protocol, port, address) => (protocol, port, Some(address)),
    };

    match cuts.get(&(protocol, port)) {
        None => Some(key),
        Some(Cut::SharedAt(kept)) if address.is_none_or(|own| kept.contains(&own)) => Some(key),
        Some(Cut::KeptBy(kept)) if address == Some(*kept) => {
            Some(SlotKey::Published(protocol, port))
        }
        Some(_) => None,
    }
}

/// How well an endpoint suits new flows, from worst to best. Only a service's best get any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// The probes may be wrong, and nothing is gained by refusing all clients.
    Unreachable,
    LastResort,
    Ready,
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
        let rank =
            |endpoint: &EndpointRecord| self.rank(endpoint, !withdrawn.contains(&endpoint.node));
        let best = endpoints.iter().copied().filter_map(rank).max();
        let is_up = |endpoint: &EndpointRecord| best.is_some() && rank(endpoint) == best;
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
        let ready = endpoints.iter().filter(|endpoint| endpoint.state == EndpointState::Ready);
        let last_resorts = endpoints.iter().filter(|endpoint| endpoint.last_resort);
        let unreached = endpoints.iter().filter(|endpoint| withdrawn.contains(&endpoint.node));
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
            unreached: unreached.map(|endpoint| endpoint.id).collect(),
            ready: ready.count().max(last_resorts.count()),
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
        let rank = |endpoint: &EndpointRecord| self.rank(endpoint, true);
        let mut by_endpoint = BTreeMap::new();
        for (port, (endpoint, target)) in host_ports::of_node(records, node, rank) {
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
            backends: Vec::from_iter(self.backend(endpoint, Weight::ONE, rank(endpoint).is_some())),
            ready: 1,
            weighted: false,
            canary: None,
            eject: None,
            idle: false,
            host_mode: true,
            unreached: BTreeSet::new(),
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

    /// Returns `None` if the endpoint takes no new flows at all.
    fn rank(&self, endpoint: &EndpointRecord, is_reachable: bool) -> Option<Rank> {
        let Value::Endpoint(entry) = self.objects.get(&Key::Endpoint(endpoint.id))? else {
            return None;
        };
        if endpoint.state == EndpointState::Ready && !entry.closed {
            return Some(if is_reachable { Rank::Ready } else { Rank::Unreachable });
        }

        let is_due = self.input.last_resorts.contains(&(endpoint.network, endpoint.id));
        (is_due && is_reachable).then_some(Rank::LastResort)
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
