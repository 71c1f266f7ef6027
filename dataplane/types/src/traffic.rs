//! Who talks to whom: the connections that a node's BPF programs count.
//!
//! Each connection is counted on one node, so a cluster's figures are the sums over its nodes.
//! There is one exception. In audit mode, network policy lets a forbidden connection through. Each
//! end whose rules forbid the connection then counts it once more.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{
    ids::{ServiceId, TaskId},
    net::Protocol,
    policy::Violation,
    record::{EndpointRecord, NO_SERVICE},
};

/// The number by which the BPF programs identify a service, or an attached container that belongs
/// to no service. Every node derives the same number from the service's or container's id, so the
/// number needs no allocation.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Identity(u64);

impl Identity {
    /// The identity of an unknown workload, and the default. An interface whose stored lease has no
    /// identity has this value until it is attached again.
    pub const UNKNOWN: Self = Self(0);

    /// The identity of all tasks of a service.
    #[must_use]
    pub const fn of_service(service: ServiceId) -> Self {
        Self::of_id(service.bits())
    }

    /// The identity of a task or an attached container. If it belongs to a service, this is the
    /// service's identity.
    #[must_use]
    pub fn of_task(service: ServiceId, task: TaskId) -> Self {
        if service == NO_SERVICE { Self::of_id(task.bits()) } else { Self::of_service(service) }
    }

    /// The identity of an endpoint's owner.
    #[must_use]
    pub fn of_endpoint(record: &EndpointRecord) -> Self {
        Self::of_task(record.service, record.task)
    }

    /// Derives an identity from the 128-bit id of a service or task.
    ///
    /// It XORs the id's two halves, which is as good as a hash because ids are random. The top bit
    /// is set, so that the result is never zero. Pinned BPF maps keep the result across upgrades,
    /// so the formula must not change.
    const fn of_id(bits: u128) -> Self {
        Self((bits as u64 ^ ((bits >> 64) as u64).rotate_left(31)) | 1 << 63)
    }

    /// Converts a number from a BPF map to an identity.
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// The number that stands for this identity in the BPF maps.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }
}

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Peer {
    /// A service, or an attached container that belongs to no service.
    Workload(Identity),
    /// The host of the node that counted the connection.
    Node,
    /// An address outside the overlay networks, which may be another node's.
    Outside(IpAddr),
    /// A catch-all for addresses outside the overlay networks. It is used when the node has no room
    /// to count an address separately.
    OtherOutside,
}

/// The key under which connections are counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TrafficKey {
    /// The client.
    pub source: Peer,
    /// The server.
    pub destination: Peer,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The server's own port, after any translation. `None` is a catch-all that is used when the
    /// node has no room to count a port separately, as during a port scan.
    pub port: Option<u16>,
    /// Set if network policy rules forbid the connections. A denied connection is counted once,
    /// under a key with this field set. A connection that audit mode lets through is counted twice:
    /// with this field set, and with `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub violation: Option<Violation>,
}

/// The connection counts for one [`TrafficKey`], since its BPF map entry was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrafficEntry {
    /// The peers, protocol and port of the counted connections.
    pub key: TrafficKey,
    /// Attempts to connect, including the refused ones.
    pub connections: u64,
    /// The attempts that reached a closed port, or a service without a backend.
    pub refused: u64,
    /// When the entry was created (CLOCK_MONOTONIC, nanoseconds). If this differs between two
    /// readings, the entry expired in between and its counts began again.
    pub created_ns: u64,
    /// The time since the last packet, to about a second.
    pub idle: Duration,
}

/// A snapshot of a node's connection counts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrafficCounts {
    /// The entries, ordered by key.
    pub entries: Vec<TrafficEntry>,
    /// The number of connections that were counted under a catch-all key, because there was no room
    /// for their exact key. Such a key omits the port, or has [`Peer::OtherOutside`] in place of an
    /// address.
    pub folded: u64,
    /// Connections that are missing from `entries`, because the BPF map was full.
    pub overflow: u64,
    /// How long the node has been counting. A restart of the daemon does not reset it.
    pub counting_for: Duration,
}

/// What happened to a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The client's first packet was let through.
    Opened,
    /// The connection was refused. If the refusal came from the server, an [`Outcome::Opened`]
    /// event for the same connection precedes this event.
    Refused,
    /// The network policy rules of the client or the server dropped the connection.
    Denied,
    /// The network policy rules of the client or the server forbid the connection, but let it
    /// through because they are in audit mode.
    Audited,
}

/// An event of a single connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionEvent {
    /// When it happened (CLOCK_MONOTONIC, nanoseconds).
    pub at_ns: u64,
    /// The connection's exact peers and port. Unlike in the counts, they are never replaced by a
    /// catch-all such as [`Peer::OtherOutside`].
    pub key: TrafficKey,
    /// The client's address and port.
    pub client: SocketAddr,
    /// The server's address and port. If the service had no backend, this is the client's original
    /// destination.
    pub server: SocketAddr,
    /// What happened.
    pub outcome: Outcome,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_share_the_identity_of_their_service_and_attachments_have_their_own() {
        let service = ServiceId::from_bits(1 << 64 | 5);
        let [one, two] = [1, 2].map(TaskId::from_bits);
        assert_eq!(Identity::of_task(service, one).bits(), 0x8000_0000_8000_0005);
        assert_eq!(Identity::of_task(service, two), Identity::of_service(service));
        assert_ne!(Identity::of_task(NO_SERVICE, one), Identity::of_task(NO_SERVICE, two));
    }
}
