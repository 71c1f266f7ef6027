//! The messages in which a node reports its [traffic](crate::traffic) to a manager. A time window
//! is given as a duration that ends at the request, so the nodes' clocks need not agree.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::AddAssign,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::traffic::{Identity, Outcome, Peer, TrafficKey};

/// The name of a service or an attached container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadName {
    /// The name itself.
    pub name: String,
    /// The stack that the service belongs to.
    pub stack: Option<String>,
    /// Whether the workload is an attached container that belongs to no service.
    pub is_attachment: bool,
}

/// Workload names by identity. Nodes include them in their reports, because the store no longer has
/// the names of removed services.
pub type WorkloadNames = BTreeMap<Identity, WorkloadName>;

/// Selects the connections to or from a service or attached container, by its name. Removed
/// services and containers of that name match too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// The name, or the list that [`Selector::any_of`] makes.
    pub name: String,
    /// The service that has the name now.
    pub identity: Option<Identity>,
}

impl Selector {
    /// With a list of this length, a request still fits into its 4 KiB.
    const LIST_MAX: usize = 3500;

    /// Selects several services. Returns `None` if they are too many.
    #[must_use]
    pub fn any_of<'a>(services: impl IntoIterator<Item = (&'a str, Identity)>) -> Option<Self> {
        let mut list = String::new();
        for (name, identity) in services {
            list += &format!(",{name}={:x}", identity.bits());
        }
        (list.len() <= Self::LIST_MAX).then_some(Self { name: list, identity: None })
    }

    /// Each selected name, with the service that has it now.
    pub fn entries(&self) -> impl Iterator<Item = (&str, Option<Identity>)> {
        let listed = self.name.split(',').skip(1).filter_map(|entry| {
            let (name, bits) = entry.split_once('=')?;
            Some((name, u64::from_str_radix(bits, 16).ok().map(Identity::from_bits)))
        });
        listed.chain([(self.name.as_str(), self.identity)])
    }
}

/// Lists the identities of the key's source and destination. An end that is a node or an external
/// address is skipped.
pub fn workloads(key: &TrafficKey) -> impl Iterator<Item = Identity> + use<> {
    [key.source, key.destination].into_iter().filter_map(|peer| match peer {
        Peer::Workload(identity) => Some(identity),
        Peer::Node | Peer::Outside(_) | Peer::OtherOutside => None,
    })
}

/// Numbers of connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Attempts to connect, including the refused ones.
    pub connections: u64,
    /// The attempts that were refused.
    pub refused: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.connections = self.connections.saturating_add(other.connections);
        self.refused = self.refused.saturating_add(other.refused);
    }
}

/// Asks a node for its connection counts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficRequest {
    /// How far to look back. `None` asks for the node's whole history.
    pub window: Option<Duration>,
    /// `None` asks for all workloads.
    pub selector: Option<Selector>,
}

/// A node's connection counts within the requested time window.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficReport {
    /// One row for each key that matches the request's selector and had a packet within its time
    /// window.
    pub rows: Vec<TrafficRow>,
    /// The names of the workloads in `rows`.
    pub names: WorkloadNames,
    /// How far back the node's history of counts goes, regardless of the requested time window.
    pub watched: Duration,
    /// The period that the counts in `rows` cover. It is as close to the requested time window as
    /// the node's history allows.
    pub covered: Duration,
    /// How many keys were left out of `rows` because of the request's time window or selector.
    pub filtered: u64,
    /// How many connections in the time window are missing from `rows` because the node had no room
    /// to track more combinations of peers, protocol and port.
    pub unlisted: u64,
    /// The reporting node's own IP addresses. Other nodes do not know that these belong to a node,
    /// so their reports list them as `Peer::Outside`.
    pub addresses: Vec<IpAddr>,
}

/// The connection counts for one combination of peers, protocol and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficRow {
    /// The peers, protocol and port of the counted connections.
    pub key: TrafficKey,
    /// The connections that began within [`TrafficReport::covered`].
    pub counts: Counts,
    /// The connections that began in the last minute, whatever the window.
    pub last_minute: u64,
    /// The time since the last packet.
    pub idle: Duration,
}

/// Asks a node for a stream of [`ConnectionBatch`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionsRequest {
    /// `None` asks for all workloads.
    pub selector: Option<Selector>,
    /// Asks only for connections that network policy forbids, whether they were dropped or let
    /// through in audit mode.
    pub violations_only: bool,
}

/// The connections that a node has seen since its previous batch.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectionBatch {
    /// The selected events, oldest first.
    pub connections: Vec<Connection>,
    /// The names of the workloads in `connections`.
    pub names: WorkloadNames,
    /// Events that were dropped because a queue was full.
    pub lost: u64,
}

/// An event of a single connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    /// Milliseconds since the Unix epoch, by the node's clock.
    pub at_ms: u64,
    /// The connection's peers and port.
    pub key: TrafficKey,
    /// The client's address and port.
    pub client: SocketAddr,
    /// The server's address and port.
    pub server: SocketAddr,
    /// What happened.
    pub outcome: Outcome,
}
