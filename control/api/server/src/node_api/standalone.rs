//! The interface to a node's standalone containers, which belong to no service.

use async_trait::async_trait;
use futures::future::BoxFuture;
use mesh_local::{Spec, Stop};
use mesh_types::TaskId;

use super::exec::ExecSession;
use crate::error::ApiError;

/// Operations on standalone containers. The implementation emits the Docker events for each
/// operation.
///
/// An operation runs to completion even if its future is dropped. Every method fails with 404 if
/// the container is gone, and with 409 if the container's state does not allow the operation.
#[async_trait]
pub trait Lifecycle: Send + Sync {
    /// Creates a container without starting it. The node validates the name, or chooses one.
    async fn create(&self, name: Option<String>, spec: Spec) -> Result<TaskId, ApiError>;

    /// What will keep a container with these settings from working, each with its remedy.
    async fn obstacles(&self, _: &Spec) -> Vec<String> {
        Vec::new()
    }

    /// Starts a container, and waits until its program runs. Returns `false` if it was already
    /// running.
    async fn start(&self, task: TaskId) -> Result<bool, ApiError>;

    /// Stops a container, and waits until it has exited. Returns `false` if it was not running.
    async fn stop(&self, task: TaskId, stop: Stop) -> Result<bool, ApiError>;

    /// Stops a container if it is running, and starts it again. The stop does not remove a `--rm`
    /// container.
    async fn restart(&self, task: TaskId, stop: Stop) -> Result<(), ApiError>;

    /// Sends a signal. After SIGKILL, waits until the container has exited.
    async fn kill(&self, task: TaskId, signal: i32) -> Result<(), ApiError>;

    /// Freezes or thaws a container's processes.
    async fn set_paused(&self, task: TaskId, paused: bool) -> Result<(), ApiError>;

    /// Renames a container. Fails with 409 if the name is taken.
    async fn rename(&self, task: TaskId, name: String) -> Result<(), ApiError>;

    /// Changes a container's limits and restart policy. Nothing changes if `change` fails.
    async fn update(&self, task: TaskId, change: Change) -> Result<(), ApiError>;

    /// Removes a container. `force` kills it first, and `volumes` removes its anonymous volumes.
    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), ApiError>;

    /// Registers a wait for the container. The returned future sees any exit after this call, even
    /// one that happens before it is first polled.
    async fn wait(&self, task: TaskId, until: Until) -> Result<Waiting, ApiError>;

    /// Attaches to the container's streams. If it is not running, the session receives all the
    /// output of its next run.
    async fn attach(&self, task: TaskId, stdin: bool) -> Result<ExecSession, ApiError>;
}

/// An edit of a container's settings.
pub type Change = Box<dyn FnOnce(&mut Spec) -> Result<(), ApiError> + Send>;

/// Resolves to a container's exit status.
pub type Waiting = BoxFuture<'static, Result<i32, ApiError>>;

/// The condition that `POST /containers/{id}/wait` waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// The container is not running. If it is already stopped, the wait ends at once.
    NotRunning,
    /// The container exits, fails to start, or is removed.
    NextExit,
    /// The container is removed.
    Removed,
}
