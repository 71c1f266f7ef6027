//! Jobs: services whose tasks run to completion.

use serde::{Deserialize, Serialize};

use crate::Version;

/// A job that needs a number of tasks to succeed, on any nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedJob {
    /// How many tasks run at a time. The default is 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent: Option<u64>,
    /// How many tasks must succeed. The default is `max_concurrent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_completions: Option<u64>,
}

/// The current run of a job. The counts are a mesh extension.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// The number of the current run. Each task of the run has the same `JobIteration`.
    pub job_iteration: Version,
    /// When the run began; empty while the job waits for its schedule.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_execution: String,
    /// A mesh extension: when the schedule starts the next run.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub next_execution: String,
    /// The number of tasks that must succeed.
    pub total_tasks: u64,
    /// The number of tasks that succeeded.
    pub completed_tasks: u64,
    /// The number of tasks that failed and will not be restarted.
    pub failed_tasks: u64,
}
