//! mesh's extensions to the API, under `/mesh/`.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::is_default;

/// `GET /mesh/node/stats[?node=…]`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStats {
    /// The node's id.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The node's name.
    pub hostname: String,
    /// Sorted by name.
    pub counters: Vec<Counter>,
}

/// A counter of the data plane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Counter {
    /// For drops, the reason.
    pub name: String,
    /// Packets or events since the programs were loaded.
    pub value: u64,
    /// Whether the counter counts dropped packets.
    pub drop: bool,
}

/// `GET /mesh/status`: a summary of this node and the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Status {
    /// The daemon's version.
    pub version: String,
    /// The level of the daemon's release. It is 0 up to release 2, which does not report it.
    pub daemon_level: u8,
    /// `inactive`, `pending`, `active` or `error`.
    pub state: String,
    /// The error message, if the state is `error`.
    pub error: String,
    /// This node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The cluster.
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
    /// `worker` or `manager`.
    pub role: String,
    /// The leader's node id; empty while there is none, and on workers.
    #[serde(rename = "LeaderID")]
    pub leader_id: String,
    /// The revision of this node's store; 0 on workers.
    pub revision: u64,
    /// All nodes; empty on workers.
    pub nodes: Vec<StatusNode>,
    /// The key that encrypts gossip. Its generation is 0 on workers.
    pub gossip_key: GossipKey,
    /// The voting managers as this node last knew them. They are listed even without a leader.
    pub managers: Vec<StatusManager>,
}

impl Status {
    /// Whether the daemon is of release 1 or 2. It would accept and ignore IPv6 settings, the
    /// places of ports, affinity and preference.
    #[must_use]
    pub fn is_before_level_3(&self) -> bool {
        self.daemon_level < 3
    }
}

/// See [`Status`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StatusManager {
    /// The manager's node id.
    #[serde(rename = "ID")]
    pub id: String,
    /// The manager's name.
    pub name: String,
    /// Address and port for other managers.
    pub addr: String,
    /// Whether the node that served the request can reach this manager.
    pub answers: bool,
}

/// The rotation state of the gossip key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GossipKey {
    /// The key's generation.
    pub epoch: u64,
    /// Whether the next key is being distributed to the nodes.
    pub rotating: bool,
}

/// See [`Status`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "as in the Engine API's node")]
pub struct StatusNode {
    #[serde(rename = "ID")]
    pub id: String,
    pub number: u64,
    pub name: String,
    pub role: String,
    pub state: String,
    pub addr: String,
}

/// `GET /mesh/network-paths[?probe=true]`: the encrypted paths between all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPaths {
    /// All nodes of the cluster, by number.
    pub nodes: Vec<NodePaths>,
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
    /// The node's encryption backend: `user`, `kernel` or `none`.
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
    /// The peer's encryption backend.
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
    /// The path MTU: the largest task packet that passed; 0 if unknown.
    #[serde(rename = "MTU")]
    pub mtu: u32,
    /// The largest packet size that was probed; 0 if unknown.
    #[serde(rename = "ProbedMTU")]
    pub probed_mtu: u32,
    /// A probe's round-trip time in microseconds.
    pub round_trip: Option<u64>,
    /// `direct` or `relayed`; empty in the answer of a daemon that knows no relays.
    pub route: String,
    /// The name of the node that relays the packets; empty if there is none.
    pub relay: String,
    /// Packets of the peer that this node forwarded as a relay.
    pub forwarded_packets: u64,
    /// Bytes of those packets.
    pub forwarded_bytes: u64,
    /// `on` if single packets take the BPF path, or else why not, such as `off` or `relayed`; empty
    /// in the answer of a daemon that knows no BPF path.
    #[serde(rename = "BPFPath")]
    pub bpf_path: String,
    /// Those of the sent packets that took the BPF path.
    #[serde(rename = "BPFSentPackets")]
    pub bpf_sent_packets: u64,
    /// Those of the received packets that took the BPF path.
    #[serde(rename = "BPFReceivedPackets")]
    pub bpf_received_packets: u64,
    /// The packet loss; `None` if the path is new or down, or its node is of release 1 or 2.
    pub loss: Option<mesh_types::path::Loss>,
}

/// How a node encrypts: all its traffic in `GET /info`, one network in `GET /networks/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionInfo {
    /// The encryption backend of the node that served the request: `user`, `kernel` or `none`.
    pub backend: String,
    /// The ciphers in use with other nodes, or the cluster's setting while none is in use.
    pub cipher: String,
    /// The newest key generation in use; `None` while there are no keys.
    pub epoch: Option<u64>,
    /// The largest packet that a task may send; 0 if unknown.
    #[serde(rename = "MTU")]
    pub mtu: u32,
}

