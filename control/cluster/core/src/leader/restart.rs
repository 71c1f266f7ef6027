//! What follows when a task ended, must leave its node, or is out of date.

use mesh_types::task::TaskState;

use super::{
    placement::placed,
    succession::Successor,
    view::{Pause, Round},
};
use crate::{
    command::TaskChange,
    level::Level,
    model::{Place, Service, Task},
};

/// No pause that grows becomes longer, unless the policy's own delay is.
const PAUSE_MAX_MS: u64 = 5 * 60_000;

/// No place gets new tasks faster than one in this time, even if its policy knows no delay.
const PACE_MS: u64 = 1_000;

/// What the restart policy says of a task that ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It is over.
    Done,
    /// Replace it after this pause.
    Restart(Pause),
}

/// Judges a task that ended while it should have run.
pub(super) fn judge(task: &Task, now_ms: u64) -> Verdict {
    let policy = &task.spec.restart;
    if task.status.state == TaskState::Orphaned {
        // Lost with its node, through no fault of its own.
        return Verdict::Restart(Pause::NONE);
    }
    // The window is judged at the task's end, so that the verdict never changes later.
    let attempts = if task.window_over(task.status.since_ms) { 0 } else { task.attempts };
    let again = policy.wants_again(task.status.state) && !policy.is_spent(attempts);
    if again { Verdict::Restart(pause_after(task, now_ms)) } else { Verdict::Done }
}

/// Whether a task gets no successor only because its restart policy's attempts are used up.
#[must_use]
pub fn attempts_spent(task: &Task) -> bool {
    let state = task.status.state;
    let holds_its_place = state.is_final() && task.desired <= TaskState::Running;
    holds_its_place && task.spec.restart.wants_again(state) && judge(task, 0) == Verdict::Done
}

/// How long the successor of a task that ended waits. After one that ran it is the policy's delay,
/// and the successor is prepared meanwhile. What failed before it ran may have failed in that very
/// preparation: its successor waits for that too, twice as long as the failed one did.
///
/// The task itself tells all of this, so a new leader comes to the same, whatever is left of the
/// history.
fn pause_after(task: &Task, now_ms: u64) -> Pause {
    let made_ms = task.meta.created_ms;
    let delay_ms = u64::try_from(task.spec.restart.delay.as_millis()).unwrap_or(u64::MAX);
    if ran(task) {
        let start_ms = made_ms.max(task.start_at_ms.unwrap_or(0));
        let pace_ms = PACE_MS.saturating_sub(now_ms.saturating_sub(start_ms));
        return Pause { ms: delay_ms.max(pace_ms), until: TaskState::Ready };
    }
    let last_ms = task.start_at_ms.map_or(0, |start_ms| start_ms.saturating_sub(made_ms));
    // All attempts must fit into their window, or they would be counted anew for ever.
    let policy = &task.spec.restart;
    let most_ms =
        policy.limit().zip(policy.window_ms()).map_or(PAUSE_MAX_MS, |(most, window_ms)| {
            (window_ms / most.saturating_add(1)).clamp(PACE_MS, PAUSE_MAX_MS)
        });
    let longer_ms = last_ms.saturating_mul(2).clamp(PACE_MS, most_ms);
    Pause { ms: delay_ms.max(longer_ms), until: TaskState::Pending }
}

/// Whether its program was started. A short life may be over before anybody heard of it.
pub(super) fn ran(task: &Task) -> bool {
    let status = &task.status;
    task.running.is_some() || status.exit_code.is_some() || status.state == TaskState::Complete
}

/// How a place stands, for the pace of updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Nothing to wait for.
    Settled,
    /// On its way to run.
    Moving,
    /// Runs, but from an old spec.
    Outdated,
}

/// Looks after one occupant that its place keeps: replaces it if it ended or, being out of date, is
/// not even running. (A running one is replaced by [`super::update`], at the policy's pace.)
pub(super) fn tend(
    round: &mut Round<'_>,
    service: &Service,
    place: Place,
    tasks: &[&Task],
    task: &Task,
) -> Standing {
    let outdated = service.outdates(task);
    let state = task.status.state;
    if state.is_final() {
        let verdict =
            if outdated { Verdict::Restart(Pause::NONE) } else { judge(task, round.now_ms) };
        return match verdict {
            Verdict::Done => Standing::Settled,
            Verdict::Restart(pause) => {
                replace(round, service, place, tasks, task, pause);
                Standing::Moving
            }
        };
    }
    match (outdated, state) {
        (true, TaskState::Running) => Standing::Outdated,
        (true, _) => {
            replace(round, service, place, tasks, task, Pause::NONE);
            Standing::Moving
        }
        (false, TaskState::Running) if round.serves(task) => Standing::Settled,
        // It waits for leases that the update itself may free: that is watched by `stopping`.
        (false, TaskState::New) if !task.status.err.is_empty() => Standing::Settled,
        (false, _) => Standing::Moving,
    }
}

