//! The executor's interface to the node's images.

use std::path::PathBuf;

use async_trait::async_trait;
use mesh_types::{Failure, TaskId, task::TaskAssignment};
use oci_spec::image::ImageConfiguration;
use tokio::sync::watch;

use crate::ImageHealth;

/// An image on this node, ready to be run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Image {
    /// The image's configuration.
    pub config: ImageConfiguration,
    /// The unpacked layers, lowest first, with whiteouts in overlayfs format. They stay for as long
    /// as a task uses them.
    pub layers: Vec<PathBuf>,
}

/// What the executor needs from a node's image store in order to run tasks.
#[async_trait]
pub trait Images: Send + Sync {
    /// Pulls a task's image if the node lacks it, and reports progress. The image cannot be removed
    /// from then until [`Self::release`]. An image store that cannot pull keeps the default.
    ///
    /// # Errors
    /// The cause, and the reason for the user.
    async fn ensure(
        &self,
        task: &TaskAssignment,
        _progress: &watch::Sender<String>,
    ) -> Result<(), Failure> {
        self.find(task).await?;
        Ok(())
    }

    /// Finds a task's image, which must have been fetched.
    ///
    /// # Errors
    /// The reason for the user.
    async fn find(&self, task: &TaskAssignment) -> Result<Image, String>;

    /// The id of the image that [`Self::find`] returns: `sha256:…`.
    fn id(&self, _task: &TaskAssignment) -> Option<String> {
        None
    }

    /// The health check settings of the image that [`Self::find`] returns.
    fn health(&self, _task: &TaskAssignment) -> ImageHealth {
        ImageHealth::default()
    }

    /// Called when the task has ended. Its image may now be removed by force.
    fn ended(&self, _task: TaskId) {}

    /// Called when the task is removed. The task no longer holds its image.
    fn release(&self, task: TaskId);
}

/// An empty image store, for an executor that only stops existing tasks.
#[derive(Debug, Clone, Copy)]
pub struct NoImages;

#[async_trait]
impl Images for NoImages {
    async fn find(&self, task: &TaskAssignment) -> Result<Image, String> {
        Err(format!("this node has no image store for {}", task.spec.image))
    }

    fn release(&self, _: TaskId) {}
}
