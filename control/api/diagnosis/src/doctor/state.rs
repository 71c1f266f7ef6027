//! Which nodes and tasks are in a state to be checked.

use mesh_control::{
    model::{Node, Task},
    store::Store,
};
use mesh_types::task::TaskState;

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
