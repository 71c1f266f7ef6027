//! `GET /mesh/service/{id}/lb`: where the flows of a service go.

use serde::{Deserialize, Serialize};

/// A service's backends, with what all nodes that answered have sent to each.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceBalancing {
    /// Which.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Its name.
    pub name: String,
    /// What chooses the backend of a new flow, by its long name.
    pub algorithm: String,
    /// Its tasks by slot, then its attachments.
    pub backends: Vec<Backend>,
    /// The nodes whose flows are not counted.
    pub uncounted: Vec<UncountedNode>,
    /// Where its labels do not do what they seem to.
    pub warnings: Vec<String>,
}

/// A task or an attachment behind a service.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Backend {
    /// The id of the task or attachment.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its name, as weights have it: `web.2`.
    pub name: String,
    /// `task` or `attachment`.
    pub kind: String,
    /// The name of its node.
    pub node: String,
    /// On the service's networks; if it has none, on the ingress network.
    pub addresses: Vec<String>,
    /// `starting`, `active`, `draining` or `unreachable`.
    pub state: String,
    /// The names of the nodes whose data path to it is silent.
    pub unreachable_from: Vec<String>,
    /// Its share of new flows while it is active, against the weights of the others.
    pub weight: u32,
    /// Established now.
    pub flows: u64,
    /// New flows in a second.
    pub rate: f64,
    /// All flows that it was given.
    pub total: u64,
}

/// A node that did not tell its flows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UncountedNode {
    /// Its name.
    pub node: String,
    /// It runs a release that neither counts flows nor has another algorithm than Maglev.
    pub too_old: bool,
    /// Why, as a sentence.
    pub reason: String,
}
