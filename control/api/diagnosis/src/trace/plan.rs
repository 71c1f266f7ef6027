//! Plans a trace from its sender and destination: what to send, what to look for, and on which
//! nodes. It does no IO.
//!
//! The plan only says where to look. The result shows what the nodes really saw.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use mesh_types::{
    EndpointId, NetworkId, NodeId, Protocol, TaskId,
    binding::BINDINGS_LABEL,
    spec::PortSpec,
    trace::{Filter, Transport},
};

use super::{
    directory::{Directory, Host, Party, ServiceEntry},
    names::{self, OwnSubnet},
    target::{Target, literal},
};
use crate::{
    exposure::{Exposure, Family, PUBLISH_IPV6},
    listed::listed,
    query_error::QueryError,
};

/// Where the packet is first seen.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The packet starts at one of these interfaces of the sending task.
    Task(NodeId, Vec<EndpointId>),
    /// The packet starts in the given node's own network stack.
    Node(NodeId),
    /// The packet enters the cluster at the given node, or at any node if `None`.
    Outside(Option<NodeId>),
    /// The packet enters an overlay at one of these interfaces of a gateway's tasks.
    Gateway(Vec<EndpointId>),
}

impl Origin {
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Task(node, _) | Self::Node(node) => Some(*node),
            Self::Outside(node) => *node,
            Self::Gateway(_) => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// A description of the sender.
    pub from: String,
    /// A description of the destination.
    pub to: String,
    pub origin: Origin,
    /// The source address, if it is known and no NAT changes it.
    pub(super) client: Option<IpAddr>,
    pub family: Family,
    pub(super) transport: Transport,
    /// The packet's possible destination addresses. If the trace sends its own packet, it uses the
    /// first one. An empty list stands for any address of a node.
    pub(super) addresses: Vec<IpAddr>,
    /// The destination port; 0 for a ping.
    pub(super) port: u16,
    /// The backend's port that a published port maps to.
    pub(super) target_port: Option<u16>,
    /// Whether the packet stays on one overlay network.
    pub overlay: bool,
    /// The nodes that the packet may pass. The origin's node comes first.
    pub nodes: Vec<NodeId>,
    /// The tasks that may send or receive the packet.
    pub tasks: BTreeSet<TaskId>,
    /// Set if the published port may not answer at the destination address: the reason and the
    /// remedy. The trace shows them if the packet went to the host's network stack instead of a
    /// backend.
    pub(super) closed: Option<(String, String)>,
    /// The sender's subnet that contains the destination, if any. It is set only for a destination
    /// given as an address or as an external DNS name.
    pub(super) subnet: Option<OwnSubnet>,
    /// A note if the destination is an alias of several services.
    pub(super) shared_alias: Option<String>,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    Task(&'a Party),
    Node(&'a Host),
    /// A client outside the cluster with this address, or with any address if `None`.
    Outside(Option<IpAddr>),
}

/// What a destination's name resolves to.
enum Destination<'a> {
    /// A destination on a network that the sender is attached to. The fields are the network, the
    /// destination's addresses, and the tasks that may receive the packet.
    Overlay(NetworkId, Vec<IpAddr>, Vec<&'a Party>),
    /// An address of the given node, or of any node if none is given.
    Node(Option<&'a Host>, Option<IpAddr>),
    /// A task's externally routed IPv6 address, on a network that the sender is not on.
    Routed(IpAddr, &'a Party),
    Outside(IpAddr),
}

impl Plan {
    /// Plans a trace. Fails with `NotFound` if the sender or the destination is unknown, and with
    /// `Invalid` if no packet can go between them.
    pub fn new(directory: &Directory, from: &str, target: &Target) -> Result<Self, QueryError> {
        let source = source(directory, from)?;
        match Self::through_gateway(directory, source, target) {
            Some(plan) => Ok(plan),
            None => Self::starting_at(directory, source, target),
        }
    }

    /// Plans the trace of a host behind a gateway. All of the gateway's tasks are watched, because
    /// the store does not know which of them the host's packets reach.
    fn through_gateway(directory: &Directory, source: Source<'_>, target: &Target) -> Option<Self> {
        let Source::Outside(Some(client)) = source else { return None };
        let endpoints = &directory.workloads.gateway_to(client)?.endpoints;
        let is_gateway = |party: &&Party| {
            party.interfaces.iter().any(|interface| endpoints.contains(&interface.endpoint))
        };
        let gateways = Vec::from_iter(directory.parties.iter().filter(is_gateway));

        let plan_from =
            |task: &&Party| Self::starting_at(directory, Source::Task(task), target).ok();
        let mut plans = gateways.iter().filter_map(plan_from);
        let mut plan = plans.find(|plan| plan.overlay && plan.family == Family::of(client))?;

        let names = gateways
            .iter()
            .map(|task| format!("{} on {}", task.name(), directory.node_name(task.node)));
        plan.from = format!("{client} behind {}", listed(names));
        plan.client = Some(client);
        plan.origin = Origin::Gateway(endpoints.clone());
        plan.tasks.extend(gateways.iter().filter_map(|task| task.task));

        let mut seen = BTreeSet::new();
        let nodes = gateways.iter().map(|task| task.node).chain(plan.nodes);
        plan.nodes = nodes.filter(|node| seen.insert(*node)).collect();
        Some(plan)
    }

    /// Whether the sender is outside the cluster, so that the trace must wait for its packet.
    pub fn must_watch(&self) -> bool {
        matches!(self.origin, Origin::Outside(_) | Origin::Gateway(_))
    }

    fn starting_at(
        directory: &Directory,
        source: Source<'_>,
        target: &Target,
    ) -> Result<Self, QueryError> {
        let mut port = target.port;
        let destination = destination(directory, source, target, &mut port)?;
        let (from, origin, client) = match source {
            Source::Task(task) => {
                let endpoints = task.interfaces.iter().map(|it| it.endpoint).collect();
                let from = format!("{} on {}", task.name(), directory.node_name(task.node));
                (from, Origin::Task(task.node, endpoints), None)
            }
            Source::Node(host) => (format!("node {}", host.name), Origin::Node(host.id), None),
            Source::Outside(client) => {
                let from = client.map_or("any client".to_owned(), |client| client.to_string());
                (from, Origin::Outside(None), client)
            }
        };
        let mut plan = Self {
            from,
            to: String::new(),
            nodes: origin.node().into_iter().collect(),
            origin,
            tasks: BTreeSet::new(),
            client,
            family: target.family.unwrap_or(Family::V4),
            transport: port.map_or(Transport::Echo, |(protocol, _)| protocol.into()),
            addresses: Vec::new(),
            port: port.map_or(0, |(_, port)| port),
            target_port: None,
            overlay: false,
            closed: None,
            subnet: None,
            shared_alias: None,
        };
        if let Source::Task(task) = source {
            plan.tasks.extend(task.task);
            plan.subnet =
                target.address.and_then(|address| OwnSubnet::containing(directory, task, address));
            plan.shared_alias = names::shared_alias(directory, task, &target.name, target.family);
        }
        match destination {
            Destination::Overlay(network, addresses, parties) => {
                if let Source::Task(task) = source {
                    // Pick the sender's address in the same family as the destination address,
                    // because a trace filter cannot mix IPv4 and IPv6. That family may come from a
                    // DNS look-up rather than from the user.
                    let family = addresses.first().copied().map(Family::of);
                    plan.client = task.address_on(network, family);
                }
                (plan.overlay, plan.addresses) = (true, addresses);
                plan.tasks.extend(parties.iter().filter_map(|party| party.task));
                plan.nodes.extend(parties.iter().map(|party| party.node));
            }
            Destination::Node(host, address) => {
                plan.target_node(directory, (host, address), target, port)?
            }
            Destination::Routed(address, party) => {
                plan.addresses.push(address);
                plan.tasks.extend(party.task);
                plan.nodes.push(party.node);
                plan.nodes.extend(directory.hosts.iter().map(|host| host.id));
            }
            Destination::Outside(address) => {
                plan.addresses.push(address);
                if let Source::Task(task) = source {
                    let exits = task.services.iter().filter_map(|id| directory.exits.get(id));
                    plan.nodes.extend(exits.flatten());
                }
                // If the sender has an externally routed IPv6 address, watch all nodes: the answer
                // may enter the cluster at any of them.
                let is_routed = matches!(source, Source::Task(task) if task.routed().is_some());
                if is_routed && address.is_ipv6() {
                    plan.nodes.extend(directory.hosts.iter().map(|host| host.id));
                }
            }
        }
        plan.family = plan.addresses.first().copied().map_or(plan.family, Family::of);
        let mut listed = BTreeSet::new();
        plan.nodes.retain(|node| listed.insert(*node));
        let address = plan.addresses.first().map(IpAddr::to_string);
        let address = address.filter(|address| *address != target.name);
        let address = address.map(|address| format!(" ({address})")).unwrap_or_default();
        let port = port.map(|(protocol, port)| format!(", port {port}/{protocol}"));
        plan.to = format!("{}{address}{}", target.name, port.unwrap_or_default());
        Ok(plan)
    }

    fn target_node(
        &mut self,
        directory: &Directory,
        (host, address): (Option<&Host>, Option<IpAddr>),
        target: &Target,
        port: Option<(Protocol, u16)>,
    ) -> Result<(), QueryError> {
        self.addresses.extend(address);
        self.nodes.extend(host.map(|host| host.id));
        let published = self.target_published_port(directory, host, &target.name, port);
        let exposure = published.as_ref().map(|(_, exposure)| exposure);
        if let Origin::Outside(entry) = &mut self.origin {
            *entry = host.map(|host| host.id);
            if target.family.is_none() && exposure.is_some_and(|it| !it.bindings_allow(Family::V4))
            {
                self.family = Family::V6;
            }
        } else if let (Some(host), None) = (host, address) {
            let is_own = self.origin == Origin::Node(host.id);
            let loopback = Family::ALL.into_iter().filter(|_| is_own).map(Family::loopback);
            let known = host.addresses.iter().copied().chain(loopback);
            let is_closed = |address| exposure.is_some_and(|it| !it.answers_at(address));
            let best = known
                .filter(|address| target.allows(*address))
                .min_by_key(|it| (is_closed(*it), it.is_loopback(), Family::of(*it)));
            self.addresses.push(best.ok_or_else(|| {
                let (family, name) = (target.family_prefix(), &host.name);
                QueryError::invalid(format!(
                    "no {family}address of {name} is known: specify an address"
                ))
            })?);
        }
        if host.is_none() {
            self.nodes.extend(directory.hosts.iter().map(|host| host.id));
        }
        // If the plan has no specific destination address, use `0.0.0.0` or `::` to stand for all
        // of a node's addresses in that family.
        let called = self.addresses.first().copied().unwrap_or(self.family.unspecified());
        self.closed =
            published.and_then(|(description, exposure)| closed(&description, &exposure, called));
        Ok(())
    }

    /// Plans a trace to a port of a node. If a service publishes that port, the nodes of its tasks
    /// are watched too.
    ///
    /// Returns a description of the published port for messages, and the addresses on which it is
    /// published. Returns `None` if mesh does not publish the port.
    fn target_published_port(
        &mut self,
        directory: &Directory,
        host: Option<&Host>,
        name: &str,
        port: Option<(Protocol, u16)>,
    ) -> Option<(String, Exposure)> {
        let find_port =
            |ports: &[PortSpec]| ports.iter().copied().find(|it| Some(it.key()) == port);
        let services = directory.services.iter().filter_map(|it| Some((it, find_port(&it.ports)?)));
        // Of services that share the port, take the one with the traced address or name.
        let service = services.min_by_key(|(service, port)| match self.addresses.first() {
            Some(called) => service.bindings.is_elsewhere(*port, *called),
            None => !service.name.eq_ignore_ascii_case(name),
        });
        let (name, bindings, spec) = if let Some((service, spec)) = service {
            self.nodes.extend(directory.parties_of(service.id).map(|party| party.node));
            self.tasks.extend(directory.parties_of(service.id).filter_map(|party| party.task));
            (service.name.as_str(), &service.bindings, spec)
        } else {
            // Skip tasks on the host's network: they bind their ports themselves, so mesh forwards
            // nothing to them.
            let is_on_host = |party: &&Party| {
                !party.interfaces.is_empty() && host.is_none_or(|host| host.id == party.node)
            };
            let mut holders = directory.parties.iter().filter(is_on_host);
            let holding = holders.clone().filter(|it| find_port(&it.host_ports).is_some());
            self.tasks.extend(holding.filter_map(|party| party.task));
            holders.find_map(|it| Some((it.name(), &it.bindings, find_port(&it.host_ports)?)))?
        };
        self.target_port = Some(spec.target);
        let description = format!("port {}/{} of {name}", spec.published, spec.protocol);
        Some((description, Exposure::new(bindings, spec, directory.publish_ipv6)))
    }

    /// Builds the filter that selects which packets the BPF programs report.
    ///
    /// If the trace sends its own packet, `probe` is that packet's source port, and the filter
    /// matches only on it. If the trace watches existing traffic, the filter matches the sender's
    /// address. Either way it is deliberately wider than the traced flow, because NAT changes
    /// addresses and ports.
    pub fn filter(&self, probe: Option<u16>) -> Filter {
        let (end, any) = (SocketAddr::new, self.family.unspecified());
        let client = self.client.unwrap_or(any);
        let first = self.addresses.first().copied().unwrap_or(any);
        let flows = match probe {
            Some(port) => [(end(any, port), end(any, 0)); 2],
            // The second address pair matches when a task calls a VIP and is itself chosen as the
            // backend. The task then receives its own packet with the VIP as the source.
            None if self.overlay => {
                [(end(client, 0), end(any, self.port)), (end(first, 0), end(client, self.port))]
            }
            None => {
                let server = if first.is_loopback() { any } else { first };
                let called = (end(client, 0), end(server, self.port));
                [called, self.target_port.map_or(called, |port| (called.0, end(any, port)))]
            }
        };
        Filter { transport: self.transport, flows, arp: self.overlay.then_some(first) }
    }
}

/// Explains why a published port may not answer at an address, and what to do.
fn closed(description: &str, exposure: &Exposure, address: IpAddr) -> Option<(String, String)> {
    let family = Family::of(address);
    if exposure.bindings_allow(family) && !exposure.has(family) {
        let reason =
            format!("{description} does not answer on IPv6, which is off for published ports");
        return Some((reason, format!("run {PUBLISH_IPV6}")));
    }
    (!exposure.answers_at(address)).then(|| {
        let reason = format!("{description} is published only on {}", exposure.places());
        (reason, format!("call it there, or change the service's label `{BINDINGS_LABEL}`"))
    })
}

fn host_named<'a>(directory: &'a Directory, name: &str) -> Option<&'a Host> {
    let has_name =
        |host: &&Host| host.name.eq_ignore_ascii_case(name) || host.id.to_string() == name;
    directory.hosts.iter().find(has_name)
}

fn party_named<'a>(directory: &'a Directory, name: &str) -> Option<&'a Party> {
    directory.parties.iter().find(|party| party.names.iter().any(|known| known == name))
}

