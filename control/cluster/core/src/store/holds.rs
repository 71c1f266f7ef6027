//! Finds the data that holds a task to a node. A task never runs on other data than it had, unless
//! somebody has said so: by an operation that changes its home, or by `mesh.volumes=any`.

use std::collections::BTreeSet;

use mesh_types::{
    NodeId,
    spec::{ServiceMode, ServiceSpec},
    task::{Content, TaskState},
};

use super::Store;
use crate::{
    access::confinement::excluding,
    model::{
        HomeKey, HomeRow, Node, Source, Task,
        local_data::{VolumePolicy, local_data, read_volumes},
    },
};

/// The copy without which a task must not run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Hold {
    pub(crate) source: Source,
    /// It may have been removed from the cluster.
    pub(crate) node: NodeId,
}

impl Hold {
    fn of((key, home): HomeRow<'_>) -> Self {
        Self { source: key.source.clone(), node: home.node }
    }

    /// The name of the node, also after its removal.
    pub(crate) fn node_name(&self, store: &Store) -> String {
        let mut homes = store.homes.of_source(&self.source);
        let removed = homes.find_map(|(_, home)| home.removed_nodes.get(&self.node));

        removed.cloned().unwrap_or_else(|| store.node_name(self.node))
    }
}

impl Store {
    /// Whether data holds the tasks of a service.
    pub(crate) fn keeps_with_data(&self, spec: &ServiceSpec) -> bool {
        self.is_current() && VolumePolicy::of(spec) != Some(VolumePolicy::Any)
    }

    /// The copy that a task runs with or waits for, if it must not run on another node.
    pub(crate) fn hold_of(&self, task: &Task) -> Option<Hold> {
        if task.slot.is_none() || task.spec.container.mounts.is_empty() {
            return None;
        }
        if !self.keeps_with_data(&self.services.get(&task.service)?.spec) {
            return None;
        }

        self.written_data(task).map(Hold::of).or_else(|| self.read_data(task))
    }

    /// Whether a task is on the node to which its data holds it.
    pub(crate) fn is_with_its_data(&self, task: &Task) -> bool {
        self.hold_of(task).is_some_and(|hold| task.node == Some(hold.node))
    }

    /// The volumes that a running task only reads, and that its node has found blank.
    pub(crate) fn blank_reads<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = Source> + 'a {
        let runs = task.status.state == TaskState::Running && task.desired <= TaskState::Running;

