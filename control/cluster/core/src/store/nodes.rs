//! Nodes: admission under a unique number, status reports, and removal.

use mesh_types::{NodeId, NodeNumber, Revision, TaskId, task::TaskState};

use super::{ApplyContext, Store, addresses::outbound_only_manager_error, ports::esp_port};
use crate::{
    command::{NewNode, NodeReport, Outcome, Rejection},
    level::Level,
    model::{Node, NodeDescription, NodeSpec, NodeState, NodeStatus, Role},
};

/// A newly admitted node.
pub(super) fn node_of(at: ApplyContext, new: &NewNode, number: NodeNumber) -> Node {
    Node {
        id: new.id,
        number,
        voter: None,
        meta: at.new_meta(),
        spec: new.spec.clone(),
        description: new.description.clone(),
        address: new.address,
        vtep: new.vtep,
        status: NodeStatus {
            state: NodeState::Unknown,
            message: "not heard of yet".into(),
            ..NodeStatus::default()
        },
        lost_since_ms: None,
    }
}

/// How many removed and demoted managers are remembered. Their certificates expire long before the
/// list fills up.
const REMOVED_MAX: usize = 1024;
/// How long a node that was admitted but never connected stays in the store after it is declared
/// lost. The wait allows for a slow machine that is still starting.
const JOIN_GRACE_MS: u64 = 60_000;
/// The most nodes for which packet processes have room.
const NODES_MAX: usize = 4096;

impl Store {
    pub(super) fn add_node(
        &mut self,
        at: ApplyContext,
        new: &NewNode,
    ) -> Result<Outcome, Rejection> {
        if self.nodes.contains_key(&new.id) {
            return Err(Rejection::Exists(format!("node {} already exists", new.id)));
        }
        if new.description.joining && self.level.limits_joins() {
            Self::check_room(self.nodes.len()).map_err(Rejection::Invalid)?;
        }
        self.check_manager_level(new.spec.role, &new.description)?;
        self.check_new_addresses(new)?;
        let clear_port = self.cluster.as_ref().map(|cluster| cluster.spec.data_path_port);
        if clear_port == Some(esp_port(&new.description)) {
            return Err(Rejection::Precondition(format!(
                "UDP port {} is used by this cluster's clear networks: start the node's meshd with \
                 another --esp-port",
                esp_port(&new.description)
            )));
        }
        let gateway_range = self.gateway_range_for(new)?;
        let number = self.lease_number()?;
        let mut node = node_of(at, new, number);
        node.description.gateway_range = gateway_range;
        self.nodes.insert(new.id, node);
        self.search_new_node(new);
        Ok(Outcome::Node(number))
    }

    /// Checks that a cluster with this many `nodes` can take another.
    ///
    /// # Errors
    /// The cluster is full.
    pub fn check_room(nodes: usize) -> Result<(), String> {
        if nodes < NODES_MAX {
            return Ok(());
        }
        Err(format!(
            "this cluster has {NODES_MAX} nodes, and a node cannot have keys with more: remove \
             those that are gone with `meshctl node rm`, or create a second cluster"
        ))
    }

    /// Refuses the manager role to a node whose release is too old to understand this cluster's
    /// raft log.
    fn check_manager_level(&self, role: Role, node: &NodeDescription) -> Result<(), Rejection> {
        if role == Role::Worker || node.level >= self.level {
            return Ok(());
        }
        Err(Rejection::Precondition(format!(
            "the meshd of {} is too old for a manager of this cluster: it understands level {}, \
             and the managers are at {}. Install the managers' version on that node, and try \
             again; a worker needs no upgrade",
            node.hostname, node.level, self.level
        )))
    }

    fn lease_number(&mut self) -> Result<NodeNumber, Rejection> {
        let Some(cluster) = &mut self.cluster else { return Err(no_number()) };
        let number = cluster.next_node;
        cluster.next_node = number.next().ok_or_else(no_number)?;
        Ok(number)
    }