fn service_named<'a>(directory: &'a Directory, name: &str) -> Option<&'a ServiceEntry> {
    directory.services.iter().find(|service| service.name.eq_ignore_ascii_case(name))
}

fn no_task(service: &ServiceEntry) -> QueryError {
    let name = &service.name;
    QueryError::Conflict(format!("no task of {name} runs: see `meshctl service ps {name}`"))
}

fn source<'a>(directory: &'a Directory, name: &str) -> Result<Source<'a>, QueryError> {
    // A task on its host's network has no interfaces of its own, so treat its node as the sender.
    let to_source = |party: &'a Party| match directory.host(party.node) {
        Some(host) if party.interfaces.is_empty() => Source::Node(host),
        _ => Source::Task(party),
    };
    if let Some(address) = literal(name) {
        let inside = directory.host_at(address).map(Source::Node);
        let inside =
            inside.or_else(|| directory.parties.iter().find(|it| it.has(address)).map(to_source));
        let client = Some(address).filter(|address| !address.is_unspecified());
        return Ok(inside.unwrap_or(Source::Outside(client)));
    }
    if let Some(party) = party_named(directory, name) {
        Ok(to_source(party))
    } else if let Some(service) = service_named(directory, name) {
        directory.parties_of(service.id).next().map(to_source).ok_or_else(|| no_task(service))
    } else if let Some(host) = host_named(directory, name) {
        Ok(Source::Node(host))
    } else if name == "any" {
        Ok(Source::Outside(None))
    } else if let Some(service) = names::aliased(directory, name)? {
        directory.parties_of(service.id).next().map(to_source).ok_or_else(|| no_task(service))
    } else {
        Err(QueryError::NotFound(format!(
            "`{name}` is not a running task, service or node: name one of those, an address or \
             `any` as the sender"
        )))
    }
}

