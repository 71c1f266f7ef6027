//! Orchestrates jobs. In each run of a job, every slot or node runs one task to completion.
//!
//! The completed task is the only evidence that its slot or node is done, so it is not deleted
//! until the next run. Slots count from 0, which the Docker CLI relies on.

use mesh_types::{spec::ServiceMode, task::TaskState};

use super::{
    placement::is_eligible,
    places::{Places, occupant, places},
    restart::{self, Verdict},
    round::{Pause, Round},
    succession,
};
use crate::{
    command::TaskChange,
    model::{Place, Service, Task},
    schedule,
    store::Store,
    timing::is_far_after,
};

/// The state of one slot or node in the job's current run.
#[derive(Debug, Clone, Copy)]
enum Stage<'a> {
    /// The slot or node has no task yet.
    Open,
    /// The task is running or starting.
    Active(&'a Task),
    /// The task failed, and the restart policy allows another attempt.
    Retry(&'a Task, Pause),
    /// The task failed, and the restart policy gives up.
    Failed(&'a Task),
    /// The task succeeded.
    Complete(&'a Task),
}

impl<'a> Stage<'a> {
    fn classify(service: &Service, tasks: &[&'a Task], now_ms: u64) -> Self {
        let current = occupant(tasks).filter(|task| !service.outdates(task));
        let live = current.filter(|task| !task.status.state.is_final());
        // A task may succeed after its replacement was created. The slot or node is then complete,
        // unless the replacement may already have started. In that case, let the replacement finish
        // first.
        let started = live.is_some_and(|task| {
            task.desired == TaskState::Running && task.status.state >= TaskState::Assigned
        });
        match (completed(service, tasks), current) {
            (Some(task), _) if !started => Self::Complete(task),
            (_, None) => Self::Open,
            (_, Some(task)) if live.is_some() => Self::Active(task),
            (_, Some(task)) => match restart::restart_verdict(task, now_ms) {
                Verdict::Restart(pause) => Self::Retry(task, pause),
                Verdict::Done => Self::Failed(task),
            },
        }
    }

    fn task(self) -> Option<&'a Task> {
        match self {
            Self::Open => None,
            Self::Active(task)
            | Self::Retry(task, _)
            | Self::Failed(task)
            | Self::Complete(task) => Some(task),
        }
    }
}

/// Among the tasks of one slot or node, the task that succeeded in the job's current run.
pub(super) fn completed<'a>(service: &Service, tasks: &[&'a Task]) -> Option<&'a Task> {
    tasks.iter().rev().find(|task| service.is_completed_by(task)).copied()
}

/// Whether `place` is one of a replicated job's slots, or an existing node in the case of a global
/// job. Always false if the service is not a job.
pub(super) fn has_place(store: &Store, service: &Service, place: Place) -> bool {
    match (service.spec.mode, place) {
        (ServiceMode::ReplicatedJob { completions, .. }, Place::Slot(slot)) => slot < completions,
        (ServiceMode::GlobalJob, Place::Node(node)) => store.nodes.contains_key(&node),
        _ => false,
    }
}

fn tasks_at<'p, 'a>(places: &'p Places<'a>, place: Place) -> &'p [&'a Task] {
    places.get(&place).map_or(&[], Vec::as_slice)
}

/// Starts the next run of a scheduled job, once it is due and the previous run has finished.
pub(super) fn follow_schedule(round: &mut Round<'_>, service: &Service) {
    let Some(due_ms) = service.due_ms(round.store, round.now_ms) else { return };
    if round.now_ms < due_ms {
        return round.wake(due_ms);
    }
    let run = JobProgress::of(round.store, service).unwrap_or_default();
    // A task for which the scheduler finds no node must not block the job's future runs. So a run
    // also counts as finished when only such tasks are left.
    let live = || round.store.tasks.of(service.id).filter(|task| !task.status.state.is_final());
    let stuck =
        |task: &Task| task.status.state < TaskState::Assigned && !task.status.err.is_empty();
    if run.completed + run.failed == run.total || (live().any(stuck) && live().all(stuck)) {
        let is_late = is_far_after(round.now_ms, due_ms);
        let (version, overdue_since_ms) = (service.meta.version, is_late.then_some(due_ms));
        round.push(TaskChange::RunJob { service: service.id, version, overdue_since_ms });
    }
}

/// Shuts down a job's tasks that are not part of its current run.
pub(super) fn retire(round: &mut Round<'_>, service: &Service, places: &Places<'_>) {
    for (place, tasks) in places {
        let current = Stage::classify(service, tasks, round.now_ms).task().map(|task| task.id);
        let current = current.filter(|_| has_place(round.store, service, *place));
        for task in tasks {
            if task.desired <= TaskState::Running && Some(task.id) != current {
                round.end(task, TaskState::Shutdown);
            }
        }
    }
}

