//! What the cluster keeps for autolock, about recoveries and about external CAs.

use mesh_types::Revision;
use serde::{Deserialize, Serialize};

/// The key that an operator gives to a restarted manager.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey(pub [u8; 32]);

impl std::fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("UnlockKey")
    }
}

/// A recovery: see [`crate::store::Store::recover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The first revision after it. A node with a lower one has not heard of it.
    pub revision: Revision,
    /// When, ms since the Unix epoch.
    pub at_ms: u64,
}

/// A CFSSL server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalCa {
    /// Where signing requests go.
    pub url: String,
    /// The root that it signs with, PEM. It is asked only while that root signs.
    pub root: String,
}
