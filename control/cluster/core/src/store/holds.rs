//! Finds the data that holds a task to a node. A task never runs on other data than it had, unless
//! somebody has said so: by an operation that changes its home, or by `mesh.volumes=any`.

use mesh_types::{NodeId, spec::ServiceSpec};

use super::Store;
use crate::{
    access::confinement::excluding,
    model::{HomeRow, Node, Source, Task, local_data::VolumePolicy},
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

        self.written_data(task).map(Hold::of)
    }

    /// Whether a task is on the node to which its data holds it.
    pub(crate) fn is_with_its_data(&self, task: &Task) -> bool {
        self.hold_of(task).is_some_and(|hold| task.node == Some(hold.node))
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
