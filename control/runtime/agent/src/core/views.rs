//! What the rest of the daemon sees of the tasks, and which changes it is told of.

use super::*;

impl Core {
    /// Shows others how a task is now; whether that is anything new.
    pub(crate) fn show(&self, id: TaskId, view: &mut AgentView) -> bool {
        let task = self.tasks.get(&id);
        let named = task.filter(|task| task.named).and_then(Task::view);
        let left = task.filter(|task| !task.named).and_then(Task::view);
        let leaves = task.is_some_and(Task::leaves);
        let left_before = if leaves { !view.leaving.insert(id) } else { view.leaving.remove(&id) };
        let news = [replace(&mut view.tasks, id, named), replace(&mut view.left, id, left)];
        news.contains(&true) || leaves != left_before
    }
}

impl Task {
    /// It is in no set any more, but not gone yet.
    pub(super) fn leaves(&self) -> bool {
        !self.named && !self.rests()
    }

    pub(super) fn view(&self) -> Option<TaskView> {
        Some(TaskView {
            assignment: self.assignment.clone()?,
            status: self.status.clone(),
            netns: self.netns.clone(),
            health: self.health.clone(),
        })
    }
}

/// Shows a task as it is now; whether those who follow must hear of it. Tests that found it well
/// come all the time, and are there for who looks.
fn replace(all: &mut BTreeMap<TaskId, Arc<TaskView>>, id: TaskId, now: Option<TaskView>) -> bool {
    let before = all.get(&id).map(|before| &**before);
    if before == now.as_ref() {
        return false;
    }
    let health = |view: &TaskView| view.health.as_ref().map(Health::kept);
    let news = before.zip(now.as_ref()).is_none_or(|(before, now)| {
        (&before.assignment, &before.status, &before.netns)
            != (&now.assignment, &now.status, &now.netns)
            || health(before) != health(now)
    });
    match now {
        Some(now) => all.insert(id, Arc::new(now)),
        None => all.remove(&id),
    };
    news
}
