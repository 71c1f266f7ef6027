//! Checks an operation on a volume before anything stops, and builds its lock.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, task::TaskState};

use super::PassedOver;
use crate::{
    command::Rejection,
    leader,
    model::{
        Availability, HomeKey, HomeRow, LockPurpose, Node, NodeState, Place, Service, Source, Task,
        VolumeLock, import_pin, local_data::read_volumes,
    },
    store::Store,
    warnings::listed,
};

/// What a move takes along.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MovePlan {
    /// Its sources are the volumes to copy: the one that was named, and all others of its tasks.
    pub lock: VolumeLock,
    /// The data of those tasks that cannot be moved, such as host directories.
    pub left_behind: BTreeSet<Source>,
}

/// The nodes whose copies of a volume tasks start with. Removed services count only if no other
/// has the volume.
#[must_use]
pub fn home_nodes(store: &Store, volume: &str) -> BTreeSet<NodeId> {
    let source = Source::new(volume);
    let (current, former): (Vec<_>, Vec<_>) =
        store.homes.of_source(&source).partition(|(key, _)| writer(store, key).is_some());

    let rows = if current.is_empty() { former } else { current };
    rows.into_iter()
        .map(|(_, home)| home.node)
        .filter(|node| store.nodes.contains_key(node))
        .collect()
}

/// Plans to read a node's copy of a volume.
///
/// # Errors
/// The node is down or too old, or the tasks could not start there again.
pub fn plan_backup(store: &Store, volume: &str, node: NodeId) -> Result<VolumeLock, Rejection> {
    plan_in_place(store, new_lock(LockPurpose::Backup, node, volume))
}

/// Plans to replace a node's copy of a volume. It becomes the home if the volume has none.
///
/// # Errors
/// As for [`plan_backup`].
pub fn plan_restore(store: &Store, volume: &str, node: NodeId) -> Result<VolumeLock, Rejection> {
    let mut lock = new_lock(LockPurpose::Restore, node, volume);
    lock.homes.extend(first_home(store, volume));

    let source = Source::new(volume);
    let rows = store.homes.of_source(&source);
    let homeless = rows.filter(|(key, home)| {
        !store.nodes.contains_key(&home.node) && !has_sibling_on(store, key, node)
    });
    lock.homes.extend(homeless.map(|(key, _)| key.clone()));
    plan_in_place(store, lock)
}

/// As [`plan_restore`], for a node that the client has not named.
///
/// # Errors
/// Also if the node would become the home, and a writer of the volume could not run there.
pub fn plan_default_restore(
    store: &Store,
    volume: &str,
    node: NodeId,
) -> Result<VolumeLock, Rejection> {
    let lock = plan_restore(store, volume, node)?;
    let target = find_node(store, node)?;

    match check_target(store, &lock, target) {
        Ok(()) => {}
        Err(Rejection::Precondition(reason)) => {
            return Err(Rejection::Precondition(format!("{reason} with --node")));
        }
        Err(other) => return Err(other),
    }

    // The lock does not name the writers of a volume that has never had a home.
    if let Some(key) = first_home(store, volume)
        && let Some(service) = store.services.values().find(|service| {
            service.writes(&key) && !target.satisfies(&service.spec.task.constraints)
        })
    {
        return Err(Rejection::Precondition(format!(
            "the constraints of service {} exclude node {}: choose another node with --node",
            service.spec.name,
            target.name()
        )));
    }
    Ok(lock)
}

fn plan_in_place(store: &Store, lock: VolumeLock) -> Result<VolumeLock, Rejection> {
    let node = working_node(store, lock.node)?;

    if node.spec.availability == Availability::Pause
        && let Some(task) = store.tasks_stopped_by(&lock).next()
    {
        let service = &task.service_name;
        let node = node.name();
        return Err(Rejection::Precondition(format!(
            "service {service} must stop, and could not start again, since node {node} is paused: \
             run `meshctl node update --availability active {node}`"
        )));
    }
    Ok(lock)
}

