//! Former root certificates that users of the remote API still trust.

use serde::{Deserialize, Serialize};

/// A root certificate that a rotation has replaced. No node trusts it, but it is the only root that
/// a user's Docker client knows until the user renews their credentials.
///
/// Its key is kept so that it can cross-sign each later root directly. Going through the roots in
/// between is not possible, because a chain may have only one intermediate certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredRoot {
    /// The certificate, PEM.
    pub cert_pem: String,
    /// The key, PEM (PKCS #8).
    pub key_pem: String,
    /// When the last user certificate issued before the rotation expires, in ms since the epoch.
    pub until_ms: u64,
}

impl std::fmt::Debug for RetiredRoot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RetiredRoot").field("until_ms", &self.until_ms).finish_non_exhaustive()
    }
}