pub(super) fn replicated(
    round: &mut Round<'_>,
    service: &Service,
    places: &Places<'_>,
    max_concurrent: u64,
    completions: u64,
) {
    retire(round, service, places);
    let (mut open, mut busy) = (Vec::new(), 0);
    for place in (0..completions).map(Place::Slot) {
        let tasks = tasks_at(places, place);
        match Stage::classify(service, tasks, round.now_ms) {
            Stage::Open => open.push(place),
            Stage::Active(task) => {
                busy += 1;
                if round.is_stranded(task) || round.leaves(task) {
                    restart::replace(round, service, place, tasks, task, Pause::NONE);
                }
            }
            Stage::Retry(task, pause) => {
                busy += 1;
                restart::replace(round, service, place, tasks, task, pause);
            }
            Stage::Failed(_) | Stage::Complete(_) => {}
        }
    }
    // Wait for the previous run's tasks to end. Two runs at once would exceed `max_concurrent`, and
    // might work on the same data. Wait even for a task on a node whose daemon is unreachable,
    // because tasks keep running without their daemon.
    let may_still_run =
        |task: &Task| succession::blocks(round.store, task, task.node, round.now_ms);
    if places.values().flatten().any(|task| service.outdates(task) && may_still_run(task)) {
        return;
    }
    let limit = if max_concurrent == 0 { completions } else { max_concurrent };
    for (place, _) in open.into_iter().zip(busy..limit) {
        round.create(service, place, tasks_at(places, place), Pause::NONE, None);
    }
}

/// Whether a global job may still start tasks on more nodes in its current run.
///
/// A job without a schedule always may. A scheduled job may only until its run has created tasks.
/// Otherwise a node that joins the cluster at noon would run a job that is scheduled for the night.
fn admits_more_nodes(store: &Store, service: &Service) -> bool {
    !service.spec.labels.contains_key(schedule::LABEL)
        || store.tasks.of(service.id).all(|task| service.outdates(task))
}

/// Runs a global job. All tasks of a run are created at once, because the Docker CLI counts them
/// only once and would miss later ones.
pub(super) fn global(round: &mut Round<'_>, service: &Service, places: &Places<'_>) {
    retire(round, service, places);
    let open = admits_more_nodes(round.store, service);
    for node in round.store.nodes.values() {
        let place = Place::Node(node.id);
        let tasks = tasks_at(places, place);
        match Stage::classify(service, tasks, round.now_ms) {
            Stage::Open if open && is_eligible(round.store, node, service.into()) => {
                round.create(service, place, tasks, Pause::NONE, None);
            }
            Stage::Active(task) | Stage::Retry(task, _) if round.leaves(task) => {
                round.end(task, TaskState::Shutdown);
            }
            Stage::Retry(task, pause) => {
                restart::replace(round, service, place, tasks, task, pause)
            }
            Stage::Open | Stage::Active(_) | Stage::Failed(_) | Stage::Complete(_) => {}
        }
    }
}

/// The progress of a job's current run. A replicated job counts slots, and a global job counts
/// nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct JobProgress {
    /// The number of slots or nodes in the run.
    pub total: u64,
    /// The number of slots or nodes whose task succeeded.
    pub completed: u64,
    /// The number of slots or nodes whose task failed and will not be restarted.
    pub failed: u64,
}

impl JobProgress {
    /// Returns `None` if the service is not a job.
    #[must_use]
    pub fn of(store: &Store, service: &Service) -> Option<Self> {
        let (slots, nodes) = match service.spec.mode {
            _ if service.job?.waits => (0, None),
            ServiceMode::ReplicatedJob { completions, .. } => (completions, None),
            ServiceMode::GlobalJob => (0, Some(store.nodes.values())),
            ServiceMode::Replicated { .. } | ServiceMode::Global => return None,
        };
        let slots = (0..slots).map(|slot| (Place::Slot(slot), true));
        let nodes = nodes.into_iter().flatten();
        let open = admits_more_nodes(store, service);
        let nodes = nodes
            .map(|node| (Place::Node(node.id), open && is_eligible(store, node, service.into())));
        let (places, mut progress) = (places(store, service.id), Self::default());
        for (place, eligible) in slots.chain(nodes) {
            // Pass 0 as the current time. It affects only the delay of a retry, which is not used
            // here.
            match Stage::classify(service, tasks_at(&places, place), 0) {
                Stage::Open if !eligible => continue,
                Stage::Complete(_) => progress.completed += 1,
                Stage::Failed(_) => progress.failed += 1,
                Stage::Open | Stage::Active(_) | Stage::Retry(..) => {}
            }
            progress.total += 1;
        }
        Some(progress)
    }
}

#[cfg(test)]
#[path = "job_tests.rs"]
mod tests;
