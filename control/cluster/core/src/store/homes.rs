//! Keeps the [homes](crate::model::Homes) up to date as tasks start and stop, and looks them up.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesh_types::{
    NodeId, Revision, ServiceId, TaskId,
    spec::{Labels, ServiceMode},
    task::{Content, TaskState},
    template::SlotFacts,
};

use super::{ApplyContext, Store};
use crate::{
    command::Rejection,
    model::{
        Home, HomeKey, HomeRow, Service, Source, Task,
        local_data::{self, local_data},
    },
};

/// Beyond this many homes, the oldest tenth of those without a service is dropped. The homes of
/// existing services are bounded by the limits on services.
const HOMES_MAX: usize = 100_000;

static NO_LABELS: Labels = Labels::new();

impl Service {
    /// Whether the service has only one slot, so that it has only one copy of its data.
    pub(crate) fn has_one_slot(&self) -> bool {
        matches!(
            self.spec.mode,
            ServiceMode::Replicated { replicas: 1 }
                | ServiceMode::ReplicatedJob { completions: 1, .. }
        )
    }

    pub(crate) fn slot_facts(&self, slot: Option<u64>) -> SlotFacts<'_> {
        SlotFacts {
            slot,
            service: self.id,
            service_name: &self.spec.name,
            service_labels: &self.spec.labels,
        }
    }

    /// Whether the service's next task in the key's slot would write to the key's source.
    pub(crate) fn writes(&self, key: &HomeKey) -> bool {
        let facts = self.slot_facts(Some(key.slot));
        local_data::sources(&self.spec.task, facts).any(|source| source == key.source)
    }
}

impl Home {
    pub(super) fn new(at: ApplyContext, node: NodeId) -> Self {
        Self {
            node,
            since_ms: at.now_ms,
            used_ms: at.now_ms,
            used: at.revision,
            others: BTreeMap::new(),
            given_up: BTreeSet::new(),
            removed_nodes: BTreeMap::new(),
            made: at.revision,
            is_blank: false,
        }
    }

    /// Records that the slot has used the copy on `node`, which becomes its home if it `settles`.
    fn note_use(&mut self, at: ApplyContext, node: NodeId, settles: bool) {
        self.given_up.remove(&node);
        if node != self.node && settles {
            self.others.insert(self.node, self.used_ms);
            self.others.remove(&node);
            self.node = node;
            self.since_ms = at.now_ms;
            self.is_blank = false;
        }

        if node == self.node {
            self.used_ms = at.now_ms;
            self.used = at.revision;
        } else {
            self.others.insert(node, at.now_ms);
        }
    }
}

impl Store {
    pub(crate) fn slot_facts<'a>(&'a self, task: &'a Task) -> SlotFacts<'a> {
        let service = self.services.get(&task.service);
        SlotFacts {
            slot: task.slot,
            service: task.service,
            service_name: &task.service_name,
            service_labels: service.map_or(&NO_LABELS, |service| &service.spec.labels),
        }
    }

    /// The keys of the homes that a task needs. A task of a global service needs none.
    pub(crate) fn home_keys(&self, task: &Task) -> Vec<HomeKey> {
        let Some(slot) = task.slot else { return Vec::new() };

        let sources = local_data::sources(&task.spec, self.slot_facts(task));
        sources.map(|source| HomeKey { service: task.service_name.clone(), source, slot }).collect()
    }

    /// Whether the task's node has reported that a source is a socket or on a file server.
    pub(crate) fn is_portable(&self, task: &Task, source: &Source) -> bool {
        let Some(node) = task.node.and_then(|node| self.nodes.get(&node)) else { return false };
        let source = source.on(node);

        task.status.portable_sources.iter().any(|reported| Source::new(reported) == source)
    }

    /// The recorded home of a task. If its mounts disagree, the one that was used last decides.
    pub(crate) fn home_of(&self, task: &Task) -> Option<&Home> {
        let keys = self.home_keys(task);

        let own = keys.iter().filter_map(|key| self.homes.get(key)).max_by_key(|home| home.used);
        own.or_else(|| {
            let volumes = keys.iter().filter(|key| key.source.is_volume());
            let adopted = volumes.filter_map(|key| self.home_to_adopt(key));
            adopted.map(|(_, home)| home).max_by_key(|home| home.used)
        })
    }

    /// Another service's home for the same source, which a slot without a home of its own uses.
    ///
    /// Only the same slot is adopted, so that further replicas spread. A host path is adopted only
    /// if all its services are gone, because unrelated services often share one, such as `/tmp`.
    pub(crate) fn home_to_adopt(&self, key: &HomeKey) -> Option<HomeRow<'_>> {
        let donors = || self.homes.services_of(&key.source).filter(|name| **name != key.service);
        if !key.source.is_volume() && donors().any(|name| self.services.named(name).is_some()) {
            return None;
        }

