//! Moves running tasks to the nodes that a [`plan`] has chosen, at the pace of the service's update
//! settings. A move always starts the new task first, and a move that fails leaves the old task
//! running.

mod plan;

use std::time::Duration;

use mesh_types::{TaskId, spec::FailureAction, task::TaskState};

pub use self::plan::{Immovable, plan_moves};
use super::{
    placement::accepts,
    places::{Places, occupant},
    restart,
    round::{Pause, Round},
};
use crate::{
    command::{Command, TaskChange},
    model::{Move, Place, Rebalance, Service, Task, UpdateState},
    store::{Store, auto_rebalances},
    timing::is_far_after,
};

/// The state of one move.
enum Progress<'a> {
    /// The move of this task has not begun.
    Waiting(&'a Task),
    /// The move is in progress, and counts against the update policy's parallelism.
    Busy,
    /// The new task serves traffic, but is still being watched for failure during the update
    /// policy's monitoring period.
    Monitored,
    /// The task has moved, or no longer needs to.
    Finished,
    Failed(String),
}

/// Plans the moves for each service whose automatic rebalancing is due. Returns the commands, and
/// the time at which the next service is due.
pub(super) fn start_due(store: &Store, now_ms: u64) -> (Vec<Command>, Option<u64>) {
    let idle = store.rebalances.iter().filter(|(_, it)| it.moves.is_empty());
    let times = idle.filter_map(|(id, it)| Some((store.services.get(id)?, it.due_ms?)));
    let (due, later): (Vec<_>, Vec<_>) = times
        .filter(|(service, _)| !has_unfinished_update(service))
        .partition(|(_, due_ms)| *due_ms <= now_ms || is_far_after(*due_ms, now_ms));
    // The rebalancing was scheduled earlier, when a node became available. The label
    // `mesh.rebalance` may have been removed since then, so check it again.
    let labelled = due.iter().map(|(service, _)| *service).filter(|it| auto_rebalances(&it.spec));
    let mut plans = plan_moves(store, labelled);
    let commands = due.iter().map(|(service, _)| Command::Rebalance {
        service: service.id,
        moves: plans.remove(&service.id).and_then(Result::ok).unwrap_or_default(),
    });
    (commands.collect(), later.iter().map(|(_, due_ms)| *due_ms).min())
}

/// Whether an update or rollback of the service is running or paused.
///
/// Automatic rebalancing must wait until it ends. No task may move during an update, so a plan made
/// now would be empty, and the node whose arrival triggered the rebalancing would get no tasks.
fn has_unfinished_update(service: &Service) -> bool {
    let finished = [UpdateState::Completed, UpdateState::RollbackCompleted];
    service.update.as_ref().is_some_and(|update| !finished.contains(&update.state))
}

/// Advances a service's rebalancing: starts the next task moves, and removes finished or failed
/// moves from the plan.
pub(super) fn advance(round: &mut Round<'_>, service: &Service, places: &Places<'_>) {
    let Some(rebalance) = round.store.rebalances.get(&service.id) else { return };
    let end = |task, error| TaskChange::EndMove { service: service.id, task, error };
    let (mut busy, mut failures, mut waiting) = (0, rebalance.failures, Vec::new());
    for (id, planned) in &rebalance.moves {
        let tasks = places.get(&Place::Slot(planned.slot)).map_or(&[][..], Vec::as_slice);
        match progress(round, service, rebalance, (*id, planned), tasks) {
            Progress::Waiting(task) => waiting.push((planned, task, tasks)),
            Progress::Busy => busy += 1,
            Progress::Monitored => {}
            Progress::Finished => round.push(end(*id, None)),
            Progress::Failed(reason) => {
                failures += 1;
                let (name, node) = (&service.spec.name, round.store.node_name(planned.to));
                let error = format!("cannot move {name}.{} to node {node}: {reason}", planned.slot);
                round.push(end(*id, Some(error)));
            }
        }
    }
    let policy = &service.spec.update;
    let tolerated = (places.len() as u64).saturating_mul(policy.max_failure_ppm.into());
    let gives_up = policy.on_failure != FailureAction::Continue
        && failures.saturating_mul(1_000_000) > tolerated;
    let can_start = |busy| policy.parallelism == 0 || busy < policy.parallelism;
    if waiting.is_empty() || !(gives_up || can_start(busy)) {
        return;
    }
    waiting.sort_by_key(|(planned, ..)| planned.slot);
    let moves = waiting.iter().map(|(planned, task, _)| (task.id, *planned));
    let outdated = plan::outdated_moves(round.store, service, moves);
    for (planned, task, tasks) in waiting {
        if gives_up || outdated.contains(&task.id) {
            round.push(end(task.id, None));
        } else if can_start(busy) {
            busy += 1;
            round.create(service, Place::Slot(planned.slot), tasks, Pause::NONE, Some(task.id));
        }
    }
}

