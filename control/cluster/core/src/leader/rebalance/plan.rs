//! Chooses the tasks that rebalancing moves, using the same preferences as the scheduler.
//!
//! The first pass spreads each service over the values of its placement labels, and then over the
//! nodes. The second pass moves tasks off the nodes with the most tasks overall, as long as no
//! service ends up less evenly spread. Without the second pass, a node that comes back empty after
//! an outage would get none of the single-replica services.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use mesh_types::{
    NodeId, ServiceId, TaskId,
    spec::{Runtime, ServiceMode, Spread},
    task::TaskState,
};
use thiserror::Error;

use crate::{
    leader::{
        capacity::{FreeCapacity, NodeLoads},
        host_ports,
        placement::{accepts, assigned_node, reaches_max_per_node},
        places::{occupant, places},
        restart::predecessor,
    },
    model::{Move, Moves, Service, Task},
    store::{Claims, Store},
};

/// The maximum number of moves in one service's plan. The plan must fit into one raft log entry.
const MOVES_MAX: usize = 5_000;

/// Why a service cannot be rebalanced.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Immovable {
    #[error("only the tasks of a replicated service can move")]
    Mode,
    #[error("its tasks write to the mount at {0}, whose files would stay behind")]
    WritableMount(String),
    #[error("its image declares a volume, whose files would stay behind")]
    ImageVolume,
    #[error("its tasks read a volume whose files would stay behind")]
    ReadVolume,
    #[error("an update is in progress or paused: finish it or roll it back first")]
    Updating,
    #[error("its tasks are already moving")]
    Moving,
}

/// Plans the moves that spread these services evenly. The tasks of other services do not move, but
/// count towards their nodes' load.
pub fn plan_moves<'a>(
    store: &'a Store,
    services: impl Iterator<Item = &'a Service>,
) -> BTreeMap<ServiceId, Result<Moves, Immovable>> {
    let (mut plans, mut layouts) = (BTreeMap::new(), Vec::new());
    for service in services {
        match immovable(store, service) {
            Some(reason) => plans.extend([(service.id, Err(reason))]),
            None => layouts.push(Layout::new(store, service)),
        }
    }
    if !layouts.is_empty() {
        let mut usage = Usage::new(store);
        layouts.iter_mut().for_each(|layout| usage.spread(layout));
        usage.even_out_nodes(&mut layouts);
    }
    plans.extend(layouts.into_iter().map(|layout| (layout.service.id, Ok(layout.moves))));
    plans
}

/// Among the moves that have not begun, finds those that would now spread the service less evenly.
/// For example, the service was scaled up after planning, and its new tasks filled the empty nodes.
pub(super) fn outdated_moves<'a>(
    store: &Store,
    service: &Service,
    waiting: impl Iterator<Item = (TaskId, &'a Move)>,
) -> BTreeSet<TaskId> {
    let (mut layout, mut outdated) = (Layout::new(store, service), BTreeSet::new());
    for (task, &Move { from, to, .. }) in waiting {
        let are_known = [from, to].iter().all(|node| layout.groups.contains_key(node));
        if are_known && layout.gain(to, from).is_gt() {
            layout.shift(to, from);
            outdated.insert(task);
        }
    }
    outdated
}

/// Whether a task is known to have no writable volume, so that moving it leaves no data behind.
/// This relies on the task's status, because only its node knows which volumes the image declares.
pub(super) fn leaves_no_volume(task: &Task) -> bool {
    task.spec.runtime == Runtime::Process || task.status.writes_volume == Some(false)
}

fn immovable(store: &Store, service: &Service) -> Option<Immovable> {
    let writes =
        |task: &Task| task.desired <= TaskState::Running && task.status.writes_volume == Some(true);
    let is_outdated = |task: &Task| task.desired <= TaskState::Running && service.outdates(task);
    if !matches!(service.spec.mode, ServiceMode::Replicated { .. }) {
        Some(Immovable::Mode)
    } else if let Some(mount) = service.spec.task.container.writable_mount() {
        Some(Immovable::WritableMount(mount.target.clone()))
    } else if store.tasks.of(service.id).any(is_outdated) {
        Some(Immovable::Updating)
    } else if store.tasks.of(service.id).any(writes) {
        Some(Immovable::ImageVolume)
    } else if store.tasks.of(service.id).any(|task| store.hold_of(task).is_some()) {
        Some(Immovable::ReadVolume)
    } else {
        let moves = store.rebalances.get(&service.id).is_some_and(|it| !it.moves.is_empty());
        moves.then_some(Immovable::Moving)
    }
}

