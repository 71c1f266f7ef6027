//! `GET /mesh/service/{id}/outcomes[?tasks-only=true]`: what became of a service's connections, and
//! how its canary does. With `tasks-only`, no node is asked and all counts are zero.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::UncountedNode;

/// The whole response.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct OutcomesReport {
    /// The connections, and the canary.
    #[serde(flatten)]
    pub outcomes: ServiceOutcomes,
    /// The requests on those connections.
    pub answers: ServiceAnswers,
}

/// The answers of a service.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct ServiceAnswers {
    /// Those of each backend, by its id.
    pub backends: BTreeMap<String, Answers>,
    /// Those of the previous version, while a canary runs.
    pub stable: Answers,
    /// Those of the canary.
    pub canary: Answers,
}

/// What became of the first request of each TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct Answers {
    /// The connections that carried a request.
    pub requests: u64,
    /// Those that got an answer.
    pub answered: u64,
    /// Those that lack one: the least number during the last two seconds.
    pub silent: u64,
    /// The answers with an HTTP status from 500 to 599.
    pub server_errors: u64,
    /// The mean time from request to answer, in nanoseconds.
    pub delay: u64,
}

/// The outcomes of a service, summed over all nodes that answered.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceOutcomes {
    /// The service's name.
    pub name: String,
    /// The backends. Empty unless the service has a canary, or ejects failing backends.
    pub backends: Vec<BackendOutcomes>,
    /// The canary that runs now.
    pub canary: Option<CanaryStatus>,
    /// Why the last update was rolled back, if it failed as a canary.
    pub failed_canary: String,
    /// The nodes whose connections are not counted.
    pub uncounted: Vec<UncountedNode>,
}

/// What became of TCP connections.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Outcomes {
    /// The connections that clients began.
    pub connections: u64,
    /// Those that were answered with a reset.
    pub refused: u64,
    /// Those that the server accepted, and reset without having closed them.
    pub reset: u64,
    /// Those that got no answer within about half a second.
    pub unanswered: u64,
    /// The mean time from SYN to SYN-ACK, in nanoseconds.
    pub handshake: u64,
}

/// The outcomes of one backend.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BackendOutcomes {
    /// The id of the task or attachment.
    #[serde(rename = "ID")]
    pub id: String,
    /// Whether the backend is a task of the canary.
    pub canary: bool,
    /// Its connections.
    pub outcomes: Outcomes,
    /// The names of the nodes that send it no new connections, because it fails them.
    pub ejected_by: Vec<String>,
}

/// A canary beside the stable version.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CanaryStatus {
    /// The canary's share of new connections.
    pub percent: u8,
    /// Whether the leader acts on the verdict (`mesh.canary-for`).
    pub automatic: bool,
    /// Whether the canary is promoted, and waits for its tasks.
    pub promoted: bool,
    /// `good`, `bad` or `open`.
    pub verdict: String,
    /// The reason for the verdict.
    pub reason: String,
    /// The previous version.
    pub stable: VersionStatus,
    /// The new version.
    pub canary: VersionStatus,
}

/// How one version of a service does.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VersionStatus {
    /// Its image.
    pub image: String,
    /// How many tasks it should have.
    pub desired: u64,
    /// How many run.
    pub running: u64,
    /// How many of those fail their health check.
    pub unhealthy: u64,
    /// How many tasks have ended by themselves since the canary began.
    pub restarts: u64,
    /// The connections to its current tasks.
    pub outcomes: Outcomes,
}
