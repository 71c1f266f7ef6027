//! Tracks the free capacity of nodes.
//!
//! A node's free capacity is its resources minus its tasks' reservations. A task counts until it is
//! reported as ended, and its actual usage is ignored. The capacity that an ending task frees is
//! reserved for its replacement. Otherwise an update could stop a task, only for another service to
//! take its room.

use std::collections::BTreeMap;

use mesh_types::{NodeId, ServiceId, TaskId, resources::ResourceSet, task::TaskState};

use super::{
    homes::is_exempt_from_drain,
    placement::{Needs, accepts, assigned_node, is_replica_on, reaches_max_per_node},
    places::Places,
};
use crate::{
    model::{Node, Task},
    store::{Claim, Claims, Store},
};

/// The tasks and reservations on each node.
#[derive(Debug, Default)]
pub(super) struct NodeLoads {
    tasks: BTreeMap<TaskId, (NodeId, ResourceSet)>,
    /// For each node: how many tasks it has, and the total resources that they reserve.
    nodes: BTreeMap<NodeId, (usize, ResourceSet)>,
}

impl NodeLoads {
    /// Records a task's current state. `None` means that the task was deleted.
    pub(super) fn update(&mut self, id: TaskId, task: Option<&Task>) {
        if let Some((node, reserved)) = self.tasks.remove(&id)
            && let Some((tasks, sum)) = self.nodes.get_mut(&node)
        {
            (*tasks, *sum) = (tasks.saturating_sub(1), sum.minus(&reserved));
        }
        if let Some((task, node)) = task.and_then(|task| Some((task, assigned_node(task)?))) {
            let reserved = &task.spec.resources.reserved;
            let (tasks, sum) = self.nodes.entry(node).or_default();
            (*tasks, *sum) = (*tasks + 1, sum.plus(reserved));
            self.tasks.insert(id, (node, reserved.clone()));
        }
    }

    /// The number of tasks on each node.
    pub(super) fn load(&self) -> BTreeMap<NodeId, usize> {
        self.nodes.iter().map(|(node, (tasks, _))| (*node, *tasks)).collect()
    }
}

/// The free capacity of each node, excluding capacity that is reserved for replacement tasks.
#[derive(Debug, Clone)]
pub(super) struct FreeCapacity {
    free: BTreeMap<NodeId, ResourceSet>,
    /// For each replacement task, the node on which it has a reservation, and the amount subtracted
    /// from `free`.
    reserved: BTreeMap<TaskId, (NodeId, ResourceSet)>,
    /// The number of replicas on each node. Computed lazily for each service.
    replica_counts: BTreeMap<ServiceId, BTreeMap<NodeId, usize>>,
}

impl FreeCapacity {
    /// Computes the nodes' free capacity.
    ///
    /// `places` holds each service's tasks, grouped by slot or node. It must include every service
    /// that has unassigned tasks, or no capacity is reserved for that service's replacement tasks.
    pub(super) fn new(
        store: &Store,
        loads: &NodeLoads,
        places: &BTreeMap<ServiceId, Places<'_>>,
    ) -> Self {
        let free = store.nodes.values().map(|node| (node.id, node.capacity())).collect();
        let mut capacity =
            Self { free, reserved: BTreeMap::new(), replica_counts: BTreeMap::new() };
        for (node, (_, reserved)) in &loads.nodes {
            capacity.take(*node, reserved);
        }
        let all = places.values().flat_map(BTreeMap::values);
        let mut successors: Vec<_> = all.flat_map(|tasks| successors(tasks)).collect();
        // Reserve for start-first replacements before all others. A start-first update stops an old
        // task early only to make room for its replacement, so no other task may take that room.
        successors.sort_by_key(|(new, _)| (new.replaces.is_none(), new.age()));
        for (new, old) in successors {
            capacity.reserve_for(store, old, new);
        }
        capacity
    }

    /// Reserves the capacity that `old` frees for its replacement `new`. Returns false, and
    /// reserves nothing, if `new` does not fit on the old task's node.
    pub(super) fn reserve_for(&mut self, store: &Store, old: &Task, new: &Task) -> bool {
        let reserved = self.hold(store, old, new.service, new.into());
        let fits = reserved.is_some();
        self.reserved.extend(reserved.map(|reserved| (new.id, reserved)));
        fits
    }

    /// Reserves room on the node of `old` for a replacement task that need not be in the store yet.
    /// The reservation lasts only for the leader's current pass (`decide`).
    ///
    /// Returns the node, and how much the replacement needs beyond what `old` frees. Returns `None`
    /// if the replacement cannot run there.
    pub(super) fn hold(
        &mut self,
        store: &Store,
        old: &Task,
        service: ServiceId,
        needs: Needs<'_>,
    ) -> Option<(NodeId, ResourceSet)> {
        let node = old.node.and_then(|id| store.nodes.get(&id))?;
        let new = needs.spec;
        let wanted = &new.resources.reserved;
        let freed =
            assigned_node(old).map_or(ResourceSet::NOTHING, |_| &old.spec.resources.reserved);
        let returns = is_exempt_from_drain(store, old, node) && needs.are_met_by(store, node);
        let fits = (returns || accepts(store, node, needs))
            && self.would_fit(node, wanted, freed)
            && store.choose_host_ports(&Claim::after(old, new), node.id, &Claims::new()).is_some()
            && !reaches_max_per_node(new, || self.other_replicas(store, old, service, node.id));
        let extra = wanted.minus(freed);
        fits.then(|| self.take(node.id, &extra)).map(|()| (node.id, extra))
    }