/// Plans to copy a volume to another node, and to start its tasks there.
///
/// # Errors
/// A node is down or too old, or a service could not run on the target.
pub fn plan_move(
    store: &Store,
    volume: &str,
    from: NodeId,
    to: NodeId,
) -> Result<MovePlan, Rejection> {
    let origin = working_node(store, from)?.name();
    let target = working_node(store, to)?;
    if from == to {
        return Err(Rejection::Invalid(format!("volume {volume} is on node {origin} already")));
    }

    let plan = gather(store, volume, from, to);
    if !plan.lock.homes.iter().any(|key| key.source.as_str() == volume) {
        return Err(Rejection::Precondition(format!(
            "the copy of volume {volume} on node {origin} is not the one in use, and may be out of \
             date: see `meshctl volume ls --cluster`. To go back to it, make that node active and \
             choose it with `meshctl volume use`"
        )));
    }
    if let Some(key) = plan.lock.homes.iter().find(|key| has_sibling_on(store, key, to)) {
        return Err(Rejection::Precondition(format!(
            "another replica of service {} runs with its own {} on node {}: choose another node",
            key.service,
            key.source,
            target.name()
        )));
    }

    let unnamed = plan.lock.sources.iter().filter(|source| source.as_str() != volume);
    let is_taken = |(key, home): &HomeRow<'_>| home.node == to && writer(store, key).is_some();
    let taken = unnamed.flat_map(|source| store.homes.of_source(source)).find(is_taken);
    if let Some((key, _)) = taken {
        return Err(Rejection::Precondition(format!(
            "{} would move too, but service {} has its own on node {}: choose another node",
            key.source,
            key.service,
            target.name()
        )));
    }

    check_target(store, &plan.lock, target)?;
    Ok(plan)
}

/// Collects the slots that use a volume on `from`, their other volumes, the slots of those, and so
/// on. A task needs all of its volumes on one node.
fn gather(store: &Store, volume: &str, from: NodeId, to: NodeId) -> MovePlan {
    let mut lock = new_lock(LockPurpose::Move { from }, to, volume);
    lock.homes.extend(first_home(store, volume));
    let mut left_behind = BTreeSet::new();

    let mut waiting = vec![Source::new(volume)];
    while let Some(source) = waiting.pop() {
        let mut needed = Vec::new();
        for (key, _) in store.homes.of_source(&source).filter(|(_, home)| home.node == from) {
            lock.homes.insert(key.clone());

            let written = companions(store, key).filter(|(_, home)| home.node == from);
            needed.extend(written.map(|(other, _)| other.source.clone()));
            if let Some(service) = writer(store, key) {
                needed.extend(read_volumes(&service.spec.task, service.slot_facts(Some(key.slot))));
            }
        }

        // Readers follow only a volume that somebody writes. Any copy of another volume will do.
        let is_written = lock.homes.iter().any(|key| key.source == source);
        for (service, task) in only_tasks(store, from) {
            let read = Vec::from_iter(read_volumes(&task.spec, store.slot_facts(task)));
            if is_written && read.contains(&source) {
                lock.readers.insert(service.id);
                let keys = store.home_keys(task).into_iter();
                let written = keys.filter(|key| store.homes.get(key).is_some());
                needed.extend(written.map(|key| key.source).chain(read));
            }
        }

        for other in needed {
            // This node has only a reader's stale copy, which must not replace the writer's.
            let homes = home_nodes(store, other.as_str());
            if !homes.is_empty() && !homes.contains(&from) {
                if !homes.contains(&to) {
                    left_behind.insert(other);
                }
                continue;
            }

            if !other.is_movable() {
                left_behind.insert(other);
            } else if lock.sources.insert(other.clone()) {
                waiting.push(other);
            }
        }
    }
    MovePlan { lock, left_behind }
}