/// `POST /mesh/task/{id}/exec` with `Upgrade: tcp`. After the 101 both sides send [`Frame`]s.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecRequest {
    /// Program and arguments.
    pub cmd: Vec<String>,
    /// `KEY=value` entries, added to the task's environment.
    pub env: Vec<String>,
    /// The working directory. If empty, the task's is used.
    pub working_dir: String,
    /// The user to run as, looked up in the container's own files. If empty, the task's is used.
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    /// If set, the command runs on a terminal with this many rows and columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<[u16; 2]>,
}

/// What a frame of an exec stream carries. 0–3 are those of Docker's multiplexed stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Input for the process. An empty frame ends the input.
    Stdin = 0,
    /// The standard output of the process.
    Stdout = 1,
    /// The standard error of the process.
    Stderr = 2,
    /// The command could not be run, or its exit status cannot be known. The payload has the
    /// reason. An `Exit` frame follows.
    Failed = 3,
    /// The exit status, 4 bytes big endian. The last frame.
    Exit = 4,
    /// A signal for the process, 4 bytes big endian.
    Signal = 5,
    /// A new terminal size: rows and columns, 2 bytes big endian each.
    Resize = 6,
}

/// One frame: `[kind, 0, 0, 0, length as u32 big endian]`, then the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The meaning of the payload.
    pub kind: FrameKind,
    /// At most [`Frame::PAYLOAD_MAX`] bytes.
    pub payload: Vec<u8>,
}

/// Why a frame header is invalid. The rest of the stream cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FrameError {
    /// An unknown kind.
    #[error("frame of unknown kind {0} in the exec stream")]
    Kind(u8),
    /// The payload is too long.
    #[error("frame of {0} bytes in the exec stream: more than {max}", max = Frame::PAYLOAD_MAX)]
    Length(u32),
}

impl Frame {
    /// Bytes before the payload.
    pub const HEADER_LEN: usize = 8;
    /// The longest payload.
    pub const PAYLOAD_MAX: u32 = 1 << 20;

    /// A frame with a number as payload.
    #[must_use]
    pub fn number(kind: FrameKind, value: i32) -> Self {
        Self { kind, payload: value.to_be_bytes().to_vec() }
    }

    /// The payload as a number, if it is one.
    #[must_use]
    pub fn as_number(&self) -> Option<i32> {
        self.payload.as_slice().try_into().ok().map(i32::from_be_bytes)
    }

    /// Encodes the frame. The caller must split long data: a payload above the maximum panics.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let length = u32::try_from(self.payload.len()).unwrap_or(u32::MAX);
        assert!(length <= Self::PAYLOAD_MAX, "payload of {length} bytes in one frame");
        let mut bytes = Vec::with_capacity(Self::HEADER_LEN + self.payload.len());
        bytes.extend_from_slice(&[self.kind as u8, 0, 0, 0]);
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.extend_from_slice(&self.payload);
        bytes
    }

    /// Decodes a header into the frame's kind and payload length.
    ///
    /// # Errors
    /// [`FrameError`].
    pub fn decode_header(header: [u8; Self::HEADER_LEN]) -> Result<(FrameKind, usize), FrameError> {
        let kind = match header[0] {
            0 => FrameKind::Stdin,
            1 => FrameKind::Stdout,
            2 => FrameKind::Stderr,
            3 => FrameKind::Failed,
            4 => FrameKind::Exit,
            5 => FrameKind::Signal,
            6 => FrameKind::Resize,
            other => return Err(FrameError::Kind(other)),
        };
        let length = u32::from_be_bytes([header[4], header[5], header[6], header[7]]);
        if length > Self::PAYLOAD_MAX {
            return Err(FrameError::Length(length));
        }
        Ok((kind, length as usize))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_round_trip(kind in 0u8..7, payload: Vec<u8>) {
            let (kind, _) = Frame::decode_header([kind, 0, 0, 0, 0, 0, 0, 0]).unwrap();
            let frame = Frame { kind, payload };
            let bytes = frame.encode();
            let (header, payload) = bytes.split_at(Frame::HEADER_LEN);
            let (kind, length) = Frame::decode_header(header.try_into().unwrap()).unwrap();
            prop_assert_eq!((kind, length), (frame.kind, frame.payload.len()));
            prop_assert_eq!(payload, &frame.payload[..]);
        }

        #[test]
        fn any_header_is_a_frame_or_an_error(header: [u8; 8]) {
            if let Ok((_, length)) = Frame::decode_header(header) {
                prop_assert!(length <= Frame::PAYLOAD_MAX as usize);
            }
        }
    }
}
