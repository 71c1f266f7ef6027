//! `/mesh/network-paths`: the encrypted paths between nodes.

use std::collections::BTreeMap;

use mesh_types::path::SourcePort;
use serde::{Deserialize, Serialize};

/// `GET /mesh/network-paths[?probe=true]`: the encrypted paths between all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPaths {
    /// All nodes of the cluster, ordered by node number.
    pub nodes: Vec<NodePaths>,
}

/// The whole answer to `GET /mesh/network-paths`: [`NetworkPaths`], and each path's source ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct NetworkPathsAndPorts {
    /// The paths.
    #[serde(flatten)]
    pub paths: NetworkPaths,
    /// The source ports, by the ids of the sending and the receiving node. A path that is missing
    /// here uses one port.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub source_ports: BTreeMap<String, BTreeMap<String, Vec<SourcePort>>>,
}

/// One node's report of its encrypted paths.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodePaths {
    /// The node's id.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The node's name.
    pub name: String,
    /// Why the node sent no report; empty if it did.
    pub error: String,
    /// What encrypts the node's traffic: `user` (the packet process), `kernel` or `none`.
    pub backend: String,
    /// The IP address and UDP port at which the node receives encrypted packets; empty if it
    /// receives none.
    pub address: String,
    /// The largest task packet that fits in the node's underlay MTU; 0 if unknown.
    #[serde(rename = "MTU")]
    pub mtu: u32,
    /// The paths to the nodes with which this node shares an encrypted network.
    pub paths: Vec<NetworkPath>,
    /// Problems that the operator should check, such as firewalls that drop the tasks' packets.
    pub advice: Vec<String>,
}

/// The encrypted path to one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPath {
    /// The peer's node id.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The peer's name.
    pub name: String,
    /// `up`, `no keys` or `silent`.
    pub state: String,
    /// Why the path is not up.
    pub reason: String,
    /// What encrypts the peer's traffic: `user` (the packet process), `kernel` or `none`.
    pub backend: String,
    /// The cipher; empty without keys.
    pub cipher: String,
    /// The generation of the keys; `None` without keys.
    pub epoch: Option<u64>,
    /// The age of the keys, in seconds.
    pub key_age: Option<u64>,
    /// Packets sent.
    pub sent_packets: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Packets received.
    pub received_packets: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Packets dropped by the replay check: duplicates, or packets that arrived too late.
    pub replay_drops: u64,
    /// Packets dropped because they failed authentication: forged or damaged.
    pub auth_drops: u64,
    /// The path MTU: the size of the largest task packet that is known to reach the peer. It is 0
    /// if unknown.
    #[serde(rename = "MTU")]
    pub mtu: u32,
    /// The largest packet size that was probed; 0 if unknown.
    #[serde(rename = "ProbedMTU")]
    pub probed_mtu: u32,
    /// A probe's round-trip time in microseconds.
    pub round_trip: Option<u64>,
    /// `direct`, or `relayed` if the packets go through a third node.
    pub route: String,
    /// The name of the node that relays the packets; empty if there is none.
    pub relay: String,
    /// The number of the peer's packets that the reporting node forwarded as a relay.
    pub forwarded_packets: u64,
    /// The size of the `forwarded_packets`, in bytes.
    pub forwarded_bytes: u64,
    /// `on` if the BPF programs encrypt sparse traffic to this peer themselves, bypassing the
    /// packet process. Otherwise this is the reason why they do not, such as `off` or `relayed`.
    #[serde(rename = "BPFPath")]
    pub bpf_path: String,
    /// How many of the sent packets were encrypted in BPF rather than by the packet process.
    #[serde(rename = "BPFSentPackets")]
    pub bpf_sent_packets: u64,
    /// How many of the received packets were decrypted in BPF rather than by the packet process.
    #[serde(rename = "BPFReceivedPackets")]
    pub bpf_received_packets: u64,
    /// The packet loss. It is `None` if the path is new or down.
    pub loss: Option<mesh_types::path::Loss>,
}

/// How a node encrypts traffic. In `GET /info` this covers all the node's traffic. In `GET
/// /networks/{id}` it covers only that network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionInfo {
    /// What encrypts the responding node's traffic: `user` (the packet process), `kernel` or
    /// `none`.
    pub backend: String,
    /// The ciphers that the node uses with its peers. If it uses none yet, this is the cipher
    /// configured for the cluster.
    pub cipher: String,
    /// The newest key generation in use; `None` while there are no keys.
    pub epoch: Option<u64>,
    /// The largest packet that a task may send; 0 if unknown.
    #[serde(rename = "MTU")]
    pub mtu: u32,
}
