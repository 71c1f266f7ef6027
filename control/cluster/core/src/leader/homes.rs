//! Keeps a slot on its *home*: the node on which it last ran with local data. On any other node,
//! the same mounts would be empty or out of date.
//!
//! The store [records](crate::model::Homes) the homes, and says which of them [hold](Hold) a task.
//! Where it has no record, the slot's earlier tasks show the home. Global services need none,
//! because their tasks never change nodes.

use std::collections::BTreeSet;

use mesh_types::{
    Cause, Failure, NodeId,
    spec::{ServiceMode, UpdateOrder},
    task::TaskState,
    template::quoted,
};

use super::placement::{Needs, assigned_node, is_eligible};
use crate::{
    model::{
        Availability, Node, NodeState, Service, Task,
        local_data::{self, VolumePolicy, is_per_slot, local_data},
    },
    store::{Hold, Store},
    timing,
};

/// How long the only task of a service waits for a home that is restarting.
const RESTART_WAIT_MS: u64 = 5 * 60 * 1000;

/// A node has not returned from the cluster's restart if it fell silent no later than this after
/// the first quorum. The margin covers further elections, each of which restarts the timeouts.
const RESTART_MARGIN_MS: u64 = 15_000;

/// A start-first successor has taken over once it has run for this long.
const HANDOVER_MS: u64 = 10_000;

/// What a task does while its home cannot run it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fallback {
    /// It waits, whatever has happened to the node.
    Waits,
    /// It waits for a short absence, and starts without its data after a long one.
    FailsOver,
    /// It starts elsewhere at once, because no data is known to be there.
    Leaves,
}

impl Fallback {
    /// That of a service's tasks which have no [`Hold`].
    fn without_hold(store: &Store, service: &Service) -> Self {
        if store.keeps_with_data(&service.spec) {
            return Self::Leaves;
        }

        match VolumePolicy::of(&service.spec) {
            Some(VolumePolicy::Stay) => Self::Waits,
            Some(VolumePolicy::Any) | None => Self::FailsOver,
        }
    }
}

/// The node that has a slot's data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HomeNode<'a> {
    pub(crate) node: &'a Node,
    pub(crate) fallback: Fallback,
    /// A time at which the data was there already, in ms since the epoch.
    since_ms: u64,
}

impl<'a> HomeNode<'a> {
    /// The home of a task that has no node yet. The home may be down or full. A task that does not
    /// wait has none if the operator has sent it away, as with a drain or a constraint.
    pub(crate) fn of(store: &'a Store, task: &Task) -> Option<Self> {
        if let Some(hold) = store.hold_of(task) {
            let node = store.nodes.get(&hold.node)?;
            return Some(Self { node, fallback: Fallback::Waits, since_ms: 0 });
        }

        local_data(&task.spec)?;
        let service = store.services.get(&task.service)?;
        let at = |node, since_ms| Self::at(store, service, task.into(), (node, since_ms));

        // Once the slot has been sent away, even a short run on the new node has the newest data.
        if let Some(home) = store.home_of(task) {
            let newer = home.others.iter().filter(|(_, used_ms)| **used_ms >= home.used_ms);
            return at(home.node, home.since_ms).or_else(|| {
                let (node, used_ms) = newer.max_by_key(|(_, used_ms)| **used_ms)?;
                at(*node, *used_ms)
            });
        }

        let slot: Vec<_> = store.tasks.at(task.service, task.place()).collect();
        let newest = slot.iter().rfind(|task| is_writer(task))?;
        if !has_local_data(store, newest) {
            return None;
        }
        let after = |writer: &Task| at(writer.node?, writer.meta.created_ms);
        last_writer(&slot).and_then(after).or_else(|| after(newest))
    }

