//! Why a node does not create, join, recover or unlock a cluster. [`crate::node::api`] gives each
//! reason its HTTP status, and Docker's wording where clients expect that.

use mesh_control::command::Rejection;
use mesh_types::error_chain;

/// A change of the node's membership was refused, or has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MembershipError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The cluster's state does not allow the request.
    #[error("{0}")]
    Conflict(String),
    /// The operation failed on this machine or on a manager.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("the join token is not valid")]
    InvalidToken,
    #[error("the unlock key is wrong")]
    WrongUnlockKey,
    #[error("{0}")]
    WrongBackupKey(String),
    #[error("this manager is locked")]
    Locked,
    #[error("this node is not locked")]
    NotLocked,
    #[error("this node is not in a cluster")]
    NotAMember,
    #[error("this node is not a manager")]
    NotAManager,
    #[error("this node cannot resume its membership: {0}. It keeps retrying")]
    NotResumed(String),
    /// A member was told to join at an address where none of its own managers answers.
    #[error(
        "This node is already part of a swarm, and none of its managers answers there: {0}. If \
         they have moved, check the address. Use \"docker swarm leave\" only to join another \
         swarm, because it ends this node's tasks."
    )]
    NoManagerThere(String),
}

/// Reports a failure with all its causes.
pub(crate) fn failed(error: impl Into<anyhow::Error>) -> MembershipError {
    MembershipError::Failed(error_chain(&error.into()))
}
