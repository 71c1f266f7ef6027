//! Rolling updates: replaces out-of-date tasks at the pace that the service's update policy sets.
//!
//! The policy's parallelism limits how many places (slots, or nodes for a global service) are busy
//! at once. A place becomes busy when its replacement begins. It stays busy until its new task
//! serves and the policy's delay has passed. Other tasks of the service that are starting or
//! stopping count too, so that an update never worsens an existing outage.
//!
//! If a new task fails or misses the progress deadline, its place is busy only during the delay.
//! The policy's failure action decides whether the update continues.

use std::collections::BTreeSet;

use mesh_types::{
    spec::{FailureAction, UpdateOrder},
    task::TaskState,
};

use super::{
    egress,
    places::{Places, occupant},
    restart::{self, PlaceState},
    round::{Pause, Round},
};
use crate::{
    command::TaskChange,
    model::{Place, Service, Task, UpdateFailure, UpdateState},
};

/// The slots (or nodes, for a global service) in which a rolling update still has to replace a task
/// or wait for one.
#[derive(Debug, Default)]
pub(super) struct PlaceStates {
    moving: BTreeSet<Place>,
    outdated: BTreeSet<Place>,
    deferred: BTreeSet<Place>,
}

impl PlaceStates {
    /// Records that a task of this slot or node is starting or stopping.
    pub(super) fn mark_moving(&mut self, place: Place) {
        self.moving.insert(place);
    }

    /// Records that the task of this slot or node cannot be replaced yet. It does not count against
    /// the update's parallelism, but keeps the update from completing.
    pub(super) fn mark_deferred(&mut self, place: Place) {
        self.deferred.insert(place);
    }

    /// Records the result of [`restart::reconcile`].
    pub(super) fn record(&mut self, place: Place, state: PlaceState) {
        match state {
            PlaceState::Settled => {}
            PlaceState::Moving => self.mark_moving(place),
            PlaceState::Outdated => {
                self.outdated.insert(place);
            }
        }
    }
}

fn failed_place(failure: &UpdateFailure) -> Option<Place> {
    Place::new(failure.slot, failure.node)
}

