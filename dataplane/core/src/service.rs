//! The services that a node balances: backends, weights, states and algorithm.
//!
//! These types are the same whether BPF or IPVS does the balancing. [`crate::tables`] turns them
//! into backend tables for the BPF programs.

mod builder;
mod last_resort;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_net_types::{
    balance::{Affinity, Algorithm, Weight},
    ids::{EndpointId, NetworkId, ServiceId},
    net::Protocol,
    traffic::Identity,
};

pub(crate) use self::builder::services;
pub use self::last_resort::LastResorts;
use crate::{object::Key, ports::Answers, reach::Exposure};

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
    /// The endpoints on nodes that this node cannot reach.
    pub unreached: BTreeSet<EndpointId>,
    /// The number of endpoints that are ready according to the records, or of last resorts if
    /// those are more. It is an upper bound for the number of active backends on every node.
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

/// The greatest common divisor of the weights, or 1 if there are none.
pub(crate) fn weights_gcd(weights: impl Iterator<Item = u32>) -> u32 {
    fn gcd(a: u32, b: u32) -> u32 {
        if b == 0 { a } else { gcd(b, a % b) }
    }
    weights.fold(0, gcd).max(1)
}
