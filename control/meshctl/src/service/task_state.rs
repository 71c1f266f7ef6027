//! What the commands that show a task's progress have in common.

use std::time::Duration;

use mesh_api::Task;

/// How often tasks are polled while a command waits for them.
pub(super) const POLL: Duration = Duration::from_millis(200);

/// What a node does for a task that it prepares, and how far it is: mostly with the pull of its
/// image, whose name is left out.
pub(super) fn preparation(task: &Task) -> Option<String> {
    let image = task.spec.container_spec.as_ref().map_or("", |container| &container.image);
    let status = &task.status;
    // A message that only repeats the state adds nothing.
    let has_news = status.state == "preparing" && status.message != status.state;
    has_news.then(|| status.message.replace(&format!("pulling {image}"), "pulling"))
}
