//! The assignments of a node's tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::{
    NetworkId, NodeId, Protocol, TaskId,
    record::Scope,
    spec::{Labels, TaskSpec},
    stop,
    task::{TaskAssignment, TaskSet, TaskState},
};

use super::assigned_node;
use crate::{
    access,
    model::{Stop, Task},
    store::Store,
};

/// Tracks the tasks that were sent to one node.
///
/// `assigned` holds all tasks that the node should have, including those that it must stop. A task
/// that has ended moves to `ended`, and the node keeps its output until the task is deleted.
#[derive(Debug)]
pub struct NodeTasks {
    node: NodeId,
    is_first: bool,
    assigned: BTreeMap<TaskId, TaskAssignment>,
    ended: BTreeSet<TaskId>,
    /// How many interfaces of the node's tasks are on each network.
    networks: BTreeMap<NetworkId, usize>,
}

impl NodeTasks {
    /// Starts tracking a node that has not been sent any tasks yet.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            is_first: true,
            assigned: BTreeMap::new(),
            ended: BTreeSet::new(),
            networks: BTreeMap::new(),
        }
    }

    /// The next message for the node: all its tasks at first, and only the changes afterwards.
    /// `None` if nothing changed. This scans all tasks, which [`super::Sessions`] does not.
    pub fn update(&mut self, store: &Store) -> Option<TaskSet> {
        let own = store.tasks.values().filter(|task| task.node == Some(self.node));
        let tasks = own.map(|task| task.id).chain(self.known()).collect();
        self.update_among(store, tasks)
    }

    /// The tasks that the node has been sent.
    pub(super) fn known(&self) -> impl Iterator<Item = TaskId> {
        self.assigned.keys().chain(&self.ended).copied()
    }

    /// Like [`Self::update`], if only these tasks may have changed.
    pub(super) fn update_among(
        &mut self,
        store: &Store,
        tasks: BTreeSet<TaskId>,
    ) -> Option<TaskSet> {
        let is_first = std::mem::take(&mut self.is_first);
        let mut gone = BTreeSet::new();
        let mut set = TaskSet::default();
        for id in tasks {
            let task = store.tasks.get(&id).filter(|task| task.node == Some(self.node));
            let assigned = task.and_then(|task| assignment(store, task));
            let is_retained =
                |task: &Task| task.status.state.is_final() && task.desired < TaskState::Remove;
            let ended = task.is_some_and(is_retained);
            let before = (self.assigned.get(&id), self.ended.contains(&id));
            if before == (assigned.as_ref(), ended) {
                continue;
            }
            self.count(id, assigned.as_ref());
            match &assigned {
                Some(assigned) => self.assigned.insert(id, assigned.clone()),
                None => self.assigned.remove(&id),
            };
            set.assigned.extend(assigned);
            if ended {
                self.ended.insert(id);
                set.ended.insert(id);
            } else {
                self.ended.remove(&id);
                if !self.assigned.contains_key(&id) {
                    gone.insert(id);
                }
            }
        }
        let has_changes = !(set.assigned.is_empty() && set.ended.is_empty() && gone.is_empty());
        set.gone = (!is_first).then_some(gone);
        (has_changes || is_first).then_some(set)
    }

    /// Updates the interface counts per network for a task's new assignment.
    fn count(&mut self, id: TaskId, new: Option<&TaskAssignment>) {
        let networks = |task: &TaskAssignment| {
            task.leases.iter().filter_map(|lease| lease.kind.network()).collect::<Vec<_>>()
        };
        for network in new.into_iter().flat_map(networks) {
            *self.networks.entry(network).or_default() += 1;
        }
        for network in self.assigned.get(&id).into_iter().flat_map(networks) {
            if let Some(count) = self.networks.get_mut(&network) {
                *count -= 1;
            }
        }
        self.networks.retain(|_, count| *count > 0);
    }

    /// The groups of records that the node needs: the cluster-wide records, and the records of the
    /// ingress network and of each network that its tasks and attachments use.
    #[must_use]
    pub fn scopes(&self, store: &Store) -> BTreeSet<Scope> {
        let ingress = store.ingress().map(|network| network.id);
        let attached = store.attachments.on(self.node).flat_map(|attachment| &attachment.leases);
        let attached = attached.filter_map(|lease| lease.kind.network());
        let networks = self.networks.keys().copied().chain(ingress).chain(attached);
        networks.map(Scope::Network).chain([Scope::Cluster]).collect()
    }
}

/// A task's assignment.
fn assignment(store: &Store, task: &Task) -> Option<TaskAssignment> {
    let node = assigned_node(task)?;
    let spec = TaskSpec { host_ports: task.host_ports.clone(), ..task.spec.clone() };
    let service = store.services.get(&task.service);
    let assignment = TaskAssignment {
        id: task.id,
        name: task.name(),
        service: task.service,
        service_name: task.service_name.clone(),
        service_labels: labels(store, task),
        slot: task.slot,
        node,
        spec,
        leases: task.leases.clone(),
        // A draining task keeps running until all nodes have stopped sending it new connections.
        desired: match task.stop {
            Stop::Draining { .. } => task.desired.min(TaskState::Running),
            Stop::No | Stop::Released => task.desired,
        },
        drain: drain(store, task),
        ports: target_ports(store, task),
        generic: task.generic.clone(),
        bandwidth: service.map(|service| service.bandwidth).unwrap_or_default(),
        standalone: None,
    };
    Some(access::tasks::limit(store, task, assignment))
}

/// How long a task's open connections may take to end before it receives its stop signal.
pub(crate) fn drain(store: &Store, task: &Task) -> Duration {
    match store.services.get(&task.service) {
        // A task in the host's network gets no time to drain, because its connections cannot be
        // told apart from the host's own.
        Some(service) if !task.spec.host_network => {
            stop::drain_timeout(&service.spec.labels).unwrap_or(stop::DRAIN_DEFAULT)
        }
        Some(_) | None => Duration::ZERO,
    }
}

/// The full set of tasks that a node should have. This scans all tasks.
#[must_use]
pub fn assignments(store: &Store, node: NodeId) -> Vec<TaskAssignment> {
    NodeTasks::new(node).update(store).unwrap_or_default().assigned
}

/// The labels of a task's service, if the task's templates may refer to them.
fn labels(store: &Store, task: &Task) -> Labels {
    let service = store.services.get(&task.service).filter(|_| task.spec.container.templates);
    service.map(|service| service.spec.labels.clone()).unwrap_or_default()
}

/// The target ports behind a task's published ports.
fn target_ports(store: &Store, task: &Task) -> Vec<(Protocol, u16)> {
    let ports = store.services.get(&task.service).map(|service| service.ports.as_slice());
    let ports = ports.unwrap_or_default().iter().chain(&task.host_ports);
    ports.map(|port| (port.protocol, port.target)).collect()
}