fn progress<'a>(
    round: &mut Round<'_>,
    service: &Service,
    rebalance: &Rebalance,
    (id, planned): (TaskId, &Move),
    tasks: &[&'a Task],
) -> Progress<'a> {
    let is_successor = |task: &&&Task| task.replaces == Some(id) && task.made > rebalance.planned;
    if let Some(new) = tasks.iter().find(is_successor) {
        return started_progress(round, service, new, tasks);
    }
    // Drop the move if an update, a restart or a node drain replaces the task anyway.
    let stays = |task: &&Task| {
        (task.id, task.status.state) == (id, TaskState::Running)
            && plan::leaves_no_volume(task)
            && !(round.ends(id) || round.leaves(task) || service.outdates(task))
    };
    let Some(task) = occupant(tasks).filter(stays) else { return Progress::Finished };
    match round.store.nodes.get(&planned.to) {
        Some(node) if accepts(round.store, node, task.into()) => Progress::Waiting(task),
        _ => Progress::Failed("the node no longer accepts the task".to_owned()),
    }
}

/// The progress of a task move whose replacement task has already been created.
fn started_progress<'a>(
    round: &mut Round<'_>,
    service: &Service,
    new: &Task,
    tasks: &[&Task],
) -> Progress<'a> {
    let (policy, status) = (&service.spec.update, &new.status);
    if new.desired > TaskState::Running {
        return Progress::Finished;
    }
    if status.state.is_final() {
        let reason = if status.err.is_empty() { "the new task has ended" } else { &status.err };
        return Progress::Failed(reason.to_owned());
    }
    let Some((_, since_ms)) = new.running else {
        let reason = if status.state <= TaskState::Pending && !status.err.is_empty() {
            &status.err
        } else if round.is_stranded(new) {
            "the node has become unreachable"
        } else if policy.deadline.is_some_and(|it| has_passed(round, new.meta.created_ms, it)) {
            "the new task has missed the progress deadline"
        } else {
            return Progress::Busy;
        };
        round.end(new, TaskState::Shutdown);
        return Progress::Failed(reason.to_owned());
    };
    let hands_over = restart::predecessor(tasks, new).is_some() || restart::stopping(round, tasks);
    if hands_over || !has_passed(round, since_ms, policy.delay) {
        Progress::Busy
    } else if has_passed(round, since_ms, policy.monitor) {
        Progress::Finished
    } else {
        Progress::Monitored
    }
}

/// Whether `period` has elapsed since `since_ms`. If not, schedules a call of `decide` for the end
/// of the period.
fn has_passed(round: &mut Round<'_>, since_ms: u64, period: Duration) -> bool {
    let end_ms = round.wait_end_ms(since_ms, u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
    if round.now_ms < end_ms {
        round.wake(end_ms);
    }
    round.now_ms >= end_ms
}

#[cfg(test)]
mod tests;
