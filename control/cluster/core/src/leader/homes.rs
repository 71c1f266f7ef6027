//! Keeps a slot on its *home*: the node on which it last ran with [local data](super::local_data).
//! On any other node, the same mounts would be empty or out of date.
//!
//! The home is read from the slot's earlier tasks, so it ends with the slot. Global services need
//! none, because their tasks never change nodes.

use std::collections::BTreeMap;

use mesh_types::{
    NodeId,
    spec::{ServiceMode, UpdateOrder},
    task::TaskState,
    template::quoted,
};

use super::{
    local_data::local_data,
    placement::{Needs, accepts, assigned_node},
    places::{occupant, places},
};
use crate::{
    model::{Availability, Node, Service, Task},
    store::Store,
    timing,
};

/// How long the only task of a service waits for its home after the cluster has restarted.
const RESTART_WAIT_MS: u64 = 5 * 60 * 1000;

/// A node has not returned from the cluster's restart if it fell silent no later than this after
/// the first quorum. The margin covers further elections, each of which restarts the timeouts.
const RESTART_MARGIN_MS: u64 = 15_000;

/// The node that has a slot's data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Home<'a> {
    pub(crate) node: &'a Node,
    /// The task that last used the data.
    pub(super) writer: &'a Task,
}

impl<'a> Home<'a> {
    /// The home of a task that has no node yet. The home may be down or full. There is none if the
    /// operator has sent the task away from it, as with a drain or a constraint.
    pub(crate) fn of(store: &'a Store, task: &Task) -> Option<Self> {
        local_data(&task.spec)?;

        let writer = last_writer(store.tasks.at(task.service, task.place()))?;
        Self::after(store, writer, task.into())
    }

    fn after(store: &'a Store, writer: &'a Task, needs: Needs<'_>) -> Option<Self> {
        let node = store.nodes.get(&writer.node?)?;
        if node.spec.availability == Availability::Drain || node.status.has_left() {
            return None;
        }

        // A machine that shuts down announces no runtime, and so meets no task's needs. It stays
        // the home until it is lost, because the other machines may be about to shut down too.
        let is_allowed = if node.description.is_shutting_down() {
            needs.failing_constraints(store, node).next().is_none()
        } else {
            needs.are_met_by(store, node)
        };
        is_allowed.then_some(Self { node, writer })
    }

    /// Until when to wait for a home that has not returned since the cluster restarted.
    pub(super) fn restart_deadline_ms(self, first_quorum_ms: u64, now_ms: u64) -> Option<u64> {
        let ran_before = self.writer.meta.created_ms < first_quorum_ms;
        let silent_since_ms = self.node.status.since_ms?;
        let had_returned = silent_since_ms > first_quorum_ms.saturating_add(RESTART_MARGIN_MS);
        if !ran_before || had_returned {
            return None;
        }

        let deadline_ms = timing::wait_end_ms(first_quorum_ms, RESTART_WAIT_MS, now_ms);
        (now_ms < deadline_ms).then_some(deadline_ms)
    }
}

/// The newest of a slot's tasks whose program has started with local data. `tasks` are sorted
/// oldest first.
pub(super) fn last_writer<'a>(tasks: impl Iterator<Item = &'a Task>) -> Option<&'a Task> {
    tasks.filter(|task| is_writer(task)).last()
}

fn is_writer(task: &Task) -> bool {
    // A task stays in the state `Starting` until it is healthy, while its program already runs.
    let has_started = task.has_run() || task.status.pid.is_some();

    has_started && task.slot.is_some() && local_data(&task.spec).is_some()
}

/// Whether a service has only one slot, so that it has only one copy of its data.
pub(super) fn has_one_slot(service: &Service) -> bool {
    matches!(
        service.spec.mode,
        ServiceMode::Replicated { replicas: 1 } | ServiceMode::ReplicatedJob { completions: 1, .. }
    )
}

/// Whether `old` must stop before its successor starts, even in a start-first update.
///
/// That is so if only the data brings both tasks to one node. If spreading would put them there
/// anyway, as for a service that is constrained to one node, the operator has chosen two writers.
pub(super) fn stops_first(store: &Store, service: &Service, old: &Task) -> bool {
    if !is_writer(old) || local_data(&service.spec.task).is_none() {
        return false;
    }
    let Some(home) = Home::after(store, old, service.into()) else { return false };
    if home.node.status.lost {
        return false;
    }

    let slots = slots_by_node(store, service);
    let slots_on = |node: &Node| slots.get(&node.id).copied().unwrap_or(0);
    let mut candidates = store.nodes.values().filter(|node| accepts(store, node, service.into()));
    candidates.any(|node| slots_on(node) < slots_on(home.node))
}

/// Counts each slot once, also while one of its tasks replaces another.
fn slots_by_node(store: &Store, service: &Service) -> BTreeMap<NodeId, usize> {
    let mut slots = BTreeMap::new();
    for tasks in places(store, service.id).values().filter(|tasks| occupant(tasks).is_some()) {
        if let Some(node) = tasks.iter().rev().find_map(|task| assigned_node(task)) {
            *slots.entry(node).or_default() += 1;
        }
    }
    slots
}

/// The warning for a start-first update or rollback that will stop tasks first.
#[must_use]
pub fn stop_first_warning(store: &Store, service: &Service) -> Option<String> {
    let mount = local_data(&service.spec.task)?;
    let (_, policy) = service.active_rollout()?;
    if policy.order != UpdateOrder::StartFirst {
        return None;
    }

    // The answer is the same for all tasks of a node, so one task stands for each node.
    let running = store.tasks.of(service.id).filter(|task| task.status.state == TaskState::Running);
    let outdated = running.filter(|task| service.outdates(task));
    let by_node: BTreeMap<_, _> = outdated.map(|task| (task.node, task)).collect();
    if !by_node.values().any(|task| stops_first(store, service, task)) {
        return None;
    }

    Some(format!(
        "service {} stops a task before its successor starts, despite start-first: both would \
         write to the files at {}. See /usr/share/doc/mesh/docs/volumes.md#start-first-updates",
        service.spec.name,
        quoted(&mount.target),
    ))
}

#[cfg(test)]
#[path = "homes_tests.rs"]
mod tests;
