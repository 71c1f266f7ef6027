//! Published ports as IPVS holds them: its table, and the way from what it has to that.
//!
//! IPVS routes directly: it picks a real server, leaves the packet as it is, and writes the MAC of
//! that server's neighbour entry. That MAC names the endpoint, so the programs can go on from it.
//!
//! The tables of `mh` and `sh` depend on the order in which real servers were added, and that of
//! `mh` on the weight that a draining one had last. So both are part of what is wanted: nodes with
//! different histories then choose alike.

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
    service::common_unit,
};

/// The most virtual services: one for each published port at each address. `mh` takes 32 KiB for
/// each.
pub const SERVICES_MAX: usize = 4096;
/// The most real servers of one: the slots of `mh`.
pub const SERVERS_MAX: usize = 4093;

/// `IP_VS_SVC_F_SCHED1`: `mh` and `sh` look further where the hash names a server of weight 0.
/// Without it they refuse those clients.
const FALLBACK: u32 = 0x8;
/// `IP_VS_SVC_F_SCHED2`: they hash the client's port too.
const WITH_PORT: u32 = 0x10;
/// `sh` deals its 256 buckets out in laps, to each server as many as its weight. With laps of this
/// length the last one, which is cut off, does not tilt the shares much.
const SH_LAP: u32 = 64;

/// What names a virtual service.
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

/// How a virtual service chooses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scheduler {
    /// As the kernel calls it.
    pub name: String,
    /// `IP_VS_SVC_F_*`, without those that the kernel sets for itself.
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

    /// Whether all nodes are to choose the same server for a client.
    fn hashes(&self) -> bool {
        self.flags & FALLBACK != 0
    }
}

/// A real server as it should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Server {
    /// The backend's address on the ingress network, and its target port.
    pub at: SocketAddr,
    /// Its weight while it does not drain.
    pub weight: u32,
    /// It has weight 0 now.
    pub draining: bool,
}

/// A virtual service as it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// How it chooses.
    pub scheduler: Scheduler,
    /// In the order in which they are to be added.
    pub servers: Vec<Server>,
}

/// What IPVS's namespace should hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Table {
    /// IPVS takes packets to local addresses alone, so it has those of the node.
    pub addresses: BTreeSet<IpAddr>,
    /// Each backend has a route and a neighbour entry. Nothing else has a route: what the namespace
    /// would say to clients by itself goes nowhere.
    pub backends: BTreeMap<IpAddr, Mac>,
    /// The virtual services.
    pub services: BTreeMap<Virtual, Service>,
}

/// Why IPVS cannot have the published ports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    /// See [`SERVICES_MAX`].
    #[error(
        "{ports} published ports at {addresses} addresses are more than {SERVICES_MAX} virtual \
         services: publish fewer, or name fewer addresses in `publish_on`"
    )]
    Services {
        /// Of both protocols.
        ports: usize,
        /// At which they answer.
        addresses: usize,
    },
    /// See [`SERVERS_MAX`].
    #[error("service {0} has more than {SERVERS_MAX} backends: give it fewer replicas")]
    Servers(String),
}

/// The table for the published ports that the mesh balances.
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
    for service in desired.services.iter().filter(|service| !service.host_mode && !service.idle) {
        for (key, target) in &service.keys {
            if let SlotKey::Published(protocol, port) = *key
                && target.answers != Answers::Nowhere
            {
                let target = if target.port == 0 { port } else { target.port };
                ports.push((service, protocol, port, target));
            }
        }
    }
    if ports.len() * addresses.len() > SERVICES_MAX {
        return Err(TooLarge::Services { ports: ports.len(), addresses: addresses.len() });
    }
    let (mut backends, mut services) = (BTreeMap::new(), BTreeMap::new());
    for (service, protocol, port, target) in ports {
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
        for address in &addresses {
            let at = SocketAddr::new(*address, port);
            services.insert(Virtual { protocol, at }, wanted.clone());
        }
    }
    Ok(Table { addresses, backends, services })
}

