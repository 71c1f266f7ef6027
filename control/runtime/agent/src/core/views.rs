//! The rest of the daemon's view of the tasks, and the changes that it is notified of.

use super::*;

impl Core {
    /// Updates a task in `view`. Returns whether watchers must be notified.
    pub(crate) fn show(&self, id: TaskId, view: &mut AgentView) -> bool {
        let task = self.tasks.get(&id);
        let named = task.filter(|task| task.named).and_then(Task::view);
        let left = task.filter(|task| !task.named).and_then(Task::view);
        let leaves = task.is_some_and(Task::leaves);
        let left_before = if leaves { !view.leaving.insert(id) } else { view.leaving.remove(&id) };
        let notify = [replace(&mut view.tasks, id, named), replace(&mut view.left, id, left)];
        notify.contains(&true) || leaves != left_before
    }
}

impl Task {
    /// Whether a task of the cluster is no longer assigned, but not gone yet.
    pub(super) fn leaves(&self) -> bool {
        !self.named && !self.is_standalone() && !self.only_output_remains()
    }

    pub(super) fn view(&self) -> Option<TaskView> {
        Some(TaskView {
            assignment: self.assignment.clone()?,
            status: self.status.clone(),
            netns: self.netns.clone(),
            health: self.health.clone(),
            attached: self.attach_result().cloned(),
        })
    }
}

/// Replaces a task's view, and returns whether watchers must be notified. Successful health checks
/// are frequent, so they update the view without a notification.
fn replace(all: &mut BTreeMap<TaskId, Arc<TaskView>>, id: TaskId, now: Option<TaskView>) -> bool {
    let before = all.get(&id).map(|before| &**before);
    if before == now.as_ref() {
        return false;
    }
    let health = |view: &TaskView| view.health.as_ref().map(Health::kept);
    let notify = before.zip(now.as_ref()).is_none_or(|(before, now)| {
        (&before.assignment, &before.status, &before.netns, &before.attached)
            != (&now.assignment, &now.status, &now.netns, &now.attached)
            || health(before) != health(now)
    });
    match now {
        Some(now) => all.insert(id, Arc::new(now)),
        None => all.remove(&id),
    };
    notify
}