/// How one service's tasks would be distributed over the nodes after the moves planned so far.
struct Layout<'a> {
    service: &'a Service,
    /// Maps each eligible node to the groups of nodes that it belongs to, as indices into `counts`.
    /// The service's tasks should be spread evenly over these groups.
    ///
    /// Each placement label splits the previous label's groups by its value, for example into zones
    /// and then into racks. A node's last group contains only the node itself.
    groups: BTreeMap<NodeId, Vec<usize>>,
    /// The number of the service's tasks in each group of nodes (see `groups`).
    counts: Vec<usize>,
    /// The running tasks that may move, with their slots.
    movable: BTreeMap<NodeId, Vec<(u64, &'a Task)>>,
    moves: Moves,
}

impl<'a> Layout<'a> {
    fn new(store: &'a Store, service: &'a Service) -> Self {
        let (mut indices, mut groups) = (BTreeMap::new(), BTreeMap::new());
        for node in store.nodes.values().filter(|node| accepts(store, node, service.into())) {
            let value = |spread: &Spread| node.spec.labels.get(&spread.label).map_or("", |v| v);
            let path: Vec<&str> = service.spec.task.spread.iter().map(value).collect();
            let keys = (1..=path.len()).map(|depth| (path[..depth].to_vec(), None));
            let own = keys.chain([(Vec::new(), Some(node.id))]).map(|key| {
                let next = indices.len();
                *indices.entry(key).or_insert(next)
            });
            groups.insert(node.id, own.collect::<Vec<_>>());
        }
        let mut counts = vec![0; indices.len()];
        let mut movable: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for tasks in places(store, service.id).values() {
            let Some(task) = occupant(tasks) else { continue };
            let planned = store.destination(service.id, task.id);
            let node = planned
                .or(assigned_node(task))
                .or_else(|| store.required_node(task).filter(|_| !task.status.state.is_final()));
            let Some(node) = node.filter(|it| groups.contains_key(it)) else { continue };
            groups[&node].iter().for_each(|group| counts[*group] += 1);
            if task.status.state == TaskState::Running
                && predecessor(tasks, task).is_none()
                && leaves_no_volume(task)
            {
                movable.entry(node).or_default().extend(task.slot.map(|slot| (slot, task)));
            }
        }
        Self { service, groups, counts, movable, moves: Moves::new() }
    }

    fn counts(&self, node: NodeId) -> impl Iterator<Item = usize> {
        self.groups[&node].iter().map(|group| self.counts[*group])
    }

    fn shift(&mut self, from: NodeId, to: NodeId) {
        self.groups[&from].iter().for_each(|group| self.counts[*group] -= 1);
        self.groups[&to].iter().for_each(|group| self.counts[*group] += 1);
    }

    /// How moving one task would change the service's spread. `Greater` means more even, and `Less`
    /// means less even.
    fn gain(&self, from: NodeId, to: NodeId) -> Ordering {
        let pairs = self.groups[&from].iter().zip(&self.groups[&to]).filter(|(a, b)| a != b);
        let gains = pairs.map(|(from, to)| self.counts[*from].cmp(&(self.counts[*to] + 1)));
        gains.fold(Ordering::Equal, Ordering::then)
    }
}

/// The task counts, capacity and ports that the nodes would have after the moves planned so far. It
/// covers all services.
struct Usage<'a> {
    store: &'a Store,
    tasks: BTreeMap<NodeId, usize>,
    /// The nodes' free capacity. A planned move takes capacity on its destination but frees none on
    /// its source. Moves can happen in any order, so no move may rely on the room that another
    /// leaves.
    capacity: FreeCapacity,
    ports: Claims,
}