/// Resolves the destination. A missing `port` is filled in if the service publishes exactly one.
fn destination<'a>(
    directory: &'a Directory,
    source: Source<'a>,
    target: &Target,
    port: &mut Option<(Protocol, u16)>,
) -> Result<Destination<'a>, QueryError> {
    let name = target.name.as_str();
    if let Some(address) = target.address {
        return at_address(directory, source, address);
    }
    let task = if let Source::Task(task) = source { Some(task) } else { None };
    if let Some(destination) = task.and_then(|task| on_shared_network(directory, task, target)) {
        return destination;
    }
    let (mut service, party) = (service_named(directory, name), party_named(directory, name));
    // As a last resort, look for a service with this alias on any network. Skip that if the name
    // contains a dot: the sender is not on the alias's network, so it would resolve such a name
    // through external DNS.
    if service.is_none()
        && party.is_none()
        && host_named(directory, name).is_none()
        && !name.contains('.')
    {
        service = names::aliased(directory, name)?;
    }
    if let Some(party) = party
        && let Some(address) = party.routed().filter(|address| target.allows(*address))
    {
        return Ok(Destination::Routed(address, party));
    }
    let party = party.or_else(|| directory.parties_of(service?.id).next());
    if let Some(party) = party.filter(|party| party.interfaces.is_empty()) {
        return Ok(Destination::Node(directory.host(party.node), None));
    }
    match (task, service) {
        (Some(task), _) if service.is_some() || party.is_some() => {
            Err(QueryError::invalid(format!(
                "{name} shares no {}network with {}: attach both to the same network, or trace to \
                 a published port as NODE:PORT",
                target.family_prefix(),
                task.name()
            )))
        }
        (_, Some(service)) => published(directory, source, service, port),
        _ if party.is_some() => Err(QueryError::invalid(format!(
            "only tasks on its networks reach {name}: from elsewhere, trace to a published port"
        ))),
        _ => match host_named(directory, name) {
            Some(host) => Ok(Destination::Node(Some(host), None)),
            None => Err(QueryError::NotFound(format!(
                "`{name}` is not a service, running task or node, and DNS has no {}address for it",
                target.family_prefix()
            ))),
        },
    }
}

