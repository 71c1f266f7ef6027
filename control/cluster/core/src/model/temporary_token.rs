//! Join tokens that expire.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::Role;
use crate::timing::is_far_after;

/// A join token that expires. Its [id](crate::token::JoinToken::id) is a hash of its secret, which
/// is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryToken {
    pub role: Role,
    /// When the token expires, in ms since the epoch.
    pub expires_ms: u64,
    /// How many more nodes may join with the token. `None` means any number.
    pub uses_left: Option<u32>,
    /// When the store added the token, in ms since the epoch. Older releases did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_ms: Option<u64>,
    /// The leader has seen the token expire.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_expired: bool,
}

/// Why a [`TemporaryToken`] admits no more nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Lapsed {
    #[error("invalid join token: it has expired. Create another with `meshctl swarm join-token`")]
    Expired,
    #[error("invalid join token: it is used up. Create another with `meshctl swarm join-token`")]
    UsedUp,
    #[error(
        "invalid join token: it was created in the future. Set the managers' clocks, or create \
         another with `meshctl swarm join-token`"
    )]
    FromTheFuture,
}

impl TemporaryToken {
    /// A token for [`Command::CreateJoinToken`](crate::command::Command::CreateJoinToken).
    #[must_use]
    pub fn new(role: Role, expires_ms: u64, uses_left: Option<u32>) -> Self {
        Self { role, expires_ms, uses_left, created_ms: None, has_expired: false }
    }

    /// The role that the token grants at this time.
    ///
    /// # Errors
    /// The token has expired or is used up, or the clock is or was wrong.
    pub fn grants(&self, now_ms: u64) -> Result<Role, Lapsed> {
        match self.uses_left {
            Some(0) => Err(Lapsed::UsedUp),
            _ if self.has_expired || self.expires_ms <= now_ms => Err(Lapsed::Expired),
            _ if self.created_ms.is_some_and(|it| is_far_after(it, now_ms)) => {
                Err(Lapsed::FromTheFuture)
            }
            _ => Ok(self.role),
        }
    }
}
