//! Replicated services: a number of slots, each with one task.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesh_types::{Cause, NodeId, task::TaskState};

use super::{
    placement::accepts,
    places::{Places, occupant},
    restart::{self, Verdict},
    round::{Pause, Round},
    succession,
    update::{self, PlaceStates},
};
use crate::model::{Node, Place, Service, Task};

/// A slot is in a crash loop if this many of its tasks have failed within [`CRASH_LOOP_MS`].
const CRASH_LOOP_TASKS: usize = 3;
const CRASH_LOOP_MS: u64 = 5 * 60_000;

/// A new slot is none of those in `taken`, and is added to them.
pub(super) fn plan(
    round: &mut Round<'_>,
    service: &Service,
    places: &Places<'_>,
    replicas: u64,
    taken: &mut BTreeSet<u64>,
) {
    let mut slots: BTreeMap<u64, &Task> = BTreeMap::new();
    for (place, tasks) in places {
        if let (Place::Slot(slot), Some(task)) = (place, update::serving(tasks)) {
            slots.insert(*slot, task);
        }
    }
    let replicas = usize::try_from(replicas).unwrap_or(usize::MAX);
    for slot in surplus(round, &slots, replicas) {
        slots.remove(&slot);
        let tasks = places.get(&Place::Slot(slot)).map_or(&[][..], Vec::as_slice);
        for task in tasks.iter().filter(|task| task.desired <= TaskState::Running) {
            round.end(task, TaskState::Remove);
        }
    }
    let mut states = PlaceStates::default();
    for slot in slots.keys() {
        let place = Place::Slot(*slot);
        let tasks = places.get(&place).map_or(&[][..], Vec::as_slice);
        let Some(task) = occupant(tasks) else { continue };
        restart::retire_ended(round, tasks, task);
        if let Some(old) = restart::predecessor(tasks, task) {
            restart::hand_over(round, service, old, task);
            states.mark_moving(place);
            continue;
        }
        if round.outstays_drain(task) {
            // The hold can end without any change of this service.
            round.requeue();
        }
        let must_leave = !task.status.state.is_final() && round.leaves(task);
        let serves = task.status.state == TaskState::Running;
        let is_unreachable = serves && round.is_unreachable(task);
        // A task with a persistent mount may share its files with its successor, even across nodes.
        // Two writers would corrupt the files, so such a task may have to stop first.
        let is_exclusive = succession::is_exclusive(round.store, task)
            || must_leave && round.stops_first(service, task);
        // A task that most nodes cannot reach may still serve some clients. Force it to move only
        // if another node would accept it.
        let must_move = must_leave
            || is_unreachable
                && round.store.nodes.values().any(|node| accepts(round.store, node, task.into()));
        if succession::replacement_deferred(round.store, task) {
            states.mark_deferred(place);
        } else if round.is_stranded(task) && !task.status.state.is_final()
            || must_move && (is_exclusive || !serves)
        {
            // The task serves no traffic, or must stop before its successor starts. So stop it now,
            // and let the scheduler place the successor wherever there is room.
            restart::replace(round, service, place, tasks, task, Pause::NONE);
            states.mark_moving(place);
        } else if (must_leave || is_unreachable) && !is_exclusive {
            // The node is drained, no longer suitable, or unreachable for most other nodes. Start
            // the successor first, to avoid a gap in service.
            restart::replace_start_first(round, service, place, tasks, task);
            states.mark_moving(place);
        } else {
            let state = restart::reconcile(round, service, place, tasks, task);
            states.record(place, state);
        }
    }
    let missing = replicas.saturating_sub(slots.len());
    let is_free = |slot: &u64| !slots.contains_key(slot) && taken.insert(*slot);
    // Scaling down may have left any slot, so the first slot need not have the newest data.
    let with_data = if missing > 0 { round.store.slots_with_data(service) } else { Vec::new() };
    let mut free: Vec<u64> =
        with_data.into_iter().chain(1..).filter(is_free).take(missing).collect();
    free.sort_unstable();
    // A task that writes to a persistent mount counts as a replica until it has ended, even if
    // scaling down has removed its slot. Otherwise scaling up again would start a second writer in
    // another slot while the first is still stopping.
    let is_vacated = |place: &Place| {
        matches!(place, Place::Slot(slot)
            if !slots.contains_key(slot) && free.binary_search(slot).is_err())
    };
    let writes = |task: &&Task| {
        succession::is_exclusive(round.store, task)
            && succession::blocks(round.store, task, None, round.now_ms)
    };
    let vacated = places.iter().filter(|(place, _)| is_vacated(place));
    let writers = vacated.filter(|(_, tasks)| tasks.iter().any(writes)).count();
    for (index, slot) in free.into_iter().enumerate() {
        if index + writers >= missing {
            states.mark_deferred(Place::Slot(slot));
            continue;
        }
        let place = Place::Slot(slot);
        let tasks = places.get(&place).map_or(&[][..], Vec::as_slice);
        round.create(service, place, tasks, Pause::NONE, None);
        states.mark_moving(place);
    }
    update::plan(round, service, places, states);
}

