//! Exposes this node's containers: their details through the [`api`], their lifecycle as
//! [`events`], and their resource usage to the managers.

mod api;
mod describe;
pub(crate) mod events;

use std::sync::Arc;

use mesh_agent::AgentHandle;
use mesh_executor::usage;
use mesh_types::usage::{UsageRequest, UsageResponse};

pub(in crate::node) use self::api::NodeContainers;

/// Returns the resource usage of this node's tasks, for managers. Omits tasks that do not run.
pub(crate) async fn usage_of(agent: &AgentHandle, request: UsageRequest) -> UsageResponse {
    let executor = Arc::clone(agent.executor());
    let read_files = move || {
        let usages = request
            .tasks
            .into_iter()
            .filter_map(|task| Some((task, usage::usage(&executor.files(task)?).ok()?)));
        UsageResponse { tasks: usages.collect(), counters: None }
    };
    tokio::task::spawn_blocking(read_files).await.unwrap_or_default()
}
