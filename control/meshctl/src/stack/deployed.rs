//! Finds the objects of a deployed stack by their labels, and waits for its tasks to end.

use std::time::Duration;

use anyhow::{Context, Result};
use mesh_api::{Service, Task};

use crate::client::{Client, filter_query, is_missing};

/// The label that holds the stack's name on each of the stack's objects.
pub(crate) const NAMESPACE: &str = "com.docker.stack.namespace";
/// The service label that holds the image as written in the file, before it is pinned to a digest.
pub(super) const IMAGE: &str = "com.docker.stack.image";
/// The polling interval while waiting for tasks to end.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the filter that selects a stack's objects.
pub(super) fn label(stack: &str) -> String {
    format!("label={NAMESPACE}={stack}")
}

/// Adds the filter for a stack's objects to the path of a list request.
pub(super) fn with_stack_filter(path: &str, stack: &str) -> Result<String> {
    Ok(format!("{path}?{}", filter_query(&[label(stack)])?))
}

pub(super) async fn services_of(client: &Client, stack: &str) -> Result<Vec<Service>> {
    client.get(&with_stack_filter("/services", stack)?).await
}

pub(super) async fn wait_until_ended(client: &Client, tasks: &[Task]) -> Result<()> {
    for task in tasks {
        while !has_ended(client, &task.id).await? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

pub(super) fn is_ended(task: &Task) -> bool {
    const ENDED: [&str; 6] = ["complete", "shutdown", "failed", "rejected", "orphaned", "remove"];
    ENDED.contains(&task.status.state.as_str())
}

async fn has_ended(client: &Client, id: &str) -> Result<bool> {
    match client.get::<Task>(&format!("/tasks/{id}")).await {
        Ok(task) => Ok(is_ended(&task)),
        Err(err) if is_missing(&err) => Ok(true),
        Err(err) => Err(err).context("cannot determine whether the tasks have ended"),
    }
}
