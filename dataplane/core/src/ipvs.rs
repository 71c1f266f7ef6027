//! The IPVS table for published ports, and the steps that turn the current table into it.
//!
//! IPVS uses direct routing: it picks a real server, leaves the packet unchanged, and writes the
//! MAC from that server's neighbour entry. That MAC identifies the endpoint, so the BPF programs
//! can forward the packet from there.
//!
//! The hash tables of the `mh` and `sh` schedulers depend on the order in which real servers were
//! added. The `mh` table also depends on the last nonzero weight of a draining server. The desired
//! state includes that order and that weight, so that nodes with different histories choose the
//! same server.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, SocketAddr},
};

use mesh_net_types::{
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

/// The maximum number of IPVS virtual services. One is needed for each published port at each
/// address, and the `mh` (Maglev) scheduler takes 32 KiB for each.
pub const SERVICES_MAX: usize = 4096;
/// The maximum number of real servers in a virtual service. It is the size of the hash table of the
/// `mh` (Maglev) scheduler.
pub const SERVERS_MAX: usize = 4093;

/// `IP_VS_SVC_F_SCHED1`: `mh` and `sh` fall back to another server if the hash selects a server of
/// weight 0. Without this flag they refuse those clients.
const FALLBACK: u32 = 0x8;
/// `IP_VS_SVC_F_SCHED2`: `mh` and `sh` include the client's port in the hash.
const WITH_PORT: u32 = 0x10;
/// The approximate sum to which weights are scaled down for the `sh` scheduler.
///
/// `sh` fills its 256 buckets by cycling through the servers, and gives each as many buckets as its
/// weight. A small sum keeps the last, incomplete cycle from skewing the shares much.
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
    fn new(algorithm: Algorithm) -> Self {
        let flags = match algorithm {
            Algorithm::Maglev => FALLBACK | WITH_PORT,
            Algorithm::SourceHash => FALLBACK,
            Algorithm::RoundRobin | Algorithm::Weighted | Algorithm::LeastConnections => 0,
        };
        Self { name: algorithm.scheduler().to_owned(), flags }
    }

    /// Whether this is a hashing scheduler (`mh` or `sh`). With those, all nodes must choose the
    /// same server for a client.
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
    /// The MAC of each backend task, by address. Each backend gets a route and a neighbour entry in
    /// the IPVS namespace.
    ///
    /// That namespace has no route to clients, because the backends' replies do not pass through
    /// it. As a side effect, it cannot send clients any packets of its own, such as ICMP errors.
    pub backends: BTreeMap<IpAddr, Mac>,
    /// The virtual services.
    pub services: BTreeMap<Virtual, Service>,
}

/// Why the published ports do not fit in IPVS.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TooLarge {
    /// More than [`SERVICES_MAX`] virtual services would be needed.
    #[error(
        "{ports} published ports at {addresses} addresses need more than {SERVICES_MAX} virtual \
         services: publish fewer ports, or list fewer addresses in `publish_on`"
    )]
    Services {
        /// The number of published ports, TCP and UDP together.
        ports: usize,
        /// The number of addresses at which the ports answer.
        addresses: usize,
    },
    /// A service has more than [`SERVERS_MAX`] backends.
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
            let is_served = target.answers != Answers::Nowhere && !target.has_rivals();
            if service.suits_ipvs(protocol) && is_served {
                let answering_at: Vec<IpAddr> = addresses.iter().copied().filter(answers).collect();
                let target = if target.port == 0 { port } else { target.port };
                ports.push((service, protocol, port, target, answering_at));
            }
        }
    }
    if ports.iter().map(|(.., answering_at)| answering_at.len()).sum::<usize>() > SERVICES_MAX {
        return Err(TooLarge::Services { ports: ports.len(), addresses: addresses.len() });
    }
    let (mut backends, mut services) = (BTreeMap::new(), BTreeMap::new());
    for (service, protocol, port, target, answering_at) in ports {
        if service.backends.len() > SERVERS_MAX {
            return Err(TooLarge::Servers(service.name.clone()));
        }
        for backend in &service.backends {
            backends.insert(backend.address, MacKind::MeshForward(backend.endpoint).into());
        }
        let wanted = Service {
            scheduler: Scheduler::new(service.algorithm),
            servers: servers(&service.backends, service.algorithm, target),
        };
        for address in answering_at {
            let at = SocketAddr::new(address, port);
            services.insert(Virtual { protocol, at }, wanted.clone());
        }
    }
    Ok(Table { addresses, backends, services })
}

