//! The body of an error, and the causes that clients can match on.

use serde::{Deserialize, Serialize};

/// The body of every error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// What failed and what to do.
    pub message: String,
    /// A mesh extension: a machine-readable cause, set if the HTTP status does not identify the
    /// error. Read it with [`Self::cause()`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<ErrorCause>,
}

/// A machine-readable reason for a refused request. It is more specific than the HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCause {
    /// The daemon has no such route. It may be older than the client.
    UnknownRoute,
    /// The object has changed since the client read it.
    OutOfSequence,
    /// The update tried to change something other than the labels of a secret or config.
    Immutable,
    /// An object of that name exists.
    AlreadyExists,
    /// No address, port or id is left.
    Exhausted,
    /// The node is in no cluster.
    NotInSwarm,
    /// The node is a worker.
    NotManager,
    /// The manager waits for its unlock key.
    Locked,
    /// No leader has a majority of the managers.
    NoLeader,
    /// The node was removed from its cluster.
    NodeRemoved,
    /// A cause that this release does not know, sent by a newer daemon.
    #[serde(other)]
    Other,
}

impl ErrorBody {
    /// Returns the cause. If the daemon sent none, the cause is derived from the message.
    #[must_use]
    pub fn cause(&self) -> Option<ErrorCause> {
        self.cause.or_else(|| docker_cause(&self.message))
    }
}

/// Derives the cause of an error that has only a message. It recognises only the causes that
/// clients act on.
///
/// Decides by text: Docker, from which `meshctl import` reads, sends no cause. Whole messages are
/// matched, so that an object's name inside a message cannot cause a false match.
fn docker_cause(message: &str) -> Option<ErrorCause> {
    match message {
        "page not found" => Some(ErrorCause::UnknownRoute),
        "rpc error: code = Unknown desc = update out of sequence" => {
            Some(ErrorCause::OutOfSequence)
        }
        "rpc error: code = InvalidArgument desc = only updates to Labels are allowed" => {
            Some(ErrorCause::Immutable)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_of_mesh_and_of_docker_are_understood() {
        let cause = |body| serde_json::from_value::<ErrorBody>(body).unwrap().cause();
        let reworded = json!({ "message": "any words", "cause": "out_of_sequence" });
        assert_eq!(cause(reworded), Some(ErrorCause::OutOfSequence));
        assert_eq!(cause(json!({ "message": "x", "cause": "later" })), Some(ErrorCause::Other));
        assert_eq!(cause(json!({ "message": "page not found" })), Some(ErrorCause::UnknownRoute));
        assert_eq!(cause(json!({ "message": "invalid name `update out of sequence`" })), None);
    }
}
