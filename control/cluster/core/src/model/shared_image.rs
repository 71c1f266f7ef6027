//! Images that nodes get from one another instead of from a registry.

use mesh_types::{
    NodeId,
    spec::{Platform, TaskSpec},
};
use serde::{Deserialize, Serialize};

/// What a node says about one of its images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFacts {
    /// The digest of the image's configuration, which has the digests of its layers.
    pub id: String,
    pub platform: Platform,
}

/// An image that an admin gave to the cluster. The store has none of its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedImage {
    /// `REPOSITORY:TAG`, in its shortest spelling.
    pub name: String,
    pub image: ImageFacts,
    /// The node from which it was shared.
    pub node: NodeId,
}

impl SharedImage {
    /// Whether a task is pinned to this image.
    #[must_use]
    pub fn is_used_by(&self, task: &TaskSpec) -> bool {
        task.container.shared_image && task.image.ends_with(&self.image.id)
    }
}