    pub(super) fn update_node(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        version: Revision,
        spec: &NodeSpec,
    ) -> Result<Outcome, Rejection> {
        let managers = self.managers();
        let node = self.nodes.get(&id).ok_or_else(|| not_found(id))?;
        if node.meta.version != version {
            return Err(Rejection::OutOfSequence);
        }
        if node.spec.role == Role::Manager && spec.role == Role::Worker && managers == 1 {
            return Err(Rejection::Precondition(
                "attempting to demote the last manager of the swarm".into(),
            ));
        }
        if spec.role == Role::Manager && node.is_outbound_only() {
            return Err(outbound_only_manager_error(node.name()));
        }
        let changed = node.spec.role != spec.role;
        if changed {
            self.check_manager_level(spec.role, &node.description)?;
        }
        let voter = match spec.role {
            Role::Manager if changed => Some(self.lease_number()?),
            Role::Manager | Role::Worker => node.voter,
        };
        if let Some(node) = self.nodes.get_mut(&id) {
            node.spec = spec.clone();
            node.voter = voter;
            at.touch(&mut node.meta);
        }
        if changed {
            self.set_removed_manager(id, spec.role == Role::Worker);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn renumber_voter(
        &mut self,
        at: ApplyContext,
        voter: NodeNumber,
    ) -> Result<Outcome, Rejection> {
        let votes = |node: &&Node| node.spec.role == Role::Manager && node.voter() == voter;
        let Some(id) = self.nodes.values().find(votes).map(|node| node.id) else {
            return Ok(Outcome::Done);
        };
        let number = self.lease_number()?;
        if let Some(node) = self.nodes.get_mut(&id) {
            node.voter = Some(number);
            at.touch(&mut node.meta);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn report_nodes(&mut self, at: ApplyContext, reports: &[NodeReport]) -> Outcome {
        let resets_timer_on_leave = self.level >= Level::from(3);
        for report in reports {
            let Some(node) = self.nodes.get_mut(&report.id) else { continue };
            let before = (node.status.clone(), node.description.clone());
            if let Some(status) = &report.status {
                // A node that leaves the cluster gets some time to stop its tasks, counted from
                // `lost_since_ms`. Reset that timestamp, so that a node that was already marked as
                // lost still gets the full time.
                if resets_timer_on_leave && status.has_left() && !node.status.has_left() {
                    node.lost_since_ms = None;
                }
                node.status = status.clone();
                node.lost_since_ms = status.lost.then(|| node.lost_since_ms.unwrap_or(at.now_ms));
            }
            if let Some(description) = &report.description {
                node.description = description.clone();
            }
            if before != (node.status.clone(), node.description.clone()) {
                at.touch(&mut node.meta);
            }
        }
        Outcome::Done
    }

    pub(super) fn remove_node(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        force: bool,
    ) -> Result<Outcome, Rejection> {
        let node = self.nodes.get(&id).ok_or_else(|| not_found(id))?;
        let name = node.name();
        if node.spec.role == Role::Manager && self.managers() == 1 {
            return Err(Rejection::Precondition(format!(
                "node {name} is the last manager of the swarm and can't be removed"
            )));
        }
        if node.spec.role == Role::Manager && !force {
            return Err(Rejection::Precondition(format!(
                "node {name} is a cluster manager and is a member of the raft cluster. It must be \
                 demoted to worker before removal (`node demote`), and be down or have left; if it \
                 is gone for good, use `node rm --force`"
            )));
        }
        let is_down = matches!(node.status.state, NodeState::Down | NodeState::Disconnected);
        if !is_down && !force {
            return Err(Rejection::Precondition(format!(
                "node {name} is not down and can't be removed: run `swarm leave` there first, or \
                 use `node rm --force`, which ends its tasks"
            )));
        }
        if !force {
            self.check_no_egress_through(node)?;
        }

        let reason = format!("node {name} was removed from the cluster");
        let orphans: Vec<TaskId> = self
            .tasks
            .values()
            .filter(|task| task.node == Some(id) && !task.status.state.is_final())
            .map(|task| task.id)
            .collect();
        for task in orphans {
            self.conclude(at, task, TaskState::Orphaned, &reason);
        }
        let attached: Vec<TaskId> = self.attachments.on(id).map(|it| it.id).collect();
        attached.into_iter().for_each(|attachment| self.detach(id, attachment));
        self.forget_node(id);
        self.local_gateways.remove(&id);
        self.host_ports.remove(&id);
        if self.nodes.remove(&id).is_some_and(|node| node.spec.role == Role::Manager) {
            self.set_removed_manager(id, true);
        }
        Ok(Outcome::Done)
    }

    /// The nodes that were admitted but never connected to a manager, because the response to their
    /// join was lost or their daemon died. Such a node cannot report the failure itself.
    pub(crate) fn failed_joins(&self, now_ms: u64) -> impl Iterator<Item = NodeId> {
        let is_over = move |since_ms: u64| now_ms.saturating_sub(since_ms) >= JOIN_GRACE_MS;
        let joining = self.nodes.values().filter(|node| node.description.joining);
        joining.filter(move |node| node.lost_since_ms.is_some_and(is_over)).map(|node| node.id)
    }

    /// Adds a node to the list of removed managers if `removed` is set, and otherwise takes it off
    /// the list.
    pub(super) fn set_removed_manager(&mut self, id: NodeId, removed: bool) {
        let Some(cluster) = &mut self.cluster else { return };
        cluster.removed_managers.retain(|other| *other != id);
        if removed {
            let excess = (cluster.removed_managers.len() + 1).saturating_sub(REMOVED_MAX);
            cluster.removed_managers.drain(..excess);
            cluster.removed_managers.push(id);
        }
    }

    /// Whether `id` could be a current manager. An unknown node could be: this copy of the store
    /// may be too stale to show that it has joined. The exception is a node that is listed as a
    /// removed manager.
    #[must_use]
    pub fn may_be_manager(&self, id: NodeId) -> bool {
        match self.nodes.get(&id) {
            Some(node) => node.spec.role == Role::Manager,
            None => !self.cluster.as_ref().is_some_and(|c| c.removed_managers.contains(&id)),
        }
    }

    fn managers(&self) -> usize {
        self.nodes.values().filter(|node| node.spec.role == Role::Manager).count()
    }
}

pub(super) fn not_found(id: NodeId) -> Rejection {
    Rejection::NotFound(format!("node {id} not found"))
}

fn no_number() -> Rejection {
    Rejection::Exhausted("no node number is left".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, new_node, node_id},
    };

    #[test]
    fn only_one_join_gets_the_last_place() {
        let mut bench = Bench::with_nodes(2);
        let worker = bench.store.nodes.get(&node_id(2)).unwrap().clone();
        for id in (1000..10_000).map(node_id).take(NODES_MAX - 3) {
            bench.store.nodes.insert(id, Node { id, ..worker.clone() });
        }
        let join = |number| {
            let mut node = new_node(number, Role::Worker);
            node.description.joining = true;
            Command::AddNode(Box::new(node))
        };

        bench.apply(join(3)).unwrap();
        assert!(bench.apply(join(4)).unwrap_err().to_string().contains("meshctl node rm"));

        // A manager of 0.4 applies this entry, so all must.
        bench.store.level = Level::from(4);
        bench.apply(join(4)).unwrap();
    }
}
