//! Which node a task is on, and which nodes accept more tasks. The orchestrators, the scheduler and
//! the accounting of reservations share these rules.

use std::slice;

use mesh_types::{
    NodeId, ServiceId,
    spec::{Constraint, NetworkAttachment, TaskSpec},
    task::TaskState,
};

use crate::{
    access::confinement::excluding,
    model::{Availability, Network, Node, NodeState, Service, Task},
    store::Store,
    timing,
};

/// How long a disconnected daemon has to reconnect before its node's unstarted tasks move to other
/// nodes.
const RECONNECT_TIMEOUT_MS: u64 = 7_000;

impl Node {
    /// Whether the node accepts new tasks at all. [`Store::apply`] decides by this too.
    pub(crate) fn accepts_tasks(&self) -> bool {
        self.is_active() && !self.is_stalled()
    }

    fn is_active(&self) -> bool {
        self.status.state == NodeState::Ready && self.spec.availability == Availability::Active
    }

    /// Whether the node's daemon has stopped sending heartbeats, and so cannot receive commands
    /// now.
    pub(crate) fn is_daemon_silent(&self) -> bool {
        self.is_down() && !self.is_cut_off()
    }

    /// Whether the node cannot be expected to start or stop a task now.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.is_daemon_silent() || self.is_stalled()
    }

    /// Whether the node is presumed to run no tasks any more.
    #[must_use]
    pub fn is_presumed_dead(&self) -> bool {
        self.status.lost && !self.is_cut_off()
    }
}

/// The node of a task that has been assigned and has not ended.
pub(super) fn assigned_node(task: &Task) -> Option<NodeId> {
    let counts = task.status.state >= TaskState::Assigned && !task.status.state.is_final();
    task.node.filter(|_| counts)
}

/// The requirements that a node must meet to run an existing task, or a service's next task.
#[derive(Debug, Clone, Copy)]
pub(super) struct Needs<'a> {
    pub(super) spec: &'a TaskSpec,
    networks: &'a [NetworkAttachment],
    on_ingress: bool,
    service: ServiceId,
}

impl<'a> From<&'a Task> for Needs<'a> {
    fn from(task: &'a Task) -> Self {
        Self {
            spec: &task.spec,
            networks: &task.networks,
            on_ingress: task.is_on_ingress(),
            service: task.service,
        }
    }
}

impl<'a> From<&'a Service> for Needs<'a> {
    fn from(service: &'a Service) -> Self {
        let spec = &service.spec;
        Self {
            spec: &spec.task,
            networks: &spec.networks,
            on_ingress: service.is_on_ingress(),
            service: service.id,
        }
    }
}

impl<'a> Needs<'a> {
    /// The constraints that a node does not meet, as a user reads them: the task's own, and those
    /// of its confinements.
    pub(super) fn failing_constraints(
        self,
        store: &'a Store,
        node: &'a Node,
    ) -> impl Iterator<Item = (&'a Constraint, String)> {
        let own = self.spec.constraints.iter().filter(|it| !node.satisfies(slice::from_ref(it)));
        let confined = excluding(store, self.service, node);
        let confined = confined.map(|it| (it, format!("{it} of the deployer's confinement")));
        own.map(|it| (it, it.to_string())).chain(confined)
    }

    /// Whether a node meets these requirements. This checks only properties that rarely change, and
    /// ignores the node's free capacity.
    pub(super) fn are_met_by(self, store: &Store, node: &Node) -> bool {
        node.suits(self.spec)
            && excluding(store, self.service, node).next().is_none()
            && self.unreachable_network(store, node).is_none()
            && self.lacks_ipv6(store, node).is_none()
    }

    /// Returns the reason if the task needs IPv6 and the node cannot provide it.
    pub(super) fn lacks_ipv6(self, store: &Store, node: &Node) -> Option<String> {
        if node.description.ipv6 {
            return None;
        }
        let mut networks = self.networks.iter().filter_map(|it| store.networks.get(&it.network));
        networks.find_map(|network| node.lacks_ipv6_for(network))
    }

    /// Returns one of the task's networks that the node cannot join, if there is any.
    pub(super) fn unreachable_network<'s>(
        self,
        store: &'s Store,
        node: &Node,
    ) -> Option<&'s Network> {
        // Finding the ingress network takes a search, so defer it to a lazy iterator. For most
        // nodes, `Store::unreachable_network` returns without consuming the iterator, because they
        // can join any network.
        let is_on_ingress =
            move |store: &&Store| self.on_ingress || store.any_routed(self.networks);
        let ingress = std::iter::once(store).filter(is_on_ingress).filter_map(Store::ingress);
        let networks = self.networks.iter().map(|it| it.network);
        store.unreachable_network(node, networks.chain(ingress.map(|network| network.id)))
    }
}

/// Whether a node accepts a new task with these needs.
pub(super) fn accepts(store: &Store, node: &Node, needs: Needs<'_>) -> bool {
    !node.is_stalled() && is_eligible(store, node, needs)
}

/// Like [`accepts`], but a stall does not count. It must neither let a global service seem complete
/// without the node, nor let a start-first update put two writers on another.
pub(super) fn is_eligible(store: &Store, node: &Node, needs: Needs<'_>) -> bool {
    // A manager of the last release may serve a node that would ignore part of a task's spec.
    node.is_active() && !store.is_too_old(&node.description) && needs.are_met_by(store, node)
}

/// Whether a task counts as a replica of this service on this node.
pub(super) fn is_replica_on(task: &Task, service: ServiceId, node: NodeId) -> bool {
    task.service == service
        && assigned_node(task) == Some(node)
        && task.desired <= TaskState::Running
}

/// Whether a node that already runs `replicas` tasks of a service has reached
/// `--replicas-max-per-node`.
pub(super) fn reaches_max_per_node(task: &TaskSpec, replicas: impl FnOnce() -> usize) -> bool {
    let max = task.max_per_node;
    max > 0 && replicas() as u64 >= max
}

/// When a disconnected node's unstarted tasks move to other nodes. Returns `None` unless the node's
/// daemon is disconnected while its data path still works.
pub(super) fn reconnect_deadline_ms(node: &Node, now_ms: u64) -> Option<u64> {
    let only_daemon_silent = node.status.state == NodeState::Disconnected && node.serves();
    let since_ms = node.status.since_ms.filter(|_| only_daemon_silent)?;
    Some(timing::wait_end_ms(since_ms, RECONNECT_TIMEOUT_MS, now_ms))
}
