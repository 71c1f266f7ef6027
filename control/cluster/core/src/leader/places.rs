//! The tasks of a service, grouped by the slot or node that they fill.

use std::collections::BTreeMap;

use mesh_types::{ServiceId, task::TaskState};

use crate::{
    model::{Place, Task},
    store::Store,
};

/// The tasks of one service by slot or node, oldest first.
pub(super) type Places<'a> = BTreeMap<Place, Vec<&'a Task>>;

/// Groups the tasks of a service by slot or node.
pub(super) fn places(store: &Store, service: ServiceId) -> Places<'_> {
    let mut places = Places::new();
    for task in store.tasks.of(service) {
        if let Some(place) = task.place() {
            places.entry(place).or_default().push(task);
        }
    }
    places
}

/// The current task of a slot or node: the newest task that has not been told to stop. It may have
/// ended on its own.
pub(super) fn occupant<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    tasks.iter().rev().find(|task| task.desired <= TaskState::Running).copied()
}
