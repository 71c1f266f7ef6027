//! What the store keeps about an autoscaled service. Measurements are never stored.

use std::ops::RangeInclusive;

use mesh_types::{NodeId, Revision, spec::TaskSpec};
use serde::{Deserialize, Serialize};

const ONE_CPU: u64 = 1_000_000_000;

/// The CPU use that counts as 100% for a task, in billionths of a CPU.
pub(crate) fn full_cpu(spec: &TaskSpec) -> u64 {
    let configured = [spec.resources.reserved.nano_cpus, spec.resources.limits.amount.nano_cpus];
    configured.into_iter().find(|nano_cpus| *nano_cpus > 0).unwrap_or(ONE_CPU)
}

/// The state of a service whose label `mesh.autoscale` is in effect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Autoscaling {
    pub last: Option<Scaled>,
    /// A node that has stopped sending the load measurements of the service's tasks.
    pub unmeasured: Option<NodeId>,
}

/// A decision of the autoscaler to change the number of replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scaled {
    pub from: u64,
    pub to: u64,
    pub reason: String,
    /// The time in ms since the epoch.
    pub at_ms: u64,
    /// The latest run of service versions that differ only by the autoscaler's changes. It ends
    /// with the version that this decision wrote.
    ///
    /// A user's update may be based on any of these versions, so autoscaling does not make the
    /// update fail as out of date.
    pub versions: RangeInclusive<Revision>,
}

/// A change that the autoscaler makes to a stored service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScalingStep {
    /// Sets the number of replicas.
    Scale { replicas: u64, reason: String },
    /// Sets [`Autoscaling::unmeasured`].
    Unmeasured(Option<NodeId>),
}
