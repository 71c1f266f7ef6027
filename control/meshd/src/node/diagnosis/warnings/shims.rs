//! Warns of shims that do not answer. A shim is never killed for that, because its task would end
//! with it.

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use mesh_agent::TaskView;
use mesh_control::warnings::Kind;
use mesh_types::{TaskId, task::TaskState};
use tokio::task::JoinSet;

use super::{finding::Finding, sources::Sources};

/// How many shims one poll asks, so that its cost does not grow with the number of tasks.
const ASKED_MAX: usize = 4;

/// Asks the running tasks' shims in turn.
#[derive(Debug, Default)]
pub(super) struct Shims {
    calls: JoinSet<(TaskId, bool)>,
    /// The tasks whose shims are being asked.
    asked: BTreeSet<TaskId>,
    /// The last task that had its turn. `None` begins the next round.
    turn: Option<TaskId>,
    hung: BTreeSet<TaskId>,
}

/// Whether a task's shim sleeps in poll(2). It would answer then, and need not be woken. If the
/// kernel does not tell, the shim counts as busy.
fn is_idle(task: &TaskView) -> bool {
    // The namespace's path is the shim's `/proc/PID/ns/net`.
    let process = task.netns.as_ref().and_then(|netns| netns.ancestors().nth(2));
    let Some(process) = process else { return false };
    std::fs::read_to_string(process.join("wchan")).is_ok_and(|function| {
        ["do_poll", "do_sys_poll", "poll_schedule_timeout"]
            .iter()
            .any(|name| function.starts_with(name))
    })
}

impl Shims {
    pub(super) fn poll(&mut self, sources: &Sources<'_>) -> Vec<Finding> {
        while let Some(Ok((task, answers))) = self.calls.try_join_next() {
            self.asked.remove(&task);
            if answers {
                self.hung.remove(&task)
            } else {
                self.hung.insert(task)
            };
        }
        let view = sources.agent.snapshot();
        let runs =
            |id: &TaskId| view.get(*id).is_some_and(|it| it.status.state == TaskState::Running);
        self.hung.retain(runs);
        let after = self.turn.map_or(Bound::Unbounded, Bound::Excluded);
        let next = view.tasks.range((after, Bound::Unbounded)).map(|(id, _)| *id);
        let next: Vec<_> = next.filter(runs).take(ASKED_MAX).collect();
        self.turn = next.last().copied();

        let busy = next.into_iter().filter(|id| !view.get(*id).is_some_and(|task| is_idle(task)));
        for task in busy.chain(self.hung.iter().copied()) {
            if self.asked.insert(task) {
                let executor = Arc::clone(sources.agent.executor());
                self.calls.spawn(async move { (task, executor.answers(task).await) });
            }
        }
        let finding = |id: &TaskId| {
            let task = &view.get(*id)?.assignment;
            let pid = std::fs::read_to_string(sources.agent.executor().files(*id)?.shim_pid());
            let text = format!(
                "the shim of {} (process {}) does not answer, so the task cannot be stopped, and \
                 may block on its output; continue that process if it is stopped, or check for a \
                 hung disk. Killing it ends the task",
                task.name,
                pid.ok()?.trim()
            );
            let service =
                task.standalone.is_none().then(|| (task.service, task.service_name.clone()));
            Some(Finding::new(Kind::Shim, 1, id, &text).with_service(service))
        };
        self.hung.iter().filter_map(finding).collect()
    }
}
