//! Refuses constraints that would keep a service's tasks from their data.

use std::{cmp::Reverse, collections::BTreeSet, slice};

use mesh_types::{
    ServiceId,
    spec::{ServiceMode, ServiceSpec},
    task::TaskState,
    template::SlotFacts,
};

use super::move_targets;
use crate::{
    command::Rejection,
    model::{HomeRow, Node, Place, Source, local_data},
    store::{Hold, Store},
    warnings::shell_word,
};

/// Checks the spec that service `id` is about to get.
pub(crate) fn check(store: &Store, id: ServiceId, spec: &ServiceSpec) -> Result<(), Rejection> {
    if spec.task.constraints.is_empty() || !store.keeps_with_data(spec) {
        return Ok(());
    }
    let old = store.services.get(&id).map(|service| &service.spec);

    for hold in written_data(store, id, spec).into_iter().chain(read_data(store, id, spec)) {
        let Some(node) = store.nodes.get(&hold.node) else { continue };

        // A service that waits already must still take other changes.
        let was_allowed = old.is_none_or(|old| node.satisfies(&old.task.constraints));
        if was_allowed && !node.satisfies(&spec.task.constraints) {
            return Err(refusal(store, spec, old, &hold.source, node));
        }
    }
    Ok(())
}

/// The data of the slots that the service would run with this spec.
fn written_data(store: &Store, id: ServiceId, spec: &ServiceSpec) -> Vec<Hold> {
    let count = match spec.mode {
        ServiceMode::Replicated { replicas } => replicas,
        ServiceMode::ReplicatedJob { completions, .. } => completions,
        ServiceMode::Global | ServiceMode::GlobalJob => return Vec::new(),
    };
    // A service that is scaled to 0 will need its data again.
    let count = count.max(u64::from(store.services.contains_key(&id)));

    let is_written = |(key, _): &HomeRow<'_>| {
        let mut sources = local_data::sources(&spec.task, facts(id, spec, Some(key.slot)));
        sources.any(|source| source == key.source)
    };
    let has_task = |slot: u64| {
        let mut tasks = store.tasks.at(id, Some(Place::Slot(slot)));
        tasks.any(|task| task.desired <= TaskState::Running)
    };
    let mut rows: Vec<_> = store.homes.of_service(&spec.name).filter(is_written).collect();
    rows.sort_by_cached_key(|(key, home)| Reverse((has_task(key.slot), home.used)));

    let mut slots = BTreeSet::new();
    let mut holds = Vec::new();
    for (key, home) in rows {
        if (slots.len() as u64) < count {
            slots.insert(key.slot);
        }
        if slots.contains(&key.slot) && home.has_data() {
            holds.push(Hold { source: key.source.clone(), node: home.node });
        }
    }
    holds
}

/// The data that the service's tasks read now, and would still mount with this spec.
fn read_data(store: &Store, id: ServiceId, spec: &ServiceSpec) -> Vec<Hold> {
    let mut holds = Vec::new();
    for task in store.tasks.of(id).filter(|task| task.desired <= TaskState::Running) {
        let Some(hold) = store.hold_of(task) else { continue };

        let mut volumes = local_data::read_volumes(&spec.task, facts(id, spec, task.slot));
        if volumes.any(|volume| volume == hold.source) {
            holds.push(hold);
        }
    }
    holds
}

fn facts(service: ServiceId, spec: &ServiceSpec, slot: Option<u64>) -> SlotFacts<'_> {
    SlotFacts { slot, service, service_name: &spec.name, service_labels: &spec.labels }
}

fn refusal(
    store: &Store,
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
    source: &Source,
    home: &Node,
) -> Rejection {
    let name = &spec.name;
    let mut targets =
        move_targets(store, home.id).into_iter().filter_map(|id| store.nodes.get(&id));
    let target = targets.find(|node| node.satisfies(&spec.task.constraints));

    let mut arguments = shell_word(source.as_str());
    if store.homes.of_source(source).any(|(_, other)| other.node != home.id) {
        arguments = format!("--from {} {arguments}", home.name());
    }
    arguments = format!("{arguments} {}", target.map_or("NODE", Node::name));

    // A move needs a target that the present constraints allow.
    let mut steps = String::new();
    for constraint in old.into_iter().flat_map(|old| &old.task.constraints) {
        if target.is_some_and(|target| !target.satisfies(slice::from_ref(constraint))) {
            let constraint = shell_word(&constraint.to_string());
            steps += &format!("run `meshctl service update --constraint-rm {constraint} {name}`, ");
        }
    }

    if source.is_movable() {
        steps += &format!("move it with `meshctl volume move {arguments}`");
    } else {
        steps += &format!("copy it and run `meshctl volume use {arguments}`");
    }
    Rejection::Precondition(format!(
        "the constraints of service {name} exclude node {}, which has its {source}: {steps}, and \
         try again. `meshctl volume use --empty` gives the data up instead. See \
         /usr/share/doc/mesh/docs/volumes.md#a-task-stays-with-its-data",
        home.name()
    ))
}
