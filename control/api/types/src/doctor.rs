//! `GET /mesh/doctor[?service=…[&from=…][&port=…]]`: an array of these.

use serde::{Deserialize, Serialize};

/// One thing that was tried, and what came of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// What kind of thing: `path`, `dns`, `backend` and so on.
    pub check: String,
    /// The node or task that tried it.
    pub from: String,
    /// What it called.
    pub to: String,
    /// How it went.
    pub result: Verdict,
    /// What was seen, and what to do.
    pub detail: String,
}

/// How a try went.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// It works.
    Ok,
    /// It could not be tried.
    Skipped,
    /// It may be meant to be so.
    Warning,
    /// It does not work.
    Failed,
}