/// Converts backends to IPVS real servers, keeping them sorted by endpoint id. IPVS can only append
/// servers. A new backend usually has the highest id, so adding it needs no reordering.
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
#[allow(missing_docs, reason = "the names are self-explanatory")]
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
            Self::AddService(key, _) | Self::SetService(key, _) | Self::DeleteService(key) => {
                Some(*key)
            }
            Self::AddServer(key, ..) | Self::SetServer(key, ..) | Self::DeleteServer(key, _) => {
                Some(*key)
            }
            _ => None,
        }
    }

    /// Whether the step corrects drift in the kernel, rather than applying a new desired state.
    /// That is so if the previous table `before` and the current table `now` agree on the object
    /// that the step touches.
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
            _ => self
                .service()
                .is_some_and(|key| before.services.get(&key) == now.services.get(&key)),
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
            Self::AddService(key, scheduler) => {
                write!(f, "create virtual service {key} ({})", scheduler.name)
            }
            Self::SetService(key, scheduler) => {
                write!(f, "change virtual service {key} ({})", scheduler.name)
            }
            Self::DeleteService(key) => write!(f, "delete virtual service {key}"),
            Self::AddServer(key, at, _) => write!(f, "create real server {at} of {key}"),
            Self::SetServer(key, at, to) => {
                write!(f, "change real server {at} of {key} to weight {to}")
            }
            Self::DeleteServer(key, at) => write!(f, "delete real server {at} of {key}"),
        }
    }
}

/// The steps that turn the observed IPVS state `held` into `wanted`.
///
/// Their order is safe under traffic. A server has its route and its neighbour entry for as long as
/// it is in a service. If a service has an active server in both states, it also has one after
/// every step.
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
    for (key, service) in &wanted.services {
        service_steps(*key, service, held.services.get(key), &mut steps);
    }
    let obsolete = held.services.keys().filter(|key| !wanted.services.contains_key(key));
    steps.extend(obsolete.copied().map(Step::DeleteService));
    let unwanted = |to: &&IpAddr| !wanted.backends.contains_key(to);
    steps.extend(held.routes.iter().filter(unwanted).copied().map(Step::DeleteRoute));
    steps.extend(held.neighbours.keys().filter(unwanted).copied().map(Step::DeleteNeighbour));
    steps.extend(held.addresses.difference(&wanted.addresses).copied().map(Step::DeleteAddress));
    steps
}

fn service_steps(key: Virtual, wanted: &Service, held: Option<&HeldService>, out: &mut Vec<Step>) {
    let rescheduled = held.is_some_and(|held| held.scheduler != wanted.scheduler);
    if held.is_none() {
        out.push(Step::AddService(key, wanted.scheduler.clone()));
    } else if rescheduled {
        out.push(Step::SetService(key, wanted.scheduler.clone()));
    }
    let held = held.map_or(&[][..], |held| &held.servers);
    let mut unmatched: BTreeMap<SocketAddr, HeldServer> =
        held.iter().map(|current| (current.at, *current)).collect();
    // A drained server has weight 0, but the `mh` scheduler still builds its hash table from the
    // server's last nonzero weight. The kernel does not report that weight, so it cannot be
    // compared. Write it again whenever the scheduler or any server's weight changes.
    let has_new_weight = |server: &Server| {
        unmatched
            .get(&server.at)
            .is_some_and(|current| current.weight != 0 && current.weight != server.weight)
    };
    let weights_may_be_stale = rescheduled || wanted.servers.iter().any(has_new_weight);
    let mut order: Vec<SocketAddr> = held.iter().map(|current| current.at).collect();
    // The `mh` scheduler keeps the hash slots of a server whose weight drops to 0, but gives none
    // to a server that is added with weight 0. To get the same table on all nodes, add a draining
    // server with its full weight, and then set the weight to 0.
    let drain = |server: &Server| server.draining.then_some(Step::SetServer(key, server.at, 0));
    let mut deferred = Vec::new();
    for server in &wanted.servers {
        let Server { at, weight, draining } = *server;
        let current = unmatched.remove(&at);
        match current {
            None => {
                out.push(Step::AddServer(key, at, weight));
                order.push(at);
            }
            Some(current) if current.plain && current.weight == weight => {}
            Some(current)
                if current.plain && current.weight == 0 && draining && !weights_may_be_stale =>
            {
                continue;
            }
            Some(_) => out.push(Step::SetServer(key, at, weight)),
        }
        // If the server is still active, drain it only after its replacements have been added, so
        // that new flows always find a server.
        let queue = if current.is_some_and(|current| current.weight != 0) {
            &mut deferred
        } else {
            &mut *out
        };
        queue.extend(drain(server));
    }
    out.append(&mut deferred);
    out.extend(unmatched.into_keys().map(|at| Step::DeleteServer(key, at)));
    // Hashing schedulers need the same server order on all nodes. Do not reorder a single active
    // server: all nodes choose it anyway, and deleting it to add it again would briefly leave no
    // server.
    let active = wanted.servers.iter().filter(|server| !server.draining).count();
    if wanted.scheduler.hashes() && active > 1 {
        // IPVS can only append a server. So keep the leading servers of `wanted` that are already
        // in the right order, and delete and re-add the rest.
        let mut before = order.iter();
        let in_order = wanted.servers.iter().take_while(|server| before.any(|at| *at == server.at));
        for server in &wanted.servers[in_order.count()..] {
            // Deleting the server does not break its flows, because the BPF programs remember each
            // flow's backend.
            out.push(Step::DeleteServer(key, server.at));
            out.push(Step::AddServer(key, server.at, server.weight));
            out.extend(drain(server));
        }
    }
}

#[cfg(test)]
mod tests;
