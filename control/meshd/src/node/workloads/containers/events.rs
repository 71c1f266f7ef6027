//! Derives Docker's container events by comparing successive snapshots of the agent's tasks.
//! Standalone containers are skipped, because the local store records their events.

use std::sync::Arc;

use mesh_agent::{AgentView, HealthStatus, TaskView};
use mesh_server::{containers::attributes, node_api::events::LocalEvents};
use mesh_types::TaskId;
use tokio::sync::watch;

/// How far a container has got in its lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Created,
    Running,
    Ended,
}

fn phase(task: &TaskView) -> Option<Phase> {
    let status = &task.status;
    if task.assignment.standalone.is_some() {
        None
    } else if status.exit_code.is_some() {
        Some(Phase::Ended)
    } else if status.pid.is_some() {
        Some(Phase::Running)
    } else {
        task.netns.as_ref().map(|_| Phase::Created)
    }
}

/// Lists the tasks that have a container, each with its phase.
fn containers(view: &AgentView) -> impl Iterator<Item = (Phase, &TaskView)> {
    let tasks = view.tasks.values().chain(view.left.values());
    tasks.filter_map(|task| Some((phase(task)?, &**task)))
}

fn container(view: &AgentView, id: TaskId) -> Option<(Phase, &TaskView)> {
    let task = view.get(id)?;
    Some((phase(task)?, task))
}

/// Publishes the events of this node's containers from now on.
pub(in crate::node) async fn watch(
    mut view: watch::Receiver<Arc<AgentView>>,
    events: Arc<LocalEvents>,
) {
    // The initial state produces no events.
    let mut before = Arc::clone(&view.borrow_and_update());
    while view.changed().await.is_ok() {
        let now = Arc::clone(&view.borrow_and_update());
        publish_changes(&before, &now, &events);
        before = now;
    }
}

fn publish_changes(before: &AgentView, now: &AgentView, events: &LocalEvents) {
    let status = |task: &TaskView| task.health.as_ref().map(|health| health.status);
    for (phase, task) in containers(now) {
        let id = task.assignment.id;
        let earlier = container(before, id);
        // Skip unchanged tasks. Both snapshots share the same `Arc` for those, so comparing
        // pointers is enough.
        if earlier.is_some_and(|(_, earlier)| std::ptr::eq(earlier, task)) {
            continue;
        }
        // A container's phase goes backwards (say, from `Ended` to `Running`) only if it was
        // started again. Forget the old phase then, so that the new run's events begin with
        // `create`.
        let old = earlier.map(|(old, _)| old).filter(|old| *old <= phase);
        let steps = [(Phase::Created, "create"), (Phase::Running, "start"), (Phase::Ended, "die")];
        // Emit an event for every phase passed since the last snapshot. A short-lived container can
        // go through several in between.
        for (_, action) in steps.iter().filter(|(step, _)| Some(*step) > old && *step <= phase) {
            let mut attributes = attributes(&task.assignment);
            if let Some(code) = task.status.exit_code.filter(|_| *action == "die") {
                attributes.insert("exitCode".to_owned(), code.to_string());
            }
            events.record("container", *action, id.container_id(), attributes);
        }
        let known = earlier.and_then(|(_, task)| status(task));
        let new =
            |health: &HealthStatus| *health != HealthStatus::Starting && known != Some(*health);
        if let Some(health) = status(task).filter(new) {
            let action = format!("health_status: {}", health.name());
            events.record("container", action, id.container_id(), attributes(&task.assignment));
        }
    }
    let previous = containers(before).map(|(_, task)| &task.assignment);
    for task in previous.filter(|task| container(now, task.id).is_none()) {
        events.record("container", "destroy", task.id.container_id(), attributes(task));
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::task::TaskStatus;

    use super::*;

    fn view(pid: Option<u32>, exit_code: Option<i32>) -> TaskView {
        let assignment = mesh_types::fixtures::assignment(7, Default::default());
        let status = TaskStatus { pid, exit_code, ..TaskStatus::default() };
        TaskView {
            assignment,
            status,
            netns: Some("/proc/1/ns/net".into()),
            health: None,
            attached: None,
            is_exiting: false,
        }
    }

    #[test]
    fn no_lifecycle_event_is_skipped() {
        let (running, ended) = (view(Some(9), None), view(None, Some(3)));
        let actions = |before: Option<&TaskView>, now: Option<&TaskView>| {
            let events = LocalEvents::default();
            let view = |task: Option<&TaskView>| AgentView {
                tasks: task
                    .into_iter()
                    .map(|task| (task.assignment.id, Arc::new(task.clone())))
                    .collect(),
                ..AgentView::default()
            };
            publish_changes(&view(before), &view(now), &events);
            events.all().iter().map(|event| event.action.clone()).collect::<Vec<_>>()
        };
        assert_eq!(phase(&ended), Some(Phase::Ended));
        assert_eq!(actions(None, Some(&running)), ["create", "start"]);
        assert_eq!(actions(None, Some(&ended)), ["create", "start", "die"]);
        assert_eq!(actions(Some(&running), Some(&running)), Vec::<String>::new());
        assert_eq!(actions(Some(&running), Some(&ended)), ["die"]);
        assert_eq!(actions(Some(&running), None), ["destroy"]);
    }
}
