//! Why the store refuses a command.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Why a command changed nothing. The messages are for users, and keep the wording that Docker's
/// clients match on.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Rejection {
    /// There is no such object (HTTP 404).
    #[error("{0}")]
    NotFound(String),
    /// An object of that name exists (409).
    #[error("{0}")]
    Exists(String),
    /// The request is invalid (400).
    #[error("{0}")]
    Invalid(String),
    /// The cluster's state does not allow the request (400).
    #[error("{0}")]
    Precondition(String),
    /// The request is forbidden, such as removing the ingress network (403).
    #[error("{0}")]
    Forbidden(String),
    /// The object changed since it was read (500, with exactly this message).
    #[error("update out of sequence")]
    OutOfSequence,
    /// No address, VNI or port is left (400).
    #[error("{0}")]
    Exhausted(String),
}
