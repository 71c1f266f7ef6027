//! Jobs: services whose tasks run to their end.

use serde::{Deserialize, Serialize};

use crate::Version;

/// A number of tasks that have to succeed, anywhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReplicatedJob {
    /// How many at a time; 1 if left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_concurrent: Option<u64>,
    /// How many in all; as many as at a time if left out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub total_completions: Option<u64>,
}

/// The current run of a job. The counts are mesh's own addition.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobStatus {
    /// Its number, which its tasks carry too.
    pub job_iteration: Version,
    /// When it began; empty while it waits for its schedule.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_execution: String,
    /// When its schedule starts the next one; mesh's own.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub next_execution: String,
    /// Tasks that have to succeed.
    pub total_tasks: u64,
    /// Those that did.
    pub completed_tasks: u64,
    /// Those that failed and are not started again.
    pub failed_tasks: u64,
}
