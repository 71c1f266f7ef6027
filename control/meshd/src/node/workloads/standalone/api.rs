//! Serves the API's requests for standalone containers, and gives their errors an HTTP status.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use mesh_executor::ExecutorError;
use mesh_local::{NameError, Phase, Spec, State, Stop};
use mesh_server::{
    ApiError,
    node_api::{
        ExecSession,
        standalone::{Change, Lifecycle, Until, Waiting},
    },
};
use mesh_types::{Cause, TaskId};
use tokio::time::timeout;

use super::{Standalone, error::ContainerError};
use crate::node::workloads::exec;

/// How long the end of a container's output waits for the local store to record the exit.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);

impl Standalone {
    /// Call this before a stream of a container's output begins, and await the result before it
    /// ends. The store learns of an exit only when the container is detached from its networks,
    /// but clients inspect it as soon as their stream ends.
    pub(in crate::node) fn exit_recorded(
        &self,
        task: TaskId,
    ) -> Option<impl Future<Output = ()> + Send + use<>> {
        let slot = self.slot(task).ok()?;
        let before = slot.get();

        Some(async move {
            let recorded = slot
                .until(|now| now.state.exit != before.state.exit || !now.state.phase.is_active());
            let _ = timeout(RECORD_TIMEOUT, recorded).await;
        })
    }

    /// Runs a change in its own tokio task, so that a client that hangs up cannot interrupt it.
    async fn detached<T, E, F>(&self, change: impl FnOnce(Arc<Self>) -> F) -> Result<T, ApiError>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Send + 'static,
        E: Into<ApiError> + Send + 'static,
    {
        let me = self.me.upgrade().ok_or(ContainerError::ShuttingDown)?;
        let abandoned = |error| ApiError::internal(format!("the change was abandoned: {error}"));
        tokio::spawn(change(me)).await.map_err(abandoned)?.map_err(Into::into)
    }
}

#[async_trait]
impl Lifecycle for Standalone {
    async fn create(&self, name: Option<String>, spec: Spec) -> Result<TaskId, ApiError> {
        self.detached(|me| async move { me.create_container(name.as_deref(), spec).await }).await
    }

    async fn obstacles(&self, spec: &Spec) -> Vec<String> {
        let subnets = self.networks.state().open_subnets(&spec.networking);
        let named = self.networks.state().bridge_name_warnings(&spec.networking);
        [self.firewall.warnings(subnets).await, named].concat()
    }

    async fn start(&self, task: TaskId) -> Result<bool, ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.start_container(&slot).await }).await
    }

    async fn stop(&self, task: TaskId, stop: Stop) -> Result<bool, ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.stop_container(&slot, stop).await }).await
    }

    async fn restart(&self, task: TaskId, stop: Stop) -> Result<(), ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.restart_container(&slot, stop).await }).await
    }

    async fn kill(&self, task: TaskId, signal: i32) -> Result<(), ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.signal_container(&slot, signal).await }).await
    }

    async fn set_paused(&self, task: TaskId, paused: bool) -> Result<(), ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.pause_container(&slot, paused).await }).await
    }

    async fn rename(&self, task: TaskId, name: String) -> Result<(), ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.rename_container(&slot, &name).await }).await
    }

    async fn update(&self, task: TaskId, change: Change) -> Result<(), ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.update_container(&slot, change).await }).await
    }

    async fn remove(&self, task: TaskId, force: bool, volumes: bool) -> Result<(), ApiError> {
        let slot = self.slot(task)?;
        self.detached(|me| async move { me.remove_container(&slot, force, volumes).await }).await
    }

    async fn wait(&self, task: TaskId, until: Until) -> Result<Waiting, ApiError> {
        let slot = self.slot(task)?;
        let before = slot.get();
        Ok(Box::pin(async move {
            let after = slot.until(|now| is_reached(until, &before.state, &now.state)).await;
            Ok(after.state.exit.as_ref().map_or(0, |exit| exit.code))
        }))
    }

    async fn attach(&self, task: TaskId, stdin: bool) -> Result<ExecSession, ApiError> {
        let recorded = self.exit_recorded(task).ok_or(ContainerError::NotFound(task))?;
        let session = self.executor().attach_standalone(task, stdin).await;
        Ok(exec::spawn_relay_until(session.map_err(ContainerError::from)?, recorded))
    }
}

/// Whether a client's wait for a container is over, given the container's state when the wait
/// began. A completed removal ends every kind of wait, and is detected by the caller.
fn is_reached(until: Until, before: &State, now: &State) -> bool {
    let has_exited = now.exit != before.exit;
    match until {
        Until::NotRunning => has_exited || matches!(now.phase, Phase::Idle | Phase::Removing),
        Until::NextExit => has_exited,
        Until::Removed => false,
    }
}

impl From<ContainerError> for ApiError {
    fn from(error: ContainerError) -> Self {
        use ContainerError as E;
        let message = error.to_string();
        match error {
            E::Network(error) => error.into(),
            E::NotFound(_) => Self::not_found(message),
            // The image was removed during the request. Answer 404, the only status that makes the
            // Docker CLI pull the image.
            E::Executor(error) if error.cause() == Cause::ImageNotFound => Self::not_found(message),
            E::Refused { .. }
            | E::Name(NameError::Taken { .. } | NameError::Full)
            | E::Executor(ExecutorError::Lost(_)) => Self::conflict(message),
            E::Name(NameError::Invalid(_) | NameError::TooLong)
            | E::Executor(ExecutorError::Prepare(_) | ExecutorError::Failed(_))
            | E::NotStarted { code: 126 | 127, .. } => Self::bad_request(message),
            E::ShuttingDown => Self::unavailable(message),
            E::Executor(_)
            | E::NotStarted { .. }
            | E::NotAttached(_)
            | E::Disk(_)
            | E::Unkillable
            | E::SlowRemoval => Self::internal(message),
        }
    }
}
