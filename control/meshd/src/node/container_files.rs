//! Hands the executor's view of a container's files to the API.

use std::io;

use mesh_executor::{Executor, ExecutorError};
use mesh_server::{ApiError, containers::Files};
use mesh_types::TaskId;

/// Implements [`mesh_server::containers::Containers::files`].
pub(super) async fn open(
    executor: &dyn Executor,
    task: TaskId,
    with_mounts: bool,
) -> Result<Files, ApiError> {
    let view = executor.view(task, with_mounts).await.map_err(|error| match &error {
        ExecutorError::Io { source, .. } if source.kind() == io::ErrorKind::ResourceBusy => {
            ApiError::conflict(error.to_string())
        }
        _ => ApiError::internal(error.to_string()),
    })?;
    Ok(Files { user: view.user(), root: Box::new(view) })
}