/// The services with one slot whose current task is on a node. That of a job may have ended.
fn only_tasks(store: &Store, node: NodeId) -> impl Iterator<Item = (&Service, &Task)> {
    store.services.values().filter(|service| service.has_one_slot()).filter_map(move |service| {
        let mut wanted =
            store.tasks.of(service.id).filter(|task| task.desired <= TaskState::Running);
        let task = wanted.find(|task| task.node == Some(node))?;
        Some((service, task))
    })
}

/// Whether another replica of the key's service has its own copy of the source on a node.
fn has_sibling_on(store: &Store, key: &HomeKey, node: NodeId) -> bool {
    let Some(service) = writer(store, key) else { return false };

    store.homes.slots(&key.service, &key.source, 0..=u64::MAX).any(|(other, home)| {
        let mut tasks = store.tasks.at(service.id, Some(Place::Slot(other.slot)));
        other != key && home.node == node && tasks.any(|task| task.desired <= TaskState::Running)
    })
}

/// The active nodes other than `from`, those with the fewest tasks first. [`plan_move`] says
/// whether a volume can move to one.
#[must_use]
pub fn move_targets(store: &Store, from: NodeId) -> Vec<NodeId> {
    let mut nodes = active_nodes(store);
    nodes.retain(|node| *node != from);
    nodes
}

/// The active nodes on which no slot has a copy of a source, those with the fewest tasks first.
#[must_use]
pub fn empty_targets(store: &Store, name: &str) -> Vec<NodeId> {
    let source = Source::new(name);

    let mut nodes = active_nodes(store);
    nodes.retain(|node| !store.homes.of_source(&source).any(|(_, home)| home.has_copy_on(*node)));
    nodes
}

/// The removed node of this name or id on which a slot still has a copy of a source.
#[must_use]
pub fn removed_holder(store: &Store, name: &str, needle: &str) -> Option<NodeId> {
    let source = Source::new(name);

    store.homes.of_source(&source).find_map(|(_, home)| {
        let mut removed = home.removed_nodes.iter().filter(|(id, _)| home.has_copy_on(**id));
        let (id, _) = removed.find(|(id, name)| *name == needle || id.to_string() == needle)?;
        Some(*id)
    })
}

fn active_nodes(store: &Store) -> Vec<NodeId> {
    let mut loads: BTreeMap<NodeId, usize> = BTreeMap::new();
    let live = store.tasks.values().filter(|task| !task.status.state.is_final());
    for node in live.filter_map(|task| task.node) {
        *loads.entry(node).or_default() += 1;
    }

    let nodes = store.nodes.values().filter(|node| node.accepts_tasks());
    let mut nodes: Vec<NodeId> = nodes.map(|node| node.id).collect();
    nodes.sort_by_key(|node| loads.get(node));
    nodes
}

/// Plans to let tasks use the copy on `node` of a volume or host directory. With `from`, only the
/// slots that have a copy there are affected.
///
/// # Errors
/// It is unclear which replicas are meant, or a service could not run on the node.
pub fn plan_choice(
    store: &Store,
    name: &str,
    from: Option<NodeId>,
    node: NodeId,
) -> Result<VolumeLock, Rejection> {
    let target = find_node(store, node)?;
    let source = Source::new(name);
    let all: Vec<HomeRow<'_>> = store.homes.of_source(&source).collect();

    let mut rows = all.clone();
    rows.retain(|(_, home)| from.is_none_or(|from| home.has_copy_on(from)));
    if let Some(from) = from
        && rows.is_empty()
    {
        let from = store.node_name(from);
        return Err(Rejection::NotFound(format!("no service has used {source} on node {from}")));
    }

    // After a rolling drain, one replica's old copy may be the current one of another.
    let is_open = |(key, home): &HomeRow<'_>| {
        home.is_undecided()
            && home.has_copy_on(node)
            && (home.node == node || from.is_some() || !has_sibling_on(store, key, node))
    };
    let stands_in =
        |(key, home): &HomeRow<'_>| home.node == node && PassedOver::by(store, key).is_some();

    if rows.iter().any(is_open) {
        rows.retain(is_open);
        rows.extend(followers(store, &all, &rows, target));
    } else if rows.iter().any(stands_in) {
        rows.retain(stands_in);
    } else if from.is_none() {
        check_one_copy_each(store, &rows)?;
    }

    let mut lock = new_lock(LockPurpose::Choice, node, name);
    lock.homes.extend(first_home(store, name));
    for (key, _) in rows {
        let alike = companions(store, key).filter(|(_, home)| home.has_copy_on(node));
        lock.homes.extend(alike.map(|(other, _)| other.clone()));
        lock.homes.insert(key.clone());
    }
    lock.sources.extend(lock.homes.iter().map(|key| key.source.clone()));

    check_target(store, &lock, target)?;
    Ok(lock)
}

