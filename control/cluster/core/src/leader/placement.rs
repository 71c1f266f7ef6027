//! Which node a task is on, and which nodes accept more tasks. The orchestrators, the scheduler and
//! the accounting of reservations share these rules.

use mesh_types::{NodeId, ServiceId, spec::TaskSpec, task::TaskState};

use crate::model::{Availability, Node, NodeState, Task};

/// A node whose daemon is silent has this long to come back and start the tasks assigned to it.
const BACK_MS: u64 = 7_000;

impl Node {
    /// Whether its daemon is silent, so that it receives no orders now.
    pub(super) fn is_daemon_silent(&self) -> bool {
        self.is_down() && !self.is_cut_off()
    }

    /// Whether it runs nothing any more, as far as anybody can tell.
    pub(super) fn is_given_up(&self) -> bool {
        self.status.lost && !self.is_cut_off()
    }
}

/// The node of a task that has been assigned and has not ended.
pub(super) fn placed(task: &Task) -> Option<NodeId> {
    let counts = task.status.state >= TaskState::Assigned && !task.status.state.is_final();
    task.node.filter(|_| counts)
}

/// Whether a node accepts a new task with this spec.
pub(super) fn takes(node: &Node, task: &TaskSpec) -> bool {
    available(node) && node.suits(task)
}

/// Whether a node accepts new tasks at all.
pub(super) fn available(node: &Node) -> bool {
    node.status.state == NodeState::Ready && node.spec.availability == Availability::Active
}

/// Whether a task counts as a replica of this service on this node.
pub(super) fn is_copy(task: &Task, service: ServiceId, node: NodeId) -> bool {
    task.service == service && placed(task) == Some(node) && task.desired <= TaskState::Running
}

/// Whether this many replicas on one node reach `--replicas-max-per-node`.
pub(super) fn is_enough(task: &TaskSpec, copies: impl FnOnce() -> usize) -> bool {
    let most = task.max_per_node;
    most > 0 && copies() as u64 >= most
}

/// When the tasks that a node has not started go elsewhere, if only its daemon is silent.
pub(super) fn back_until(node: &Node) -> Option<u64> {
    let alone = node.status.state == NodeState::Disconnected && node.serves();
    Some(node.status.since_ms.filter(|_| alone)?.saturating_add(BACK_MS))
}
