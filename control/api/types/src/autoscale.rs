//! The state of an autoscaled service.

use serde::{Deserialize, Serialize};

/// A service's current replica limits, and the autoscaler's last decision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutoscaleStatus {
    /// The minimum number of replicas.
    pub min: u64,
    /// The maximum number of replicas.
    pub max: u64,
    /// The autoscaler's last change. Absent until it has changed the number of replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_decision: Option<AutoscaleDecision>,
}

/// A change of the number of replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutoscaleDecision {
    /// The time, in RFC 3339.
    pub at: String,
    /// The number of replicas before the change.
    pub from: u64,
    /// The number of replicas after the change.
    pub to: u64,
    /// The measured load and its target, for people to read.
    pub reason: String,
}