/// Ends a task and makes its successor.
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

/// Makes a successor beside a running task, which goes on until the successor serves.
pub(super) fn succeed(
    round: &mut Round<'_>,
    service: &Service,
    place: Place,
    tasks: &[&Task],
    task: &Task,
) {
    // One that failed before sets the pace of the next.
    let failed = last_attempt(tasks, task).filter(|failed| !service.outdates(failed));
    let pause = failed.map_or(Pause::NONE, |failed| pause_after(failed, round.now_ms));
    round.create(service, place, tasks, pause, Some(task.id));
}

/// The newest task that was to take over from this one.
pub(super) fn last_attempt<'a>(tasks: &[&'a Task], task: &Task) -> Option<&'a Task> {
    tasks.iter().rev().find(|other| other.replaces == Some(task.id)).copied()
}

/// The task that an occupant is to take over from, if that still runs.
pub(super) fn predecessor<'a>(tasks: &[&'a Task], occupant: &Task) -> Option<&'a Task> {
    let id = occupant.replaces?;
    let live = |task: &&&Task| {
        task.id == id && task.desired <= TaskState::Running && !task.status.state.is_final()
    };
    tasks.iter().find(live).copied()
}

/// What ended before its successor took over has nothing to come back for.
pub(super) fn tidy(round: &mut Round<'_>, tasks: &[&Task], current: &Task) {
    for task in tasks.iter().filter(|task| task.id != current.id) {
        if task.desired <= TaskState::Running && task.status.state.is_final() {
            round.end(task, TaskState::Shutdown);
        }
    }
}

/// Two live tasks of one place: the new one takes over once it serves; if it cannot, the old one
/// stays.
pub(super) fn hand_over(round: &mut Round<'_>, service: &Service, old: &Task, new: &Task) {
    let state = new.status.state;
    let given_up = state.is_final()
        || round.stranded(new)
        || (state < TaskState::Running && service.outdates(new));
    if given_up {
        round.end(new, TaskState::Shutdown);
    } else if round.stranded(old) || round.serves(new) || is_stuck(round, old, new) {
        round.end(old, TaskState::Shutdown);
    }
}

/// Whether there is no room beside the old one: in its place, then, which is kept for it from now
/// on. An old one that has to leave its node does so even if nobody can take over.
fn is_stuck(round: &mut Round<'_>, old: &Task, new: &Task) -> bool {
    let waits = !new.status.err.is_empty() && !is_held(new);
    match new.status.state {
        TaskState::New => waits,
        TaskState::Pending => {
            waits && (round.leaves(old) || round.room.keep(round.store, old, new))
        }
        _ => false,
    }
}

/// Whether a task of the place is on its way down, on a node that can tell.
pub(super) fn stopping(round: &Round<'_>, tasks: &[&Task]) -> bool {
    let ending = tasks.iter().filter(|task| task.desired > TaskState::Running);
    ending.filter_map(|task| placed(task)).any(|node| !round.lost(node) && !round.is_deaf(node))
}

/// Lets a task that waits go on to run: its delay is over, and what was there before it has ended.
pub(super) fn release(round: &mut Round<'_>, tasks: &[&Task]) {
    for (index, task) in tasks.iter().enumerate() {
        if task.desired >= TaskState::Running || task.status.state.is_final() || round.ends(task.id)
        {
            continue;
        }
        let (start_ms, earlier) = (task.start_at_ms.unwrap_or(0), &tasks[..index]);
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

/// Whether no node is to hear of a task yet.
pub(super) fn is_held(task: &Task) -> bool {
    task.desired < TaskState::Ready
}

/// Says why a task is held, once, and takes that back when it is `due`.
fn explain(round: &mut Round<'_>, task: &Task, before: Option<&Task>, due: bool) {
    // A leader of the first release takes any reason for a lack of room, and ends the task that
    // serves to make some.
    if task.replaces.is_some() && round.store.level == Level::FIRST {
        return;
    }
    let explained = !task.status.err.is_empty();
    if !is_held(task) || task.status.state != TaskState::Pending || explained != due {
        return;
    }
    let start_ms = task.start_at_ms.unwrap_or(0);
    let seconds = start_ms.saturating_sub(task.meta.created_ms).div_ceil(1000);
    // The reason comes first: `docker service ps` cuts what is long.
    let why = before.map_or("", |before| &before.status.err);
    let colon = if why.is_empty() { "" } else { ": " };
    let err = match due {
        true => String::new(),
        false => format!("{why}{colon}waits for {seconds} s, as the last task never ran"),
    };
    let cause = before.and_then(|before| before.status.cause).unwrap_or(mesh_types::Cause::Other);
    round.push(TaskChange::Explain { id: task.id, err, cause: (!due).then_some(cause) });
}

#[cfg(test)]
#[path = "restart_tests.rs"]
mod tests;
