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
    /// Whether older records match too.
    pub more: bool,
    /// The node is not a manager, so it shows only its own records.
    pub local_only: bool,
    /// The nodes whose records are missing.
    pub missing: Vec<UncountedNode>,
    /// For each node, how many audit records its daemon has failed to store since it started.
    pub unstored: BTreeMap<String, u64>,
}
