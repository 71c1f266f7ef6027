//! Errors in the form that Docker's clients expect: an HTTP status and a message.

use axum::{
    Extension, Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use mesh_api::{ErrorBody, ErrorCause};
use mesh_control::command::Rejection;
use mesh_diagnosis::QueryError;

/// Why a request failed: an HTTP status and a message for the user. Clients match on messages, so
/// Docker's wording is used wherever Docker has the same error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status.
    pub status: StatusCode,
    /// What failed, on which object, why, and what to do.
    pub message: String,
    /// A machine-readable cause for our own clients, where the status is not specific enough.
    pub cause: Option<ErrorCause>,
}

impl ApiError {
    /// An error with any status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), cause: None }
    }

    /// Adds a cause to the error.
    #[must_use]
    pub fn because(self, cause: ErrorCause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// Strips the gRPC prefix (`rpc error: code = ... desc = `) from the message. In Docker, errors
    /// from swarmkit have that prefix, and errors from the engine itself do not.
    ///
    /// Decides by text: Docker's API makes the prefix part of the message, so no other field marks
    /// it.
    pub(crate) fn without_grpc(self) -> Self {
        match self.message.split_once(GRPC_DESCRIPTION) {
            Some((_, description)) => Self { message: description.to_owned(), ..self },
            None => self,
        }
    }

    /// 400.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// 404.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// 404 for an unknown path or method, with Docker's message.
    #[must_use]
    pub fn unknown_route() -> Self {
        Self::not_found("page not found").because(ErrorCause::UnknownRoute)
    }

    /// 409.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// 500.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// 501: Docker has the feature, but this daemon does not yet. `what` names the flag or field.
    pub fn not_implemented(what: impl AsRef<str>) -> Self {
        Self::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("{} is not implemented yet by mesh: leave it out", what.as_ref()),
        )
    }

    /// 503.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// The node is in no cluster.
    #[must_use]
    pub fn not_in_swarm() -> Self {
        Self::unavailable(NOT_IN_SWARM).because(ErrorCause::NotInSwarm)
    }

    /// The node is a worker.
    #[must_use]
    pub fn worker() -> Self {
        Self::unavailable(
            "This node is not a swarm manager. Worker nodes can't be used to view or modify \
             cluster state. Please run this command on a manager node or promote the current \
             node to a manager.",
        )
        .because(ErrorCause::NotManager)
    }

    /// The manager waits for its unlock key.
    #[must_use]
    pub fn locked() -> Self {
        Self::unavailable(
            "Swarm is encrypted and needs to be unlocked before it can be used. Please use \
             \"docker swarm unlock\" to unlock it.",
        )
        .because(ErrorCause::Locked)
    }

    /// The node to unlock is not locked.
    #[must_use]
    pub fn not_locked() -> Self {
        Self::conflict("swarm is not locked")
    }

    /// The unlock key is malformed or wrong.
    #[must_use]
    pub fn invalid_unlock_key() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "swarm could not be unlocked: invalid key provided")
    }

    /// The cluster has no leader with a quorum.
    #[must_use]
    pub fn no_leader() -> Self {
        Self::unavailable(format!(
            "{NO_LEADER} See /usr/share/doc/mesh/docs/managers.md#lost-quorum"
        ))
        .because(ErrorCause::NoLeader)
    }

    /// A write timed out. It may still be applied.
    #[must_use]
    pub fn deadline_exceeded() -> Self {
        Self::internal("rpc error: code = DeadlineExceeded desc = context deadline exceeded")
    }

    /// A node that is already in a cluster was asked to create or join one.
    #[must_use]
    pub fn already_in_swarm() -> Self {
        Self::unavailable(
            "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm \
             and join another one.",
        )
    }

    /// A node that is in no cluster was asked to leave.
    #[must_use]
    pub fn not_part_of_swarm() -> Self {
        Self::unavailable("This node is not part of a swarm").because(ErrorCause::NotInSwarm)
    }

    /// A manager was asked to leave without `--force`.
    #[must_use]
    pub fn leave_as_manager(managers: usize, reachable: usize) -> Self {
        let start = "You are attempting to leave the swarm on a node that is participating as a \
                     manager. ";
        let middle = if managers <= 1 {
            "Removing the last manager erases all current state of the swarm. ".to_owned()
        } else {
            format!(
                "Removing this node leaves {} managers out of {} reachable. Demote it first, or \
                 make sure that the others keep a majority. ",
                reachable.saturating_sub(1),
                managers - 1,
            )
        };
        Self::unavailable(format!("{start}{middle}Use `--force` to ignore this message."))
    }

    /// The join token is malformed, belongs to another cluster, or has the wrong secret.
    #[must_use]
    pub fn invalid_token() -> Self {
        Self::internal("invalid join token")
    }
}

/// Docker's message for a node that is in no cluster.
pub(crate) const NOT_IN_SWARM: &str = concat!(
    "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to ",
    "connect this node to swarm and try again."
);

/// Docker's message for a cluster without a leader.
pub(crate) const NO_LEADER: &str = concat!(
    "The swarm does not have a leader. It's possible that too few managers are online. ",
    "Make sure more than half of the managers are online."
);

/// The separator between the code of a gRPC error and its description.
const GRPC_DESCRIPTION: &str = " desc = ";

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        let (status, code) = match rejection {
            Rejection::NotFound(_) => (StatusCode::NOT_FOUND, "NotFound"),
            Rejection::Exists(_) => (StatusCode::CONFLICT, "AlreadyExists"),
            Rejection::Invalid(_) => (StatusCode::BAD_REQUEST, "InvalidArgument"),
            Rejection::Precondition(_) => (StatusCode::BAD_REQUEST, "FailedPrecondition"),
            Rejection::Forbidden(_) => (StatusCode::FORBIDDEN, "PermissionDenied"),
            Rejection::OutOfSequence => (StatusCode::INTERNAL_SERVER_ERROR, "Unknown"),
            Rejection::Exhausted(_) => (StatusCode::BAD_REQUEST, "OutOfRange"),
        };
        let cause = match rejection {
            Rejection::Exists(_) => Some(ErrorCause::AlreadyExists),
            Rejection::OutOfSequence => Some(ErrorCause::OutOfSequence),
            Rejection::Exhausted(_) => Some(ErrorCause::Exhausted),
            _ => None,
        };
        let message = format!("rpc error: code = {code}{GRPC_DESCRIPTION}{rejection}");
        Self { status, message, cause }
    }
}

impl From<QueryError> for ApiError {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::NotFound(message) => Self::not_found(message),
            QueryError::Conflict(message) => Self::conflict(message),
            error => Self::bad_request(error.to_string()),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = ErrorBody { message: self.message.clone(), cause: self.cause };
        // Attach the error as an extension, from which the audit trail reads why a request was
        // refused.
        (self.status, Extension(self), Json(body)).into_response()
    }
}
