//! Decides when a new task (the successor) must wait for an older task in the same place, that is,
//! in the same slot or on the same node of a global service.
//!
//! A stop-first successor starts only when the old task has ended, or its node is presumed dead.
//! The leader has no timeout for this wait, because the old task's node enforces the drain timeout
//! and the grace period, and then reports that the task has ended.
//!
//! A node that is presumed dead may only be cut off, and still reach a file server.
//! So for [the only writer](is_only_writer) there, a presumption is not enough.

use std::time::Duration;

use mesh_types::{NodeId, TaskId, spec::UpdateOrder, task::TaskState};

use super::{homes, placement::assigned_node};
use crate::{
    access::confinement::excluding,
    command::{Command, Rejection, TaskChange},
    model::{
        Availability, Node, Service, Task,
        local_data::{VolumePolicy, writes_per_slot},
    },
    store::Store,
    stream,
};

/// How long a leaving node has to report a task's end, once the task's grace period has expired.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// The properties of a new task that determine whether it must wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct Successor {
    /// The task's node, if that is known already.
    pub(super) node: Option<NodeId>,
    /// The old task that keeps running while this task starts (start-first).
    pub(super) replaces: Option<TaskId>,
}

impl Successor {
    /// Whether one of the `earlier` tasks of the same slot or node keeps the successor from
    /// starting. `earlier` must be sorted oldest first.
    pub(super) fn must_wait(self, store: &Store, earlier: &[&Task], now_ms: u64) -> bool {
        self.blocker(store, earlier, now_ms).is_some()
    }

    /// The oldest of the `earlier` tasks that keeps the successor from starting.
    fn blocker<'a>(self, store: &Store, earlier: &[&'a Task], now_ms: u64) -> Option<&'a Task> {
        // Tasks that are older than the most recent task that ran do not block the successor.
        // Otherwise one task that drains for a long time would delay every later restart. The
        // exception is a task that needs exclusive access to its files.
        let last_run = earlier.iter().rposition(|task| task.running.is_some()).unwrap_or(0);
        let found = earlier.iter().enumerate().find(|(index, old)| {
            Some(old.id) != self.replaces
                && (*index >= last_run || is_exclusive(store, old))
                && blocks(store, old, self.node, now_ms)
        });
        found.map(|(_, old)| *old)
    }
}

/// Whether `old` may still be running, so that its successor has to wait. `successor_node` is the
/// successor's node, if known.
pub(super) fn blocks(
    store: &Store,
    old: &Task,
    successor_node: Option<NodeId>,
    now_ms: u64,
) -> bool {
    let Some(node) = node_of(store, old) else { return false };
    if node.is_presumed_dead() {
        return may_still_write(store, old)
            || leave_deadline_ms(store, old).is_some_and(|deadline_ms| now_ms < deadline_ms);
    }
    let stop_first = update_order(store, old) == UpdateOrder::StopFirst;
    if !node.is_unresponsive() {
        // Wait for the old task, with one exception: a start-first service that scales up does not
        // wait for tasks that are still stopping after a scale-down.
        return stop_first || old.desired != TaskState::Remove;
    }
    // The old task's node is unreachable or stalled, so the old task cannot be stopped. The
    // successor waits in three cases:
    // - It is on that same node, where it could not start anyway.
    // - Both tasks would write the same files.
    // - The service is stop-first, and the old task was reported as running. Without that report,
    //   the old task may never have reached the node.
    let same_node = successor_node == Some(node.id) && old.status.state > TaskState::Assigned;
    same_node || is_exclusive(store, old) || (stop_first && old.status.state == TaskState::Running)
}

/// Whether a task needs exclusive access to its files: it has a persistent mount, and its service
/// updates stop-first. Its successor must then not start while it may still be running.
pub(super) fn is_exclusive(store: &Store, task: &Task) -> bool {
    (task.spec.container.has_persistent_mount() || is_only_writer(store, task))
        && update_order(store, task) == UpdateOrder::StopFirst
}

