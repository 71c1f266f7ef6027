//! Replaces tasks that have ended, must leave their node, or are out of date.

use mesh_types::task::TaskState;

use super::{
    placement::assigned_node,
    round::{Pause, Round},
    succession::{Successor, removed_writer},
};
use crate::{
    command::TaskChange,
    model::{Place, Service, Task},
    timing::is_far_after,
};

/// The maximum delay of the exponential restart backoff. A longer delay in the restart policy still
/// applies.
const PAUSE_MAX_MS: u64 = 5 * 60_000;

/// The minimum interval between new tasks of one slot or node, even if the restart policy has no
/// delay.
const MIN_INTERVAL_MS: u64 = 1_000;

/// The restart policy's decision about a task that ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The task is not restarted.
    Done,
    /// The task is replaced after this delay.
    Restart(Pause),
}

/// Applies the restart policy to a task that ended while it should have been running.
pub(super) fn restart_verdict(task: &Task, now_ms: u64) -> Verdict {
    let policy = &task.spec.restart;
    if task.status.state == TaskState::Orphaned {
        // The task did not fail: it was lost with its node. So replace it at once, whatever the
        // restart policy says.
        return Verdict::Restart(Pause::NONE);
    }
    // The count of restart attempts resets when the restart policy's window expires. Check for that
    // at the time when the task ended, not at `now_ms`, so that the verdict cannot change as time
    // passes.
    let attempts = if task.window_over(task.status.since_ms) { 0 } else { task.attempts };
    let should_restart = policy.should_restart(task.status.state) && !policy.is_spent(attempts);
    if should_restart { Verdict::Restart(pause_after(task, now_ms)) } else { Verdict::Done }
}

/// Whether an ended task would be restarted, but has used up its restart policy's attempts.
#[must_use]
pub fn attempts_spent(task: &Task) -> bool {
    let state = task.status.state;
    let holds_its_place = state.is_final() && task.desired <= TaskState::Running;
    holds_its_place
        && task.spec.restart.should_restart(state)
        && restart_verdict(task, 0) == Verdict::Done
}

/// How long the successor of an ended task waits before it starts.
///
/// If the ended task ran, the successor waits for the restart policy's delay, and its node prepares
/// it in the meantime. If the task never ran, the preparation itself may have failed. The successor
/// then waits before it is even scheduled, for twice as long as the failed task waited.
///
/// The result depends only on the ended task, so a new leader computes the same delay even if older
/// tasks have been deleted.
fn pause_after(task: &Task, now_ms: u64) -> Pause {
    let created_ms = task.meta.created_ms;
    let delay_ms = u64::try_from(task.spec.restart.delay.as_millis()).unwrap_or(u64::MAX);
    if task.has_run() {
        let start_ms = created_ms.max(task.start_at_ms.unwrap_or(0));
        let pace_ms = MIN_INTERVAL_MS.saturating_sub(now_ms.saturating_sub(start_ms));
        return Pause { ms: delay_ms.max(pace_ms), until: TaskState::Ready };
    }
    let last_ms = task.start_at_ms.map_or(0, |start_ms| start_ms.saturating_sub(created_ms));
    // Cap the backoff so that all allowed attempts fit into the restart policy's window. Otherwise
    // the attempt count would keep resetting and never reach its limit.
    let policy = &task.spec.restart;
    let max_ms =
        policy.limit().zip(policy.window_ms()).map_or(PAUSE_MAX_MS, |(max_attempts, window_ms)| {
            (window_ms / max_attempts.saturating_add(1)).clamp(MIN_INTERVAL_MS, PAUSE_MAX_MS)
        });
    let backoff_ms = last_ms.saturating_mul(2).clamp(MIN_INTERVAL_MS, max_ms);
    Pause { ms: delay_ms.max(backoff_ms), until: TaskState::Pending }
}

/// The state of one replica slot (or one node, for a global service) in a rolling update. It tells
/// the update whether to replace the task there, wait for it, or move on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlaceState {
    /// The update need not wait for this slot or node.
    Settled,
    /// The task is starting or being replaced.
    Moving,
    /// The task is running, but with an old spec.
    Outdated,
}

