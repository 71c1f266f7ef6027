//! Global services: one task on each eligible node.
//!
//! All tasks are created in one transaction. Otherwise a client could see only the first tasks
//! running, and conclude that the service has converged.

use mesh_types::task::TaskState;

use super::{
    placement::is_eligible,
    places::{Places, occupant},
    restart::{self, PlaceState},
    round::{Pause, Round},
    update::{self, PlaceStates},
};
use crate::model::{Place, Service};

pub(super) fn plan(round: &mut Round<'_>, service: &Service, places: &Places<'_>) {
    let mut states = PlaceStates::default();
    for (place, tasks) in places {
        let (Place::Node(node), Some(task)) = (place, occupant(tasks)) else { continue };
        // An up-to-date task is checked against its own spec, not the service's. The two can differ
        // in ways that must not evict the task, such as the list of platforms.
        let needs = if service.outdates(task) { service.into() } else { task.into() };
        if round.evicts(*node, needs) || round.is_locked_out(task) {
            for task in tasks.iter().filter(|task| task.desired <= TaskState::Running) {
                round.end(task, TaskState::Shutdown);
            }
            continue;
        }
        restart::retire_ended(round, tasks, task);
        if let Some(old) = restart::predecessor(tasks, task) {
            restart::hand_over(round, service, old, task);
            states.mark_moving(*place);
            continue;
        }
        let state = restart::reconcile(round, service, *place, tasks, task);
        if state != PlaceState::Settled && round.is_unresponsive(*node) {
            // The old task keeps serving. The update stays open, so that it can still be rolled
            // back if the new task fails there. Once the node is lost, its task is evicted above.
            states.mark_deferred(*place);
            continue;
        }
        states.record(*place, state);
    }
    for node in round.store.nodes.values() {
        let place = Place::Node(node.id);
        let tasks = places.get(&place).map_or(&[][..], Vec::as_slice);
        if is_eligible(round.store, node, service.into()) && occupant(tasks).is_none() {
            round.create(service, place, tasks, Pause::NONE, None);
            states.mark_moving(place);
        }
    }
    update::plan(round, service, places, states);
}
