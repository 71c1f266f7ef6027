//! Why a request about networks or ports fails.

/// Why a request about networks or ports was refused or failed. Where Docker has the same error,
/// the message begins with Docker's words, because clients match on them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkError {
    /// No network has this name or id.
    #[error("network {0} not found")]
    NotFound(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A name, an address or a port has another owner.
    #[error("{0}")]
    Taken(String),
    /// The operation is not allowed on this network, for example because the network is predefined
    /// or in use.
    #[error("{0}")]
    Forbidden(String),
    /// No subnet, address or port is free.
    #[error("{0}")]
    Exhausted(String),
    /// An overlay needs the managers, and none answers. A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// An operation on this machine failed.
    #[error("{0}")]
    Failed(String),
}
