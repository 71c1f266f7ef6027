//! Records events about containers.

use mesh_api as api;
use mesh_types::task::TaskAssignment;

use super::inspect;
use crate::shared::Shared;

/// The attributes of a container's events: its labels, its image and its name.
#[must_use]
pub fn attributes(task: &TaskAssignment) -> api::Map {
    let mut attributes = inspect::labels(task);
    let extra = [("image", &task.spec.image), ("name", &task.name)];
    attributes.extend(extra.map(|(key, value)| (key.to_owned(), value.clone())));
    attributes
}

/// Records an event about a container.
pub(super) fn record_event<const N: usize>(
    node_api: &Shared,
    task: &TaskAssignment,
    action: impl Into<String>,
    extra: [(&str, String); N],
) {
    let mut attributes = attributes(task);
    attributes.extend(extra.map(|(key, value)| (key.to_owned(), value)));
    node_api.local_events().record("container", action, task.id.container_id(), attributes);
}