/// Whether a task writes to files on a file server that no other task of its service is meant to
/// write. Several replicas with one source share it on purpose.
fn is_only_writer(store: &Store, task: &Task) -> bool {
    if task.slot.is_none() || task.spec.container.writable_mount().is_none() {
        return false;
    }
    let Some(service) = store.services.get(&task.service) else {
        // The number of its replicas is no longer known.
        let Some(removed) = store.removed_services.get(&task.service) else { return false };
        return store.is_current()
            && task.status.writes_file_server
            && VolumePolicy::of_labels(&removed.labels) != Some(VolumePolicy::Any);
    };

    // A task may have started without its report having arrived.
    let is_on_server = |other: &Task| {
        other.status.writes_file_server && other.spec.container.mounts == task.spec.container.mounts
    };
    store.keeps_with_data(&service.spec)
        && (service.has_one_slot() || writes_per_slot(&task.spec))
        && store.tasks.at(task.service, task.place()).any(is_on_server)
}

/// The task of a removed service of the same name that may still write to a file server, if the
/// task in `slot` of `service` is meant to be the only writer.
pub(super) fn removed_writer<'a>(
    store: &'a Store,
    service: &Service,
    slot: Option<u64>,
    now_ms: u64,
) -> Option<&'a Task> {
    let spec = &service.spec;
    let writes_alone = spec.task.container.writable_mount().is_some()
        && (service.has_one_slot() || writes_per_slot(&spec.task))
        && spec.update.order == UpdateOrder::StopFirst;
    if slot.is_none() || !writes_alone || !store.keeps_with_data(spec) {
        return None;
    }

    let namesakes = store.removed_services.values().filter(|removed| removed.name == spec.name);
    namesakes.flat_map(|removed| store.tasks.of(removed.id)).find(|old| {
        (service.has_one_slot() || old.slot == slot)
            && is_only_writer(store, old)
            && blocks(store, old, None, now_ms)
    })
}

/// Whether a task on a node that is presumed dead must be known to have ended, because it is the
/// only writer on a file server. Its node can report that, or an operator can
/// [say that the node is off](confirm_off). A node that leaves stops its tasks by itself.
pub(super) fn may_still_write(store: &Store, task: &Task) -> bool {
    node_of(store, task).is_some_and(|node| node.is_presumed_dead() && !node.status.has_left())
        && is_only_writer(store, task)
        && is_exclusive(store, task)
}

/// Ends the tasks that may still write to a file server on a node, which the operator knows to be
/// off. That holds only for this outage, so nothing else is stored.
///
/// # Errors
/// The managers still receive heartbeats of the node.
pub fn confirm_off(store: &Store, node: &Node) -> Result<Command, Rejection> {
    store.check_current("`node confirm-off`")?;

    let name = node.name();
    if !node.is_presumed_dead() {
        return Err(Rejection::Precondition(format!(
            "node {name} is {}, and does not count as lost: switch it off, and try again once \
             `meshctl node ls` shows it as Down and its daemon is silent",
            node.status.state.name()
        )));
    }

    let tasks = store.tasks.values().filter(|task| task.node == Some(node.id));
    let ends = tasks.filter(|task| may_still_write(store, task)).map(|task| TaskChange::Conclude {
        id: task.id,
        state: TaskState::Orphaned,
        err: format!("an operator has confirmed that node {name} is off"),
    });
    Ok(Command::ChangeTasks(ends.collect()))
}

