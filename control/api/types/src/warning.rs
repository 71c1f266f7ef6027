//! What is wrong, and why a service's tasks have no node. Our own, under `/mesh/`.

use serde::{Deserialize, Serialize};

/// An element of `GET /mesh/warnings[?service=…]`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Warning {
    /// What it is about, in one word: `disk`, `path_silent`.
    pub kind: String,
    /// The nodes that it is about.
    #[serde(rename = "NodeIDs")]
    pub node_ids: Vec<String>,
    /// The service that it is about; else empty.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// One line: where, what, why, and what to do.
    pub text: String,
}

/// An element of `GET /mesh/service/{id}/why`: how a node suits the service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeFit {
    /// The node.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Its name.
    pub name: String,
    /// The service's tasks there.
    pub tasks: u64,
    /// Why it takes no further one; empty if it does.
    pub lacks: Vec<String>,
}
