//! Assigns pending tasks to nodes that meet their requirements.
//!
//! Tasks are first spread evenly over the values of the node labels in the service's placement
//! preferences, such as zones. Within such a group, the scheduler prefers the node with the fewest
//! tasks of the service, then the fewest tasks overall, then the lowest id. Nodes on which the
//! service keeps failing come last. A task that is being replaced counts only in a tie, and so
//! does one of the other version while a canary runs.
//!
//! A task with local data is not spread: it returns to its [`HomeNode`].

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{
    Cause, Failure, NodeId, Revision, ServiceId, TaskId, spec::Spread, task::TaskState,
};

use super::{
    capacity::{FreeCapacity, MEMORY},
    homes::{self, Fallback, HomeNode},
    host_ports,
    placement::{Needs, assigned_node, is_replica_on, reaches_max_per_node},
    places::{Places, occupant},
    quota::Quotas,
    restart::is_held,
    round::Round,
    succession,
};
use crate::{
    command::TaskChange,
    model::{Availability, Node, NodeState, Service, Task},
    store::Claims,
};

/// A node is ranked last once this many tasks with the same spec have failed on it within
/// [`FAILURE_WINDOW_MS`]. Both values match Swarm's.
///
/// Without this rule a broken node, such as one with a full disk, would get every retry, because it
/// has the fewest tasks.
///
/// A single failure is enough if the task never ran. The restart delay grows with each such
/// failure, so further attempts on that node would take too long.
const FAILURES_MAX: usize = 5;
const FAILURE_WINDOW_MS: u64 = 5 * 60 * 1000;

/// The maximum number of tasks on a node. It is limited by the node's address range for the tasks'
/// gateway interfaces (`gw0`).
const NODE_TASKS_MAX: usize = 65_000;

pub(super) fn plan(round: &mut Round<'_>, all: &BTreeMap<ServiceId, Places<'_>>) {
    let mut usage = NodeUsage {
        load: round.memory.work_queue.loads.load(),
        capacity: round.capacity.clone(),
        ports: Claims::new(),
        quotas: Quotas::default(),
    };
    let created = std::mem::take(&mut round.created);
    let mut new: BTreeMap<ServiceId, Vec<&Task>> = BTreeMap::new();
    created.iter().for_each(|task| new.entry(task.service).or_default().push(task));
    // Schedule first the services for which this call of `decide` created no task. Their pending
    // tasks have waited longer, so they get any free capacity first.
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
            spread(round, *service, places, &tasks, &mut usage);
        }
    }
}

/// The usage of nodes, including assignments that are not in the store yet.
struct NodeUsage {
    /// The number of tasks on each node.
    load: BTreeMap<NodeId, usize>,
    capacity: FreeCapacity,
    ports: Claims,
    quotas: Quotas,
}

/// A node's sort key, where the lowest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the node sends no heartbeats, or the service keeps failing on it.
    is_avoided: bool,
    /// The service's tasks that are not being replaced. If the others counted, a start-first update
    /// would crowd some nodes and leave others empty.
    staying: usize,
    /// All of the service's tasks. In a tie this keeps a task away from its predecessor, which may
    /// hold a port or a lock on the node.
    replicas: usize,
    /// The tasks of all services.
    load: usize,
    node: NodeId,
}

/// A tree that groups nodes by the labels over which a service spreads its tasks, such as zone and
/// then rack. The leaves hold the nodes. If the service names no such label, there is a single
/// leaf.
struct SpreadTree<'a> {
    leaves: BTreeMap<Vec<&'a str>, BTreeSet<Rank>>,
    /// The sums of [`Rank::staying`] and [`Rank::replicas`] in each subtree, keyed by the label
    /// values on its path.
    replica_counts: BTreeMap<Vec<&'a str>, (usize, usize)>,
}