impl<'a> Usage<'a> {
    fn new(store: &'a Store) -> Self {
        let mut loads = NodeLoads::default();
        store.tasks.values().for_each(|task| loads.update(task.id, Some(task)));
        let mut capacity = FreeCapacity::new(store, &loads, &BTreeMap::new());
        let staying = || {
            let wanted = store.tasks.values().filter(|task| task.desired <= TaskState::Running);
            wanted.filter_map(|task| Some((task, assigned_node(task)?)))
        };
        let replaced: BTreeSet<_> = staying().filter_map(|(task, _)| task.replaces).collect();
        let mut tasks = BTreeMap::new();
        for (task, node) in staying().filter(|(task, _)| !replaced.contains(&task.id)) {
            let destination = store.destination(task.service, task.id);
            destination.iter().for_each(|to| capacity.take(*to, &task.spec.resources.reserved));
            *tasks.entry(destination.unwrap_or(node)).or_default() += 1;
        }
        Self { store, tasks, capacity, ports: Claims::new() }
    }

    fn load(&self, node: NodeId) -> usize {
        self.tasks.get(&node).copied().unwrap_or(0)
    }

    /// Orders nodes as the scheduler does, the emptiest first.
    fn compare(&self, layout: &Layout<'_>, a: NodeId, b: NodeId) -> Ordering {
        layout.counts(a).cmp(layout.counts(b)).then_with(|| self.load(a).cmp(&self.load(b)))
    }

    /// Spreads the tasks of one service evenly.
    fn spread(&mut self, layout: &mut Layout<'_>) {
        let mut sources: BTreeSet<NodeId> = layout.movable.keys().copied().collect();
        while let Some(&from) = sources.iter().max_by(|a, b| self.compare(layout, **a, **b)) {
            if !self.move_one(layout, from, |gain, _| gain.is_gt()) {
                sources.remove(&from);
            }
        }
    }

    /// Evens out the total number of tasks across the nodes.
    fn even_out_nodes(&mut self, layouts: &mut [Layout<'_>]) {
        let mut sources: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, layout) in layouts.iter().enumerate() {
            layout.movable.keys().for_each(|node| sources.entry(*node).or_default().push(index));
        }
        while let Some((&from, remaining)) =
            sources.iter_mut().max_by_key(|(it, _)| self.load(**it))
        {
            let Some(&index) = remaining.last() else {
                sources.remove(&from);
                continue;
            };
            let load = self.load(from);
            let helps = |gain: Ordering, other: usize| gain.then(load.cmp(&(other + 1))).is_gt();
            if !self.move_one(&mut layouts[index], from, helps) {
                remaining.pop();
            }
        }
    }

    /// Plans to move one task from the node `from` to the emptiest node that has room for it.
    /// Returns whether it found such a move.
    ///
    /// `helps` decides whether a move is worthwhile. It receives the move's [effect on the
    /// service's spread](Layout::gain) and the destination's task count.
    fn move_one(
        &mut self,
        layout: &mut Layout<'_>,
        from: NodeId,
        helps: impl Fn(Ordering, usize) -> bool,
    ) -> bool {
        let next = layout.movable.get(&from).and_then(|tasks| tasks.last());
        let Some(&(slot, task)) = next.filter(|_| layout.moves.len() < MOVES_MAX) else {
            return false;
        };
        let ports = |to| host_ports::choose(self.store, task, to, &self.ports);
        let best = (layout.groups.keys().copied())
            .filter(|to| helps(layout.gain(from, *to), self.load(*to)))
            .filter(|to| self.capacity.lacks(*to, task).is_empty())
            .filter(|to| {
                !reaches_max_per_node(&task.spec, || layout.counts(*to).last().unwrap_or(0))
            })
            .filter_map(|to| Some((to, ports(to)?)))
            .min_by(|(a, _), (b, _)| self.compare(layout, *a, *b));
        let Some((to, ports)) = best else { return false };
        self.ports.extend(ports.iter().map(|port| (to, port.key())));
        self.capacity.take(to, &task.spec.resources.reserved);
        self.tasks.insert(from, self.load(from).saturating_sub(1));
        self.tasks.insert(to, self.load(to) + 1);
        layout.shift(from, to);
        layout.movable.entry(from).or_default().pop();
        layout.moves.insert(task.id, Move { slot, from, to });
        true
    }
}