/// Reconciles the current task of a slot or node that the service still uses. Replaces the task if
/// it has ended, or if it is out of date and not running. A running out-of-date task is replaced by
/// [`super::update`], at the update policy's pace.
pub(super) fn reconcile(
    round: &mut Round<'_>,
    service: &Service,
    place: Place,
    tasks: &[&Task],
    task: &Task,
) -> PlaceState {
    let outdated = service.outdates(task);
    let state = task.status.state;
    if state.is_final() {
        let verdict = if outdated {
            Verdict::Restart(Pause::NONE)
        } else {
            restart_verdict(task, round.now_ms)
        };
        return match verdict {
            Verdict::Done => PlaceState::Settled,
            Verdict::Restart(pause) => {
                replace(round, service, place, tasks, task, pause);
                PlaceState::Moving
            }
        };
    }
    match (outdated, state) {
        (true, TaskState::Running) => PlaceState::Outdated,
        (true, _) => {
            replace(round, service, place, tasks, task, Pause::NONE);
            PlaceState::Moving
        }
        (false, TaskState::Running) if round.serves(task) => PlaceState::Settled,
        // The new task is waiting for an IP address. The update may free one by stopping more old
        // tasks, so this task must not hold up the update. That does not stop all old tasks at
        // once, because each stopping task still counts against the update's parallelism (see
        // `stopping`).
        (false, TaskState::New) if !task.status.err.is_empty() => PlaceState::Settled,
        (false, _) => PlaceState::Moving,
    }
}

/// Ends a task and creates its successor.
pub(super) fn replace(
    round: &mut Round<'_>,
    service: &Service,
    place: Place,
    tasks: &[&Task],
    task: &Task,
    pause: Pause,
) {
    round.end(task, TaskState::Shutdown);
    round.create(service, place, tasks, pause, None);
}

/// Creates a successor for `task`. The old task keeps running until the successor serves traffic.
pub(super) fn replace_start_first(
    round: &mut Round<'_>,
    service: &Service,
    place: Place,
    tasks: &[&Task],
    task: &Task,
) {
    // If an earlier replacement for this task failed, apply the restart backoff to the new one.
    let failed = last_attempt(tasks, task).filter(|failed| !service.outdates(failed));

    // One that was given up before it had a node has not failed, so it only limits the pace.
    let failed = failed.filter(|attempt| {
        let was_given_up = attempt.node.is_none() && attempt.status.state == TaskState::Shutdown;
        !was_given_up || round.now_ms.saturating_sub(attempt.status.since_ms) < MIN_INTERVAL_MS
    });
    let pause = failed.map_or(Pause::NONE, |failed| pause_after(failed, round.now_ms));
    round.create(service, place, tasks, pause, Some(task.id));
}

/// The newest task that was created to take over from `task`.
pub(super) fn last_attempt<'a>(tasks: &[&'a Task], task: &Task) -> Option<&'a Task> {
    tasks.iter().rev().find(|other| other.replaces == Some(task.id)).copied()
}

/// The old task that `occupant` replaces in a start-first update. Returns `None` if the old task
/// has ended or has been told to stop.
pub(super) fn predecessor<'a>(tasks: &[&'a Task], occupant: &Task) -> Option<&'a Task> {
    let id = occupant.replaces?;
    let live = |task: &&&Task| {
        task.id == id && task.desired <= TaskState::Running && !task.status.state.is_final()
    };
    tasks.iter().find(live).copied()
}

/// Sets the desired state `Shutdown` on tasks that ended before their successor took over, so that
/// they are not restarted.
pub(super) fn retire_ended(round: &mut Round<'_>, tasks: &[&Task], current: &Task) {
    for task in tasks.iter().filter(|task| task.id != current.id) {
        if task.desired <= TaskState::Running && task.status.state.is_final() {
            round.end(task, TaskState::Shutdown);
        }
    }
}

/// Advances a start-first replacement. The old task is stopped once the new task serves traffic. If
/// the new task fails, the old task stays.
pub(super) fn hand_over(round: &mut Round<'_>, service: &Service, old: &Task, new: &Task) {
    let state = new.status.state;
    // The old task's node can become its home again, as when a drain is taken back.
    let would_share_data = new.node.is_none() && round.stops_first(service, old);
    let is_abandoned = state.is_final()
        || would_share_data
        || (new.node.is_none() && can_stay(round, service, old))
        || round.is_locked_out(new)
        || round.is_locked_out(old)
        || round.is_stranded(new)
        || (state < TaskState::Running && service.outdates(new));
    if is_abandoned {
        round.end(new, TaskState::Shutdown);
    } else if round.is_stranded(old) || round.serves(new) || is_stuck(round, old, new) {
        round.end(old, TaskState::Shutdown);
    }
}

