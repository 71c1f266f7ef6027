//! Why a question about the cluster cannot be answered as it was asked.

/// An error in what the user asked for. Each variant holds the message for the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The query is malformed or ambiguous, or no packet could do what it describes.
    #[error("{0}")]
    Invalid(String),
    /// The query names an object that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// An object is in a state that does not allow the query.
    #[error("{0}")]
    Conflict(String),
}

impl QueryError {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }
}
