//! What the store keeps about an autoscaled service. Measurements are never stored.

use std::ops::RangeInclusive;

use mesh_types::{NodeId, Revision};
use serde::{Deserialize, Serialize};

/// The state of a service whose label `mesh.autoscale` is in effect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Autoscaling {
    pub last: Option<Scaled>,
    /// A node whose measurements have been missing for a while.
    pub unmeasured: Option<NodeId>,
}

/// A change of the number of replicas that the leader has decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scaled {
    pub from: u64,
    pub to: u64,
    pub reason: String,
    /// The time in ms since the epoch.
    pub at_ms: u64,
    /// The run of the service's versions that differ only by autoscaling, ending with the version
    /// that this change wrote. A user's update may be based on any of them.
    pub versions: RangeInclusive<Revision>,
}

/// A conclusion that the leader draws from its measurements.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScalingStep {
    /// Sets the number of replicas.
    Scale { replicas: u64, reason: String },
    /// Sets [`Autoscaling::unmeasured`].
    Unmeasured(Option<NodeId>),
}