        read_volumes(&task.spec, self.slot_facts(task))
            .filter(move |source| runs && self.content(task, source) == Some(Content::Blank))
    }

    /// Whether a task reads a blank volume, and loses nothing by going to the node with the files.
    /// That happens to a reader that has started before the volume's writer.
    pub(crate) fn misses_its_data(&self, task: &Task) -> bool {
        let volumes = &task.status.volumes;
        if volumes.is_empty() || volumes.values().any(|content| *content == Content::Data) {
            return false;
        }

        let Some(hold) = self.hold_of(task) else { return false };
        task.node != Some(hold.node) && self.blank_reads(task).any(|source| source == hold.source)
    }

    /// The files that a task goes on missing, because its other data keeps it from their node.
    pub(crate) fn forgone_data(&self, task: &Task) -> Option<Hold> {
        let service = self.services.get(&task.service)?;
        if !self.keeps_with_data(&service.spec) || self.misses_its_data(task) {
            return None;
        }

        self.blank_reads(task).find_map(|source| {
            if self.has_data_on(&source, task.node?) {
                return None;
            }
            let node = self.first_copy(task, &source)?;
            Some(Hold { source, node })
        })
    }

    /// The slot's own data, or else that of another service which it is about to take over. If the
    /// task's mounts disagree, the one that was used last decides.
    fn written_data(&self, task: &Task) -> Option<HomeRow<'_>> {
        let mut own = Vec::new();
        let mut adopted = Vec::new();
        for key in self.home_keys(task) {
            if let Some(row) =
                self.homes.slots(&key.service, &key.source, key.slot..=key.slot).next()
            {
                own.push(row);
            } else if key.source.is_volume() {
                adopted.extend(self.home_to_adopt(&key));
            }
        }
        adopted.retain(|(_, home)| !self.is_pinned_apart(task, home.node));

        [own, adopted].into_iter().find_map(|rows| {
            let with_data = rows.into_iter().filter(|(_, home)| home.has_data());
            with_data.max_by_key(|(_, home)| home.used)
        })
    }

    /// The copy of a volume that a task only reads: the one that its slot has read last, if that is
    /// still in use. Further slots take the copies in turn.
    fn read_data(&self, task: &Task) -> Option<Hold> {
        let last_node = self.last_node(task);

        // Replicas that also write must not be gathered on one node, where they would share files.
        let has_siblings = self.services.get(&task.service).is_some_and(|it| !it.has_one_slot());
        let may_gather = !has_siblings || local_data(&task.spec).is_none();

        read_volumes(&task.spec, self.slot_facts(task)).find_map(|source| {
            let node = match last_node {
                Some(node) if self.has_data_on(&source, node) => node,
                _ if may_gather => self.first_copy(task, &source)?,
                _ => return None,
            };
            Some(Hold { source, node })
        })
    }

    fn has_data_on(&self, source: &Source, node: NodeId) -> bool {
        self.homes.of_source(source).any(|(_, home)| home.node == node && home.has_data())
    }

    /// The node for a reader's slot that has no copy of a volume yet.
    fn first_copy(&self, task: &Task, source: &Source) -> Option<NodeId> {
        let mut nodes = Vec::from_iter(self.nodes_with_data(source));
        nodes.retain(|node| !self.is_pinned_apart(task, *node));

        let accepts_tasks = |node: &NodeId| self.nodes.get(node).is_some_and(Node::accepts_tasks);
        if nodes.iter().any(accepts_tasks) {
            nodes.retain(accepts_tasks);
        }

        let turn = usize::try_from(task.slot?.saturating_sub(1)).ok()?;
        Some(nodes[turn.checked_rem(nodes.len())?])
    }

    /// The node of a task, or else that on which its slot has last run.
    fn last_node(&self, task: &Task) -> Option<NodeId> {
        let slot = self.tasks.at(task.service, task.place());
        task.node.or_else(|| slot.filter(|old| old.has_started()).last()?.node)
    }

    /// The homes of a volume that have data. Those of its present writers displace all others.
    fn nodes_with_data(&self, source: &Source) -> BTreeSet<NodeId> {
        let rows = self.homes.of_source(source).filter(|(_, home)| home.has_data());
        let (current, former): (Vec<_>, Vec<_>) = rows.partition(|(key, _)| self.has_writer(key));

        let rows = if current.is_empty() { former } else { current };
        rows.into_iter().map(|(_, home)| home.node).collect()
    }

    /// Whether a home is that of an existing service which still writes to its source.
    pub(crate) fn has_writer(&self, key: &HomeKey) -> bool {
        self.services.named(&key.service).is_some_and(|service| service.writes(key))
    }

    /// Whether a volume's data would hold the tasks of a service that only reads it.
    pub(super) fn has_held_reader(&self, source: &Source) -> bool {
        self.services.values().any(|service| {
            let is_global =
                matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
            let mut volumes = read_volumes(&service.spec.task, service.slot_facts(Some(1)));

            !is_global && self.keeps_with_data(&service.spec) && volumes.any(|it| it == *source)
        })
    }

    /// Whether a task's constraints keep it from a node. If another service has its copy of a
    /// volume there, the operator means each to have its own.
    fn is_pinned_apart(&self, task: &Task, node: NodeId) -> bool {
        let is_excluded = |node: &Node| {
            !node.satisfies(&task.spec.constraints)
                || excluding(self, task.service, node).next().is_some()
        };
        self.nodes.get(&node).is_some_and(is_excluded)
    }
}
