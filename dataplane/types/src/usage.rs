//! What the resolver adds to the report of a task's usage.

use serde::{Deserialize, Serialize};

use crate::TaskId;

/// A name for which a task got NXDOMAIN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissedName {
    /// The task that asked.
    pub task: TaskId,
    /// The name, in lower case.
    pub name: String,
    /// How many queries got that answer.
    pub count: u64,
    /// When the last did, in seconds since the Unix epoch.
    pub last_secs: u64,
    /// If set, the answer was not NXDOMAIN: this upstream server was slow, or failed.
    pub server: Option<std::net::IpAddr>,
    /// The network whose name kept the query from being forwarded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_by: Option<String>,
}
