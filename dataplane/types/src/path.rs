//! The messages in which a node reports the state of its encrypted paths and of its uplink.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{Epoch, Mtu, NodeId, NodeNumber, Suite};

/// Asks a node for the state of its encrypted paths to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathsRequest {
    /// Whether to probe each path now with full-size packets, and report the result.
    pub probe: bool,
}

/// The response to a [`PathsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PathsResponse {
    /// This node's encryption backend: "user", "kernel" or "none".
    pub backend: String,
    /// The address at which the node receives encrypted packets, if any.
    pub address: Option<SocketAddr>,
    /// The largest inner IP packet that fits the node's underlay. A path's MTU may be lower.
    #[serde(default)]
    pub mtu: Option<Mtu>,
    /// One path for each peer that shares an encrypted network with this node.
    pub paths: Vec<PathReport>,
    /// Problems that the node's operator should look into, such as a firewall that drops the
    /// traffic of tasks.
    #[serde(default)]
    pub advice: Vec<String>,
}

/// The encrypted path from the reporting node to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathReport {
    /// The peer's id.
    pub node: NodeId,
    /// The peer's number.
    pub number: NodeNumber,
    /// The peer's name.
    pub name: String,
    /// The peer's encryption backend: "user", "kernel" or "none".
    pub backend: String,
    /// The cipher for outgoing packets. `None` if there are no keys.
    pub suite: Option<Suite>,
    /// The generation of the keys for outgoing packets.
    pub epoch: Option<Epoch>,
    /// The age of the keys for outgoing packets, in seconds.
    pub keys_age_secs: Option<u64>,
    /// Packets sent.
    pub tx_packets: u64,
    /// Bytes sent, counted as inner Ethernet frames.
    pub tx_bytes: u64,
    /// Packets received that passed authentication.
    pub rx_packets: u64,
    /// The bytes in `rx_packets`, counted as inner Ethernet frames.
    pub rx_bytes: u64,
    /// Packets dropped because they were duplicates or arrived too late.
    pub replay_drops: u64,
    /// Packets dropped because they were forged or damaged.
    pub auth_drops: u64,
    /// The path MTU: the largest inner IP packet that is known to get through.
    pub mtu: Option<Mtu>,
    /// The largest packet that was probed, which is the largest that fits the underlay.
    #[serde(default)]
    pub probed: Option<Mtu>,
    /// A probe's round-trip time, in microseconds.
    pub rtt_us: Option<u64>,
    /// Whether packets get through.
    pub state: PathState,
    /// The route to the peer.
    #[serde(default)]
    pub route: PathRoute,
    /// The peer's packets that the reporting node forwarded, as a relay between nodes that accept
    /// no inbound connections.
    #[serde(default)]
    pub forwarded_packets: u64,
    /// The bytes in `forwarded_packets`, counted as ESP packets.
    #[serde(default)]
    pub forwarded_bytes: u64,
    /// The state and counters of the BPF path.
    #[serde(default)]
    pub bpf: BpfReport,
    /// The packet loss. It is `None` until it has been measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<Loss>,
    /// The source port of each queue. It is empty if all packets to the peer leave from one port.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub source_ports: Vec<SourcePort>,
}

/// A UDP port from which one queue of a node sends encrypted packets to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SourcePort {
    /// The port's number.
    pub port: u16,
    /// Whether probes from the port are answered. Otherwise its queue sends from the ESP port.
    pub in_use: bool,
    /// The tasks' packets that the packet process has sent from the port.
    pub packets: u64,
}

/// The packet loss among the latest probes of a path. A probe can be lost in either direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Loss {
    /// The number of probes that were counted.
    pub probes: u32,
    /// How many of those probes were lost.
    pub lost: u32,
}

impl Loss {
    /// The share of lost probes, in percent.
    #[must_use]
    pub fn percent(self) -> f64 {
        f64::from(self.lost) * 100.0 / f64::from(self.probes.max(1))
    }
}

/// The state and counters of encryption in BPF, between the reporting node and one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BpfReport {
    /// Whether the BPF programs encrypt packets to this peer, or else why not.
    pub state: BpfState,
    /// The number of sent packets that the BPF programs encrypted.
    pub tx_packets: u64,
    /// The number of received packets that the BPF programs decrypted.
    pub rx_packets: u64,
}

/// Whether the BPF programs encrypt packets to a peer (the BPF path), or else why not. Bulk traffic
/// never takes this path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum BpfState {
    /// The BPF programs encrypt individual packets, and the packet process encrypts bulk traffic.
    On,
    /// The node has `encrypt_in_bpf = false`.
    Off,
    /// The node's kernel refused the encrypting BPF programs, or its packet process did not get
    /// their maps.
    Refused,
    /// The node encrypts with the kernel's IPsec (XFRM) instead.
    KernelBackend,
    /// The underlay is IPv6, which the BPF path does not support.
    Ipv6,
    /// The cluster's cipher is set to AES, but the BPF programs implement only ChaCha20-Poly1305.
    AesNamed,
    /// Packets to the peer go through a relay node, which the BPF path does not support.
    Relayed,
    /// The two nodes have not agreed on keys.
    NoKeys,
    /// The peer accepts no security association for the BPF path, because its own BPF path is off.
    Peer,
    /// The node's BPF map of peers has no room for this peer.
    NoRoom,
    /// The probes of the BPF path get no answer.
    Unanswered,
    /// A reason that only a later release knows.
    #[default]
    #[serde(other)]
    Other,
}

impl BpfState {
    /// The name that users see.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::On => "on",
            Self::Off => "off",
            Self::Refused => "refused",
            Self::KernelBackend => "kernel_backend",
            Self::Ipv6 => "ipv6",
            Self::AesNamed => "aes_named",
            Self::Relayed => "relayed",
            Self::NoKeys => "no_keys",
            Self::Peer => "peer_lacks_it",
            Self::NoRoom => "no_room",
            Self::Unanswered => "unanswered",
            Self::Other => "other",
        }
    }
}

/// The route that encrypted packets take to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PathRoute {
    /// Packets go straight to the peer.
    #[default]
    Direct,
    /// Packets go through a relay node, because neither end accepts inbound connections.
    Relayed {
        /// The relay's number.
        number: NodeNumber,
        /// The relay's name.
        name: String,
    },
    /// Neither end accepts inbound connections, and no node that could relay their packets reaches
    /// the peer.
    NoRelay,
}

/// Whether encrypted packets get through to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathState {
    /// Packets get through.
    Up,
    /// The node has no keys to send with, for this reason.
    NoKeys(String),
    /// No reply arrives. The text gives the possible reasons.
    Silent(String),
}

/// Asks a node for the MTU of its uplink.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LinkRequest {
    /// Whether the caller has measured a reduced path MTU to this node. If so, the node probes that
    /// path before it responds, unless it already knows that the path MTU is reduced.
    pub narrow: bool,
}

/// The response to a [`LinkRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkResponse {
    /// The configured MTU of the uplink.
    pub mtu: Mtu,
    /// The MTU that the uplink really carries. It is set only if the path MTU to every peer is
    /// below the configured `mtu`.
    pub carries: Option<Mtu>,
}
