//! Resolves the names of shared images.

use mesh_control::{model::SharedImage, store::Store};
use mesh_image::Reference;
use mesh_types::spec::{Runtime, TaskSpec};

/// Finds the shared image that a name stands for: by its digest if it has one, else by its tag.
pub(crate) fn lookup<'a>(store: &'a Store, name: &Reference) -> Option<&'a SharedImage> {
    let (repository, digest) = (name.familiar_name(), name.digest().map(|it| it.to_string()));
    store.shared_images.iter().find(|shared| {
        let (own_repository, tag) = shared.name.rsplit_once(':').unwrap_or_default();
        own_repository == repository
            && digest.as_ref().map_or(name.tag() == Some(tag), |it| *it == shared.image.id)
    })
}

/// Pins a task to the shared image that its name stands for, if there is one.
pub(crate) fn pin(store: &Store, task: &mut TaskSpec) {
    if task.runtime == Runtime::Oci
        && let Ok(name) = task.image.parse::<Reference>()
        && let Some(id) = lookup(store, &name).and_then(|it| it.image.id.parse().ok())
    {
        (task.image, task.container.shared_image) = (name.pinned(id).to_string(), true);
    }
}
