//! Helpers for the commands that show a task's progress.

use std::time::Duration;

use mesh_api::Task;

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
