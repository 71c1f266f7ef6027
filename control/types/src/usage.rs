//! The resource usage of tasks, as nodes report it to managers and the API.

use std::collections::BTreeMap;

pub use mesh_net_types::usage::MissedName;
use serde::{Deserialize, Serialize};

use crate::{TaskId, counters::Sample};

/// A sample of a task's resource usage and its node's capacity. Times are in nanoseconds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The time of the sample, since the Unix epoch.
    pub at_ns: u64,
    /// Total CPU time, which includes `user_ns` and `system_ns`.
    pub cpu_ns: u64,
    /// CPU time in user mode.
    pub user_ns: u64,
    /// CPU time in the kernel.
    pub system_ns: u64,
    /// How often the task was throttled at its CPU limit, and for how long in total.
    pub throttled: (u64, u64),
    /// The number of CPU quota periods in which the task was runnable. `None` if its cgroup has no
    /// CPU controller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_periods: Option<u64>,
    /// The CPU time of the whole node, summed over all CPUs and including idle time.
    pub node_ns: u64,
    /// The number of CPUs of the node.
    pub cpus: u32,
    /// The memory in use, in bytes.
    pub memory: u64,
    /// The part of `memory` that is inactive file cache, which the kernel reclaims first.
    pub inactive_file: u64,
    /// The task's memory limit, or the node's memory if there is no limit.
    pub memory_limit: u64,
    /// The number of processes and threads.
    pub tasks: u64,
    /// Bytes read from and written to disks, if the kernel counts them.
    pub disk: Option<(u64, u64)>,
    /// Traffic counters by interface name.
    pub network: BTreeMap<String, Traffic>,
}

/// The traffic counters of a task's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// Received bytes, packets, errors and drops, in that order.
    pub received: [u64; 4],
    /// Sent bytes, packets, errors and drops, in that order.
    pub sent: [u64; 4],
}

/// Asks a node for the resource usage of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UsageRequest {
    /// The tasks to report on.
    pub tasks: Vec<TaskId>,
    /// Whether to report [`UsageResponse::counters`] too.
    #[serde(default)]
    pub counters: bool,
}

impl UsageRequest {
    /// Asks for the usage alone.
    #[must_use]
    pub fn of(tasks: Vec<TaskId>) -> Self {
        Self { tasks, counters: false }
    }
}

/// What a node's kernel and resolver have counted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCounters {
    /// The counters of the machine and its uplink.
    pub node: Sample,
    /// The counters of the requested tasks.
    pub tasks: BTreeMap<TaskId, Sample>,
    /// The names that those tasks have lately not found.
    pub missed: Vec<MissedName>,
}

/// The response to a [`UsageRequest`]. Tasks that are not running on the node are left out.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UsageResponse {
    /// The usage of each task.
    pub tasks: BTreeMap<TaskId, Usage>,
    /// Present on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counters: Option<NodeCounters>,
}

impl Usage {
    /// The CPU usage since an earlier sample, in percent of one CPU.
    #[must_use]
    pub fn cpu_percent(&self, earlier: &Self) -> f64 {
        let used = self.cpu_ns.saturating_sub(earlier.cpu_ns) as f64;
        let total = self.node_ns.saturating_sub(earlier.node_ns) as f64;
        if total > 0.0 { used / total * f64::from(self.cpus) * 100.0 } else { 0.0 }
    }

    /// The percentage of CPU quota periods since `earlier` in which the kernel throttled the task.
    /// `None` if the node does not report periods.
    #[must_use]
    pub fn throttled_percent(&self, earlier: &Self) -> Option<f64> {
        let periods = self.cpu_periods?.saturating_sub(earlier.cpu_periods?);
        let throttled = self.throttled.0.saturating_sub(earlier.throttled.0).min(periods);
        Some(throttled as f64 * 100.0 / periods.max(1) as f64)
    }
}
