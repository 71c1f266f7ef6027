//! Why attaching or detaching a namespace failed. [`super::api`] maps each reason to an HTTP
//! status.

use super::managers::ManagerError;

/// A request for an attachment was refused, or has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttachError {
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The namespace belongs to another container or task, or its interfaces are not what the
    /// request expects.
    #[error("{0}")]
    Conflict(String),
    /// The container has no such interface.
    #[error("{0}")]
    NotFound(String),
    /// The path leads to no network namespace.
    #[error("{0}")]
    NoNamespace(String),
    /// The disk, the data plane or a hook has failed.
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Managers(#[from] ManagerError),
    #[error("this node is leaving its cluster")]
    Leaving,
}
