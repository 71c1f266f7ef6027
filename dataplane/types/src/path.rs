//! How the encrypted paths between nodes fare, as each node says of its own.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{Epoch, Mtu, NodeId, NodeNumber, Suite};

/// Asks a node how encrypted packets come from it to others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathsRequest {
    /// Try each path now, with packets of full size, and answer with what came of it.
    pub probe: bool,
}

/// The answer to a [`PathsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathsResponse {
    /// The sealer on this node: "user", "kernel" or "none".
    pub backend: String,
    /// Where sealed packets come in, if any do.
    pub address: Option<SocketAddr>,
    /// The largest inner IP packet that its underlay has room for; a path may have less.
    #[serde(default)]
    pub mtu: Option<Mtu>,
    /// One per node that it shares an encrypted network with.
    pub paths: Vec<PathReport>,
    /// What its operator should look at: firewalls that drop what tasks send, and more.
    #[serde(default)]
    pub advice: Vec<String>,
}

/// The encrypted path from the node that is asked to another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// The other one.
    pub node: NodeId,
    /// Its number.
    pub number: NodeNumber,
    /// Its name.
    pub name: String,
    /// The sealer there: "user", "kernel" or "none".
    pub backend: String,
    /// The cipher of what is sent; `None` without keys.
    pub suite: Option<Suite>,
    /// The generation of the keys that it is sent with.
    pub epoch: Option<Epoch>,
    /// Since when, in seconds.
    pub keys_age_secs: Option<u64>,
    /// Packets sent.
    pub tx_packets: u64,
    /// Their bytes, as inner Ethernet frames.
    pub tx_bytes: u64,
    /// Packets received, and found to be authentic.
    pub rx_packets: u64,
    /// Their bytes, as inner Ethernet frames.
    pub rx_bytes: u64,
    /// Packets that came twice, or too late.
    pub replay_drops: u64,
    /// Packets that were not the peer's, or not whole.
    pub auth_drops: u64,
    /// The largest inner IP packet that was seen to pass.
    pub mtu: Option<Mtu>,
    /// The largest that was tried: what the underlay has room for.
    #[serde(default)]
    pub probed: Option<Mtu>,
    /// A probe's round trip, in microseconds.
    pub rtt_us: Option<u64>,
    /// Whether packets pass.
    pub state: PathState,
}

/// Whether encrypted packets pass to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathState {
    /// They do.
    Up,
    /// There are no keys to send with, and why.
    NoKeys(String),
    /// Nothing comes back, and why it may be.
    Silent(String),
}

/// Asks a node what its own link carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinkRequest {
    /// The caller finds the path between the two narrow: it is tried before the answer, unless
    /// it is known to be narrow.
    pub narrow: bool,
}

/// The answer to a [`LinkRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkResponse {
    /// What the link is set to.
    pub mtu: Mtu,
    /// What it carries, if all of the node's paths say that this is less.
    pub carries: Option<Mtu>,
}
