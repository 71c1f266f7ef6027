//! Explains why a node cannot run one more task of a service. It lists all reasons for each node.
//! The scheduler's own error message is shorter, and considers only the first reason per node.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{
    NodeId,
    resources::ResourceSet,
    spec::{ConstraintKey, ServiceMode, TaskSpec},
    task::TaskState,
};

use super::{
    homes::{Fallback, HomeNode, awaited_lock},
    host_ports,
    placement::{Needs, assigned_node, is_replica_on, reaches_max_per_node},
};
use crate::{
    model::{Availability, Node, NodeState, Service, Task},
    store::{Claims, Store},
};

/// How well a node suits a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fit<'a> {
    pub node: &'a Node,
    /// The number of the service's tasks on the node.
    pub tasks: usize,
    /// Why the node accepts no further task. Empty if it accepts one.
    pub lacks: Vec<String>,
}

/// Explains for each node whether it can run another task of `service`. This scans all tasks in the
/// store.
#[must_use]
pub fn why<'a>(store: &'a Store, service: &Service) -> Vec<Fit<'a>> {
    let waits = |task: &&Task| {
        task.status.state == TaskState::Pending && task.desired <= TaskState::Running
    };
    let waiting = store.tasks.of(service.id).find(waits);
    let place = (service.id, waiting.and_then(Task::place));
    let over_quota = super::quota::Quotas::default().refusal(store, place, &service.spec.task);
    let mut fits = fits(store, service, waiting, over_quota.as_ref());

    let Some(task) = waiting else { return fits };
    let lock = awaited_lock(store, task);
    let data = awaited_data(store, task);

    for fit in fits.iter_mut().filter(|fit| fit.lacks.is_empty()) {
        if let Some(lock) = &lock {
            fit.lacks.push(format!("the task {lock}"));
        } else if let Some((node, location)) = &data
            && *node != fit.node.id
        {
            fit.lacks.push(format!("the waiting task's data is on node {location}"));
        }
    }
    fits
}

/// The node with the data that a task waits for, and a text that names both.
fn awaited_data(store: &Store, task: &Task) -> Option<(NodeId, String)> {
    if let Some(hold) = store.hold_of(task) {
        return Some((hold.node, format!("{}: {}", hold.node_name(store), hold.source)));
    }

    let home = HomeNode::of(store, task).filter(|home| home.fallback != Fallback::Leaves)?;
    let sources = store.home_keys(task).into_iter().map(|key| key.source.to_string());
    Some((home.node.id, format!("{}: {}", home.node.name(), Vec::from_iter(sources).join(", "))))
}

/// Why a node could not take over a task of `service` from another node.
pub(crate) fn lacks(store: &Store, service: &Service, node: NodeId) -> Vec<String> {
    let fit = fits(store, service, None, None).into_iter().find(|fit| fit.node.id == node);
    fit.map(|fit| fit.lacks).unwrap_or_default()
}

fn fits<'a>(
    store: &'a Store,
    service: &Service,
    waiting: Option<&Task>,
    over_quota: Option<&String>,
) -> Vec<Fit<'a>> {
    let mut by_node: BTreeMap<NodeId, Vec<&Task>> = BTreeMap::new();
    for task in store.tasks.values() {
        if let Some(node) = assigned_node(task) {
            by_node.entry(node).or_default().push(task);
        }
    }

    let spec = &service.spec.task;
    let global = matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
    let fit = |node: &'a Node| {
        let node_tasks = by_node.get(&node.id).map_or(&[][..], Vec::as_slice);
        let tasks =
            node_tasks.iter().filter(|task| is_replica_on(task, service.id, node.id)).count();
        let mut lacks = static_reasons(store, node, service.into());
        lacks.extend(Needs::from(service).unreachable_network(store, node).map(|network| {
            format!("it is outbound-only, and network {} is not encrypted", network.spec.name)
        }));
        lacks.extend(Needs::from(service).lacks_ipv6(store, node));
        // A node that already runs its task of a global service needs no room for another.
        if !(global && tasks > 0) {
            let reserved = node_tasks.iter().map(|task| &task.spec.resources.reserved);
            let free = reserved.fold(node.capacity(), |free, taken| free.minus(taken));
            lacks.extend(insufficient_resources(&free, &spec.resources.reserved));
            if reaches_max_per_node(spec, || tasks) {
                lacks.push(format!("--replicas-max-per-node {} is reached", spec.max_per_node));
            }
            lacks.extend(over_quota.cloned());
            lacks.extend(ports_in_use(store, node, node_tasks, spec, waiting));
        }
        Fit { node, tasks, lacks }
    };
    store.nodes.values().map(fit).collect()
}

