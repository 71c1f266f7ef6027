//! Join tokens that expire.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::Role;

/// A join token that expires. Its [id](crate::token::JoinToken::id) is a hash of its secret, which
/// is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TemporaryToken {
    pub role: Role,
    /// When the token expires, in ms since the epoch.
    pub expires_ms: u64,
    /// How many more nodes may join with the token. `None` means any number.
    pub uses_left: Option<u32>,
}

/// Why a [`TemporaryToken`] admits no more nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Lapsed {
    #[error("invalid join token: it has expired. Create another with `meshctl swarm join-token`")]
    Expired,
    #[error("invalid join token: it is used up. Create another with `meshctl swarm join-token`")]
    UsedUp,
}

impl TemporaryToken {
    /// The role that the token grants at this time.
    ///
    /// # Errors
    /// The token has expired or is used up.
    pub fn grants(&self, now_ms: u64) -> Result<Role, Lapsed> {
        match self.uses_left {
            Some(0) => Err(Lapsed::UsedUp),
            _ if self.expires_ms <= now_ms => Err(Lapsed::Expired),
            _ => Ok(self.role),
        }
    }
}
