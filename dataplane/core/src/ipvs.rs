//! The IPVS table for published ports, and the steps that turn the current table into it.
//!
//! IPVS uses direct routing: it picks a real server, leaves the packet unchanged, and writes the
//! MAC from that server's neighbour entry. That MAC identifies the endpoint, so the BPF programs
//! can forward the packet from there.
//!
//! The hash tables of `mh` and `sh` depend on the order in which real servers were added. That of
//! `mh` also depends on the last nonzero weight of a draining server. So the desired state includes
//! both, and nodes with different histories choose the same server.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

use mesh_types::{
    balance::Algorithm,
    mac::{Mac, MacKind},
    net::Protocol,
};

use crate::{
    Backend, BackendState, Desired, SlotKey,
    object::{Key, Value},
    ports::Answers,
    service::weights_gcd,
};

/// The maximum number of virtual services. There is one for each published port at each address,
/// and `mh` takes 32 KiB for each.
pub const SERVICES_MAX: usize = 4096;
/// The maximum number of real servers in a virtual service: the size of the `mh` table.
pub const SERVERS_MAX: usize = 4093;

/// `IP_VS_SVC_F_SCHED1`: `mh` and `sh` fall back to another server if the hash selects a server of
/// weight 0. Without this flag they refuse those clients.
const FALLBACK: u32 = 0x8;
/// `IP_VS_SVC_F_SCHED2`: `mh` and `sh` include the client's port in the hash.
const WITH_PORT: u32 = 0x10;
/// `sh` assigns its 256 buckets in laps. In each lap a server gets as many buckets as its weight.
/// Weights are scaled down to about this sum, so that the last, incomplete lap does not skew the
/// shares much.
const SH_LAP: u32 = 64;

/// Identifies a virtual service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Virtual {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// An address of the node, and the published port.
    pub at: SocketAddr,
}

impl fmt::Display for Virtual {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.at, self.protocol)
    }
}

/// How a virtual service chooses a real server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scheduler {
    /// The scheduler's name in the kernel.
    pub name: String,
    /// `IP_VS_SVC_F_*`, without the flags that the kernel sets itself.
    pub flags: u32,
}

impl Scheduler {
    fn of(algorithm: Algorithm) -> Self {
        let flags = match algorithm {
            Algorithm::Maglev => FALLBACK | WITH_PORT,
            Algorithm::SourceHash => FALLBACK,
            Algorithm::RoundRobin | Algorithm::Weighted | Algorithm::LeastConnections => 0,
        };
        Self { name: algorithm.scheduler().to_owned(), flags }
    }

    /// Whether the scheduler hashes, so that all nodes must choose the same server for a client.
    fn hashes(&self) -> bool {
        self.flags & FALLBACK != 0
    }
}

/// The desired state of a real server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Server {
    /// The backend's address on the ingress network, and its target port.
    pub at: SocketAddr,
    /// The server's weight while it is not draining.
    pub weight: u32,
    /// Whether the server is draining. Its weight in IPVS is then 0.
    pub draining: bool,
}

/// The desired state of a virtual service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The scheduler.
    pub scheduler: Scheduler,
    /// The real servers, in the order in which they must be added.
    pub servers: Vec<Server>,
}

/// The desired state of the IPVS namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Table {
    /// The node's addresses. IPVS only handles packets to local addresses, so its namespace has
    /// these addresses too.
    pub addresses: BTreeSet<IpAddr>,
    /// The backends, each with a route and a neighbour entry. There are no other routes, so packets
    /// that the namespace itself sends to clients are dropped.
    pub backends: BTreeMap<IpAddr, Mac>,
    /// The virtual services.
    pub services: BTreeMap<Virtual, Service>,
}

/// Why the published ports do not fit in IPVS.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    /// See [`SERVICES_MAX`].
    #[error(
        "{ports} published ports at {addresses} addresses are more than {SERVICES_MAX} virtual \
         services: publish fewer, or name fewer addresses in `publish_on`"
    )]
    Services {
        /// The number of published ports, TCP and UDP together.
        ports: usize,
        /// The number of addresses at which the ports answer.
        addresses: usize,
    },
    /// See [`SERVERS_MAX`].
    #[error("service {0} has more than {SERVERS_MAX} backends: give it fewer replicas")]
    Servers(String),
}

