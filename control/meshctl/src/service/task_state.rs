//! Helpers for the commands that show a task's progress.

use std::time::Duration;

use mesh_api::{Service, Task};

use crate::{
    client::{Client, filter_query},
    output::warning,
};

/// How often tasks are polled while a command waits for them.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the node's progress message for a task that is being prepared. The message is usually
/// about an image pull, and the image's name is removed from it.
pub(super) fn preparation(task: &Task) -> Option<String> {
    let image = task.spec.container_spec.as_ref().map_or("", |container| &container.image);
    let status = &task.status;
    // A message that only repeats the state adds nothing.
    let has_detail = status.state == "preparing" && status.message != status.state;
    has_detail.then(|| status.message.replace(&format!("pulling {image}"), "pulling"))
}

/// Returns what the node has to say about a task that its stop has killed.
pub(super) fn abrupt_stop(task: &Task) -> Option<String> {
    let status = &task.status;
    let was_killed =
        status.state == "shutdown" && status.container_status.as_ref()?.exit_code > 128;
    (was_killed && status.message != status.state).then(|| status.message.clone())
}

/// Warns if a stop has killed a task with connections open since `service` was read.
pub(super) async fn warn_of_abrupt_stops(client: &Client, service: &Service) {
    let filters = [format!("service={}", service.id), "desired-state=shutdown".to_owned()];
    let Ok(query) = filter_query(&filters) else { return };
    let tasks: Vec<Task> = client.get(&format!("/tasks?{query}")).await.unwrap_or_default();

    let is_recent = |task: &Task| task.version.index > service.version.index;
    if tasks.iter().any(|task| is_recent(task) && abrupt_stop(task).is_some()) {
        let name = service.spec["Name"].as_str().unwrap_or(&service.id);
        warning(format!(
            "connections to service {name} outlasted the drain, and a task was killed without \
             closing them, so requests may be lost: have the server finish them at its \
             --stop-signal, or raise --drain-timeout beyond their lifetime"
        ));
    }
}
