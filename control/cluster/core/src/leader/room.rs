//! What nodes have left: all they have, less what is reserved for the tasks that they have not
//! reported the end of. What tasks really take is not counted. What a task gives back when it ends
//! is kept for its successor: else an update would end one task to make room for another service's.

use std::collections::BTreeMap;

use mesh_types::{NodeId, ServiceId, TaskId, resources::Stock, spec::TaskSpec, task::TaskState};

use super::{
    placement::{is_copy, is_enough, placed, takes},
    places::Places,
};
use crate::{
    model::{Node, Task},
    store::{Claim, Claims, Store},
};

/// What nodes carry.
#[derive(Debug, Default)]
pub(super) struct Burdens {
    tasks: BTreeMap<TaskId, (NodeId, Stock)>,
    /// How many tasks, and what these reserve.
    nodes: BTreeMap<NodeId, (usize, Stock)>,
}

impl Burdens {
    /// A task is as given now, or gone.
    pub(super) fn update(&mut self, id: TaskId, task: Option<&Task>) {
        if let Some((node, reserved)) = self.tasks.remove(&id)
            && let Some((tasks, sum)) = self.nodes.get_mut(&node)
        {
            (*tasks, *sum) = (tasks.saturating_sub(1), sum.minus(&reserved));
        }
        if let Some((task, node)) = task.and_then(|task| Some((task, placed(task)?))) {
            let reserved = &task.spec.resources.reserved;
            let (tasks, sum) = self.nodes.entry(node).or_default();
            (*tasks, *sum) = (*tasks + 1, sum.plus(reserved));
            self.tasks.insert(id, (node, reserved.clone()));
        }
    }

    /// The tasks of each node.
    pub(super) fn load(&self) -> BTreeMap<NodeId, usize> {
        self.nodes.iter().map(|(node, (tasks, _))| (*node, *tasks)).collect()
    }
}

/// What each node has left, apart from what is kept for tasks that come in another one's place.
#[derive(Debug, Clone)]
pub(super) struct Room {
    free: BTreeMap<NodeId, Stock>,
    /// Whose place that is, where, and how much of what is not free any more.
    kept: BTreeMap<TaskId, (NodeId, Stock)>,
    /// Tasks of a service on each node, of those services that it mattered of.
    copies: BTreeMap<ServiceId, BTreeMap<NodeId, usize>>,
}

impl Room {
    /// `places`: those of all services that have tasks without a node.
    pub(super) fn of(
        store: &Store,
        burdens: &Burdens,
        places: &BTreeMap<ServiceId, Places<'_>>,
    ) -> Self {
        let free = store.nodes.values().map(|node| (node.id, node.capacity())).collect();
        let mut room = Self { free, kept: BTreeMap::new(), copies: BTreeMap::new() };
        for (node, (_, reserved)) in &burdens.nodes {
            room.take(*node, reserved);
        }
        let all = places.values().flat_map(BTreeMap::values);
        let mut successors: Vec<_> = all.flat_map(|tasks| successors(tasks)).collect();
        // For whom another one was ended, since there was room for it: not less than that.
        successors.sort_by_key(|(new, _)| (new.replaces.is_none(), new.age()));
        for (new, old) in successors {
            room.keep(store, old, new);
        }
        room
    }

    /// Keeps the place of a task that ends or has ended for its successor, if that fits there:
    /// whatever it gives back is for nobody else. Whether it does.
    pub(super) fn keep(&mut self, store: &Store, old: &Task, new: &Task) -> bool {
        let kept = self.hold(store, old, new.service, &new.spec);
        let fits = kept.is_some();
        self.kept.extend(kept.map(|kept| (new.id, kept)));
        fits
    }