/// By endpoint, as the backends are: ids grow, so a new one is mostly added last anyway.
fn servers(backends: &[Backend], algorithm: Algorithm, port: u16) -> Vec<Server> {
    let server = |backend: &Backend| Server {
        at: SocketAddr::new(backend.address, port),
        weight: backend.weight.get().into(),
        draining: backend.state == BackendState::Draining,
    };
    // Of two that claim one address the newer one has it.
    let mut taken = BTreeSet::new();
    let mut servers: Vec<Server> =
        backends.iter().rev().filter(|backend| taken.insert(backend.address)).map(server).collect();
    servers.reverse();
    if algorithm == Algorithm::SourceHash {
        let unit = common_unit(servers.iter().map(|server| server.weight));
        let lap: u32 = servers.iter().map(|server| server.weight / unit).sum();
        for server in &mut servers {
            server.weight = (server.weight / unit * SH_LAP / lap.max(SH_LAP)).max(1);
        }
    }
    servers
}

/// A real server as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldServer {
    /// Its address and port.
    pub at: SocketAddr,
    /// Its weight.
    pub weight: u32,
    /// It is routed directly, and has no thresholds.
    pub plain: bool,
}

/// A virtual service as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldService {
    /// How it chooses.
    pub scheduler: Scheduler,
    /// In the order in which they were added.
    pub servers: Vec<HeldServer>,
}

/// What IPVS's namespace holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Held {
    /// Its local addresses, without those of the loopback.
    pub addresses: BTreeSet<IpAddr>,
    /// Whom it has a route of ours to.
    pub routes: BTreeSet<IpAddr>,
    /// Its permanent neighbour entries.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// The virtual services.
    pub services: BTreeMap<Virtual, HeldService>,
}

/// One change in IPVS's namespace.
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
    /// With its weight.
    AddServer(Virtual, SocketAddr, u32),
    /// The same.
    SetServer(Virtual, SocketAddr, u32),
    DeleteServer(Virtual, SocketAddr),
}

impl Step {
    /// The virtual service that it changes.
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

    /// Whether both tables want the same of what it changes: then it repairs.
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

/// The way from `held` to `wanted`. Safe under traffic: a server has its route and its neighbour
/// entry for as long as it is in a service, and a service that can choose one before and after
/// can at each step.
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
    // What weight a drained one had is not to be seen. It is suspect if that of others changes.
    let reweighed = |server: &Server| {
        now.get(&server.at).is_some_and(|is| is.weight != 0 && is.weight != server.weight)
    };
    let suspect = rescheduled || wanted.servers.iter().any(reweighed);
    let mut order: Vec<SocketAddr> = held.iter().map(|is| is.at).collect();
    // `mh` keeps the slots of one whose weight went to 0, and gives none to one that came with 0.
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
        // One that takes new flows goes on until those who do in its stead are there.
        let when = if is.is_some_and(|is| is.weight != 0) { &mut later } else { &mut *out };
        when.extend(drain(server));
    }
    out.append(&mut later);
    out.extend(now.into_keys().map(|at| Step::DeleteServer(of, at)));
    // With one to choose from all nodes agree anyway, and moving it would leave nobody.
    let active = wanted.servers.iter().filter(|server| !server.draining).count();
    if wanted.scheduler.hashes() && active > 1 {
        // One can only be added last. So as many stay as are in order from the first one on.
        let mut before = order.iter();
        let stay = wanted.servers.iter().take_while(|server| before.any(|at| *at == server.at));
        for server in &wanted.servers[stay.count()..] {
            // Its flows stay with it: the programs know their backends.
            out.push(Step::DeleteServer(of, server.at));
            out.push(Step::AddServer(of, server.at, server.weight));
            out.extend(drain(server));
        }
    }
}

#[cfg(test)]
mod tests;
