//! Former roots that users' bundles still trust.

use serde::{Deserialize, Serialize};

/// A root that a rotation has replaced. No node trusts it, but a stock client knows no other root
/// until its bundle is renewed. The key is kept because a root allows only one intermediate: after
/// a further rotation, it must cross-sign the current root directly.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredRoot {
    /// The certificate, PEM.
    pub cert_pem: String,
    /// The key, PEM (PKCS #8).
    pub key_pem: String,
    /// When the last user's certificate from before the rotation expires, in ms since the epoch.
    pub until_ms: u64,
}

impl std::fmt::Debug for RetiredRoot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RetiredRoot").field("until_ms", &self.until_ms).finish_non_exhaustive()
    }
}