/// The warnings about readers that a choice stops, but that will not start on the chosen node.
#[must_use]
pub fn stranded_readers(store: &Store, choice: &VolumeLock) -> Vec<String> {
    let Some(target) = store.nodes.get(&choice.node) else { return Vec::new() };
    let is_stranded = |task: &&Task| {
        let is_writer = store.home_keys(task).iter().any(|key| choice.homes.contains(key));
        let is_held = store.home_of(task).is_some_and(|home| home.node != target.id);
        !is_writer && (is_held || !target.satisfies(&task.spec.constraints))
    };

    let tasks = store.tasks_stopped_by(choice).filter(is_stranded);
    let services: BTreeSet<_> = tasks.map(|task| &task.service_name).collect();
    let warning = |service| {
        format!(
            "service {service} goes on reading another copy, since its own data or its constraints \
             keep it from node {}: move that data, or change them",
            target.name()
        )
    };
    services.into_iter().map(warning).collect()
}

/// The slots of other services that are still at home on a volume that `chosen` have left for good,
/// such as a nightly job. They would go on with stale data.
fn followers<'a>(
    store: &Store,
    all: &[HomeRow<'a>],
    chosen: &[HomeRow<'a>],
    target: &Node,
) -> Vec<HomeRow<'a>> {
    let services: BTreeSet<_> = chosen.iter().map(|(key, _)| &key.service).collect();
    let mut left: BTreeSet<_> = chosen.iter().flat_map(|(_, home)| home.others.keys()).collect();
    left.remove(&target.id);
    for (_, home) in all.iter().filter(|(key, _)| services.contains(&key.service)) {
        left.remove(&home.node);
    }

    let follows = |(key, home): &&HomeRow<'a>| {
        let can_follow = |service: &Service| {
            key.source.is_volume() && target.satisfies(&service.spec.task.constraints)
        };
        left.contains(&home.node)
            && !home.is_undecided()
            && writer(store, key).is_none_or(can_follow)
    };
    all.iter().filter(follows).copied().collect()
}

