//! `GET /mesh/flows` and `GET /mesh/flows/follow`: which clients connect to which servers.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{UncountedNode, is_default};

/// The connection counts from all nodes that answered, grouped by client, server, protocol and
/// port.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Flows {
    /// One entry for each group of connections, ordered by source, destination and port.
    pub flows: Vec<Flow>,
    /// How far back the request's `since` parameter reaches, in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<u64>,
    /// The nodes that answered.
    pub nodes: Vec<FlowNode>,
    /// The nodes whose connections are missing.
    pub uncounted: Vec<UncountedNode>,
    /// Why there are no flows, if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub empty: Option<NoFlows>,
}

/// Why a list of flows is empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NoFlows {
    /// All nodes answered, and none has seen a connection.
    NoTraffic,
    /// There are flows, but the request's `service` or `since` parameter excludes them all.
    Filtered,
    /// Some nodes did not report, and the others have no matching flow.
    Uncounted,
    /// The request asked only for `denied` flows, but no service or attachment has policy rules.
    NoRules,
    /// The request asked only for `denied` flows, but the policy rules allowed all matching flows.
    AllAllowed,
}

/// Says which period one node's connection counts cover, and whether they are complete.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FlowNode {
    /// The node's name.
    pub node: String,
    /// How far back the node's recorded connection history goes, in nanoseconds.
    pub watched: u64,
    /// How much of the node's connection history this response covers, in nanoseconds.
    pub covered: u64,
    /// The number of connections that are missing from the flows because a size limit was reached.
    pub unlisted: u64,
}

/// The connections from one client to one port of a server.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Flow {
    /// The client.
    pub source: FlowPeer,
    /// The server.
    pub destination: FlowPeer,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The port on which the server listens. A node tracks a limited number of ports, and sums up
    /// the rest in a flow whose port is null.
    pub port: Option<u16>,
    /// Attempts to connect, including the refused and the denied ones.
    pub connections: u64,
    /// The attempts that reached a closed port, or a service without a backend.
    pub refused: u64,
    /// The connection attempts that network policy dropped.
    pub denied: u64,
    /// The connection attempts that network policy forbids but let pass, because the rules are in
    /// audit mode. An attempt that both ends forbid counts once.
    pub audited: u64,
    /// The policy labels that forbade the denied or audited attempts. The client's label comes
    /// first.
    #[serde(skip_serializing_if = "is_default")]
    pub forbidden_by: Vec<FlowViolation>,
    /// New connections per second, averaged over the last minute.
    pub rate: f64,
    /// When the last packet passed, in RFC 3339.
    pub last_seen: String,
}

/// The network policy label that forbids a connection.
///
/// The label need not be set: on a network with `mesh.policy=deny`, a missing label forbids every
/// connection.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FlowViolation {
    /// The name of the service or attachment whose policy forbids the connection. Empty if it is
    /// unknown.
    pub workload: String,
    /// The client's `mesh.allow-to`, or the server's `mesh.allow-from`.
    pub label: String,
    /// Whether the rules were in audit mode, which counts forbidden connections but lets them pass.
    pub audit: bool,
    /// When the policy rules in `label` last forbade a connection, in RFC 3339.
    pub last_seen: String,
}

/// One end of a flow.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FlowPeer {
    /// What the peer is.
    pub kind: FlowPeerKind,
    /// The peer's name, or its address if it is outside the cluster.
    ///
    /// It is empty if the peer is unknown. It is also empty if a node saw too many external
    /// addresses to track, and counted them as one peer.
    pub name: String,
    /// The id of the service, attachment or node, unless it was removed.
    #[serde(rename = "ID", skip_serializing_if = "is_default")]
    pub id: String,
    /// The stack that the service belongs to.
    #[serde(skip_serializing_if = "is_default")]
    pub stack: String,
    /// Whether the service or attachment no longer exists.
    #[serde(skip_serializing_if = "is_default")]
    pub removed: bool,
    /// If this peer is a node: its address as the flow's other end sees it. Absent if the other end
    /// runs on that same node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
}

/// The kinds of [`FlowPeer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowPeerKind {
    /// The tasks and other backends of a service.
    Service,
    /// A container of another runtime that belongs to no service.
    Attachment,
    /// A node itself, as opposed to its tasks.
    Node,
    /// An address outside the cluster.
    Outside,
    /// A service or attached container whose name is unknown to the node that counted the flow.
    #[default]
    #[serde(other)]
    Unknown,
}

/// One line of `GET /mesh/flows/follow`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "Type", rename_all = "snake_case", rename_all_fields = "PascalCase")]
pub enum FlowEvent {
    /// The stream includes these nodes' connections from now on. Every stream begins with such an
    /// event.
    Following {
        /// The nodes' names.
        nodes: Vec<String>,
    },
    /// A connection was opened, refused, denied or audited.
    Connection(Box<FlowConnection>),
    /// A node dropped events, because they came faster than they were read.
    Lost {
        /// The node's name.
        node: String,
        /// How many events are missing.
        count: u64,
    },
    /// The given node's connections are missing from the stream, until a later
    /// [`FlowEvent::Following`] lists that node.
    Uncounted(UncountedNode),
    /// A type that a later release added.
    #[serde(other)]
    Unknown,
}

/// An event of a single connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FlowConnection {
    /// When it happened by the node's clock, in RFC 3339.
    pub time: String,
    /// The name of the node that saw it.
    pub node: String,
    /// The client.
    pub source: FlowPeer,
    /// The server.
    pub destination: FlowPeer,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The port on which the server listens, as in [`Flow::port`].
    pub port: u16,
    /// The client's address and port.
    pub client: SocketAddr,
    /// The server's address and port, or the VIP or published port that the client called.
    pub server: SocketAddr,
    /// `opened`, `refused`, `denied` or `audited`.
    pub outcome: String,
    /// The label that denied or audited the connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forbidden_by: Option<FlowViolation>,
}
