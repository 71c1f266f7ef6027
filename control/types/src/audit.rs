//! The records of the audit trail, as nodes store them and as the API shows them.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The maximum number of records in one response.
pub const RECORDS_MAX: usize = 10_000;

/// One request to a node's API.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditRecord {
    /// When the request was answered, in nanoseconds since the epoch by the node's clock.
    pub time_nano: i64,
    /// The name of the node that got the request. It is filled in by the node that collects the
    /// records, so that no node can submit records in another's name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The caller's user name. Other callers, such as a local process, get a prefix that no user
    /// name can have, as in `uid:0`.
    pub user: String,
    /// The operation, as in `service update`.
    pub action: String,
    /// The name of the service, network or other object that the request acts on, if any.
    pub object: String,
    /// Selected parts of the request, none of them confidential.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    /// How the request ended.
    pub result: AuditResult,
    /// The HTTP status, if there was a response.
    pub status: Option<u16>,
    /// Why the request was refused.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditResult {
    /// The request was accepted.
    Ok,
    /// The caller may not do this.
    Refused,
    /// Any other error.
    Failed,
    /// The client left before the response. The request may have taken effect.
    #[default]
    #[serde(other)]
    Unknown,
}

impl AuditResult {
    /// All results.
    pub const ALL: [Self; 4] = [Self::Ok, Self::Refused, Self::Failed, Self::Unknown];

    /// The result that an HTTP status stands for.
    #[must_use]
    pub fn of(status: Option<u16>) -> Self {
        match status {
            None => Self::Unknown,
            Some(401 | 403) => Self::Refused,
            Some(400..) => Self::Failed,
            Some(_) => Self::Ok,
        }
    }

    /// The word that users see.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Refused => "refused",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for AuditResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Asks a node for its newest audit records that meet all given conditions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditRequest {
    /// The start of the period, inclusive, in nanoseconds since the Unix epoch.
    pub since_ns: Option<i64>,
    /// The end of the period. It is exclusive, so passing a page's oldest time fetches the next
    /// page.
    pub until_ns: Option<i64>,
    /// The caller.
    pub user: Option<String>,
    /// Words that must all appear in the record's action, such as `service update`.
    pub action: Option<String>,
    /// A prefix of the object's name.
    pub object: Option<String>,
    /// How the request ended.
    pub result: Option<AuditResult>,
    /// The maximum number of records to return.
    pub limit: usize,
}

impl AuditRequest {
    /// Whether a record meets the conditions.
    #[must_use]
    pub fn matches(&self, record: &AuditRecord) -> bool {
        let has_word = |word: &str| record.action.split(' ').any(|it| it == word);
        self.since_ns.is_none_or(|since| since <= record.time_nano)
            && self.until_ns.is_none_or(|until| record.time_nano < until)
            && self.user.as_ref().is_none_or(|user| *user == record.user)
            && self.action.as_ref().is_none_or(|words| words.split_whitespace().all(has_word))
            && self.object.as_ref().is_none_or(|prefix| record.object.starts_with(prefix))
            && self.result.is_none_or(|result| result == record.result)
    }
}

/// The answer to an [`AuditRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditPage {
    /// The records, oldest first.
    pub records: Vec<AuditRecord>,
    /// Whether older records match too.
    pub more: bool,
    /// How many records the daemon could not store since its start.
    pub unstored: u64,
}

impl AuditPage {
    /// Merges `records` into the page, and keeps only the newest `limit` records.
    pub fn merge(&mut self, records: impl IntoIterator<Item = AuditRecord>, limit: usize) {
        self.records.extend(records);
        self.records.sort_by_key(|record| record.time_nano);
        let surplus = self.records.len().saturating_sub(limit);
        self.records.drain(..surplus);
        self.more |= surplus > 0;
    }
}
