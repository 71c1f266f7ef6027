//! Deletes ended tasks: those marked for removal, those of services and slots that no longer exist,
//! and the oldest ones when a slot or node exceeds the task history limit.

use std::collections::BTreeMap;

use mesh_types::{ServiceId, task::TaskState};

use super::{
    homes, job,
    places::{Places, occupant},
    restart,
    round::Round,
};
use crate::{
    command::TaskChange,
    model::{Place, Service, Task, local_data::local_data},
};

pub(super) fn plan(round: &mut Round<'_>, all: &BTreeMap<ServiceId, Places<'_>>) {
    let history = round.store.cluster.as_ref().map_or(0, |cluster| cluster.spec.task_history);
    let history = usize::try_from(history).unwrap_or(usize::MAX);
    for (service, places) in all {
        round.select_service(*service);
        let service = round.store.services.get(service);
        let service_exists = service.is_some();
        for (place, tasks) in places {
            let job = service.filter(|service| job::has_place(round.store, service, *place));
            // The slots of a failed canary are vacant, but their logs show why it failed.
            let is_kept =
                |it: &Service| it.failed_canary.is_some() || !is_vacant(round, *place, tasks);
            let limit = if job.is_some() || service.is_some_and(is_kept) { history } else { 0 };
            let current = occupant(tasks).filter(|_| service_exists);
            // An attempt to replace the current task may have failed. Keep the task of the last
            // such attempt, because the backoff before the next attempt is computed from it.
            let attempt = current.and_then(|task| restart::last_attempt(tasks, task));
            // Keep a job's completed task. Without it, the job would run again in this slot or on
            // this node.
            let result = job.and_then(|job| job::completed(job, tasks));
            // Keep the task that shows where the slot's data is, however many later tasks have
            // failed to start.
            let has_data = service.is_some_and(|service| local_data(&service.spec.task).is_some());
            let needs_home = has_data && (current.is_some() || job.is_some());
            let writer = if needs_home { homes::last_writer(tasks) } else { None };
            // The same for a reader, whose volume may have copies on several nodes.
            let last_started = tasks.iter().copied().rfind(|task| task.has_started());
            let reader = last_started.filter(|task| {
                !has_data
                    && (current.is_some() || job.is_some())
                    && round.store.is_with_its_data(task)
            });
            let needed =
                [current, attempt, result, writer, reader].map(|task| task.map(|task| task.id));
            let ended: Vec<&Task> = tasks
                .iter()
                .filter(|task| task.status.state.is_final() && !needed.contains(&Some(task.id)))
                // Keep a task whose failure paused the update, so that `service ps` can show the
                // reason.
                .filter(|task| limit == 0 || service.is_none_or(|it| it.paused_by(task).is_none()))
                .filter(|task| !service.is_some_and(|service| service.paced_by(task)))
                .copied()
                .collect();
            let excess = ended.len().saturating_sub(limit);
            for (index, task) in ended.iter().enumerate() {
                if index < excess || task.desired == TaskState::Remove {
                    round.push(TaskChange::Delete { id: task.id });
                }
            }
        }
    }
}

/// Whether `place` is a slot that scaling down has removed, or a node that has left the cluster. No
/// history of ended tasks is kept for such a slot or node.
fn is_vacant(round: &Round<'_>, place: Place, tasks: &[&Task]) -> bool {
    match place {
        Place::Slot(_) => occupant(tasks).is_none(),
        Place::Node(node) => !round.store.nodes.contains_key(&node),
    }
}