/// Builds the table for the published ports that IPVS balances. It has only IPv4 addresses.
///
/// # Errors
/// [`TooLarge`].
pub fn table(desired: &Desired) -> Result<Table, TooLarge> {
    let answering = desired.objects.iter().filter_map(|object| match object {
        (Key::LocalAddr(address), Value::LocalAddr { answers: true }) => Some(*address),
        _ => None,
    });
    let addresses: BTreeSet<IpAddr> = answering.filter(IpAddr::is_ipv4).collect();
    let mut ports = Vec::new();
    for service in desired.services.iter().filter(|service| !service.idle) {
        for (key, target) in &service.keys {
            let SlotKey::Published(protocol, port) = *key else { continue };
            let answers = |address: &IpAddr| {
                !target.exposure.bound4
                    || desired.objects.contains_key(&Key::Binding(protocol, port, *address))
            };
            let is_served = target.answers != Answers::Nowhere && !target.for_containers;
            if service.suits_ipvs(protocol) && is_served {
                let own: Vec<IpAddr> = addresses.iter().copied().filter(answers).collect();
                let target = if target.port == 0 { port } else { target.port };
                ports.push((service, protocol, port, target, own));
            }
        }
    }
    if ports.iter().map(|(.., own)| own.len()).sum::<usize>() > SERVICES_MAX {
        return Err(TooLarge::Services { ports: ports.len(), addresses: addresses.len() });
    }
    let (mut backends, mut services) = (BTreeMap::new(), BTreeMap::new());
    for (service, protocol, port, target, own) in ports {
        if service.backends.len() > SERVERS_MAX {
            return Err(TooLarge::Servers(service.name.clone()));
        }
        for backend in &service.backends {
            backends.insert(backend.address, MacKind::MeshForward(backend.endpoint).into());
        }
        let wanted = Service {
            scheduler: Scheduler::of(service.algorithm),
            servers: servers(&service.backends, service.algorithm, target),
        };
        for address in own {
            let at = SocketAddr::new(address, port);
            services.insert(Virtual { protocol, at }, wanted.clone());
        }
    }
    Ok(Table { addresses, backends, services })
}

/// The real servers, sorted by endpoint id like `backends`. Ids only grow, so a new server usually
/// belongs at the end, which is where IPVS adds it.
fn servers(backends: &[Backend], algorithm: Algorithm, port: u16) -> Vec<Server> {
    let server = |backend: &Backend| Server {
        at: SocketAddr::new(backend.address, port),
        weight: backend.weight.get().into(),
        draining: backend.state == BackendState::Draining,
    };
    // If two backends have the same address, the newer one wins.
    let mut taken = BTreeSet::new();
    let mut servers: Vec<Server> =
        backends.iter().rev().filter(|backend| taken.insert(backend.address)).map(server).collect();
    servers.reverse();
    if algorithm == Algorithm::SourceHash {
        let unit = weights_gcd(servers.iter().map(|server| server.weight));
        let lap: u32 = servers.iter().map(|server| server.weight / unit).sum();
        for server in &mut servers {
            server.weight = (server.weight / unit * SH_LAP / lap.max(SH_LAP)).max(1);
        }
    }
    servers
}

/// The observed state of a real server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldServer {
    /// The server's address and port.
    pub at: SocketAddr,
    /// The server's current weight.
    pub weight: u32,
    /// Whether the server uses direct routing and has no connection thresholds.
    pub plain: bool,
}

/// The observed state of a virtual service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldService {
    /// The scheduler.
    pub scheduler: Scheduler,
    /// The real servers, in the order in which they were added.
    pub servers: Vec<HeldServer>,
}

/// The observed state of the IPVS namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Held {
    /// The local addresses, except those of the loopback.
    pub addresses: BTreeSet<IpAddr>,
    /// The destinations of our routes.
    pub routes: BTreeSet<IpAddr>,
    /// The permanent neighbour entries.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// The virtual services.
    pub services: BTreeMap<Virtual, HeldService>,
}

/// One change in the IPVS namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Step {
    AddAddress(IpAddr),
    DeleteAddress(IpAddr),
    AddRoute(IpAddr),
    DeleteRoute(IpAddr),
    SetNeighbour(IpAddr, Mac),
    DeleteNeighbour(IpAddr),
    AddService(Virtual, Scheduler),
    SetService(Virtual, Scheduler),
    DeleteService(Virtual),
    /// Adds a real server with this weight.
    AddServer(Virtual, SocketAddr, u32),
    /// Updates a real server to this weight.
    SetServer(Virtual, SocketAddr, u32),
    DeleteServer(Virtual, SocketAddr),
}

impl Step {
    /// The virtual service that the step changes.
    #[must_use]
    pub fn service(&self) -> Option<Virtual> {
        match self {
            Self::AddService(of, _) | Self::SetService(of, _) | Self::DeleteService(of) => {
                Some(*of)
            }
            Self::AddServer(of, ..) | Self::SetServer(of, ..) | Self::DeleteServer(of, _) => {
                Some(*of)
            }
            _ => None,
        }
    }

