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

/// Whether a task runs without its service's bandwidth limit. To a client that follows an update,
/// the daemon shows it as pending, although it has a process.
pub(super) fn lacks_limit(task: &Task) -> bool {
    task.status.state == "pending" && task.status.container_status.is_some()
}

/// Returns why it is pointless to wait for a task's bandwidth limit, if it is.
pub(super) fn limit_failure(task: &Task) -> Option<String> {
    let has_failed = lacks_limit(task) && task.status.cause == Some(Cause::Network);
    has_failed.then(|| format!("{}; the task runs on, and the change stays", task.status.err))
}