    /// The same for one that is being made: for this round. Where, and how much of what was free.
    pub(super) fn hold(
        &mut self,
        store: &Store,
        old: &Task,
        service: ServiceId,
        new: &TaskSpec,
    ) -> Option<(NodeId, Stock)> {
        let node = old.node.and_then(|id| store.nodes.get(&id))?;
        let wanted = &new.resources.reserved;
        let freed = placed(old).map_or(Stock::NOTHING, |_| &old.spec.resources.reserved);
        let fits = takes(node, new)
            && self.would_do(node, wanted, freed)
            && store.choose_host_ports(&Claim::after(old, new), node.id, &Claims::new()).is_some()
            && !is_enough(new, || self.others(store, old, service, node.id));
        let more = wanted.minus(freed);
        fits.then(|| self.take(node.id, &more)).map(|()| (node.id, more))
    }

    /// Tasks of a service on a node, but for this one.
    fn others(&mut self, store: &Store, but: &Task, service: ServiceId, node: NodeId) -> usize {
        let copies = self.copies.entry(service).or_insert_with(|| {
            let mut copies = BTreeMap::new();
            let on = |task: &Task| placed(task).filter(|node| is_copy(task, service, *node));
            for node in store.tasks.of(service).filter_map(on) {
                *copies.entry(node).or_default() += 1;
            }
            copies
        });
        let all = copies.get(&node).copied().unwrap_or(0);
        all.saturating_sub(usize::from(is_copy(but, service, node)))
    }

    /// What is kept for a task is free again.
    pub(super) fn give_up(&mut self, task: TaskId) {
        if let Some((node, kept)) = self.kept.remove(&task)
            && let Some(free) = self.free.get_mut(&node)
        {
            *free = free.plus(&kept);
        }
    }

    /// The node that a place is kept on for a task.
    pub(super) fn kept_on(&self, task: TaskId) -> Option<NodeId> {
        self.kept.get(&task).map(|(node, _)| *node)
    }

    /// Reserves something on a node.
    pub(super) fn take(&mut self, node: NodeId, wanted: &Stock) {
        if let Some(free) = self.free.get_mut(&node) {
            *free = free.minus(wanted);
        }
    }

    /// What a node has too little of for a task, for people. Nothing is wanted of it: nothing is
    /// lacking.
    pub(super) fn lacks<'a>(&self, node: NodeId, task: &'a Task) -> Vec<&'a str> {
        let (free, wanted) = (self.free(node), &task.spec.resources.reserved);
        match self.kept.get(&task.id) {
            Some((on, kept)) if *on == node => lacking(&free.plus(kept), wanted),
            _ => lacking(free, wanted),
        }
    }

    /// Whether a node would do for `wanted` if `without` were given back.
    fn would_do(&self, node: &Node, wanted: &Stock, without: &Stock) -> bool {
        // Not more than there is, if more is reserved than that.
        let free = self.free(node.id).plus(without);
        lacking(&free.min(&node.capacity()), wanted).is_empty()
    }

    fn free(&self, node: NodeId) -> &Stock {
        self.free.get(&node).unwrap_or(Stock::NOTHING)
    }
}

/// The tasks of a place that wait for a node, each with the one that it comes in the place of:
/// that was told to end, if it has not ended already. Oldest first.
fn successors<'a>(tasks: &[&'a Task]) -> Vec<(&'a Task, &'a Task)> {
    let waits = |task: &Task| {
        // Not for something else than room.
        let soon = task.status.state == TaskState::New && task.status.err.is_empty();
        (soon || task.status.state == TaskState::Pending)
            && task.desired <= TaskState::Running
            && task.spec.resources.reserved != *Stock::NOTHING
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

/// The name of memory among the resources that a node lacks.
pub(super) const MEMORY: &str = "memory";

fn lacking<'a>(free: &Stock, wanted: &'a Stock) -> Vec<&'a str> {
    let usual = [
        ("CPUs", free.nano_cpus, wanted.nano_cpus),
        (MEMORY, free.memory_bytes, wanted.memory_bytes),
    ];
    let generic = wanted.generic.iter();
    let generic = generic.map(|(kind, count)| (kind.as_str(), free.count(kind), *count));
    let lacking = usual.into_iter().chain(generic).filter(|(_, free, wanted)| free < wanted);
    lacking.map(|(what, ..)| what).collect()
}
