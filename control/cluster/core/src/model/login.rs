//! Logins through an OpenID Connect provider.
//!
//! A group of the provider is mapped to a [`super::User`], which has the rights, the stacks and the
//! confinement. A login is only a certificate with which a person acts as that user for a while, so
//! neither a login nor its end changes any of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use mesh_types::{Revision, UserId};
use serde::{Deserialize, Serialize};

/// The provider, and what has come from it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Logins {
    pub provider: Option<Box<LoginProvider>>,
    /// The revision at which the provider was last set or removed.
    pub version: Revision,
    /// The logins, each under a fresh id with which it calls the API.
    pub current: BTreeMap<UserId, Login>,
    /// The tokens that were accepted, oldest first.
    pub(crate) used_tokens: BTreeSet<UsedToken>,
    /// When the newest token that has left `used_tokens` was issued. None as old is accepted, so a
    /// manager whose clock is behind cannot admit a forgotten token again.
    pub(crate) forgotten_ms: u64,
}

impl Logins {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// An OpenID Connect provider, and the cluster's client there.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LoginProvider {
    pub issuer: String,
    pub client_id: String,
    /// Empty for a public client.
    pub client_secret: String,
    /// Whether the secret is sent in the form, instead of the header `Authorization`.
    pub secret_in_form: bool,
    /// The CAs that are trusted beside the system's, PEM.
    pub ca_pem: String,
    pub scopes: BTreeSet<String>,
    pub groups_claim: String,
    /// What a caller must present before a manager calls the provider. Empty admits nobody.
    #[serde(default)]
    pub invitation: String,
    /// How long a login lasts.
    pub lifetime_secs: u64,
}

impl fmt::Debug for LoginProvider {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginProvider").field("issuer", &self.issuer).finish_non_exhaustive()
    }
}

/// A certificate that a person got for an ID token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The group's user.
    pub user: UserId,
    /// What identifies the person at the provider.
    pub subject: String,
    /// The name to display. People can often choose it themselves, so it grants nothing.
    pub name: String,
    /// SHA-256 of the certificate (DER).
    pub digest: [u8; 32],
    pub expires_ms: u64,
}

/// What is remembered of an ID token, to refuse its second use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UsedToken {
    pub issued_ms: u64,
    /// SHA-256 of the token without its signature, since anybody can turn one valid ECDSA signature
    /// into another.
    pub digest: [u8; 32],
}

impl UsedToken {
    /// The age up to which a token is accepted. Entra dates its tokens five minutes back.
    pub const AGE_MAX_MS: u64 = 15 * 60 * 1000;
}