impl<'a> SpreadTree<'a> {
    fn new(nodes: impl Iterator<Item = (&'a Node, Rank)>, preferences: &[Spread]) -> Self {
        let mut tree = Self { leaves: BTreeMap::new(), replica_counts: BTreeMap::new() };
        for (node, rank) in nodes {
            let value = |spread: &Spread| node.spec.labels.get(&spread.label).map_or("", |v| v);
            let path: Vec<&str> = preferences.iter().map(value).collect();
            tree.count(&path, rank.staying, rank.replicas);
            tree.leaves.entry(path).or_default().insert(rank);
        }
        tree
    }

    fn count(&mut self, path: &[&'a str], staying: usize, replicas: usize) {
        for depth in 1..=path.len() {
            let sums = self.replica_counts.entry(path[..depth].to_vec()).or_default();
            *sums = (sums.0 + staying, sums.1 + replicas);
        }
    }

    /// Returns the best-ranked node that `fits` accepts. At each level of the spread tree, it
    /// prefers the branch that has the fewest tasks of the service.
    fn best(&self, fits: impl Fn(&Rank) -> bool) -> Option<(Vec<&'a str>, Rank)> {
        let mut paths: Vec<&Vec<&str>> = self.leaves.keys().collect();
        let count = |path: &[&str]| self.replica_counts.get(path).copied().unwrap_or_default();
        paths.sort_by_cached_key(|path| {
            (1..=path.len()).map(|depth| count(&path[..depth])).collect::<Vec<_>>()
        });
        let find = |is_avoided: bool| {
            paths.iter().find_map(|path| {
                let mut ranks = self.leaves[*path].iter();
                let rank = ranks.find(|rank| rank.is_avoided == is_avoided && fits(rank))?;
                Some(((*path).clone(), *rank))
            })
        };
        find(false).or_else(|| find(true))
    }

    /// Like [`Self::best`], but each of the `preferred` nodes gets one task first.
    fn best_near(
        &self,
        preferred: &BTreeSet<NodeId>,
        fits: impl Fn(&Rank) -> bool,
    ) -> Option<(Vec<&'a str>, Rank)> {
        if preferred.is_empty() {
            return self.best(fits);
        }

        let is_preferred =
            |rank: &Rank| preferred.contains(&rank.node) && rank.staying == 0 && !rank.is_avoided;
        self.best(|rank| is_preferred(rank) && fits(rank)).or_else(|| self.best(fits))
    }

    /// Counts one more task of the service on a node. A node that reaches `NODE_TASKS_MAX` tasks is
    /// no longer a candidate for further tasks.
    fn add_task(&mut self, path: &[&'a str], rank: Rank) {
        self.count(path, 1, 1);
        let [staying, replicas, load] = [rank.staying + 1, rank.replicas + 1, rank.load + 1];
        if let Some(leaf) = self.leaves.get_mut(path) {
            leaf.remove(&rank);
            if load < NODE_TASKS_MAX {
                leaf.insert(Rank { staying, replicas, load, ..rank });
            }
        }
    }
}

fn spread(
    round: &mut Round<'_>,
    service: ServiceId,
    places: &Places<'_>,
    tasks: &[&Task],
    usage: &mut NodeUsage,
) {
    let store = round.store;
    let mut replica_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut staying_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    let wanted = store.tasks.of(service).filter(|task| task.desired <= TaskState::Running);
    let replaced: BTreeSet<TaskId> = wanted.filter_map(|task| task.replaces).collect();
    let mut failures: BTreeMap<NodeId, usize> = BTreeMap::new();
    let current = store.services.get(&service);
    let spec_version = current.map(|service| service.spec_version);

    // Only one version outlasts a canary, so each must be spread by itself.
    let is_canary = |task: &Task| current.is_some_and(|service| service.is_canary(task));
    let versions: BTreeSet<bool> = tasks.iter().copied().map(is_canary).collect();
    let stays = |task: &Task| !replaced.contains(&task.id) && versions.contains(&is_canary(task));

    for task in store.tasks.of(service) {
        if let Some(node) = assigned_node(task).filter(|node| is_replica_on(task, service, *node)) {
            *replica_counts.entry(node).or_default() += 1;
            *staying_counts.entry(node).or_default() += usize::from(stays(task));
        }
        let failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
            && Some(task.spec_version) == spec_version
            && round.now_ms.abs_diff(task.status.since_ms) < FAILURE_WINDOW_MS;
        if let Some(node) = task.node.filter(|_| failed) {
            *failures.entry(node).or_default() += if task.has_run() { 1 } else { FAILURES_MAX };
        }
    }
    let count = |map: &BTreeMap<NodeId, usize>, node| map.get(&node).copied().unwrap_or(0);

    // Tasks with a home choose first, so that the others spread around them.
    let mut tasks: Vec<_> = tasks.iter().map(|task| (*task, HomeNode::of(store, task))).collect();
    tasks.sort_by_key(|(_, home)| home.is_none_or(|home| home.node.status.lost));

    let drained_homes: BTreeSet<NodeId> = (tasks.iter())
        .filter_map(|(task, home)| Some((*task, home.as_ref()?.node)))
        .filter(|(task, node)| homes::is_exempt_from_drain(store, task, node))
        .map(|(_, node)| node.id)
        .collect();
    let nodes = (store.nodes.values())
        .filter(|node| node.accepts_tasks() || drained_homes.contains(&node.id))
        .filter(|node| !store.is_too_old(&node.description))
        .map(|node| {
            let id = node.id;
            let is_avoided = round.is_silent(id) || count(&failures, id) >= FAILURES_MAX;
            let [staying, replicas, load] =
                [&staying_counts, &replica_counts, &usage.load].map(|map| count(map, id));
            (node, Rank { is_avoided, staying, replicas, load, node: id })
        })
        .filter(|(_, rank)| rank.load < NODE_TASKS_MAX);
    let preferences = current.map_or(&[][..], |service| &service.spec.task.spread);
    let mut tree = SpreadTree::new(nodes, preferences);
    // Cache refusals by class of task. No capacity is freed during a scheduling pass, so once a
    // task fits on no node, every equivalent task fails for the same reason.
    type TaskClass = (Revision, Option<NodeId>, Option<NodeId>, Option<TaskId>);
    let mut refused: BTreeMap<TaskClass, Failure> = BTreeMap::new();
    let mut expected = expected_slots(round, places);

    for (task, home) in tasks {
        if let Some(why) = usage.quotas.refusal(store, (service, task.place()), &task.spec) {
            explain(round, task, &Failure::new(Cause::Other, why));
            continue;
        }

        if let Some(why) = homes::awaited_lock(store, task) {
            explain(round, task, &Failure::new(Cause::MountInUse, why));
            continue;
        }

        let hold = store.hold_of(task);
        if let Some(hold) = &hold
            && home.is_none()
        {
            explain(round, task, &homes::wait_reason(store, hold, String::new));
            continue;
        }

        let ports = |node| host_ports::choose(store, task, node, &usage.ports);
        let needs = Needs::from(task);
        let fits = |Rank { replicas, node: id, .. }: &Rank| {
            usage.capacity.lacks(*id, task).is_empty()
                && !reaches_max_per_node(&task.spec, || *replicas)
                && store.nodes.get(id).is_some_and(|node| needs.are_met_by(store, node))
                && (!drained_homes.contains(id) || hold.as_ref().is_some_and(|it| it.node == *id))
                && ports(*id).is_some()
                && store.lock_against(task, *id).is_none()
        };

        let mut required = store.required_node(task);
        if let Some(home) = home {
            let fits_at_home = tree.best(|rank| rank.node == home.node.id && fits(rank)).is_some();
            match homecoming(round, task, home, fits_at_home) {
                Homecoming::Now => required = Some(home.node.id),
                Homecoming::AfterPredecessor => continue,
                Homecoming::Later => {
                    let misfit =
                        || refusal(round, task, Some(home.node.id), usage, &replica_counts);
                    let reason = match &hold {
                        Some(hold) => homes::wait_reason(store, hold, || misfit().text),
                        None => with_awaited_home(misfit(), home),
                    };
                    explain(round, task, &reason);
                    continue;
                }
                Homecoming::Never => {}
            }
        }

        if required.is_none() && awaits_last_write(round, task) {
            continue;
        }

        let port_inheritor = store.inherits_host_ports(task).then_some(task.id);
        let class =
            (task.spec_version, required, usage.capacity.reserved_node(task.id), port_inheritor);
        let leaves_room = |rank: &Rank| match count(&expected, rank.node) {
            0 => true,
            slots => {
                task.spec.host_ports.is_empty()
                    && !reaches_max_per_node(&task.spec, || rank.replicas + slots)
            }
        };
        let is_choice = |rank: &Rank| match required {
            Some(node) => node == rank.node && fits(rank),
            None => leaves_room(rank) && fits(rank),
        };
        let best = match refused.contains_key(&class) {
            true => None,
            false => tree.best_near(&homes::preferred_nodes(store, task), is_choice),
        };
        let Some((path, rank)) = best else {
            let reason = refused
                .entry(class)
                .or_insert_with(|| refusal(round, task, required, usage, &replica_counts));
            explain(round, task, reason);
            continue;
        };

        if let Some(slots) = home.and_then(|home| expected.get_mut(&home.node.id)) {
            *slots = slots.saturating_sub(1);
        }

        let node = rank.node;
        let claimed = ports(node).unwrap_or_default();
        usage.ports.extend(claimed.iter().map(|port| (node, port.key())));
        tree.add_task(&path, rank);
        *replica_counts.entry(node).or_default() += 1;
        *usage.load.entry(node).or_default() += 1;
        usage.quotas.take(store, task);
        usage.capacity.release(task.id);
        usage.capacity.take(node, &task.spec.resources.reserved);
        round.push(TaskChange::Assign { id: task.id, node });
    }
}

/// Adds to a refusal that the task, which has no hold, waits for its home.
fn with_awaited_home(mut reason: Failure, home: HomeNode<'_>) -> Failure {
    reason.text += &format!(": it waits for its data on node {}", home.node.name());
    if home.fallback == Fallback::Waits {
        reason.text += ", because of the label mesh.volumes=stay";
    } else if home.node.status.lost {
        reason.text += ", for up to 5 minutes";
    }
    reason
}

/// Whether a task's predecessor is still stopping on a blank volume. Some programs write only when
/// they stop, and that data would hold the task.
fn awaits_last_write(round: &Round<'_>, task: &Task) -> bool {
    let store = round.store;
    let Some(home) = store.home_of(task) else { return false };
    let Some(service) = store.services.get(&task.service) else { return false };

    let may_write = |old: &Task| {
        old.node == Some(home.node)
            && old.desired > TaskState::Running
            && succession::blocks(store, old, None, round.now_ms)
    };
    store.keeps_with_data(&service.spec)
        && store.tasks.at(task.service, task.place()).any(may_write)
}

/// For each node, the slots that are between two tasks and will return to it. Another slot must not
/// take their host ports or their share of `--replicas-max-per-node` meanwhile.
fn expected_slots(round: &Round<'_>, places: &Places<'_>) -> BTreeMap<NodeId, usize> {
    let occupants = places.values().filter_map(|tasks| occupant(tasks));
    let absent = occupants.filter(|task| task.node.is_none() || round.ends(task.id));

    let mut slots = BTreeMap::new();
    for home in absent.filter_map(|task| HomeNode::of(round.store, task)) {
        *slots.entry(home.node.id).or_default() += 1;
    }
    slots
}

/// When a task is assigned to its home.
enum Homecoming {
    Now,
    /// When the earlier task that is stopping there has ended. That needs no explanation.
    AfterPredecessor,
    /// When the home is available and has room.
    Later,
    /// The task starts on another node, without its data.
    Never,
}

fn homecoming(round: &mut Round<'_>, task: &Task, home: HomeNode<'_>, fits: bool) -> Homecoming {
    let store = round.store;
    let is_only_task = store.services.get(&task.service).is_some_and(Service::has_one_slot);

    if home.node.status.lost && home.fallback == Fallback::FailsOver {
        return match home.restart_deadline_ms(round.memory.first_quorum_ms, round.now_ms) {
            Some(deadline_ms) if is_only_task => {
                round.wake(deadline_ms);
                Homecoming::Later
            }
            _ => Homecoming::Never,
        };
    }
    if home.node.status.state != NodeState::Ready
        || home.node.description.is_shutting_down()
        || home.node.is_stalled()
    {
        return if home.fallback == Fallback::Leaves {
            Homecoming::Never
        } else {
            Homecoming::Later
        };
    }

    let slot = store.tasks.at(task.service, task.place());
    for old in slot.filter(|old| assigned_node(old) == Some(home.node.id)) {
        let is_stopping = old.desired > TaskState::Running || round.ends(old.id);
        // A task that was created while its home was away has been told to start at once.
        let would_overlap = task.desired == TaskState::Running;
        if is_stopping && (!fits || would_overlap && task.replaces.is_none()) {
            return Homecoming::AfterPredecessor;
        }

        // A start-first update stops the old task once the new one says that it lacks room.
        if !is_stopping && !fits && round.capacity.clone().reserve_for(store, old, task) {
            return Homecoming::Later;
        }
    }

    match home.fallback {
        _ if fits => Homecoming::Now,
        Fallback::Waits => Homecoming::Later,
        Fallback::FailsOver if is_only_task => Homecoming::Later,
        Fallback::FailsOver | Fallback::Leaves => Homecoming::Never,
    }
}

/// Writes into a task's status why it waits.
fn explain(round: &mut Round<'_>, task: &Task, reason: &Failure) {
    if reason.text != task.status.err {
        let (err, cause) = (reason.text.clone(), Some(reason.cause));
        round.push(TaskChange::Explain { id: task.id, err, cause });
    }
}

/// Explains why no node accepts a task. The message begins with Swarm's wording.
fn refusal(
    round: &Round<'_>,
    task: &Task,
    required: Option<NodeId>,
    NodeUsage { capacity, ports, .. }: &NodeUsage,
    replica_counts: &BTreeMap<NodeId, usize>,
) -> Failure {
    let nodes = round.store.nodes.values();
    let candidates = nodes.filter(|node| required.is_none_or(|chosen| chosen == node.id));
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
        (0, "stalled"),
    ];
    for node in candidates {
        let (spec, lacks) = (&task.spec, capacity.lacks(node.id, task));
        let is_at_max =
            || reaches_max_per_node(spec, || replica_counts.get(&node.id).copied().unwrap_or(0));
        let clear =
            Needs::from(task).unreachable_network(round.store, node).map(|it| &it.spec.name);
        let no_ipv6 = Needs::from(task).lacks_ipv6(round.store, node);
        let fails = Needs::from(task).failing_constraints(round.store, node);
        let fails: BTreeSet<_> = fails.map(|(_, text)| text).collect();
        let denied = node.denies(spec).map(|denied| denied.to_string());
        let reason = match (node.status.state, node.spec.availability) {
            (NodeState::Down, _) => Err(0),
            (NodeState::Disconnected, _) => Err(1),
            (NodeState::Unknown, _) => Err(2),
            (NodeState::Ready, Availability::Drain)
                if !homes::is_exempt_from_drain(round.store, task, node) =>
            {
                Err(3)
            }
            (NodeState::Ready, Availability::Pause) => Err(4),
            _ if node.description.is_shutting_down() => Err(6),
            _ if node.is_stalled() => Err(7),
            _ if !fails.is_empty() => {
                fails.into_iter().for_each(|it| *failing.entry(it).or_default() += 1);
                Ok((0, "scheduling constraints not satisfied".to_owned(), Cause::Constraints))
            }
            _ if !node.is_one_of(&spec.platforms) => {
                Ok((1, "unsupported platform".to_owned(), Cause::NoNode))
            }
            _ if round.store.is_too_old(&node.description) => {
                Ok((2, "meshd too old".to_owned(), Cause::NoNode))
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
            _ if is_at_max() => {
                Ok((5, "max replicas per node reached".to_owned(), Cause::MaxReplicas))
            }
            _ if host_ports::choose(round.store, task, node.id, ports).is_none() => {
                Ok((6, "host-mode port already in use".to_owned(), Cause::HostPortInUse))
            }
            (NodeState::Ready, Availability::Active | Availability::Drain) => Err(5),
        };
        match reason {
            Ok(reason) => *unfit.entry(reason).or_default() += 1,
            Err(at) => unavailable[at].0 += 1,
        }
    }
    let nodes = |count: usize| format!("{count} {}", if count == 1 { "node" } else { "nodes" });
    let cause = Cause::easiest_to_fix(unfit.keys().map(|(_, _, cause)| *cause));
    let unfit =
        unfit.into_iter().map(|((_, reason, _), count)| format!("{reason} on {}", nodes(count)));
    let mut reasons: Vec<String> = unfit.collect();
    let parts: Vec<_> = unavailable.iter().filter(|(count, _)| *count > 0).collect();
    if !parts.is_empty() {
        let rest = parts.iter().map(|(count, _)| count).sum();
        let parts: Vec<_> = parts.iter().map(|(count, state)| format!("{count} {state}")).collect();
        let parts = parts.join(", ");
        reasons.push(format!("{} not available for new tasks: {parts}", nodes(rest)));
    }
    if reasons.is_empty() {
        return Failure::new(cause, "no suitable node");
    }
    // Append the failing constraints after Swarm's `no suitable node (...)`, because clients match
    // on that text.
    let failing = failing
        .iter()
        .map(|(constraint, count)| format!("{constraint} fails on {}", nodes(*count)));
    let failing = failing.collect::<Vec<_>>().join(", ");
    let colon = if failing.is_empty() { "" } else { ": " };
    Failure::new(cause, format!("no suitable node ({}){colon}{failing}", reasons.join("; ")))
}

#[cfg(test)]
#[path = "scheduler_tests.rs"]
mod tests;
