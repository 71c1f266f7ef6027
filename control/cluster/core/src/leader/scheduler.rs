//! Assigns pending tasks to nodes that meet their requirements. Tasks are spread first over the
//! values of the service's placement labels. Then the scheduler prefers the node with the fewest
//! tasks of the service, then the fewest tasks overall, then the lowest id. Nodes on which the
//! service keeps failing come last.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{
    Cause, Failure, NodeId, Revision, ServiceId, TaskId,
    spec::{Constraint, Spread},
    task::TaskState,
};

use super::{
    placement::{Needs, is_replica_on, placed, reaches_max_per_node},
    places::Places,
    restart::{is_held, ran},
    room::{MEMORY, Room},
    view::Round,
};
use crate::{
    command::TaskChange,
    model::{Availability, Node, NodeState, Task},
    store::{Claim, Claims},
};

/// This many failures of the same spec within [`FAILURE_WINDOW_MS`] rank a node last (Swarm's
/// numbers). One failure is enough if the task never ran, because the next attempt is delayed, and
/// a node with a full disk has the fewest tasks and would be chosen again.
const FAILURES: usize = 5;
const FAILURE_WINDOW_MS: u64 = 5 * 60 * 1000;

/// A node's `gw0` range has room for this many tasks.
const NODE_TASKS: usize = 65_000;

pub(super) fn plan(round: &mut Round<'_>, all: &BTreeMap<ServiceId, Places<'_>>) {
    let mut use_of = Use {
        load: round.memory.work_queue.loads.load(),
        room: round.room.clone(),
        ports: Claims::new(),
    };
    let made = std::mem::take(&mut round.made);
    let mut new: BTreeMap<ServiceId, Vec<&Task>> = BTreeMap::new();
    made.iter().for_each(|task| new.entry(task.service).or_default().push(task));
    // Services without newly created tasks come first, because their tasks are already waiting.
    let (waiting, growing): (Vec<_>, Vec<_>) =
        all.iter().partition(|(id, _)| !new.contains_key(id));
    for (service, places) in waiting.into_iter().chain(growing) {
        let pending = |task: &&Task| {
            task.status.state == TaskState::Pending
                && task.desired <= TaskState::Running
                && !is_held(task)
                && !round.ends(task.id)
        };
        let mut tasks: Vec<&Task> = places.values().flatten().copied().filter(pending).collect();
        tasks.sort_by_key(|task| task.age());
        tasks.extend(new.remove(service).into_iter().flatten());
        if !tasks.is_empty() {
            round.select_service(*service);
            spread(round, *service, &tasks, &mut use_of);
        }
    }
}

/// The usage of nodes, including this round's assignments.
struct Use {
    /// The number of tasks on each node.
    load: BTreeMap<NodeId, usize>,
    room: Room,
    ports: Claims,
}

/// A node's sort key: whether it is ranked last, its tasks of this service, all its tasks, and its
/// id.
type Rank = (bool, usize, usize, NodeId);

/// A tree that groups nodes by the values of the spread labels. Its leaves hold the nodes. Without
/// spread labels it has a single leaf.
struct Branches<'a> {
    leaves: BTreeMap<Vec<&'a str>, BTreeSet<Rank>>,
    /// The number of the service's tasks in each subtree, keyed by the label values on its path.
    copies: BTreeMap<Vec<&'a str>, usize>,
}

