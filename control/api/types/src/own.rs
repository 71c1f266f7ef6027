//! Our own additions under `/mesh/`.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::is_default;

/// `GET /mesh/node/stats[?node=…]`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStats {
    /// Whose.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Its name.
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
    /// It counts dropped packets.
    pub drop: bool,
}

/// `GET /mesh/status`: this node and the cluster in one look.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Status {
    /// The daemon's version.
    pub version: String,
    /// `inactive`, `pending`, `active` or `error`.
    pub state: String,
    /// Why, with `error`.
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
    /// The store's revision here; 0 on workers.
    pub revision: u64,
    /// All nodes; empty on workers.
    pub nodes: Vec<StatusNode>,
    /// The key that seals gossip; of generation 0 on workers.
    pub gossip_key: GossipKey,
    /// The managers that vote, as this node last heard of them: also while there is no leader.
    pub managers: Vec<StatusManager>,
}

/// See [`Status`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StatusManager {
    /// Its id.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name.
    pub name: String,
    /// Address and port for other managers.
    pub addr: String,
    /// Whether it answers the node that was asked.
    pub answers: bool,
}

/// How far the key of gossip is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GossipKey {
    /// Its generation.
    pub epoch: u64,
    /// The next one is on its way to all nodes.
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

/// What one node says of its encrypted paths.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodePaths {
    /// Which.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Its name.
    pub name: String,
    /// Why it says nothing; empty if it does.
    pub error: String,
    /// The sealer there: `user`, `kernel` or `none`.
    pub backend: String,
    /// Where sealed packets come in, IP and UDP port; empty if none do.
    pub address: String,
    /// The largest packet of a task that its underlay has room for; 0: not known.
    #[serde(rename = "MTU")]
    pub mtu: u32,
    /// To the nodes that it shares an encrypted network with.
    pub paths: Vec<NetworkPath>,
    /// What its operator should look at: firewalls that drop what tasks send, and more.
    pub advice: Vec<String>,
}

/// The encrypted path to one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPath {
    /// To which.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Its name.
    pub name: String,
    /// `up`, `no keys` or `silent`.
    pub state: String,
    /// Why it is not up.
    pub reason: String,
    /// The sealer there.
    pub backend: String,
    /// The cipher; empty without keys.
    pub cipher: String,
    /// The generation of the keys; `None` without.
    pub epoch: Option<u64>,
    /// Their age in seconds.
    pub key_age: Option<u64>,
    /// Packets sent.
    pub sent_packets: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
    /// Packets received.
    pub received_packets: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Packets dropped: they came twice, or too late.
    pub replay_drops: u64,
    /// Packets dropped: they were not the peer's, or not whole.
    pub auth_drops: u64,
    /// The largest packet of a task that passed; 0: not known.
    #[serde(rename = "MTU")]
    pub mtu: u32,
    /// The largest that was tried; 0: not known.
    #[serde(rename = "ProbedMTU")]
    pub probed_mtu: u32,
    /// A probe's round trip in microseconds.
    pub round_trip: Option<u64>,
}

/// How a node encrypts: in `GET /info` for all that it sends, in `GET /networks/{id}` for one
/// network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EncryptionInfo {
    /// The sealer on the node that is asked: `user`, `kernel` or `none`.
    pub backend: String,
    /// The ciphers in use with other nodes; before there are any, the setting of the cluster.
    pub cipher: String,
    /// The newest generation of keys in use; `None`: there are none yet.
    pub epoch: Option<u64>,
    /// The largest packet that a task may send; 0: not known.
    #[serde(rename = "MTU")]
    pub mtu: u32,
}

/// `POST /mesh/task/{id}/exec` with `Upgrade: tcp`. After the 101 both sides send [`Frame`]s.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecRequest {
    /// Program and arguments.
    pub cmd: Vec<String>,
    /// `KEY=value`, on top of the task's own.
    pub env: Vec<String>,
    /// Working directory; empty: the task's own.
    pub working_dir: String,
    /// Who runs it, in the words of the container's own files; empty: the task's user.
    #[serde(skip_serializing_if = "is_default")]
    pub user: String,
    /// On a terminal of so many rows and columns.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terminal: Option<[u16; 2]>,
}

/// What a frame of an exec stream carries. 0–3 are those of Docker's multiplexed stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// To the process; an empty one is the end of its input.
    Stdin = 0,
    /// From the process.
    Stdout = 1,
    /// From the process.
    Stderr = 2,
    /// It could not be run, or how it ended will not be known; the payload says why. `Exit`
    /// follows.
    Failed = 3,
    /// The exit status, 4 bytes big endian. The last frame.
    Exit = 4,
    /// A signal for the process, 4 bytes big endian.
    Signal = 5,
    /// Another size of the terminal: rows and columns, 2 bytes big endian each.
    Resize = 6,
}

/// One frame: `[kind, 0, 0, 0, length as u32 big endian]`, then the payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// What it carries.
    pub kind: FrameKind,
    /// At most [`Frame::PAYLOAD_MAX`] bytes.
    pub payload: Vec<u8>,
}

/// Why bytes are not a frame. The stream cannot be read on.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FrameError {
    /// An unknown kind.
    #[error("frame of unknown kind {0} in the exec stream")]
    Kind(u8),
    /// Too long.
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

    /// The frame's bytes. Payloads are cut by their makers; a longer one is a bug.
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

    /// Kind and payload length of a header.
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