/// Refuses to gather replicas that each have a copy of their own.
fn check_one_copy_each(store: &Store, rows: &[HomeRow<'_>]) -> Result<(), Rejection> {
    for slots in rows.chunk_by(|(one, _), (other, _)| one.service == other.service) {
        let nodes: BTreeSet<_> = slots.iter().map(|(_, home)| home.node).collect();
        if let [(HomeKey { service, source, .. }, _), ..] = slots
            && nodes.len() > 1
        {
            let names: Vec<_> = nodes.into_iter().map(|node| store.node_name(node)).collect();
            return Err(Rejection::Precondition(format!(
                "the replicas of service {service} have their own copies of {source}, on nodes {}: \
                 name the copy to give up with --from",
                listed(&names)
            )));
        }
    }
    Ok(())
}

/// Checks that each service whose tasks would change nodes can run on `target`.
fn check_target(store: &Store, lock: &VolumeLock, target: &Node) -> Result<(), Rejection> {
    let homes = &lock.homes;
    let readers = lock.readers.iter().filter_map(|id| store.services.get(id));
    let changes = |key: &&HomeKey| store.homes.get(key).is_some_and(|home| home.node != target.id);
    let writers = homes.iter().filter(changes).filter_map(|key| writer(store, key));
    let services = writers.chain(readers);
    let services: BTreeMap<_, _> = services.map(|service| (&service.spec.name, service)).collect();

    for (name, service) in services {
        let mut moved = service.clone();
        import_pin::carry(&mut moved.spec, &target.description.hostname);

        let mut lacks = leader::lacks(store, &moved, target.id);
        lacks.extend(split_by_pin(store, service, &moved, homes));
        if !lacks.is_empty() {
            return Err(Rejection::Precondition(format!(
                "service {name} cannot run on node {}: {}. Change that, or choose another node",
                target.name(),
                lacks.join("; ")
            )));
        }
    }
    Ok(())
}

/// Says so if the carried pin would send a slot that does not move away from its data.
fn split_by_pin(
    store: &Store,
    before: &Service,
    after: &Service,
    homes: &BTreeSet<HomeKey>,
) -> Option<String> {
    let name = &before.spec.name;
    let moving: BTreeSet<_> =
        homes.iter().filter(|key| key.service == *name).map(|key| key.slot).collect();
    let is_excluded = |node: &Node| {
        node.satisfies(&before.spec.task.constraints)
            && !node.satisfies(&after.spec.task.constraints)
    };

    let mut staying = store.homes.of_service(name).filter(|(key, _)| !moving.contains(&key.slot));
    let (key, _) = staying.find(|(key, home)| {
        before.writes(key) && store.nodes.get(&home.node).is_some_and(is_excluded)
    })?;
    Some(format!("the import has pinned all its replicas to the node with {}", key.source))
}

/// The existing service that writes to the key's source.
fn writer<'a>(store: &'a Store, key: &HomeKey) -> Option<&'a Service> {
    store.services.named(&key.service).filter(|service| service.writes(key))
}

/// The homes of all sources that a slot writes together with the key's.
fn companions<'a>(store: &'a Store, key: &'a HomeKey) -> impl Iterator<Item = HomeRow<'a>> {
    let service = store.services.named(&key.service);
    let is_written = move |key: &HomeKey| match service {
        Some(service) => service.writes(key),
        None => !key.service.is_empty() && key.source.is_movable(),
    };

    let slot = store.homes.of_service(&key.service).filter(|(other, _)| other.slot == key.slot);
    slot.filter(move |(other, _)| is_written(key) && is_written(other))
}

/// The home to create for a volume that has none. The first service to name the volume adopts it.
fn first_home(store: &Store, volume: &str) -> Option<HomeKey> {
    let source = Source::new(volume);
    let is_unknown = store.homes.of_source(&source).next().is_none();

    is_unknown.then_some(HomeKey { service: String::new(), source, slot: 1 })
}

fn new_lock(purpose: LockPurpose, node: NodeId, volume: &str) -> VolumeLock {
    let sources = BTreeSet::from([Source::new(volume)]);
    VolumeLock {
        purpose,
        node,
        sources,
        homes: BTreeSet::new(),
        readers: BTreeSet::new(),
        renewed_ms: 0,
    }
}

fn find_node(store: &Store, id: NodeId) -> Result<&Node, Rejection> {
    store.nodes.get(&id).ok_or_else(|| Rejection::NotFound(format!("node {id} not found")))
}

/// Finds a node that can send and receive volumes.
fn working_node(store: &Store, id: NodeId) -> Result<&Node, Rejection> {
    let node = find_node(store, id)?;
    let name = node.name();

    if node.status.state != NodeState::Ready && !node.is_cut_off() {
        return Err(Rejection::Precondition(format!(
            "node {name} is {}: bring it back first; `meshctl status` says what it lacks",
            node.status.state.name()
        )));
    }
    Ok(node)
}