impl<'a> Branches<'a> {
    fn new(nodes: impl Iterator<Item = (&'a Node, Rank)>, over: &[Spread]) -> Self {
        let mut branches = Self { leaves: BTreeMap::new(), copies: BTreeMap::new() };
        for (node, rank) in nodes {
            let value = |spread: &Spread| node.spec.labels.get(&spread.label).map_or("", |v| v);
            let path: Vec<&str> = over.iter().map(value).collect();
            branches.count(&path, rank.1);
            branches.leaves.entry(path).or_default().insert(rank);
        }
        branches
    }

    fn count(&mut self, path: &[&'a str], copies: usize) {
        for depth in 1..=path.len() {
            *self.copies.entry(path[..depth].to_vec()).or_default() += copies;
        }
    }

    /// The best-ranked node that fits, taking the branch with the fewest tasks at each level.
    fn best(&self, fits: impl Fn(&Rank) -> bool) -> Option<(Vec<&'a str>, Rank)> {
        let mut paths: Vec<&Vec<&str>> = self.leaves.keys().collect();
        let copies = |path: &[&str]| self.copies.get(path).copied().unwrap_or(0);
        paths.sort_by_cached_key(|path| {
            (1..=path.len()).map(|depth| copies(&path[..depth])).collect::<Vec<_>>()
        });
        let find = |last: bool| {
            paths.iter().find_map(|path| {
                let mut ranks = self.leaves[*path].iter();
                let rank = ranks.find(|rank| rank.0 == last && fits(rank))?;
                Some(((*path).clone(), *rank))
            })
        };
        find(false).or_else(|| find(true))
    }

    /// Counts one more task of the service on a node. A node that becomes full is removed from the
    /// tree.
    fn put(&mut self, path: &[&'a str], rank: Rank) {
        self.count(path, 1);
        let (last, copies, task_count, node) = rank;
        if let Some(leaf) = self.leaves.get_mut(path) {
            leaf.remove(&rank);
            if task_count + 1 < NODE_TASKS {
                leaf.insert((last, copies + 1, task_count + 1, node));
            }
        }
    }
}

fn spread(round: &mut Round<'_>, service: ServiceId, tasks: &[&Task], use_of: &mut Use) {
    let store = round.store;
    let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut failures: BTreeMap<NodeId, usize> = BTreeMap::new();
    let current = store.services.get(&service);
    let spec_version = current.map(|service| service.spec_version);
    for task in store.tasks.of(service) {
        if let Some(node) = placed(task).filter(|node| is_replica_on(task, service, *node)) {
            *copies.entry(node).or_default() += 1;
        }
        let failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
            && Some(task.spec_version) == spec_version
            && round.now_ms.saturating_sub(task.status.since_ms) < FAILURE_WINDOW_MS;
        if let Some(node) = task.node.filter(|_| failed) {
            *failures.entry(node).or_default() += if ran(task) { 1 } else { FAILURES };
        }
    }
    let count = |map: &BTreeMap<NodeId, usize>, node| map.get(&node).copied().unwrap_or(0);
    let nodes = (store.nodes.values())
        .filter(|node| node.accepts_tasks())
        .map(|node| {
            let id = node.id;
            let last = round.is_silent(id) || count(&failures, id) >= FAILURES;
            (node, (last, count(&copies, id), count(&use_of.load, id), id))
        })
        .filter(|(_, (_, _, load, _))| *load < NODE_TASKS);
    let over = current.map_or(&[][..], |service| &service.spec.task.spread);
    let mut branches = Branches::new(nodes, over);
    // No capacity is freed during a round. So once a task is refused, every equivalent task is
    // refused for the same reason.
    type Like = (Revision, Option<NodeId>, Option<NodeId>, Option<TaskId>);
    let mut refused: BTreeMap<Like, Failure> = BTreeMap::new();
    for task in tasks {
        let ports = |node| store.choose_host_ports(&Claim::of(task), node, &use_of.ports);
        let (needs, required) = (Needs::from(*task), store.required_node(task));
        let fits = |(_, copies, _, id): &Rank| {
            required.is_none_or(|chosen| chosen == *id)
                && use_of.room.lacks(*id, task).is_empty()
                && !reaches_max_per_node(&task.spec, || *copies)
                && store.nodes.get(id).is_some_and(|node| needs.are_met_by(store, node))
                && ports(*id).is_some()
        };
        let heir = store.inherits_host_ports(task).then_some(task.id);
        let like = (task.spec_version, required, use_of.room.kept_on(task.id), heir);
        let best = if refused.contains_key(&like) { None } else { branches.best(fits) };
        let Some((path, rank)) = best else {
            let why = refused.entry(like).or_insert_with(|| refusal(round, task, use_of, &copies));
            if why.text != task.status.err {
                let (err, cause) = (why.text.clone(), Some(why.cause));
                round.push(TaskChange::Explain { id: task.id, err, cause });
            }
            continue;
        };
        let node = rank.3;
        let claimed = ports(node).unwrap_or_default();
        use_of.ports.extend(claimed.iter().map(|port| (node, port.key())));
        branches.put(&path, rank);
        *copies.entry(node).or_default() += 1;
        *use_of.load.entry(node).or_default() += 1;
        use_of.room.give_up(task.id);
        use_of.room.take(node, &task.spec.resources.reserved);
        round.push(TaskChange::Assign { id: task.id, node });
    }
}

/// Explains why no node accepts a task. The message begins with Swarm's wording.
fn refusal(
    round: &Round<'_>,
    task: &Task,
    Use { room, ports, .. }: &Use,
    copies: &BTreeMap<NodeId, usize>,
) -> Failure {
    let (nodes, required) = (round.store.nodes.values(), round.store.required_node(task));
    let asked = nodes.filter(|node| required.is_none_or(|chosen| chosen == node.id));
    // The number in each key orders the reasons in the message.
    let mut unfit: BTreeMap<(u8, String, Cause), usize> = BTreeMap::new();
    let mut failing: BTreeMap<String, usize> = BTreeMap::new();
    let mut unavailable = [
        (0, "down"),
        (0, "disconnected"),
        (0, "not heard of yet"),
        (0, "drained"),
        (0, "paused"),
        (0, "full"),
        (0, "shutting down"),
    ];
    for node in asked {
        let (spec, lacks) = (&task.spec, room.lacks(node.id, task));
        let enough = || reaches_max_per_node(spec, || copies.get(&node.id).copied().unwrap_or(0));
        let clear = Needs::from(task).out_of_reach(round.store, node).map(|it| &it.spec.name);
        let no_ipv6 = Needs::from(task).lacks_ipv6(round.store, node);
        let denied = node.denies(spec).map(|denied| denied.to_string());
        let why = match (node.status.state, node.spec.availability) {
            (NodeState::Down, _) => Err(0),
            (NodeState::Disconnected, _) => Err(1),
            (NodeState::Unknown, _) => Err(2),
            (NodeState::Ready, Availability::Drain) => Err(3),
            (NodeState::Ready, Availability::Pause) => Err(4),
            _ if node.description.is_shutting_down() => Err(6),
            _ if !node.satisfies(&spec.constraints) => {
                let fails = |one: &&Constraint| !node.satisfies(std::slice::from_ref(one));
                let fails: BTreeSet<_> =
                    spec.constraints.iter().filter(fails).map(ToString::to_string).collect();
                fails.into_iter().for_each(|one| *failing.entry(one).or_default() += 1);
                Ok((0, "scheduling constraints not satisfied".to_owned(), Cause::Constraints))
            }
            _ if !node.is_one_of(&spec.platforms) => {
                Ok((1, "unsupported platform".to_owned(), Cause::NoNode))
            }
            _ if !node.understands(spec) => {
                Ok((2, "meshd too old for this task".to_owned(), Cause::NoNode))
            }
            _ if Needs::from(task).lacks_policy(round.store, node) => {
                Ok((2, "meshd too old for network policy".to_owned(), Cause::NoNode))
            }
            _ if !node.runs(spec) => {
                Ok((3, format!("no runtime {}", spec.runtime.name()), Cause::NoNode))
            }
            _ if denied.is_some() => Ok((3, denied.unwrap_or_default(), Cause::NoNode)),
            _ if clear.is_some() => {
                let name = clear.map_or("", String::as_str);
                Ok((3, format!("no clear network {name} (outbound-only)"), Cause::NoNode))
            }
            _ if no_ipv6.is_some() => Ok((3, no_ipv6.unwrap_or_default(), Cause::NoNode)),
            _ if !lacks.is_empty() => {
                let cause = match lacks.contains(&MEMORY) {
                    true => Cause::InsufficientMemory,
                    false => Cause::InsufficientResources,
                };
                Ok((4, format!("insufficient {}", lacks.join(" and ")), cause))
            }
            _ if enough() => {
                Ok((5, "max replicas per node reached".to_owned(), Cause::MaxReplicas))
            }
            _ if round.store.choose_host_ports(&Claim::of(task), node.id, ports).is_none() => {
                Ok((6, "host-mode port already in use".to_owned(), Cause::HostPortInUse))
            }
            (NodeState::Ready, Availability::Active) => Err(5),
        };
        match why {
            Ok(why) => *unfit.entry(why).or_default() += 1,
            Err(at) => unavailable[at].0 += 1,
        }
    }
    let nodes = |count: usize| format!("{count} {}", if count == 1 { "node" } else { "nodes" });
    let cause = easiest_to_fix(unfit.keys().map(|(_, _, cause)| *cause));
    let unfit = unfit.into_iter().map(|((_, why, _), count)| format!("{why} on {}", nodes(count)));
    let mut reasons: Vec<String> = unfit.collect();
    let parts: Vec<_> = unavailable.iter().filter(|(count, _)| *count > 0).collect();
    if !parts.is_empty() {
        let rest = parts.iter().map(|(count, _)| count).sum();
        let parts: Vec<_> = parts.iter().map(|(count, what)| format!("{count} {what}")).collect();
        let parts = parts.join(", ");
        reasons.push(format!("{} not available for new tasks: {parts}", nodes(rest)));
    }
    if reasons.is_empty() {
        return Failure::new(cause, "no suitable node");
    }
    // The failing constraints come after the text that clients match on.
    let failing = failing.iter().map(|(one, count)| format!("{one} fails on {}", nodes(*count)));
    let failing = failing.collect::<Vec<_>>().join(", ");
    let colon = if failing.is_empty() { "" } else { ": " };
    Failure::new(cause, format!("no suitable node ({}){colon}{failing}", reasons.join("; ")))
}

/// Picks one of the nodes' causes for refusing a task. A lack of capacity comes first.
pub(crate) fn easiest_to_fix(causes: impl Iterator<Item = Cause>) -> Cause {
    const ORDER: [Cause; 5] = [
        Cause::InsufficientMemory,
        Cause::InsufficientResources,
        Cause::HostPortInUse,
        Cause::MaxReplicas,
        Cause::Constraints,
    ];
    let causes: BTreeSet<Cause> = causes.collect();
    ORDER.into_iter().find(|cause| causes.contains(cause)).unwrap_or(Cause::NoNode)
}

#[cfg(test)]
#[path = "scheduler_tests.rs"]
mod tests;
