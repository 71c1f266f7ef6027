//! The bodies of `/mesh/join-tokens`: join tokens that expire.

use serde::{Deserialize, Serialize};

/// The body of `POST /mesh/join-tokens`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct JoinTokenCreate {
    /// `worker` or `manager`.
    pub role: String,
    /// How long the token lasts, in nanoseconds. The default is a day.
    #[serde(rename = "TTL")]
    pub ttl: Option<u64>,
    /// How many nodes may join with the token. The default is any number.
    pub uses: Option<u32>,
}

/// A join token that expires.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TemporaryToken {
    /// The id by which the token is revoked. It does not reveal the token.
    #[serde(rename = "ID")]
    pub id: String,
    /// `worker` or `manager`.
    pub role: String,
    /// When the token expires.
    pub expires_at: String,
    /// How many more nodes may join with the token, if that is limited.
    pub uses_left: Option<u32>,
    /// The token itself. It is returned only once, when the token is created.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
}
