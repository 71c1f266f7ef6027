//! Warnings, and why a service's tasks cannot be scheduled: mesh extensions under `/mesh/`.

use serde::{Deserialize, Serialize};

/// An element of `GET /mesh/warnings[?service=…|?network=…]`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Warning {
    /// The kind of warning, such as `disk` or `path_silent`.
    pub kind: String,
    /// The affected nodes.
    #[serde(rename = "NodeIDs")]
    pub node_ids: Vec<String>,
    /// The affected service; empty if there is none.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Another node involved, such as a manager that the affected nodes cannot reach; empty if
    /// there is none.
    #[serde(rename = "PeerID", skip_serializing_if = "String::is_empty")]
    pub peer_id: String,
    /// A one-line message that names the problem, its location, its cause and its remedy.
    pub text: String,
    /// If the warning quotes a task's error, the machine-readable cause of that error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<mesh_types::Cause>,
    /// A shorter `Text`, without the advice to run `meshctl service why`. Absent if `Text` has no
    /// such advice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub brief: Option<String>,
}

/// An element of `GET /mesh/service/{id}/why`: whether a node can run the service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeFit {
    /// The node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The node's name.
    pub name: String,
    /// The number of the service's tasks on the node.
    pub tasks: u64,
    /// Why the node cannot take another task; empty if it can.
    pub lacks: Vec<String>,
}