        let takes_any_slot = self.services.named(&key.service).is_some_and(Service::has_one_slot);
        let slots = if takes_any_slot { 0..=u64::MAX } else { key.slot..=key.slot };
        let rows = donors().flat_map(|name| self.homes.slots(name, &key.source, slots.clone()));
        rows.max_by_key(|(other, home)| (home.used, Reverse(other.slot)))
    }

    /// The slots in which a service has data, the most recently used first.
    pub(crate) fn slots_with_data(&self, service: &Service) -> Vec<u64> {
        let rows = self.homes.of_service(&service.spec.name);
        let mut rows: Vec<_> =
            rows.filter(|(key, _)| key.slot > 0 && service.writes(key)).collect();

        rows.sort_by_key(|(key, home)| (Reverse(home.used), key.slot));
        rows.into_iter().map(|(key, _)| key.slot).collect()
    }

    /// Records that a task uses its node's copies, if its program has started.
    pub(super) fn note_use(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else { return };
        let Some(node) = task.node.filter(|node| self.nodes.contains_key(node)) else { return };
        if !self.level.has_homes() || !task.has_started() {
            return;
        }

        // A task that never becomes healthy or never takes over does not move the home, so that a
        // rollback returns to the data.
        let old = task.replaces.and_then(|old| self.tasks.get(&old));
        let settles = matches!(task.status.state, TaskState::Running | TaskState::Complete)
            && task.desired <= TaskState::Running
            && old.is_none_or(|old| old.desired > TaskState::Running);

        for key in self.home_keys(task) {
            let known = self.homes.get(&key).cloned();
            if self.is_portable(task, &key.source)
                && known.as_ref().is_none_or(|home| self.may_be_portable(home, node))
            {
                self.homes.remove(&key);
                continue;
            }

            let home = known.or_else(|| self.inherited_home(task, &key));
            let mut home = home.unwrap_or_else(|| Home { made: task.made, ..Home::new(at, node) });

            let is_scratch = self.is_current()
                && local_data::is_scratch(&task.spec, self.slot_facts(task), &key.source);

            // A blank volume is no second copy, whether the slot leaves it or comes to it.
            if node != home.node {
                if !home.has_data() && task.desired <= TaskState::Running {
                    home = Home { made: home.made, given_up: home.given_up, ..Home::new(at, node) };
                } else if is_scratch || self.content(task, &key.source) == Some(Content::Blank) {
                    continue;
                }
            }

            home.note_use(at, node, settles);
            if !key.source.is_volume() && home.node == node {
                home.is_blank = is_scratch;
            }
            self.homes.insert(key, home);
        }
    }

    /// Whether a home was probably recorded in error, since `reporter` has its source on a file
    /// server. A node of an earlier release could not say so.
    fn may_be_portable(&self, home: &Home, reporter: NodeId) -> bool {
        let node = self.nodes.get(&home.node);
        let is_old = node.is_some_and(|node| !node.description.level.has_homes());
        !home.is_undecided() && (home.node == reporter || is_old)
    }

    /// The record that a slot continues when it first runs. If the task should have started with
    /// another service's copy and could not, the slot then has two copies.
    fn inherited_home(&self, task: &Task, key: &HomeKey) -> Option<Home> {
        let (donor, home) = self.home_to_adopt(key)?;
        let node = self.nodes.get(&home.node);

        // Services that are pinned apart, or were deployed together, each have their own copy.
        let was_meant = node.is_none_or(|node| node.satisfies(&task.spec.constraints))
            && home.since_ms <= task.meta.created_ms;
        let succeeds_donor =
            key.source.is_volume() && self.services.named(&donor.service).is_none();

        let inherits = task.node == Some(home.node) || was_meant || succeeds_donor;
        inherits.then(|| Home { made: task.made, ..home.clone() })
    }

    /// Records that a task has been told to stop. Its start-first successor takes over now.
    pub(super) fn note_stop(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get(&id).filter(|task| local_data(&task.spec).is_some()) else {
            return;
        };

        let slot = self.tasks.at(task.service, task.place());
        let wanted = slot.filter(|new| new.desired <= TaskState::Running);
        let successors = wanted.filter(|new| new.replaces == Some(id));
        let users = [task].into_iter().chain(successors);
        let live = users.filter(|task| !task.status.state.is_final());

        for task in Vec::from_iter(live.map(|task| task.id)) {
            self.note_use(at, task);
        }
    }

    /// See [`crate::command::VolumeChange::SetHomes`].
    pub(super) fn set_homes(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        slots: &BTreeMap<u64, NodeId>,
    ) -> Result<(), Rejection> {
        let service = self.services.get(&id).ok_or_else(|| super::services::not_found(id))?;
        let name = &service.spec.name;
        if slots.is_empty() {
            return Ok(());
        }
        if let Some(node) = slots.values().find(|node| !self.nodes.contains_key(node)) {
            return Err(Rejection::NotFound(format!("node {node} not found")));
        }
        if slots.len() as u64 > super::MAX_REPLICAS {
            return Err(Rejection::Invalid(format!("service {name} cannot have so many slots")));
        }
        if self.tasks.of(id).any(|task| !task.status.state.is_final()) {
            return Err(Rejection::Precondition(format!(
                "service {name} has tasks, which may use other copies of its data: scale it to 0, \
                 and wait until they have ended"
            )));
        }

        let earlier = Vec::from_iter(self.homes.of_service(name).map(|(key, _)| key.clone()));
        for key in earlier {
            self.homes.remove(&key);
        }
        for (&slot, &node) in slots {
            for source in local_data::sources(&service.spec.task, service.slot_facts(Some(slot))) {
                let key = HomeKey { service: name.clone(), source, slot };
                self.homes.insert(key, Home::new(at, node));
            }
        }
        Ok(())
    }

    /// See [`crate::command::VolumeChange::Found`].
    pub(super) fn note_found(&mut self, at: ApplyContext, copies: &[(HomeKey, Vec<NodeId>)]) {
        for (key, nodes) in copies {
            if self.homes.get(key).is_some() {
                continue;
            }

            let mut nodes = nodes.iter().copied().filter(|node| self.nodes.contains_key(node));
            let Some(first) = nodes.next() else {
                continue;
            };

            // It counts as the oldest use, so that it draws no slot away from its other volumes.
            let others = nodes.map(|node| (node, 0)).collect();
            let home = Home { used_ms: 0, used: Revision::MIN, others, ..Home::new(at, first) };
            self.homes.insert(key.clone(), home);
        }
    }

    /// Drops the copies of a node that is being removed. The homes of existing services stay, so
    /// that their tasks wait, or their next start is reported as a second copy. So do all other
    /// homes with data, since their services may be deployed again.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        let rows = self.homes.iter().filter(|(_, home)| home.has_copy_on(node));
        let rows = Vec::from_iter(rows.map(|(key, home)| (key.clone(), home.clone())));

        self.forget_copies(node, |_| true);
        self.volume_searches.retain(|(_, searched)| *searched != node);

        for (key, before) in rows {
            let service = self.services.named(&key.service);
            let is_written = service.is_some_and(|service| service.writes(&key));
            let may_hold_later = self.is_current() && before.has_data();
            let is_needed = before.node == node
                && (is_written || may_hold_later || self.has_held_reader(&key.source));
            let home = if is_needed { Some(before) } else { self.homes.remove(&key) };

            // The name also identifies the machine if it joins again.
            if let Some(mut home) = home {
                home.removed_nodes.insert(node, self.node_name(node));
                self.homes.insert(key, home);
            }
        }
    }

    /// Drops the copies on a node for which `is_gone` returns true.
    pub(super) fn forget_copies(&mut self, node: NodeId, is_gone: impl Fn(&Source) -> bool) {
        let Some(node) = self.nodes.get(&node) else { return };
        let on_node = self
            .homes
            .iter()
            .filter(|(_, home)| home.has_copy_on(node.id) || home.given_up.contains(&node.id));
        let gone = on_node.filter(|(key, _)| is_gone(&key.source.on(node)));

        for key in Vec::from_iter(gone.map(|(key, _)| key.clone())) {
            let Some(home) = self.homes.remove(&key) else { continue };
            if let Some(home) = home.without(node.id) {
                self.homes.insert(key, home);
            }
        }
    }

    /// Enforces [`HOMES_MAX`].
    pub(super) fn limit_homes(&mut self) {
        if self.homes.iter().len() <= HOMES_MAX {
            return;
        }

        let unused =
            self.homes.iter().filter(|(key, _)| self.services.named(&key.service).is_none());
        let mut unused: Vec<_> = unused.map(|(key, home)| (home.used, key.clone())).collect();
        unused.sort_unstable();

        for (_, key) in &unused[..unused.len() / 10] {
            self.homes.remove(key);
        }
    }
}
