//! What the store says about who may make raft's calls. It is a copy, because a heartbeat must not
//! wait for the store's lock.

use std::collections::BTreeMap;

use mesh_control::{
    model::{Node, Role},
    store::{ObjectId, Store},
};
use mesh_types::{NodeId, NodeNumber, Revision};

#[derive(Debug)]
pub(crate) struct Roster {
    has_cluster: bool,
    nodes: BTreeMap<NodeId, Listed>,
}

#[derive(Debug, PartialEq, Eq)]
enum Listed {
    Manager,
    /// A worker, with the voter number that it had if it is being demoted.
    Worker(NodeNumber),
    RemovedManager,
}

impl Listed {
    fn of(node: &Node) -> Self {
        match node.spec.role {
            Role::Manager => Self::Manager,
            Role::Worker => Self::Worker(node.voter()),
        }
    }
}

impl Roster {
    pub(crate) fn of(store: &Store) -> Self {
        let removed = store.cluster.iter().flat_map(|cluster| &cluster.removed_managers);
        let mut nodes: BTreeMap<_, _> = removed.map(|id| (*id, Listed::RemovedManager)).collect();
        nodes.extend(store.nodes.values().map(|node| (node.id, Listed::of(node))));

        Self { has_cluster: store.cluster.is_some(), nodes }
    }

    /// Whether this still holds after the store's changes `since` that revision.
    pub(crate) fn is_current(&self, store: &Store, since: Revision) -> bool {
        let Some(mut changes) = store.history(since) else { return false };
        changes.all(|(object, _)| {
            let ObjectId::Node(id) = object else { return true };
            store.nodes.get(&id).is_some_and(|node| self.nodes.get(&id) == Some(&Listed::of(node)))
        })
    }

    /// Whether `caller` may take part in raft.
    pub(crate) fn admits(
        &self,
        caller: NodeId,
        is_leader: bool,
        takes_part: impl FnOnce(NodeNumber) -> bool,
    ) -> bool {
        match self.nodes.get(&caller) {
            Some(Listed::Manager) => true,
            // The other managers may still need its vote.
            Some(Listed::Worker(voter)) => takes_part(*voter),
            Some(Listed::RemovedManager) => false,
            // It may be this node's leader: a new manager's store is empty until the leader calls,
            // and a lagging store may not list the leader yet.
            None => !self.has_cluster || !is_leader,
        }
    }
}
