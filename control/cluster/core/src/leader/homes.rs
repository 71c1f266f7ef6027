//! Keeps a slot on its *home*: the node on which it last ran with [local data](super::local_data).
//! On any other node, the same mounts would be empty or out of date.
//!
//! The home is read from the slot's earlier tasks, so it ends with the slot. Global services need
//! none, because their tasks never change nodes.

use std::collections::BTreeSet;

use mesh_types::{
    spec::{ServiceMode, UpdateOrder},
    task::TaskState,
    template::quoted,
};

use super::{
    local_data::{is_per_slot, local_data},
    placement::{Needs, accepts, assigned_node},
};
use crate::{
    model::{Availability, Node, Service, Task},
    store::Store,
    timing,
};

/// How long the only task of a service waits for a home that is restarting.
const RESTART_WAIT_MS: u64 = 5 * 60 * 1000;

/// A node has not returned from the cluster's restart if it fell silent no later than this after
/// the first quorum. The margin covers further elections, each of which restarts the timeouts.
const RESTART_MARGIN_MS: u64 = 15_000;

/// A start-first successor has taken over once it has run for this long.
const HANDOVER_MS: u64 = 10_000;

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

        let slot: Vec<_> = store.tasks.at(task.service, task.place()).collect();
        let after = |writer| Self::after(store, writer, task.into());

        // Once the slot has been sent away, even a short run on the new node has the newest data.
        let newest = slot.iter().rfind(|task| is_writer(task))?;
        last_writer(&slot).and_then(after).or_else(|| after(newest))
    }

    fn after(store: &'a Store, writer: &'a Task, needs: Needs<'_>) -> Option<Self> {
        let node = store.nodes.get(&writer.node?)?;
        if node.spec.availability == Availability::Drain || node.status.has_left() {
            return None;
        }

        let is_allowed = needs.failing_constraints(store, node).next().is_none();
        is_allowed.then_some(Self { node, writer })
    }

    /// Until when to wait for a lost home that is probably booting: it has announced its shutdown,
    /// or has not returned since the cluster restarted.
    pub(super) fn restart_deadline_ms(
        self,
        first_quorum_ms: Option<u64>,
        now_ms: u64,
    ) -> Option<u64> {
        let silent_since_ms = self.node.status.since_ms?;
        let shutdown_ms = self.node.description.is_shutting_down().then_some(silent_since_ms);

        let cluster_restart_ms = first_quorum_ms.filter(|quorum_ms| {
            let ran_before = self.writer.meta.created_ms < *quorum_ms
                || timing::is_far_after(self.writer.meta.created_ms, now_ms);
            ran_before && silent_since_ms <= quorum_ms.saturating_add(RESTART_MARGIN_MS)
        });

        let since_ms = shutdown_ms.max(cluster_restart_ms)?;
        let deadline_ms = timing::wait_end_ms(since_ms, RESTART_WAIT_MS, now_ms);
        (now_ms < deadline_ms).then_some(deadline_ms)
    }
}

/// The newest of a slot's tasks that has served with local data. `tasks` are sorted oldest first.
pub(super) fn last_writer<'a>(tasks: &[&'a Task]) -> Option<&'a Task> {
    let writers = tasks.iter().copied().filter(|task| is_writer(task) && !is_attempt(task, tasks));

    // A task that never became healthy counts last, so that a rollback returns to the data.
    writers.max_by_key(|task| task.running.is_some() || task.status.state == TaskState::Complete)
}

/// Whether a task was started beside another of `tasks`, and has not taken over from it.
fn is_attempt(task: &Task, tasks: &[&Task]) -> bool {
    let Some(old) = tasks.iter().find(|old| task.replaces == Some(old.id)) else { return false };
    let Some((_, running_ms)) = task.running else { return true };

    let has_ended_early = task.status.state.is_final()
        && task.status.since_ms < running_ms.saturating_add(HANDOVER_MS);
    old.desired <= TaskState::Running || has_ended_early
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

/// Whether the successor of `old` will start on the same node, because of their data.
pub(super) fn stays_home(store: &Store, service: &Service, old: &Task) -> bool {
    is_writer(old)
        && local_data(&service.spec.task).is_some()
        && Home::after(store, old, service.into()).is_some_and(|home| !home.node.status.lost)
}

/// Whether spreading alone could give a successor files that no running task writes.
///
/// If so, a task that [`stays_home`] stops first even in a start-first update. If not, as for a
/// service that is constrained to one node, the operator has chosen two writers.
pub(super) fn spreading_separates_writers(store: &Store, service: &Service) -> bool {
    let candidates = store.nodes.values().filter(|node| accepts(store, node, service.into()));
    let mut unused: BTreeSet<_> = candidates.map(|node| node.id).collect();

    // An update may also scale the service down, while its surplus tasks still run.
    if let ServiceMode::Replicated { replicas } = service.spec.mode
        && replicas < unused.len() as u64
    {
        return true;
    }

    let wanted = store.tasks.of(service.id).filter(|task| task.desired <= TaskState::Running);
    let used: BTreeSet<_> = wanted.filter_map(assigned_node).collect();

    if is_per_slot(&service.spec.task) && used.len() > 1 {
        return true;
    }
    unused.retain(|node| !used.contains(node));
    !unused.is_empty()
}

/// The warning for a start-first update or rollback that will stop tasks first.
#[must_use]
pub fn stop_first_warning(store: &Store, service: &Service) -> Option<String> {
    let mount = local_data(&service.spec.task)?;
    let (_, policy) = service.active_rollout()?;
    if policy.order != UpdateOrder::StartFirst {
        return None;
    }

    let running = store.tasks.of(service.id).filter(|task| task.status.state == TaskState::Running);
    let mut outdated = running.filter(|task| service.outdates(task));
    let some_stay = outdated.any(|task| stays_home(store, service, task));
    if !some_stay || !spreading_separates_writers(store, service) {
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
