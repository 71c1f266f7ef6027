//! When a new task must wait for an older task of its place.
//!
//! A stop-first successor starts only when the old task has ended or its node is given up. No
//! timer shortens that wait: the old task's node enforces the drain timeout and the grace period,
//! and reports the end.

use std::time::Duration;

use mesh_types::{NodeId, TaskId, spec::UpdateOrder, task::TaskState};

use super::placement::placed;
use crate::{
    model::{Availability, Node, Task},
    store::Store,
    stream,
};

/// The time that a leaving node gets to report a task's end, after the task must have been killed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// The properties of a new task that determine whether it must wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Successor {
    /// The task's node, if that is known already.
    pub(super) node: Option<NodeId>,
    /// The task that it deliberately starts beside (start-first).
    pub(super) replaces: Option<TaskId>,
}

impl Successor {
    /// Whether one of the `earlier` tasks of the place, given oldest first, keeps the successor
    /// from starting.
    pub(super) fn must_wait(self, store: &Store, earlier: &[&Task], now_ms: u64) -> bool {
        self.blocker(store, earlier, now_ms).is_some()
    }

    /// The oldest of the `earlier` tasks that keeps the successor from starting.
    fn blocker<'a>(self, store: &Store, earlier: &[&'a Task], now_ms: u64) -> Option<&'a Task> {
        // Once a newer task has run beside an old task, the old task no longer delays restarts.
        // That matters when it drains for a long time. Tasks that write files are always waited
        // for.
        let last_run = earlier.iter().rposition(|task| task.running.is_some()).unwrap_or(0);
        let found = earlier.iter().enumerate().find(|(index, old)| {
            Some(old.id) != self.replaces
                && (*index >= last_run || is_exclusive(store, old))
                && blocks(store, old, self.node, now_ms)
        });
        found.map(|(_, old)| *old)
    }
}

/// Whether `old` may still run, so that a successor on the node `successor` has to wait.
pub(super) fn blocks(store: &Store, old: &Task, successor: Option<NodeId>, now_ms: u64) -> bool {
    let Some(node) = node_of(store, old) else { return false };
    if node.is_given_up() {
        return leave_deadline_ms(store, old).is_some_and(|deadline_ms| now_ms < deadline_ms);
    }
    let stop_first = order(store, old) == UpdateOrder::StopFirst;
    if !node.is_daemon_silent() {
        // A start-first service scales up again without waiting for the tasks that it scaled down.
        return stop_first || old.desired != TaskState::Remove;
    }
    // The node cannot be told to stop the task. A task that is not known to run may never have
    // reached the node. It is waited for only if it could damage files, or if waiting costs
    // nothing.
    let same_node = successor == Some(node.id) && old.status.state > TaskState::Assigned;
    same_node || is_exclusive(store, old) || (stop_first && old.status.state == TaskState::Running)
}

/// Whether a task writes files that no other task of its place may use at the same time.
pub(super) fn is_exclusive(store: &Store, task: &Task) -> bool {
    task.spec.container.keeps_files() && order(store, task) == UpdateOrder::StopFirst
}

/// Until when an exclusive task on a node that is leaving the cluster may still be stopping. Such a
/// node counts as lost at once, but stops its tasks in the usual way and reports their ends. If its
/// session breaks, it waits that long for the managers and then stops the tasks by itself, so the
/// time counts twice.
pub(super) fn leave_deadline_ms(store: &Store, task: &Task) -> Option<u64> {
    let node = node_of(store, task).filter(|node| node.status.has_left())?;
    let since_ms = node.lost_since_ms.filter(|_| is_exclusive(store, task))?;
    let stop = stream::drain(store, task).saturating_add(task.spec.grace_period());
    let limit_ms = u64::try_from(stop.saturating_add(REPORT_TIMEOUT).saturating_mul(2).as_millis());
    Some(since_ms.saturating_add(limit_ms.unwrap_or(u64::MAX)))
}

/// Whether a replica should be replaced stop-first, but its node cannot be told to stop it. It
/// keeps serving until the node's daemon answers, since its successor could not start anyway.
#[must_use]
pub fn replacement_deferred(store: &Store, task: &Task) -> bool {
    let (Some(service), Some(node)) = (store.services.get(&task.service), node_of(store, task))
    else {
        return false;
    };
    let serves = task.status.state == TaskState::Running && task.desired <= TaskState::Running;
    let is_replica = task.slot.is_some() && service.job.is_none();
    if !(serves && is_replica && node.is_daemon_silent()) || node.is_given_up() {
        return false;
    }
    if node.spec.availability == Availability::Drain || !node.suits(&task.spec) {
        return is_exclusive(store, task);
    }
    service.rolls().is_some_and(|(_, policy)| policy.order == UpdateOrder::StopFirst)
        && service.outdates(task)
}

/// The node whose silent daemon keeps a task from starting: only that daemon can report the end of
/// the task before it. The wait ends when the daemon answers, or the node is given up or removed.
#[must_use]
pub fn awaited_node<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    if task.desired >= TaskState::Running || task.status.state.is_final() {
        return None;
    }
    let place = store.tasks.at(task.service, task.place());
    let earlier: Vec<&Task> = place.take_while(|old| old.id != task.id).collect();
    let successor = Successor { node: task.node, replaces: task.replaces };
    // A leaving node's deadline passes by itself, so it counts as passed.
    let old = successor.blocker(store, &earlier, u64::MAX)?;
    node_of(store, old).filter(|node| node.is_daemon_silent())
}

/// The node whose silent daemon has not reported the end of a scaled-down task that writes files.
/// Scaling up again waits for that report, and creates no task meanwhile.
pub(crate) fn node_of_unstopped_writer<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    let node = node_of(store, task).filter(|node| node.is_daemon_silent() && !node.is_given_up());
    node.filter(|_| task.desired == TaskState::Remove && is_exclusive(store, task))
}

/// The order in which a task's service currently replaces tasks. A rollback has its own policy.
fn order(store: &Store, task: &Task) -> UpdateOrder {
    let Some(service) = store.services.get(&task.service) else { return UpdateOrder::StopFirst };
    service.rolls().map_or(&service.spec.update, |(_, policy)| policy).order
}

fn node_of<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    store.nodes.get(&placed(task)?)
}

#[cfg(test)]
#[path = "succession_tests.rs"]
mod tests;
