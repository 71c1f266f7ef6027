//! `GET /mesh/service/{id}/lb`: how a service's flows are distributed over its backends.

use serde::{Deserialize, Serialize};

use crate::is_default;

/// A service's backends, with flow counts summed over all nodes that answered.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceBalancing {
    /// The service's id.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The service's name.
    pub name: String,
    /// The unabbreviated name of the algorithm that chooses a new flow's backend.
    pub algorithm: String,
    /// `client-ip` if each client address sticks to one backend, otherwise empty.
    #[serde(skip_serializing_if = "is_default")]
    pub affinity: String,
    /// How long a client sticks to its backend after its last new connection, in nanoseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub affinity_timeout: u64,
    /// Which backends a node's load balancer prefers. `node` means backends on the same node.
    /// `label:KEY` means backends on nodes that share its value of that label. Empty means no
    /// preference.
    #[serde(skip_serializing_if = "is_default")]
    pub prefer: String,
    /// The service's tasks in slot order, then the attached containers that are its backends.
    pub backends: Vec<Backend>,
    /// The nodes whose flows are not counted.
    pub uncounted: Vec<UncountedNode>,
    /// Warnings about service labels that do not have the effect that they suggest.
    pub warnings: Vec<String>,
}

/// A task or an attached container that receives a service's traffic.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Backend {
    /// The id of the task or attachment.
    #[serde(rename = "ID")]
    pub id: String,
    /// The backend's name as used in the label `mesh.lb-weight`, such as `web.2`.
    pub name: String,
    /// `task` or `attachment`.
    pub kind: String,
    /// The name of the backend's node.
    pub node: String,
    /// The backend's addresses on the service's networks. The ingress network is included only if
    /// the service has no other.
    pub addresses: Vec<String>,
    /// `starting`, `active`, `draining` or `unreachable`.
    pub state: String,
    /// The names of the nodes that cannot reach the backend's node: their probes through the tunnel
    /// get no answer.
    pub unreachable_from: Vec<String>,
    /// The backend's share of new flows while it is active, relative to the other weights.
    pub weight: u32,
    /// The number of currently established flows.
    pub flows: u64,
    /// New flows per second.
    pub rate: f64,
    /// The number of flows that the backend has been assigned in total.
    pub total: u64,
}

/// A node that did not report its flows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UncountedNode {
    /// The node's name.
    pub node: String,
    /// Always false: every node of a cluster can report.
    pub too_old: bool,
    /// Why the flows are not counted, as a sentence.
    pub reason: String,
}
