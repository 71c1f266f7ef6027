//! Finds the volumes that a service is about to start with, and that have no home yet.
//!
//! Such a volume may exist all the same: a container has filled it, its service had no task at the
//! upgrade, or its node has joined again. Only the nodes know.

use std::collections::BTreeMap;

use mesh_types::{
    NodeId, ServiceId,
    spec::{ServiceMode, ServiceSpec},
    template::SlotFacts,
};

use crate::{
    model::{HomeKey, Node, Source, local_data},
    store::Store,
};

/// The nodes are asked about the volumes of this many slots.
const SLOTS_MAX: usize = 100;

/// The volumes of a service that have no home, and where to look for them.
#[derive(Debug, Default)]
pub struct Unrecorded {
    slots: BTreeMap<Source, Vec<HomeKey>>,
    /// The nodes that can answer, and that the service's constraints allow.
    pub nodes: Vec<NodeId>,
    /// The allowed nodes that cannot answer.
    pub silent: Vec<NodeId>,
}

impl Unrecorded {
    /// Examines the spec that service `id` is about to get. Returns `None` if nothing is to find.
    #[must_use]
    pub fn of(store: &Store, id: ServiceId, spec: &ServiceSpec) -> Option<Self> {
        if spec.task.container.mounts.is_empty() {
            return None;
        }

        let is_unchanged = store.services.get(&id).is_some_and(|old| {
            old.spec.mode == spec.mode
                && old.spec.task.container.mounts == spec.task.container.mounts
        });
        if is_unchanged {
            return None;
        }

        let numbers = match spec.mode {
            ServiceMode::Replicated { replicas } => 1..replicas.saturating_add(1),
            ServiceMode::ReplicatedJob { completions, .. } => 0..completions,
            ServiceMode::Global | ServiceMode::GlobalJob => return None,
        };

        let mut slots: BTreeMap<Source, Vec<HomeKey>> = BTreeMap::new();
        for slot in numbers.take(SLOTS_MAX) {
            let facts = SlotFacts {
                slot: Some(slot),
                service: id,
                service_name: &spec.name,
                service_labels: &spec.labels,
            };

            for source in local_data::sources(&spec.task, facts).filter(Source::is_movable) {
                let key = HomeKey { service: spec.name.clone(), source: source.clone(), slot };
                slots.entry(source).or_default().push(key);
            }

            if store.keeps_with_data(spec) {
                let read = local_data::read_volumes(&spec.task, facts).filter(Source::is_movable);
                for source in read {
                    let key = HomeKey { service: String::new(), source: source.clone(), slot: 1 };
                    slots.entry(source).or_insert_with(|| vec![key]);
                }
            }
        }
        slots.retain(|source, _| store.homes.of_source(source).next().is_none());
        slots.values_mut().for_each(Vec::dedup);
        if slots.is_empty() {
            return None;
        }

        let members = store.nodes.values().filter(|node| !node.status.has_left());
        let allowed = members.filter(|node| node.satisfies(&spec.task.constraints));
        let is_silent = |id: &NodeId| store.nodes.get(id).is_some_and(Node::is_daemon_silent);
        let (silent, nodes) = allowed.map(|node| node.id).partition(is_silent);
        Some(Self { slots, nodes, silent })
    }

    /// The names of the volumes.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.slots.keys().map(Source::as_str)
    }

    /// The slots that write to a volume. One that is only read has a slot without a service.
    #[must_use]
    pub fn slots_of(&self, volume: &str) -> &[HomeKey] {
        self.slots.get(&Source::new(volume)).map_or(&[], Vec::as_slice)
    }

    /// Gives each slot of a volume one of the nodes that have files in it. An only slot gets them
    /// all, so that the operator is asked to choose. Readers may use each of them.
    #[must_use]
    pub fn assign(&self, volume: &str, holders: Vec<NodeId>) -> Vec<(HomeKey, Vec<NodeId>)> {
        match self.slots_of(volume) {
            [read] if read.service.is_empty() => {
                let copy = |(slot, node)| (HomeKey { slot, ..read.clone() }, vec![node]);
                (1..).zip(holders).map(copy).collect()
            }
            [only] if !holders.is_empty() => vec![(only.clone(), holders)],
            keys => keys.iter().zip(holders).map(|(key, node)| (key.clone(), vec![node])).collect(),
        }
    }
}