    fn at(
        store: &'a Store,
        service: &Service,
        needs: Needs<'_>,
        (node, since_ms): (NodeId, u64),
    ) -> Option<Self> {
        let node = store.nodes.get(&node)?;
        let fallback = Fallback::without_hold(store, service);

        let is_sent_away = node.spec.availability == Availability::Drain
            || node.status.has_left()
            || needs.failing_constraints(store, node).next().is_some();
        (fallback == Fallback::Waits || !is_sent_away).then_some(Self { node, fallback, since_ms })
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
            let ran_before =
                self.since_ms < *quorum_ms || timing::is_far_after(self.since_ms, now_ms);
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
    task.has_started() && task.slot.is_some() && local_data(&task.spec).is_some()
}

/// Whether some of a task's mounts are still local data after what its node has reported.
fn has_local_data(store: &Store, task: &Task) -> bool {
    task.status.portable_sources.is_empty()
        || store.home_keys(task).iter().any(|key| !store.is_portable(task, &key.source))
}

/// Whether the successor of `old` will start on the same node, because of their data.
pub(super) fn stays_home(store: &Store, service: &Service, old: &Task) -> bool {
    let Some(node) = old.node else { return false };
    let returns = || {
        store.is_with_its_data(old)
            || HomeNode::at(store, service, service.into(), (node, old.meta.created_ms)).is_some()
    };

    is_writer(old)
        && has_local_data(store, old)
        && local_data(&service.spec.task).is_some()
        && store.nodes.get(&node).is_some_and(|node| !node.status.lost)
        && returns()
}

/// Whether a node takes a task although it is drained, because the task's data is there.
pub(super) fn is_exempt_from_drain(store: &Store, task: &Task, node: &Node) -> bool {
    node.spec.availability == Availability::Drain
        && node.status.state == NodeState::Ready
        && !node.is_stalled()
        && store.hold_of(task).is_some_and(|hold| hold.node == node.id)
}

/// Says for what a held task waits. `misfit` explains why an available node does not take it.
pub(super) fn wait_reason(store: &Store, hold: &Hold, misfit: impl FnOnce() -> String) -> Failure {
    let obstacle = match store.nodes.get(&hold.node) {
        None => ", which was removed".to_owned(),
        Some(node) if node.status.has_left() => ", which has left the cluster".to_owned(),
        Some(node) if node.status.state != NodeState::Ready => {
            format!(", which is {}", node.status.state.name())
        }
        Some(node) if node.description.is_shutting_down() => ", which shuts down".to_owned(),
        Some(node) if node.is_stalled() => ", which is stalled".to_owned(),
        Some(node) if node.spec.availability == Availability::Pause => {
            ", which is paused".to_owned()
        }
        Some(_) => format!(": {}", misfit()),
    };

    let text = format!("waits for its data on node {}{obstacle}", hold.node_name(store));
    Failure::new(Cause::AwaitsData, text)
}

/// The nodes that a task prefers, but does not wait for: those with the volumes that it only reads,
/// and those on which a removed service wrote to its host paths.
pub(super) fn preferred_nodes(store: &Store, task: &Task) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for volume in local_data::read_volumes(&task.spec, store.slot_facts(task)) {
        nodes.extend(store.homes.of_source(&volume).map(|(_, home)| home.node));
    }
    for key in store.home_keys(task).iter().filter(|key| !key.source.is_volume()) {
        nodes.extend(store.home_to_adopt(key).map(|(_, home)| home.node));
    }
    nodes
}

/// Why a task without a node waits for a lock. It must not evade the lock on another node, where
/// the volume would be empty.
pub(super) fn awaited_lock(store: &Store, task: &Task) -> Option<String> {
    if store.volume_locks.is_empty() {
        return None;
    }

    match task.node.or_else(|| Some(store.home_of(task)?.node)) {
        Some(node) => store.lock_against(task, node),
        None => {
            let locked = store.volume_locks.values().map(|lock| lock.node);
            locked
                .chain(preferred_nodes(store, task))
                .find_map(|node| store.lock_against(task, node))
        }
    }
}

/// The warning for a service whose next tasks will start without their data.
#[must_use]
pub fn departure_warning(store: &Store, service: &Service) -> Option<String> {
    let ServiceMode::Replicated { replicas } = service.spec.mode else { return None };
    if store.keeps_with_data(&service.spec) {
        return None;
    }

    let mut slots = BTreeSet::new();
    for slot in store.slots_with_data(service) {
        if (slots.len() as u64) < replicas {
            slots.insert(slot);
        }
    }

    let rows = store.homes.of_service(&service.spec.name);
    let mut rows = rows.filter(|(key, _)| slots.contains(&key.slot) && service.writes(key));
    let (key, home) = rows.find(|(_, home)| {
        let home = HomeNode::at(store, service, service.into(), (home.node, home.since_ms));
        home.is_none_or(|home| home.node.status.lost && home.fallback != Fallback::Waits)
    })?;

    Some(format!(
        "service {} cannot run on node {}, which has its {}: on another node it starts without \
         that data. See /usr/share/doc/mesh/docs/volumes.md#two-copies",
        service.spec.name,
        home.removed_nodes.get(&home.node).cloned().unwrap_or_else(|| store.node_name(home.node)),
        key.source,
    ))
}

/// Whether spreading alone could give a successor files that no running task writes.
///
/// If so, a task that [`stays_home`] stops first even in a start-first update. If not, as for a
/// service that is constrained to one node, the operator has chosen two writers.
pub(super) fn spreading_separates_writers(store: &Store, service: &Service) -> bool {
    let candidates = store.nodes.values().filter(|node| is_eligible(store, node, service.into()));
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