/// Whether no reason is left to replace a task, as when its node is reachable again.
fn can_stay(round: &Round<'_>, service: &Service, task: &Task) -> bool {
    !(round.leaves(task)
        || round.is_unreachable(task)
        || round.store.destination(task.service, task.id).is_some()
        || service.outdates(task))
}

/// Whether a start-first replacement is blocked, so that the old task must stop first after all.
///
/// If the new task is waiting for a node, the old task stops in two cases:
/// - It has to leave its node anyway.
/// - Stopping it makes room for the new task. This function then reserves that capacity.
fn is_stuck(round: &mut Round<'_>, old: &Task, new: &Task) -> bool {
    // A rebalancing move is optional: if its new task cannot start, the move is cancelled and the
    // old task keeps running.
    let is_optional = round.store.destination(old.service, old.id).is_some();
    let waits = !new.status.err.is_empty() && !is_held(new) && !is_optional;
    match new.status.state {
        TaskState::New => waits,
        TaskState::Pending => {
            waits && (round.leaves(old) || round.capacity.reserve_for(round.store, old, new))
        }
        _ => false,
    }
}

/// Whether any of these tasks is still stopping. Tasks on lost or disconnected nodes are ignored,
/// because those nodes cannot report when they have stopped.
pub(super) fn stopping(round: &Round<'_>, tasks: &[&Task]) -> bool {
    let ending = tasks.iter().filter(|task| task.desired > TaskState::Running);
    ending
        .filter_map(|task| assigned_node(task))
        .any(|node| !round.lost(node) && !round.is_unresponsive(node))
}

/// Lets waiting tasks run once their delay has passed and their predecessors have ended.
pub(super) fn release(round: &mut Round<'_>, tasks: &[&Task]) {
    for (index, task) in tasks.iter().enumerate() {
        if task.desired >= TaskState::Running || task.status.state.is_final() || round.ends(task.id)
        {
            continue;
        }
        if let Some(service) = round.store.services.get(&task.service)
            && removed_writer(round.store, service, task.slot, round.now_ms).is_some()
        {
            // The end of that task is no change of this service.
            round.requeue();
            continue;
        }

        let is_timed = !is_far_after(task.meta.created_ms, round.now_ms);
        let start_ms = task.start_at_ms.filter(|_| is_timed).unwrap_or(0);
        let earlier = &tasks[..index];
        let successor = Successor { node: task.node, replaces: task.replaces };
        let due =
            round.now_ms >= start_ms && !successor.must_wait(round.store, earlier, round.now_ms);
        explain(round, task, earlier.last().copied(), due);
        if due {
            round.push(TaskChange::Desire { id: task.id, state: TaskState::Running });
        } else if round.now_ms < start_ms {
            round.wake(start_ms);
        }
    }
}

/// Whether a task must not be scheduled yet, because it is waiting out a restart backoff.
pub(super) fn is_held(task: &Task) -> bool {
    task.desired < TaskState::Ready
}

/// Writes into a task's status that it is waiting out a restart backoff, and clears that message
/// when the task is `due` to start.
fn explain(round: &mut Round<'_>, task: &Task, before: Option<&Task>, due: bool) {
    let explained = !task.status.err.is_empty();
    if !is_held(task) || task.status.state != TaskState::Pending || explained != due {
        return;
    }
    let start_ms = task.start_at_ms.unwrap_or(0);
    let seconds = start_ms.saturating_sub(task.meta.created_ms).div_ceil(1000);
    // Put the previous task's error first, because `docker service ps` cuts off the end of a long
    // message.
    let reason = before.map_or("", |before| &before.status.err);
    let colon = if reason.is_empty() { "" } else { ": " };
    let err = match due {
        true => String::new(),
        false => format!(
            "{reason}{colon}waits for {seconds} s before retrying, because the previous task \
             failed to start"
        ),
    };
    let cause = before.and_then(|before| before.status.cause).unwrap_or(mesh_types::Cause::Other);
    round.push(TaskChange::Explain { id: task.id, err, cause: (!due).then_some(cause) });
}

#[cfg(test)]
#[path = "restart_tests.rs"]
mod tests;
