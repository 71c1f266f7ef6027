//! Finds the nodes whose tasks or attachments a write has changed.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, TaskId};

use crate::store::{ObjectId, Store};

/// The node of each task and attachment. The store no longer knows it once the object is removed.
#[derive(Debug, Default)]
pub(super) struct Owners {
    nodes: BTreeMap<ObjectId, NodeId>,
    tasks: BTreeSet<(NodeId, TaskId)>,
}

impl Owners {
    pub(super) fn tasks_of(&self, node: NodeId) -> impl Iterator<Item = TaskId> {
        let from_first = self.tasks.range((node, TaskId::from_bits(0))..);
        from_first.take_while(move |(owner, _)| *owner == node).map(|(_, task)| *task)
    }

    /// Follows the `changes`, or everything if they are unknown. Returns each node that they
    /// concern, with the tasks whose assignments may differ.
    pub(super) fn update(
        &mut self,
        store: &Store,
        changes: Option<BTreeSet<ObjectId>>,
    ) -> BTreeMap<NodeId, BTreeSet<TaskId>> {
        let changes =
            changes.unwrap_or_else(|| store.objects().chain(self.nodes.keys().copied()).collect());

        let mut concerned: BTreeMap<NodeId, BTreeSet<TaskId>> = BTreeMap::new();
        for object in changes {
            match object {
                ObjectId::Node(id) => concerned.entry(id).or_default().extend(self.tasks_of(id)),
                // Assignments depend on the service's labels and ports, and on whether it exists.
                ObjectId::Service(id) => {
                    for task in store.tasks.of(id) {
                        let Some(node) = task.node else { continue };
                        concerned.entry(node).or_default().insert(task.id);
                    }
                }
                ObjectId::Task(id) => {
                    let owner = store.tasks.get(&id).and_then(|task| task.node);
                    if let Some(before) = self.replace(object, owner) {
                        self.tasks.remove(&(before, id));
                        concerned.entry(before).or_default().insert(id);
                    }
                    if let Some(node) = owner {
                        self.tasks.insert((node, id));
                        concerned.entry(node).or_default().insert(id);
                    }
                }
                ObjectId::Attachment(id) => {
                    let owner = store.attachments.get(&id).map(|attachment| attachment.node);
                    for node in self.replace(object, owner).into_iter().chain(owner) {
                        concerned.entry(node).or_default();
                    }
                }
                ObjectId::Network(_) | ObjectId::Secret(_) => {}
            }
        }
        concerned
    }

    fn replace(&mut self, object: ObjectId, owner: Option<NodeId>) -> Option<NodeId> {
        match owner {
            Some(node) => self.nodes.insert(object, node),
            None => self.nodes.remove(&object),
        }
    }
}
