//! Names the running tasks and containers whose bandwidth limit is not in force.

use mesh_control::warnings::Kind;
use mesh_types::{bandwidth::BANDWIDTH_LABEL, task::TaskState};

use super::{finding::Finding, sources::Sources};

const POLLS: u64 = 2;
/// A missing module affects every limited task, and the node's other warnings need room too.
const WARNINGS_MAX: usize = 8;
const IGNORED: &str = "its label mesh.bandwidth comes from its image or from an earlier release, \
    and is ignored; create the container again with --label";

pub(super) fn poll(sources: &Sources<'_>) -> Vec<Finding> {
    let view = sources.agent.snapshot();
    let mut failures = sources.dataplane.activity.borrow().bandwidth_failures.clone();

    for (id, task) in &view.tasks {
        let assignment = &task.assignment;
        if assignment.standalone.is_some()
            && task.status.state == TaskState::Running
            && assignment.bandwidth.is_unlimited()
            && assignment.spec.labels.contains_key(BANDWIDTH_LABEL)
        {
            failures.push((*id, IGNORED.to_owned()));
        }
    }

    let mut found = Vec::new();
    for (id, why) in failures.into_iter().take(WARNINGS_MAX) {
        let finding = match view.tasks.get(&id).map(|task| &task.assignment) {
            Some(task) if task.standalone.is_none() => {
                let service = (task.service, task.service_name.clone());
                let text = format!("{why}; a new task is rejected if the same happens to it");
                Finding::new(Kind::Bandwidth, POLLS, "", &text).with_service(Some(service))
            }
            container => {
                let records = sources.records.borrow();
                let attached = records.endpoints.values().find(|endpoint| endpoint.task == id);
                let name = match (container, attached) {
                    (Some(container), _) => container.name.clone(),
                    (None, Some(endpoint)) => endpoint.task_name.clone(),
                    (None, None) => id.to_string(),
                };
                Finding::new(Kind::Bandwidth, POLLS, id, &format!("container {name}: {why}"))
            }
        };
        found.push(finding);
    }
    found
}
