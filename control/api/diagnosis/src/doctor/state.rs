//! Which nodes and tasks are in a state to be checked.

use mesh_control::{
    model::{Node, Task},
    store::Store,
};
use mesh_types::{NetworkId, ServiceId, task::TaskState};

/// Whether an RPC to the node is worth trying. It is if the node is up, or if only its data path
/// has failed while its daemon is still connected.
pub fn is_callable(node: &Node) -> bool {
    !node.is_down() || node.is_cut_off()
}

pub(super) fn runs(task: &Task) -> bool {
    task.desired == TaskState::Running && task.status.state == TaskState::Running
}

/// Whether the task has a node that may answer an RPC.
pub(super) fn has_callable_node(store: &Store, task: &Task) -> bool {
    task.node.and_then(|node| store.nodes.get(&node)).is_some_and(is_callable)
}

pub(super) fn is_on(task: &Task, network: NetworkId) -> bool {
    task.networks.iter().any(|attached| attached.network == network)
}

/// The running tasks of a service whose nodes may answer an RPC.
pub(super) fn callable_tasks(store: &Store, service: ServiceId) -> impl Iterator<Item = &Task> {
    store.tasks.of(service).filter(|task| runs(task) && has_callable_node(store, task))
}
