//! The checks that `meshctl doctor` asks a node to run, and their results. Nodes only report what
//! they observe. The requester evaluates the reports of all nodes together.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

pub use mesh_net_types::doctor::{AcceptQueue, KnownName};
use serde::{Deserialize, Serialize};

use crate::{
    Mtu, NodeId, Protocol, TaskId,
    measure::{MeasureRequest, MeasureResponse},
};

/// The maximum number of checks that a node runs for one request.
pub const TRIES_MAX: usize = 512;
/// How long a node waits for the answer to an echo or a query, before it sends that again.
pub const RESEND_AFTER: Duration = Duration::from_millis(800);
/// The maximum number of addresses that a node reports.
pub const ADDRESSES_MAX: usize = 256;

/// Asks a node to run checks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DoctorRequest {
    /// If set, the node also checks its uplink, peers, name servers and gateway, and returns
    /// [`NodeFacts`]. The list holds the managers that it should try to reach.
    pub node: Option<Vec<(NodeId, SocketAddr)>>,
    /// Individual checks to run, such as connections, pings and DNS queries.
    pub tries: Vec<NodeCheck>,
    /// Whether the node reports its addresses.
    #[serde(default)]
    pub addresses: bool,
    /// Tells the node that test connections may soon arrive from any node, so that it leaves them
    /// out of its flow history.
    #[serde(default)]
    pub expect_probes: bool,
    // These two are part of this request's wire format. A new call gets a route of its own.
    /// A step of test traffic. A request with one runs no other checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measure: Option<MeasureRequest>,
    /// Outside addresses whose DNS names are wanted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names_of: Vec<IpAddr>,
}

/// One check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCheck {
    /// The task in whose network namespace the check runs. `None` means the node's namespace.
    pub from: Option<TaskId>,
    /// The kind of check, with its target.
    pub what: CheckKind,
}

/// The kind of a check, with its target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckKind {
    /// Opens a TCP connection and closes it at once.
    Connect(SocketAddr),
    /// Sends an ICMP echo request.
    Ping(Ipv4Addr),
    /// Asks the resolver that tasks use for the IPv4 addresses of a name.
    Resolve(String),
    /// Lists the listening sockets.
    Listeners,
    /// Sends an ICMPv6 echo request.
    Ping6(Ipv6Addr),
    /// Asks for the IPv6 addresses of a name.
    Resolve6(String),
    /// Sends one echo request and never repeats it, so that a late answer differs from a loss.
    /// Nodes before release 0.5 cannot deserialize this variant.
    PingOnce(IpAddr),
}

impl CheckKind {
    /// Returns the ping check for this address: `Ping` for IPv4, and `Ping6` for IPv6.
    #[must_use]
    pub const fn ping(to: IpAddr) -> Self {
        match to {
            IpAddr::V4(to) => Self::Ping(to),
            IpAddr::V6(to) => Self::Ping6(to),
        }
    }
}

/// The result of a [`NodeCheck`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A reply arrived after this many microseconds.
    Answered(u64),
    /// The other side reported that nothing listens on the port.
    Refused,
    /// The check timed out.
    Silent,
    /// The kernel returned this error. It may stem from a router's ICMP message.
    Failed(String),
    /// The check was skipped for this reason.
    Untried(String),
    /// The name resolved to these addresses.
    Resolved(Vec<IpAddr>),
    /// The name server returned this error, such as `NXDOMAIN`.
    Denied(String),
    /// The addresses that programs listen on.
    Listeners(Vec<(Protocol, SocketAddr)>),
}

