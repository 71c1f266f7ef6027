//! What the resolver knows of a standalone container, beyond its records.

use serde::{Deserialize, Serialize};

/// A name by which one container finds another (`--link`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The other container's name, alias or id.
    pub container: String,
    /// The name that stands for that container.
    pub alias: String,
}