pub(super) fn plan(
    round: &mut Round<'_>,
    service: &Service,
    places: &Places<'_>,
    mut states: PlaceStates,
) {
    let Some((state, policy)) = service.active_rollout() else { return };
    for (place, tasks) in places {
        // A task in state `New` is still waiting for its IP addresses, and never gets them if a
        // subnet stays full. So the update waits for such a task only if a progress deadline limits
        // the wait.
        let unallocated = occupant(tasks).filter(|task| task.status.state == TaskState::New);
        let awaited = unallocated.is_some_and(|task| service.deadline_ms(task).is_some());
        if awaited || restart::stopping(round, tasks) {
            states.mark_moving(*place);
        }
    }
    let wanted = places.values().filter(|tasks| occupant(tasks).is_some()).count();
    if let Some(change) = failure_action(round, service, state, wanted) {
        round.push(change);
        return;
    }
    for failed in service.update_failures.iter().filter_map(failed_place) {
        states.moving.remove(&failed);
        states.outdated.remove(&failed);
        states.deferred.remove(&failed);
    }
    let unfinished = states.moving.union(&states.deferred);
    for task in unfinished.filter_map(|place| occupant(places.get(place)?)) {
        match service.deadline_ms(task) {
            Some(at_ms) if at_ms <= round.now_ms => round.push(TaskChange::Overdue { id: task.id }),
            Some(at_ms) => round.wake(at_ms),
            None => {}
        }
    }
    let delay_ms = u64::try_from(policy.delay.as_millis()).unwrap_or(u64::MAX);
    let monitor_ms = u64::try_from(policy.monitor.as_millis()).unwrap_or(u64::MAX);
    let mut busy = states.moving.clone();
    let (mut stable_ms, mut steps) = (0, Vec::new());
    for (place, tasks) in places {
        let fresh = occupant(tasks).filter(|task| task.spec_version == service.spec_version);
        let Some((_, since_ms)) = fresh.and_then(|task| task.running) else { continue };
        stable_ms = round.wait_end_ms(since_ms, monitor_ms).max(stable_ms);
        steps.push((*place, since_ms));
    }
    // Apply `--update-delay` after a failed task too. Otherwise an update that is set to continue
    // after failures would stop all the old tasks without a pause.
    steps.extend(service.update_failures.iter().filter_map(|failure| {
        let task = round.store.tasks.get(&failure.task)?;
        Some((failed_place(failure)?, task.running.map_or(task.status.since_ms, |(_, ms)| ms)))
    }));
    let mut due_ms = service.update.as_ref().map_or(0, |update| update.started_ms);
    for (place, since_ms) in steps {
        let delay_end_ms = round.wait_end_ms(since_ms, delay_ms);
        if delay_end_ms <= round.now_ms {
            due_ms = due_ms.max(delay_end_ms);
        }
        if delay_ms > 0 && round.now_ms < delay_end_ms && !states.outdated.is_empty() {
            busy.insert(place);
            round.wake(delay_end_ms);
        }
    }
    if [&states.outdated, &states.moving, &states.deferred].iter().all(|it| it.is_empty()) {
        if service.canary.is_some() {
            return;
        }
        if round.now_ms < stable_ms {
            round.wake(stable_ms);
            return;
        }
        let (state, message) = match state {
            UpdateState::RollbackStarted => (UpdateState::RollbackCompleted, "rollback completed"),
            _ => (UpdateState::Completed, "update completed"),
        };
        let reason = service.failed_canary.clone();
        round.push(change(service, state, reason.unwrap_or_else(|| message.to_owned())));
        return;
    }

    let parallelism = match policy.parallelism {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let free = parallelism.saturating_sub(busy.len());
    if free > 0
        && !states.outdated.is_empty()
        && let Some(obstacle) = egress::obstacle(round, service)
    {
        match egress::failure(round, service, &obstacle, due_ms) {
            Some((state, message)) => round.push(change(service, state, message)),
            None => round.requeue(),
        }
        return;
    }

    for place in states.outdated.iter().take(free) {
        let Some(tasks) = places.get(place) else { continue };
        let Some(task) = occupant(tasks) else { continue };
        let order = match place {
            _ if policy.order == UpdateOrder::StopFirst => UpdateOrder::StopFirst,
            Place::Slot(_) if round.stops_first(service, task) => UpdateOrder::StopFirst,
            _ => UpdateOrder::StartFirst,
        };
        match order {
            UpdateOrder::StopFirst => {
                restart::replace(round, service, *place, tasks, task, Pause::NONE);
            }
            UpdateOrder::StartFirst => {
                restart::replace_start_first(round, service, *place, tasks, task)
            }
        }
    }
}

/// Applies the failure action if too many of the new tasks failed.
fn failure_action(
    round: &Round<'_>,
    service: &Service,
    state: UpdateState,
    places: usize,
) -> Option<TaskChange> {
    let (_, policy) = service.active_rollout()?;

    // No policy tolerates a task without its outgoing address, since all further ones would wait.
    let waiting = service.update_failures.iter().find(|failure| {
        round.store.tasks.get(&failure.task).is_some_and(|task| service.awaits_address(task))
    });

    let last = waiting.or(service.update_failures.last())?;
    let failed = u64::try_from(service.update_failures.len()).unwrap_or(u64::MAX);
    let places = u64::try_from(places).unwrap_or(u64::MAX);
    let tolerated = places.saturating_mul(u64::from(policy.max_failure_ppm));
    if waiting.is_none() && failed.saturating_mul(1_000_000) <= tolerated {
        return None;
    }
    let is_rollback = state == UpdateState::RollbackStarted;
    let cause = reason(round, last);
    match policy.on_failure {
        FailureAction::Continue if waiting.is_none() => None,
        FailureAction::Rollback if !is_rollback && service.previous_spec.is_some() => Some(change(
            service,
            UpdateState::RollbackStarted,
            format!("update rolled back {cause}"),
        )),
        _ if is_rollback => {
            Some(change(service, UpdateState::RollbackPaused, format!("rollback paused {cause}")))
        }
        FailureAction::Continue | FailureAction::Pause | FailureAction::Rollback => {
            Some(change(service, UpdateState::Paused, format!("update paused {cause}")))
        }
    }
}

/// Why an update stops: Docker's wording, followed by the task's error.
fn reason(round: &Round<'_>, failure: &UpdateFailure) -> String {
    let id = failure.task;
    let summary = match failure.overdue {
        true => format!("because task {id} missed the progress deadline"),
        false => format!("due to failure or early termination of task {id}"),
    };
    match round.store.tasks.get(&id).map(|task| &task.status) {
        Some(status) if !status.err.is_empty() => format!("{summary}: {}", status.err),
        Some(status) if failure.overdue => format!("{summary}: {}", status.message),
        _ => summary,
    }
}

fn change(service: &Service, state: UpdateState, message: String) -> TaskChange {
    TaskChange::Update { service: service.id, spec_version: service.spec_version, state, message }
}

/// The task that serves traffic for a slot or node. During a start-first handover, that is the old
/// task.
pub(super) fn serving<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    let current = occupant(tasks)?;
    let old = restart::predecessor(tasks, current);
    Some(old.filter(|old| old.status.state == TaskState::Running).unwrap_or(current))
}

#[cfg(test)]
#[path = "update_tests.rs"]
mod tests;