/// The response to a [`DoctorRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DoctorResponse {
    /// The node's clock when it received the request and when it responded, in milliseconds since
    /// the Unix epoch.
    pub clock_ms: (u64, u64),
    /// Present if [`DoctorRequest::node`] was set.
    pub node: Option<NodeFacts>,
    /// One result for each of the first [`TRIES_MAX`] checks.
    pub outcomes: Vec<Outcome>,
    /// Whether the node's published ports are closed at its tunnel address, because of its
    /// `publish_on` setting. Other nodes know only that address, so they then cannot test the
    /// ports.
    #[serde(default)]
    pub publishes_elsewhere: bool,
    /// The first [`ADDRESSES_MAX`] addresses of the node, if [`DoctorRequest::addresses`] was set.
    /// The uplink's addresses come first.
    #[serde(default)]
    pub addresses: Vec<NodeAddress>,
    /// For each task with a [`CheckKind::Listeners`] check, the accept queues that stayed non-empty
    /// over several readings.
    #[serde(default)]
    pub queues: Vec<(TaskId, AcceptQueue)>,
    /// For the same tasks, whether their kernel forwards IPv4, and IPv6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forwarding: Vec<(TaskId, [bool; 2])>,
    /// The answer to [`DoctorRequest::measure`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured: Option<MeasureResponse>,
    /// The answer to [`DoctorRequest::names_of`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<KnownName>,
}

/// An address of a node, which may be a loopback address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddress {
    /// The address.
    pub ip: IpAddr,
    /// The name of the link that has the address.
    pub link: String,
    /// Whether the node's `publish_on` setting lets published ports answer at this address.
    pub publishes: bool,
}

/// What a node found when it checked its uplink, its peers, the managers, its name servers and its
/// gateway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// The configured MTU of the node's uplink.
    pub mtu: Mtu,
    /// The uplink's real MTU, as inferred from probes. It is set only if the path MTU to every peer
    /// is below `mtu`, which suggests that the uplink is the bottleneck.
    pub link: Option<Mtu>,
    /// Whether the uplink is a VPN's device, whose MTU the operator cannot raise.
    #[serde(default)]
    pub on_vpn: bool,
    /// The path to each other node.
    pub paths: Vec<PathFacts>,
    /// Each manager, with the error if a new connection to it fails.
    pub managers: Vec<(NodeId, Option<String>)>,
    /// The upstream name servers of the node's resolver, each with the result of a query.
    pub servers: Vec<(SocketAddr, Outcome)>,
    /// The node's IPv4 default route.
    pub gateway: Option<Gateway>,
    /// The node's IPv6 default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway6: Option<Gateway<Ipv6Addr>>,
    /// The IPv4 name servers and managers to which the node has no route.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unrouted: Vec<SocketAddr>,
    /// Problems that the node's operator should look into.
    pub advice: Vec<String>,
}

/// The path from the reporting node to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathFacts {
    /// The peer's id.
    pub peer: NodeId,
    /// The peer's name.
    pub name: String,
    /// The path MTU: the largest underlay packet that makes the round trip.
    pub carries: Option<Mtu>,
    /// The tunnel for unencrypted networks.
    pub clear: TunnelFacts,
    /// The tunnel for encrypted networks, if the two nodes share any.
    #[serde(rename = "sealed")]
    pub encrypted: Option<TunnelFacts>,
    /// The smoothed round trip of the probes, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_us: Option<u64>,
}

/// One tunnel to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelFacts {
    /// The peer's UDP port.
    pub port: u16,
    /// Whether packets that the peer originates arrive at this node.
    #[serde(rename = "heard")]
    pub received: bool,
    /// The result of this node's probes.
    pub state: TunnelState,
}

/// The result of probing a tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TunnelState {
    /// The probes are answered.
    Answered,
    /// The local kernel refuses to send the probes, with this error.
    NotSent(String),
    /// Replies arrive on the node's interface but are dropped before they reach its socket, for
    /// example by a firewall.
    AnswersDropped,
    /// No reply arrives.
    Silent,
    /// The node has no keys to send with, for this reason.
    NoKeys(String),
    /// The two nodes have no unencrypted tunnel. One of them accepts no inbound connections, and
    /// such a node cannot use unencrypted networks.
    Unused,
}

/// Where a node's default route leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway<A = Ipv4Addr> {
    /// The name of the outgoing link.
    pub link: String,
    /// The next hop, or the unspecified address if the route has none.
    pub address: A,
    /// The result of pinging the gateway from the node.
    pub from_node: Outcome,
    /// Whether the gateway's MAC is known. This is looked up only for IPv4.
    pub is_neighbour: bool,
    /// The result of pinging the gateway from a task, if a task on this node has external
    /// connectivity.
    pub from_task: Option<Outcome>,
}