/// Looks for the destination among the services and tasks on the sender's networks. If the user
/// chose an address family, only networks with that family count.
fn on_shared_network<'a>(
    directory: &'a Directory,
    task: &Party,
    target: &Target,
) -> Option<Result<Destination<'a>, QueryError>> {
    let (name, family) = (target.name.as_str(), target.family);
    let Some((network, services)) = names::services_for(directory, task, name, family) else {
        let party = party_named(directory, name)?;
        return task.networks(family).find_map(|network| {
            Some(Ok(Destination::Overlay(
                network,
                vec![party.address_on(network, family)?],
                vec![party],
            )))
        });
    };
    let (mut addresses, mut parties) = (Vec::new(), Vec::new());
    for service in &services {
        let joined = service.networks.iter().filter(|joined| joined.network == network);
        let own =
            directory.parties_of(service.id).filter_map(|party| party.address_on(network, family));
        match joined.flat_map(|joined| &joined.vips).find(|vip| target.allows(**vip)) {
            Some(vip) => addresses.push(*vip),
            None => addresses.extend(own),
        }
        parties.extend(directory.parties_of(service.id));
    }
    if addresses.is_empty() {
        return Some(Err(no_task(services.first()?)));
    }
    Some(Ok(Destination::Overlay(network, addresses, parties)))
}