/// Chooses the slots to remove when scaling down. Slots without data go first, then those that got
/// their data last. So scaling up and down again never trades a replica for an empty one.
///
/// But a slot that cannot run gives way to one that does. A warning then names its
/// [data](crate::volumes::PassedOver).
fn surplus(round: &Round<'_>, slots: &BTreeMap<u64, &Task>, replicas: usize) -> Vec<u64> {
    let excess = slots.len().saturating_sub(replicas);
    if excess == 0 {
        return Vec::new();
    }

    let mut by_age: BTreeMap<_, BTreeMap<u64, &Task>> = BTreeMap::new();
    for (slot, task) in slots {
        let keys = round.store.home_keys(task);
        let made =
            keys.iter().filter_map(|key| round.store.homes.get(key)).map(|home| home.made).min();
        by_age.entry(made.map(Reverse)).or_default().insert(*slot, *task);
    }

    let mut victims = Vec::new();
    for equals in by_age.values() {
        victims.extend(least_useful(round, equals, excess - victims.len()));
    }

    let chosen = BTreeSet::from_iter(victims.iter().copied());
    let kept = by_age.values().flatten().filter(|(slot, _)| !chosen.contains(slot));
    let stuck = kept.filter(|(_, task)| cannot_run(round, task));
    let works = |task: &&Task| runs(round, task) && !cannot_run(round, task);
    let working = victims.iter_mut().rev().filter(|slot| slots.get(slot).is_some_and(works));
    for (victim, (slot, _)) in working.zip(stuck) {
        *victim = *slot;
    }
    victims
}

fn runs(round: &Round<'_>, task: &Task) -> bool {
    let stays = !round.leaves(task) && !round.is_unreachable(task);
    task.status.state == TaskState::Running && task.node.is_some() && stays
}

/// Whether a task's slot serves nothing, and needs more than a restart or the end of a volume lock.
fn cannot_run(round: &Round<'_>, task: &Task) -> bool {
    let status = &task.status;
    let node = task.node.and_then(|node| round.store.nodes.get(&node));
    if status.state == TaskState::Running {
        return node.is_none_or(|node| !node.serves());
    }

    let is_refused = status.state < TaskState::Assigned
        && !status.err.is_empty()
        && status.cause != Some(Cause::MountInUse);
    let is_given_up =
        status.state.is_final() && restart::restart_verdict(task, round.now_ms) == Verdict::Done;

    let failures = round.store.tasks.at(task.service, task.place()).filter(|old| {
        matches!(old.status.state, TaskState::Failed | TaskState::Rejected)
            && old.spec_version == task.spec_version
            && round.now_ms.saturating_sub(old.status.since_ms) < CRASH_LOOP_MS
    });
    is_refused
        || is_given_up
        || node.is_some_and(Node::is_down)
        || failures.count() >= CRASH_LOOP_TASKS
}

/// Chooses up to `excess` slots.
///
/// Slots whose tasks are not running are removed first, starting with the task in the earliest
/// state. Further slots are taken one by one from the node with the most replicas, preferring nodes
/// whose daemons respond. In a tie, the highest slot is removed.
fn least_useful(round: &Round<'_>, slots: &BTreeMap<u64, &Task>, mut excess: usize) -> Vec<u64> {
    let mut victims = Vec::with_capacity(excess);
    let mut idle: Vec<(bool, TaskState, u64)> =
        (slots.iter().filter(|(_, task)| !runs(round, task)))
            .map(|(slot, task)| (!task.status.state.is_final(), task.status.state, u64::MAX - slot))
            .collect();
    idle.sort_unstable();
    for (_, _, reversed) in idle.into_iter().take(excess) {
        victims.push(u64::MAX - reversed);
        excess -= 1;
    }
    let mut slots_by_node: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
    for (slot, task) in slots.iter().filter(|(_, task)| runs(round, task)) {
        if let Some(node) = task.node {
            slots_by_node.entry(node).or_default().push(*slot);
        }
    }
    while excess > 0 {
        let is_responsive = |node: NodeId| !round.is_silent(node) && !round.is_unresponsive(node);
        let fullest = (slots_by_node.iter_mut().filter(|(_, slots)| !slots.is_empty())).max_by_key(
            |(node, slots)| (is_responsive(**node), slots.len(), slots.last().copied()),
        );
        let Some(slot) = fullest.and_then(|(_, slots)| slots.pop()) else { break };
        victims.push(slot);
        excess -= 1;
    }
    victims
}
