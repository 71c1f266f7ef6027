//! The body of `GET /mesh/audit`.

use std::collections::BTreeMap;

use mesh_types::audit::AuditRecord;
use serde::{Deserialize, Serialize};

use crate::UncountedNode;

/// The newest records of the nodes' audit trails.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Audit {
    /// The records, oldest first.
    pub records: Vec<AuditRecord>,
    /// Whether older records also match the query, but were left out.
    pub more: bool,
    /// Whether the records are only the responding node's own, because that node is not a manager.
    pub local_only: bool,
    /// The nodes whose records are missing.
    pub missing: Vec<UncountedNode>,
    /// For each node, how many audit records its daemon has failed to store since it started.
    pub unstored: BTreeMap<String, u64>,
}