fn at_address<'a>(
    directory: &'a Directory,
    source: Source<'a>,
    address: IpAddr,
) -> Result<Destination<'a>, QueryError> {
    match source {
        Source::Node(host) if address.is_loopback() => {
            return Ok(Destination::Node(Some(host), Some(address)));
        }
        _ if address.is_loopback() || address.is_unspecified() => {
            return Err(QueryError::invalid(format!(
                "a packet to {address} never leaves its sender: there is nothing to trace"
            )));
        }
        Source::Task(task) => {
            let family = Some(Family::of(address));
            let is_own = |network: NetworkId| task.address_on(network, family).is_some();
            let mut own = directory.networks.iter().filter(|(id, _)| is_own(*id));
            if let Some(&(network, _)) = own.find(|(_, subnet)| subnet.contains(address)) {
                let has_vip = |service: &&ServiceEntry| {
                    let mut joined = service.networks.iter();
                    joined.any(|it| it.network == network && it.vips.contains(&address))
                };
                let backends = directory
                    .services
                    .iter()
                    .filter(has_vip)
                    .flat_map(|s| directory.parties_of(s.id));
                let is_at = |party: &&Party| party.address_on(network, family) == Some(address);
                let owners = directory.parties.iter().filter(is_at);
                return Ok(Destination::Overlay(
                    network,
                    vec![address],
                    backends.chain(owners).collect(),
                ));
            }
            if let Some((network, receivers)) = beyond_subnets(directory, task, address) {
                return Ok(Destination::Overlay(network, vec![address], receivers));
            }
        }
        Source::Node(_) | Source::Outside(_) => {}
    }
    if let Some(party) = directory.routed_at(address) {
        return Ok(Destination::Routed(address, party));
    }
    Ok(match (directory.host_at(address), source) {
        // If the sender is outside the cluster, assume that an unknown address belongs to some
        // node: the cluster does not know all addresses of its nodes.
        (host @ Some(_), _) | (host, Source::Outside(_)) => Destination::Node(host, Some(address)),
        (None, _) => Destination::Outside(address),
    })
}

