//! The version and the times that every object has.

use mesh_types::Revision;
use serde::{Deserialize, Serialize};

/// The metadata of every object. Times are milliseconds since the Unix epoch, by the proposer's
/// clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Meta {
    /// The revision of the last change. Updates use it as an optimistic lock.
    pub version: Revision,
    pub created_ms: u64,
    pub updated_ms: u64,
}