    /// Whether the step is a repair: the desired state of the object that it changes is the same in
    /// both tables.
    #[must_use]
    pub fn repairs(&self, before: &Table, now: &Table) -> bool {
        match self {
            Self::AddAddress(at) | Self::DeleteAddress(at) => {
                before.addresses.contains(at) == now.addresses.contains(at)
            }
            Self::AddRoute(to)
            | Self::DeleteRoute(to)
            | Self::SetNeighbour(to, _)
            | Self::DeleteNeighbour(to) => before.backends.get(to) == now.backends.get(to),
            _ => self.service().is_some_and(|of| before.services.get(&of) == now.services.get(&of)),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddAddress(at) => write!(f, "create IPVS's address {at}"),
            Self::DeleteAddress(at) => write!(f, "delete IPVS's address {at}"),
            Self::AddRoute(to) => write!(f, "create IPVS's route to {to}"),
            Self::DeleteRoute(to) => write!(f, "delete IPVS's route to {to}"),
            Self::SetNeighbour(to, _) => write!(f, "set IPVS's neighbour {to}"),
            Self::DeleteNeighbour(to) => write!(f, "delete IPVS's neighbour {to}"),
            Self::AddService(of, by) => write!(f, "create virtual service {of} ({})", by.name),
            Self::SetService(of, by) => write!(f, "change virtual service {of} ({})", by.name),
            Self::DeleteService(of) => write!(f, "delete virtual service {of}"),
            Self::AddServer(of, at, _) => write!(f, "create real server {at} of {of}"),
            Self::SetServer(of, at, to) => {
                write!(f, "change real server {at} of {of} to weight {to}")
            }
            Self::DeleteServer(of, at) => write!(f, "delete real server {at} of {of}"),
        }
    }
}

/// The steps that turn `held` into `wanted`. They are safe under traffic. A server has its route
/// and its neighbour entry for as long as it is in a service. A service that has an active server
/// before and after also has one at every step.
#[must_use]
pub fn steps(wanted: &Table, held: &Held) -> Vec<Step> {
    let mut steps = Vec::new();
    steps.extend(wanted.addresses.difference(&held.addresses).copied().map(Step::AddAddress));
    for (to, mac) in &wanted.backends {
        if held.neighbours.get(to) != Some(mac) {
            steps.push(Step::SetNeighbour(*to, *mac));
        }
        if !held.routes.contains(to) {
            steps.push(Step::AddRoute(*to));
        }
    }
    for (of, service) in &wanted.services {
        service_steps(*of, service, held.services.get(of), &mut steps);
    }
    let gone = held.services.keys().filter(|of| !wanted.services.contains_key(of));
    steps.extend(gone.copied().map(Step::DeleteService));
    let unwanted = |to: &&IpAddr| !wanted.backends.contains_key(to);
    steps.extend(held.routes.iter().filter(unwanted).copied().map(Step::DeleteRoute));
    steps.extend(held.neighbours.keys().filter(unwanted).copied().map(Step::DeleteNeighbour));
    steps.extend(held.addresses.difference(&wanted.addresses).copied().map(Step::DeleteAddress));
    steps
}

fn service_steps(of: Virtual, wanted: &Service, held: Option<&HeldService>, out: &mut Vec<Step>) {
    let rescheduled = held.is_some_and(|held| held.scheduler != wanted.scheduler);
    if held.is_none() {
        out.push(Step::AddService(of, wanted.scheduler.clone()));
    } else if rescheduled {
        out.push(Step::SetService(of, wanted.scheduler.clone()));
    }
    let held = held.map_or(&[][..], |held| &held.servers);
    let mut now: BTreeMap<SocketAddr, HeldServer> = held.iter().map(|is| (is.at, *is)).collect();
    // The last nonzero weight of a drained server cannot be read. Assume that it is out of date if
    // the scheduler or the weight of any server changes.
    let reweighed = |server: &Server| {
        now.get(&server.at).is_some_and(|is| is.weight != 0 && is.weight != server.weight)
    };
    let suspect = rescheduled || wanted.servers.iter().any(reweighed);
    let mut order: Vec<SocketAddr> = held.iter().map(|is| is.at).collect();
    // `mh` keeps the slots of a server whose weight is set to 0, but gives no slots to a server
    // that is added with weight 0. So a server first gets its weight, and is then drained.
    let drain = |server: &Server| server.draining.then_some(Step::SetServer(of, server.at, 0));
    let mut later = Vec::new();
    for server in &wanted.servers {
        let Server { at, weight, draining } = *server;
        let is = now.remove(&at);
        match is {
            None => {
                out.push(Step::AddServer(of, at, weight));
                order.push(at);
            }
            Some(is) if is.plain && is.weight == weight => {}
            Some(is) if is.plain && is.weight == 0 && draining && !suspect => continue,
            Some(_) => out.push(Step::SetServer(of, at, weight)),
        }
        // A server that takes new flows is drained only after its replacements have been added.
        let when = if is.is_some_and(|is| is.weight != 0) { &mut later } else { &mut *out };
        when.extend(drain(server));
    }
    out.append(&mut later);
    out.extend(now.into_keys().map(|at| Step::DeleteServer(of, at)));
    // With a single active server all nodes agree anyway, and moving it would leave no server to
    // choose.
    let active = wanted.servers.iter().filter(|server| !server.draining).count();
    if wanted.scheduler.hashes() && active > 1 {
        // IPVS can only append a server. So the longest prefix of the wanted servers that is
        // already in order stays, and the rest are added again.
        let mut before = order.iter();
        let stay = wanted.servers.iter().take_while(|server| before.any(|at| *at == server.at));
        for server in &wanted.servers[stay.count()..] {
            // The server keeps its flows, because the BPF programs remember each flow's backend.
            out.push(Step::DeleteServer(of, server.at));
            out.push(Step::AddServer(of, server.at, server.weight));
            out.extend(drain(server));
        }
    }
}

#[cfg(test)]
mod tests;
