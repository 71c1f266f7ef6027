//! Says why a running task lacks its service's bandwidth limit, which changes without a new task.

use mesh_control::{
    model::{NodeState, Task},
    store::Store,
};
use mesh_types::task::TaskState;

use crate::time::now_ms;

/// How long a node may take to confirm a limit. That is enough for a restart of its daemon.
const CONFIRM_TIMEOUT_MS: u64 = 30_000;

/// A limit that is not in force.
pub(crate) struct MissingLimit {
    pub(crate) reason: String,
    /// Whether a client should stop waiting for it.
    pub(crate) has_failed: bool,
}

pub(crate) fn missing_limit(store: &Store, task: &Task) -> Option<MissingLimit> {
    let service = store.services.get(&task.service)?;
    let runs = task.status.state == TaskState::Running && task.desired <= TaskState::Running;
    if !runs || task.status.has_limit(service.bandwidth) {
        return None;
    }

    // The tasks of a node that is merely disconnected stay, with their old limit.
    let node = store.nodes.get(&task.node?)?;
    if node.status.state == NodeState::Down {
        return None;
    }

    let name = node.name();
    if let Some(tried) = &task.status.bandwidth
        && tried.limit == service.bandwidth
        && let Some(failure) = &tried.failure
    {
        return Some(MissingLimit { reason: format!("node {name} {failure}"), has_failed: true });
    }

    let since_ms = service.meta.updated_ms.max(task.meta.updated_ms);
    let has_failed = now_ms().saturating_sub(since_ms) >= CONFIRM_TIMEOUT_MS;
    let reason = if has_failed {
        format!("node {name} has not changed the bandwidth limit: check that its daemon runs")
    } else {
        format!("waits for node {name} to change the bandwidth limit")
    };
    Some(MissingLimit { reason, has_failed })
}
