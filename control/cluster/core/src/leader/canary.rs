//! Runs the two versions of a service with a canary, each like a replicated service of its own.

use mesh_types::task::TaskState;

use super::{
    places::{Places, occupant},
    replicated,
    round::Round,
};
use crate::{command::TaskChange, model::Service};

pub(super) fn plan(
    round: &mut Round<'_>,
    [stable, service]: [&Service; 2],
    places: &Places<'_>,
    replicas: u64,
) {
    let occupants = || places.values().filter_map(|tasks| occupant(tasks));
    let mut taken = occupants().filter_map(|task| task.slot).collect();
    let wanted = service.canary_replicas();
    for (version, is_canary, replicas) in [(stable, false, replicas), (service, true, wanted)] {
        let mut own = places.clone();
        own.retain(|_, tasks| occupant(tasks).is_none_or(|it| service.is_canary(it) == is_canary));
        replicated::plan(round, version, &own, replicas, &mut taken);
    }
    // A failed task that has paused the update also holds up the promotion.
    if service.active_rollout().and(service.canary).is_some_and(|it| it.promotion.is_some()) {
        let new =
            occupants().filter(|it| it.desired == TaskState::Running && !service.outdates(it));
        if new.filter(|task| !task.status.unhealthy && round.serves(task)).count() as u64 >= wanted
        {
            round
                .push(TaskChange::EndCanary { service: service.id, version: service.meta.version });
        }
    }
}
