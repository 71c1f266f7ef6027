//! What `meshctl doctor` has a node try, and what came of it. Nodes say what they saw; the one that
//! asked them all judges it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{Mtu, NodeId, Protocol, TaskId};

/// The most tries of one request that are made.
pub const TRIES_MAX: usize = 512;

/// Asks a node to try things.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DoctorRequest {
    /// With these managers: all that the node itself depends on.
    pub node: Option<Vec<(NodeId, SocketAddr)>>,
    /// More to try.
    pub tries: Vec<Try>,
}

/// One thing to try.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Try {
    /// In whose network namespace; `None`: in the node's.
    pub from: Option<TaskId>,
    /// What.
    pub what: What,
}

/// What is tried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum What {
    /// A TCP connection, which is closed at once.
    Connect(SocketAddr),
    /// An ICMP echo.
    Ping(Ipv4Addr),
    /// The addresses of a name, at the resolver of tasks.
    Resolve(String),
    /// A look at who listens.
    Listeners,
}

/// What came of a [`Try`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// An answer came, after so many microseconds.
    Answered(u64),
    /// The other side says that nobody listens.
    Refused,
    /// Nothing came in time.
    Silent,
    /// The kernel's error, which may be a router's word.
    Failed(String),
    /// It was not tried, and why.
    Untried(String),
    /// The addresses of the name.
    Resolved(Vec<IpAddr>),
    /// A name server's error, such as `NXDOMAIN`.
    Denied(String),
    /// Where programs listen.
    Listeners(Vec<(Protocol, SocketAddr)>),
}

/// The answer to a [`DoctorRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DoctorResponse {
    /// The node's clock when it was asked and when it answered, in ms since the epoch.
    pub clock_ms: (u64, u64),
    /// If that was asked for.
    pub node: Option<NodeFacts>,
    /// One for each of the first [`TRIES_MAX`] tries.
    pub outcomes: Vec<Outcome>,
    /// Its `publish_on` leaves out its tunnel end, the one address that other nodes know to call.
    #[serde(default)]
    pub publishes_elsewhere: bool,
}

/// How what a node depends on fares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFacts {
    /// What its link is set to.
    pub mtu: Mtu,
    /// What that carries, if all of its paths say that it is less.
    pub link: Option<Mtu>,
    /// One for each other node.
    pub paths: Vec<PathFacts>,
    /// For each manager: why a new connection to it fails, if it does.
    pub managers: Vec<(NodeId, Option<String>)>,
    /// The name servers that its resolver asks.
    pub servers: Vec<(SocketAddr, Outcome)>,
    /// Its `/etc/resolv.conf` names others by now.
    #[serde(default)]
    pub servers_changed: bool,
    /// Its default route of IPv4.
    pub gateway: Option<Gateway>,
    /// What its operator should look at.
    pub advice: Vec<String>,
}

/// The path from the node that is asked to another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathFacts {
    /// The other one.
    pub peer: NodeId,
    /// Its name.
    pub name: String,
    /// The largest packet of the underlay that goes there and back.
    pub carries: Option<Mtu>,
    /// For clear networks.
    pub clear: Way,
    /// For encrypted ones, if the two share any.
    pub sealed: Option<Way>,
}

/// One tunnel to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Way {
    /// The peer's UDP port.
    pub port: u16,
    /// Whether what the peer sends of its own arrives here.
    pub heard: bool,
    /// What becomes of this node's probes.
    pub state: WayState,
}

/// What becomes of probes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WayState {
    /// They are answered.
    Answered,
    /// The node's own kernel does not send them, with this error.
    NotSent(String),
    /// Answers arrive at the node's link, and not at its socket.
    AnswersDropped,
    /// Nothing comes back.
    Silent,
    /// There are no keys to send with, and why.
    NoKeys(String),
}

/// Where a node's default route leads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    /// The link.
    pub link: String,
    /// The next hop; unspecified on a link without one.
    pub address: Ipv4Addr,
    /// Of an echo from the node.
    pub from_node: Outcome,
    /// Whether its MAC is known.
    pub is_neighbour: bool,
    /// Of an echo from a task, if one here has a way out.
    pub from_task: Option<Outcome>,
}
