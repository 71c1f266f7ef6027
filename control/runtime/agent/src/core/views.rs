//! Builds `AgentView`, the snapshot of the node's tasks that the rest of the daemon watches. Also
//! decides which changes wake the watchers.

use super::*;

impl Core {
    /// Updates a task in `view`. Returns whether watchers must be notified.
    pub(crate) fn update_view(&self, id: TaskId, view: &mut AgentView) -> bool {
        let task = self.tasks.get(&id);
        let assigned = task.filter(|task| task.is_assigned).and_then(Task::view);
        let unassigned = task.filter(|task| !task.is_assigned).and_then(Task::view);
        let is_leaving = task.is_some_and(Task::is_leaving);
        let was_leaving =
            if is_leaving { !view.leaving.insert(id) } else { view.leaving.remove(&id) };
        let notify =
            [replace(&mut view.tasks, id, assigned), replace(&mut view.left, id, unassigned)];
        notify.contains(&true) || is_leaving != was_leaving
    }
}

impl Task {
    /// Whether the managers no longer assign this task to this node, but it is not fully cleaned up
    /// yet. A task of which only the output remains counts as cleaned up. Always false for a
    /// standalone container.
    pub(super) fn is_leaving(&self) -> bool {
        !self.is_assigned && !self.is_standalone() && !self.only_output_remains()
    }

    pub(super) fn view(&self) -> Option<TaskView> {
        Some(TaskView {
            assignment: self.assignment.clone()?,
            status: self.status.clone(),
            netns: self.netns.clone(),
            health: self.health.clone(),
            attached: self.attach_result().cloned(),
            is_exiting: self.stop_sent && self.process == Process::Running,
        })
    }
}

/// Replaces a task's entry in the state that the agent publishes, and returns whether watchers must
/// be notified. Successful health checks are frequent, so they update the entry without a
/// notification.
fn replace(
    views: &mut BTreeMap<TaskId, Arc<TaskView>>,
    id: TaskId,
    after: Option<TaskView>,
) -> bool {
    let before = views.get(&id).map(|before| &**before);
    if before == after.as_ref() {
        return false;
    }
    let health = |view: &TaskView| view.health.as_ref().map(Health::persisted);
    let notify = before.zip(after.as_ref()).is_none_or(|(before, after)| {
        (&before.assignment, &before.status, &before.netns, &before.attached)
            != (&after.assignment, &after.status, &after.netns, &after.attached)
            || health(before) != health(after)
    });
    match after {
        Some(after) => views.insert(id, Arc::new(after)),
        None => views.remove(&id),
    };
    notify
}