/// The time by which a task must have stopped if its node is leaving the cluster. Returns `None`
/// unless the task needs exclusive access to its persistent mounts.
///
/// A leaving node counts as lost at once, but still stops its tasks gracefully and reports when
/// they end. The managers normally order that stop. A node that cannot reach them waits for the
/// time of one graceful stop, and then stops its tasks by itself. So the deadline allows twice that
/// time.
pub(super) fn leave_deadline_ms(store: &Store, task: &Task) -> Option<u64> {
    let node = node_of(store, task).filter(|node| node.status.has_left())?;
    let since_ms = node.lost_since_ms.filter(|_| is_exclusive(store, task))?;
    let stop_time = stream::drain(store, task).saturating_add(task.spec.grace_period());
    let limit_ms =
        u64::try_from(stop_time.saturating_add(REPORT_TIMEOUT).saturating_mul(2).as_millis());
    Some(since_ms.saturating_add(limit_ms.unwrap_or(u64::MAX)))
}

/// Whether the leader postpones replacing a task of a stop-first or global service, because its
/// node is stalled or its daemon is unreachable. The successor could not start, so the task keeps
/// serving until the node responds.
#[must_use]
pub fn replacement_deferred(store: &Store, task: &Task) -> bool {
    let (Some(service), Some(node)) = (store.services.get(&task.service), node_of(store, task))
    else {
        return false;
    };
    let serves = task.status.state == TaskState::Running && task.desired <= TaskState::Running;
    if !serves || service.job.is_some() || !node.is_unresponsive() || node.is_presumed_dead() {
        return false;
    }
    if task.slot.is_none() {
        return service.active_rollout().is_some() && service.outdates(task);
    }
    if (node.spec.availability == Availability::Drain && !store.is_with_its_data(task))
        || !node.suits(&task.spec)
        || excluding(store, task.service, node).next().is_some()
    {
        return is_exclusive(store, task);
    }

    let Some((_, policy)) = service.active_rollout() else { return false };
    if !service.outdates(task) || (service.canary.is_some() && !service.is_canary(task)) {
        return false;
    }

    policy.order == UpdateOrder::StopFirst
        || (homes::stays_home(store, service, task)
            && homes::spreading_separates_writers(store, service))
}

/// The unreachable node that keeps a task from starting. The task's predecessor runs there, and
/// cannot be stopped without the node's daemon. The wait ends when the daemon answers, or when the
/// node is presumed dead or removed. The only writer on a file server needs [`confirm_off`].
#[must_use]
pub fn awaited_node<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    if task.desired >= TaskState::Running || task.status.state.is_final() {
        return None;
    }
    let place = store.tasks.at(task.service, task.place());
    let earlier: Vec<&Task> = place.take_while(|old| old.id != task.id).collect();
    let successor = Successor { node: task.node, replaces: task.replaces };
    // Ignore an old task on a node that is leaving the cluster, because `task` waits for it only
    // until a deadline. Passing `u64::MAX` as the current time makes that deadline count as
    // expired.
    let old = successor.blocker(store, &earlier, u64::MAX).or_else(|| {
        let service = store.services.get(&task.service)?;
        removed_writer(store, service, task.slot, u64::MAX)
    })?;
    node_of(store, old).filter(|node| node.is_unresponsive())
}

/// Returns the node of a task that a scale-down removed, if the task may still be writing to its
/// persistent mounts. That is the case while the node's daemon is unreachable, because nothing can
/// stop the task.
///
/// If the service scales up again, the task gets no replacement until the node reports that the
/// task has ended.
pub(crate) fn node_of_unstopped_writer<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    let may_run = |node: &&Node| !node.is_presumed_dead() || may_still_write(store, task);
    let node = node_of(store, task).filter(|node| node.is_unresponsive()).filter(may_run);
    node.filter(|_| task.desired == TaskState::Remove && is_exclusive(store, task))
}

/// The order in which a task's service currently replaces tasks. A rollback has its own policy.
fn update_order(store: &Store, task: &Task) -> UpdateOrder {
    let Some(service) = store.services.get(&task.service) else { return UpdateOrder::StopFirst };
    service.active_rollout().map_or(&service.spec.update, |(_, policy)| policy).order
}

fn node_of<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    store.nodes.get(&assigned_node(task)?)
}

#[cfg(test)]
#[path = "succession_tests.rs"]
mod tests;