/// The overlay that carries a task's packet to an address outside its subnets, and the tasks that
/// may receive it: those of a route's gateway, or all in the case of multicast.
fn beyond_subnets<'a>(
    directory: &'a Directory,
    task: &Party,
    address: IpAddr,
) -> Option<(NetworkId, Vec<&'a Party>)> {
    let family = Some(Family::of(address));
    let workloads = &directory.workloads;
    let own = task.interfaces.first()?.endpoint;
    let own = workloads.iter().find(|it| it.endpoints.contains(&own))?;
    let gateway = workloads.gateway(own.identity, address);
    let network = task.networks(family).find(|network| match gateway {
        Some(gateway) => gateway.networks.contains(network),
        None => address.is_multicast() && workloads.multicast.contains(network),
    })?;
    let receives = |party: &&Party| {
        let mut joined = party.interfaces.iter().filter(|it| it.network == Some(network));
        joined.any(|it| gateway.is_none_or(|gateway| gateway.endpoints.contains(&it.endpoint)))
    };
    Some((network, directory.parties.iter().filter(receives).collect()))
}

/// Resolves a service to a published port, which is how nodes and outside clients reach it.
fn published<'a>(
    directory: &'a Directory,
    source: Source<'a>,
    service: &ServiceEntry,
    port: &mut Option<(Protocol, u16)>,
) -> Result<Destination<'a>, QueryError> {
    let host_ports = directory.parties_of(service.id).flat_map(|party| &party.host_ports);
    let ports: BTreeSet<_> = service.ports.iter().chain(host_ports).map(PortSpec::key).collect();
    if ports.len() == 1 {
        *port = port.or(ports.first().copied());
    }
    let Some(port) = port.filter(|port| ports.contains(port)) else {
        let name = &service.name;
        let format_port = |(protocol, port): &(Protocol, u16)| format!("{port}/{protocol}");
        return Err(QueryError::invalid(if ports.is_empty() {
            format!("{name} publishes no port: only tasks on its networks reach it")
        } else {
            let ports: Vec<_> = ports.iter().take(8).map(format_port).collect();
            format!("name a port that {name} publishes: {}", ports.join(", "))
        }));
    };
    let Source::Node(own) = source else { return Ok(Destination::Node(None, None)) };
    let holds = |party: &&Party| party.host_ports.iter().any(|spec| spec.key() == port);
    let holder =
        directory.parties_of(service.id).filter(holds).min_by_key(|party| party.node != own.id);
    Ok(Destination::Node(holder.and_then(|party| directory.host(party.node)).or(Some(own)), None))
}