/// The reasons why a node cannot run a task, whatever other tasks it runs: its state, the task's
/// constraints and so on.
fn static_reasons(store: &Store, node: &Node, needs: Needs<'_>) -> Vec<String> {
    let (description, spec) = (&node.description, needs.spec);
    let mut lacks = Vec::new();
    if node.status.state != NodeState::Ready {
        lacks.push(format!("its state is {}", node.status.state.name()));
    }
    if node.spec.availability != Availability::Active {
        lacks.push(format!("its availability is {}", node.spec.availability.name()));
    }
    if node.is_stalled() {
        lacks.push("it is stalled: see `meshctl status`".to_owned());
    }
    lacks.extend(needs.failing_constraints(store, node).map(|(constraint, text)| {
        format!("{text} fails: {}", describe_value(node, &constraint.key))
    }));
    if !node.is_one_of(&spec.platforms) {
        let all = spec.platforms.iter().map(|it| format!("{}/{}", it.os, it.architecture));
        let all = Vec::from_iter(all.collect::<BTreeSet<_>>()).join(", ");
        lacks.push(format!(
            "it is {}/{}, the image is for {all}",
            description.os, description.architecture
        ));
    }
    if store.is_too_old(description) {
        lacks.push("its meshd is too old".to_owned());
    }
    lacks.extend(node.denies(spec).map(|denied| format!("in its meshd.toml: {denied}")));
    if description.is_shutting_down() && node.is_down() {
        lacks.push("it has not returned from its shutdown".to_owned());
    } else if description.is_shutting_down() {
        lacks.push("its machine is shutting down".to_owned());
    } else if !node.runs(spec) {
        lacks.push(format!("it has no runtime {}", spec.runtime.name()));
    }
    lacks
}

/// Describes the node's value for a constraint's key.
fn describe_value(node: &Node, key: &ConstraintKey) -> String {
    let description = &node.description;
    let value = match key {
        ConstraintKey::Id => Some(node.id.to_string()),
        ConstraintKey::Hostname => Some(description.hostname.clone()),
        ConstraintKey::Role => Some(node.spec.role.name().to_owned()),
        ConstraintKey::Ip => Some(node.address.ip().to_string()),
        ConstraintKey::Os => Some(description.os.clone()),
        ConstraintKey::Architecture => Some(description.architecture.clone()),
        ConstraintKey::Label(name) => node.spec.labels.get(name).cloned(),
        ConstraintKey::EngineLabel(name) => description.engine_labels.get(name).cloned(),
    };
    value.map_or_else(
        || "this node has no such label".to_owned(),
        |value| format!("this node's value is `{value}`"),
    )
}

fn insufficient_resources(free: &ResourceSet, wanted: &ResourceSet) -> Vec<String> {
    let cpus: fn(u64) -> String = |nanos| (nanos as f64 / 1e9).to_string();
    let memory: fn(u64) -> String = |bytes| format!("{} MiB", bytes >> 20);
    let count: fn(u64) -> String = |count| count.to_string();
    let standard = [
        ("CPUs", free.nano_cpus, wanted.nano_cpus, cpus),
        ("memory", free.memory_bytes, wanted.memory_bytes, memory),
    ];
    let generic = wanted.generic.iter();
    let generic = generic.map(|(kind, wanted)| (kind.as_str(), free.count(kind), *wanted, count));
    let lacking = standard.into_iter().chain(generic).filter(|(_, free, wanted, _)| free < wanted);
    lacking
        .map(|(name, free, wanted, show)| {
            format!("{name}: needs {}, has {} unreserved", show(wanted), show(free))
        })
        .collect()
}

/// Describes conflicts with the host ports that a task requests.
fn ports_in_use(
    store: &Store,
    node: &Node,
    node_tasks: &[&Task],
    spec: &TaskSpec,
    waiting: Option<&Task>,
) -> Vec<String> {
    // A port in use is not always a conflict, because a pending task may take over the ports of the
    // task that it replaces. So first ask the store whether the pending task would get its ports.
    let is_available =
        waiting.map(|task| host_ports::choose(store, task, node.id, &Claims::new()).is_some());
    if is_available == Some(true) {
        return Vec::new();
    }
    let holders: BTreeMap<_, _> = (node_tasks.iter().rev())
        .flat_map(|task| task.host_ports.iter().map(|held| (held.key(), &task.service_name)))
        .collect();
    let held = spec.host_ports.iter().filter_map(|port| {
        let holder = holders.get(&port.key())?;
        Some(format!("a task of {holder} has host port {}/{}", port.published, port.protocol))
    });
    // A few ports of a range tell the reader enough.
    let held: Vec<String> = held.take(8).collect();
    if held.is_empty() && is_available == Some(false) {
        return vec![match waiting.and_then(|task| host_ports::kept_for(store, task, node.id)) {
            Some(other) => format!("a host port is kept for the next task of {}", other.spec.name),
            None => "a host port is in use".to_owned(),
        }];
    }
    held
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Bench, service};

    #[test]
    fn every_reason_is_listed_for_each_node() {
        let mut bench = Bench::with_nodes(3);
        let mut spec = service("web", 2, &[]);
        spec.task.constraints = vec!["node.role==worker".parse().unwrap()];
        spec.task.max_per_node = 1;
        bench.node_state(3, NodeState::Down);
        let web = bench.create_service(1, spec);
        bench.run();
        let lines = |service: &Service| -> Vec<String> {
            let fits = why(&bench.store, service).into_iter();
            fits.map(|it| format!("{} {}: {}", it.node.name(), it.tasks, it.lacks.join("; ")))
                .collect()
        };
        let mut web = bench.store.services[&web].clone();
        let expected = [
            "n1 0: node.role==worker fails: this node's value is `manager`",
            "n2 1: --replicas-max-per-node 1 is reached",
            "n3 0: its state is down",
        ];
        assert_eq!(lines(&web), expected);
        web.spec.task.max_per_node = 0;
        assert_eq!(lines(&web)[1], "n2 1: ");
        web.spec.task.resources.reserved.generic.insert("gpu".to_owned(), 2);
        assert_eq!(lines(&web)[2], "n3 0: its state is down; gpu: needs 2, has 0 unreserved");
    }
}
