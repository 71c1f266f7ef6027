//! The errors of API requests about standalone containers. [`super::api`] maps each to an HTTP
//! status.

use std::io;

use mesh_executor::ExecutorError;
use mesh_local::{NameError, Refusal, networks::NetworkError};
use mesh_types::{Failure, TaskId};

/// A request for a standalone container was refused, or has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ContainerError {
    #[error("No such container: {}", .0.container_id())]
    NotFound(TaskId),
    #[error("{}", refusal_text(.name, *.refusal))]
    Refused { name: String, refusal: Refusal },
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Executor(#[from] ExecutorError),
    /// The container could not be started. The CLI derives its exit status from the text of
    /// `reason`.
    #[error("cannot start container {name}: {reason}")]
    NotStarted { name: String, reason: String, code: i32 },
    #[error("cannot change the container's interfaces: {0}")]
    NotAttached(Failure),
    #[error("cannot record the container in the state directory of meshd: {0}")]
    Disk(io::Error),
    #[error("the container was killed but has not exited: it is stuck in the kernel")]
    Unkillable,
    #[error("the container's files are still being removed: see the log of meshd")]
    SlowRemoval,
    #[error("cannot start a container while the machine is shutting down")]
    ShuttingDown,
}

/// Ansible and other clients search for Docker's phrases to decide whether to wait or to force.
fn refusal_text(name: &str, refusal: Refusal) -> String {
    match refusal {
        Refusal::Removing => {
            format!("removal of container {name} is already in progress: it is marked for removal")
        }
        Refusal::Running => format!("cannot remove container \"{name}\": container {refusal}"),
        _ => format!("container {name} {refusal}"),
    }
}
