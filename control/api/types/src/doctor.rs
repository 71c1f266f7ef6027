//! `GET /mesh/doctor[?service=…[&from=…][&port=…]]`, which returns an array of findings.

use serde::{Deserialize, Serialize};

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// The kind of check: `path`, `dns`, `backend` and so on.
    pub check: String,
    /// The node or task that ran the check.
    pub from: String,
    /// The target of the check.
    pub to: String,
    /// The outcome.
    pub result: Verdict,
    /// What was observed, and what to do about it.
    pub detail: String,
    /// Whether the check passed, but `detail` has information that the user should see.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub note: bool,
    /// Whether this result is only a consequence of a failure that another finding reports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secondary: bool,
}

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The check passed.
    Ok,
    /// The check could not be run.
    Skipped,
    /// The check found a problem that may be intentional.
    Warning,
    /// The check failed.
    Failed,
}