    /// The number of a service's replicas on a node, not counting the task `except`.
    fn other_replicas(
        &mut self,
        store: &Store,
        except: &Task,
        service: ServiceId,
        node: NodeId,
    ) -> usize {
        let replica_counts = self.replica_counts.entry(service).or_insert_with(|| {
            let mut replica_counts = BTreeMap::new();
            let on = |task: &Task| {
                assigned_node(task).filter(|node| is_replica_on(task, service, *node))
            };
            for node in store.tasks.of(service).filter_map(on) {
                *replica_counts.entry(node).or_default() += 1;
            }
            replica_counts
        });
        let all = replica_counts.get(&node).copied().unwrap_or(0);
        all.saturating_sub(usize::from(is_replica_on(except, service, node)))
    }

    /// Releases the capacity that is reserved for a task.
    pub(super) fn release(&mut self, task: TaskId) {
        if let Some((node, reserved)) = self.reserved.remove(&task)
            && let Some(free) = self.free.get_mut(&node)
        {
            *free = free.plus(&reserved);
        }
    }

    /// The node on which capacity is reserved for a task.
    pub(super) fn reserved_node(&self, task: TaskId) -> Option<NodeId> {
        self.reserved.get(&task).map(|(node, _)| *node)
    }

    /// Reserves resources on a node.
    pub(super) fn take(&mut self, node: NodeId, wanted: &ResourceSet) {
        if let Some(free) = self.free.get_mut(&node) {
            *free = free.minus(wanted);
        }
    }

    /// The names of the resources that a node lacks for a task. A resource that the task does not
    /// request is never lacking.
    pub(super) fn lacks<'a>(&self, node: NodeId, task: &'a Task) -> Vec<&'a str> {
        let (free, wanted) = (self.free(node), &task.spec.resources.reserved);
        match self.reserved.get(&task.id) {
            Some((on, reserved)) if *on == node => lacking(&free.plus(reserved), wanted),
            _ => lacking(free, wanted),
        }
    }

    /// Whether `wanted` would fit on a node after the resources in `released` were freed.
    fn would_fit(&self, node: &Node, wanted: &ResourceSet, released: &ResourceSet) -> bool {
        // An overcommitted node's free capacity is 0, not negative, so adding `released` can give
        // more than the node has. Cap the sum at its capacity.
        let free = self.free(node.id).plus(released);
        lacking(&free.min(&node.capacity()), wanted).is_empty()
    }

    fn free(&self, node: NodeId) -> &ResourceSet {
        self.free.get(&node).unwrap_or(ResourceSet::NOTHING)
    }
}

/// Pairs each unscheduled replacement task with the task that it replaces. `tasks` are the tasks of
/// one slot or node.
///
/// Returns `(new, old)` pairs, oldest first. Each `old` task has been told to stop or has already
/// ended.
fn successors<'a>(tasks: &[&'a Task]) -> Vec<(&'a Task, &'a Task)> {
    let waits = |task: &Task| {
        // A task in the state `New` gets no reservation while it is blocked by an error, such as a
        // lack of addresses.
        let is_allocating = task.status.state == TaskState::New && task.status.err.is_empty();
        (is_allocating || task.status.state == TaskState::Pending)
            && task.desired <= TaskState::Running
            && task.spec.resources.reserved != *ResourceSet::NOTHING
    };
    let pair = |(index, new): (usize, &&'a Task)| {
        let mut before = tasks.iter().take(index).rev().filter(|old| old.node.is_some());
        let old = match new.replaces {
            Some(id) => before.find(|old| old.id == id),
            None => before.next(),
        };
        old.filter(|old| old.desired > TaskState::Running).map(|old| (*new, *old))
    };
    tasks.iter().enumerate().filter(|(_, task)| waits(task)).filter_map(pair).collect()
}

/// The resource name that is reported when a node has too little memory for a task.
pub(super) const MEMORY: &str = "memory";

fn lacking<'a>(free: &ResourceSet, wanted: &'a ResourceSet) -> Vec<&'a str> {
    let standard = [
        ("CPUs", free.nano_cpus, wanted.nano_cpus),
        (MEMORY, free.memory_bytes, wanted.memory_bytes),
    ];
    let generic = wanted.generic.iter();
    let generic = generic.map(|(kind, count)| (kind.as_str(), free.count(kind), *count));
    let lacking = standard.into_iter().chain(generic).filter(|(_, free, wanted)| free < wanted);
    lacking.map(|(name, ..)| name).collect()
}
