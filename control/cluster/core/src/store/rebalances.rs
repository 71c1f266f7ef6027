//! Stores the plans and the progress of rebalancing.

use mesh_types::{NodeId, ServiceId, TaskId, spec::ServiceSpec};

use super::{ApplyContext, Store};
use crate::{
    command::{Command, Outcome, Rejection},
    model::{Moves, Node, REBALANCE_LABEL, Rebalance, Task},
};

/// How long automatic rebalancing waits after a node joins or returns. Nodes that boot together
/// then share one plan, and a node that keeps failing gets no tasks.
const SETTLE_MS: u64 = 10_000;

/// Whether a service asks to be rebalanced when a node joins or returns.
pub(crate) fn auto_rebalances(spec: &ServiceSpec) -> bool {
    spec.labels.get(REBALANCE_LABEL).is_some_and(|value| value == "auto")
}

impl Store {
    /// The node to which rebalancing is moving a task.
    pub(crate) fn destination(&self, service: ServiceId, task: TaskId) -> Option<NodeId> {
        Some(self.rebalances.get(&service)?.moves.get(&task)?.to)
    }

    /// The node that a pending task must be assigned to, if it has no choice: a global task's own
    /// node, or the destination of a rebalancing move.
    pub(crate) fn required_node(&self, task: &Task) -> Option<NodeId> {
        task.node.or_else(|| self.destination(task.service, task.replaces?))
    }

    /// The nodes that accept no tasks now, but might once `command` is applied. If one of them then
    /// does, automatic rebalancing is scheduled.
    pub(super) fn possible_arrivals(&self, command: &Command) -> Vec<NodeId> {
        let mut nodes = match command {
            _ if !self.level.has_rebalancing() => Vec::new(),
            Command::UpdateNode { id, .. } => vec![*id],
            Command::ReportNodes(reports) => reports.iter().map(|report| report.id).collect(),
            _ => Vec::new(),
        };
        nodes.retain(|id| !self.nodes.get(id).is_some_and(Node::accepts_tasks));
        nodes
    }

    /// Schedules automatic rebalancing if one of these nodes now accepts tasks.
    pub(super) fn schedule_rebalances(&mut self, at: ApplyContext, nodes: &[NodeId]) {
        if !nodes.iter().filter_map(|id| self.nodes.get(id)).any(Node::accepts_tasks) {
            return;
        }
        for service in self.services.values().filter(|it| auto_rebalances(&it.spec)) {
            let rebalance = self.rebalances.entry(service.id).or_default();
            rebalance.due_ms = Some(at.now_ms.saturating_add(SETTLE_MS));
        }
    }

    pub(super) fn start_rebalance(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        moves: &Moves,
    ) -> Result<Outcome, Rejection> {
        let Some(service) = self.services.get(&id) else {
            return Err(Rejection::NotFound(format!("service {id} not found")));
        };
        let before = self.rebalances.get(&id);
        if before.is_some_and(|it| !it.moves.is_empty()) {
            return Err(Rejection::Precondition(format!(
                "service {} is already being rebalanced: wait until its tasks have moved",
                service.spec.name
            )));
        }
        // If an automatic rebalancing is scheduled for later, keep its due time. It was triggered
        // by a node that joined or returned after `moves` was computed, so `moves` does not cover
        // that node.
        let due_ms = before.and_then(|it| it.due_ms).filter(|due_ms| *due_ms > at.now_ms);
        let (planned, moves) = (at.revision, moves.clone());
        self.rebalances.insert(id, Rebalance { due_ms, planned, moves, ..Rebalance::default() });
        self.prune_rebalance(id);
        Ok(Outcome::Done)
    }

    pub(super) fn end_move(&mut self, service: ServiceId, task: TaskId, error: Option<&str>) {
        let Some(rebalance) = self.rebalances.get_mut(&service) else { return };
        if rebalance.moves.remove(&task).is_some()
            && let Some(error) = error
        {
            rebalance.failures += 1;
            error.clone_into(&mut rebalance.error);
        }
        self.prune_rebalance(service);
    }

    fn prune_rebalance(&mut self, service: ServiceId) {
        let is_over = |it: &Rebalance| it.moves.is_empty() && it.due_ms.is_none();
        if self.rebalances.get(&service).is_some_and(|it| is_over(it) && it.failures == 0) {
            self.rebalances.remove(&service);
        }
    }
}
