//! Helpers for the commands that show a task's progress.

use std::time::Duration;

use mesh_api::Task;
use mesh_types::Cause;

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

/// Returns how a task's stop has cut connections, if it has.
pub(super) fn abrupt_stop(task: &Task) -> Option<String> {
    (task.status.cause == Some(Cause::CutConnections)).then(|| task.status.message.clone())
}
