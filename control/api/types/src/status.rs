//! `/mesh/status` and `/mesh/node/stats`.

use serde::{Deserialize, Serialize};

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
    /// The counter's name. A drop counter is named after the reason for the drop.
    pub name: String,
    /// Packets or events since the BPF programs were loaded.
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
    /// The feature level of the daemon's release.
    pub daemon_level: u8,
    /// `inactive`, `pending`, `locked`, `active` or `error`.
    pub state: String,
    /// The error message, if the state is `error`.
    pub error: String,
    /// The id of the responding node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The id of the node's cluster.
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
    /// The rotation state of the key that encrypts gossip. Workers report generation 0.
    pub gossip_key: GossipKey,
    /// The voting managers as this node last knew them. They are listed even without a leader.
    pub managers: Vec<StatusManager>,
}

impl Status {
    /// Whether the daemon's level is below 3, which is false for every supported daemon.
    #[must_use]
    pub fn is_before_level_3(&self) -> bool {
        self.daemon_level < 3
    }
}

/// A voting manager, as listed in [`Status`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StatusManager {
    /// The manager's node id.
    #[serde(rename = "ID")]
    pub id: String,
    /// The manager's name.
    pub name: String,
    /// The address and port at which other managers reach this manager.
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
    /// Whether a new gossip key is being distributed to the nodes.
    pub rotating: bool,
}

/// A node, as listed in [`Status`].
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
