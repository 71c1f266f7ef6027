//! Chooses the services that each call of the leader's `decide` examines, so that unchanged
//! services cost nothing.
//!
//! A service leaves the queue once `decide` proposes no change for it. It stays while it waits for
//! nodes to acknowledge a revision, for capacity or for a lease. It is queued again when it or one
//! of its tasks changes, or when its wake-up time arrives.
//!
//! All services are queued when a node or a cluster-wide setting changes. They are also queued when
//! the revision that all responsive nodes have acknowledged goes down. That happens when a silent
//! node with an older revision resumes its heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{LockId, NodeId, Revision, ServiceId};

use super::{capacity::NodeLoads, placement::reconnect_deadline_ms};
use crate::{
    level::Level,
    model::{Meta, Node, NodeKeys},
    store::{ObjectId, Store},
};

/// The state that one call of `decide` leaves for the next. When it is empty, the next call scans
/// everything.
#[derive(Debug, Default)]
pub(super) struct WorkQueue {
    seen: Option<(Revision, SharedSettings)>,
    /// The revision that all responsive nodes had applied at the last call of `decide`.
    acked: Option<u64>,
    /// The time of the last call. If the clock is set back, all wake-up times are computed again.
    now_ms: u64,
    requeued: BTreeSet<ServiceId>,
    /// The wake-up times of services, in ms since the epoch.
    wakes: BTreeMap<ServiceId, u64>,
    by_time: BTreeSet<(u64, ServiceId)>,
    /// The earliest deadline for a disconnected node to reconnect. When it passes, the leader
    /// examines all services, to move that node's unstarted tasks elsewhere.
    reconnect_wake_ms: Option<u64>,
    /// The [`essence`] of each node at the last call.
    nodes: BTreeMap<NodeId, Node>,
    pub(super) loads: NodeLoads,
}

/// The cluster-wide settings that affect every service. If one changes, all services are examined
/// again.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SharedSettings {
    level: Level,
    task_history: Option<u32>,
    volume_locks: Vec<LockId>,
}

/// The services to examine again, either in the next call of `decide` or at a given time.
#[derive(Debug, Default)]
pub(super) struct FollowUps {
    pub(super) requeued: BTreeSet<ServiceId>,
    pub(super) wakes: BTreeMap<ServiceId, u64>,
}

impl WorkQueue {
    /// The services to examine now, including removed services that still have tasks.
    pub(super) fn due(
        &mut self,
        store: &Store,
        now_ms: u64,
        acked: Option<u64>,
    ) -> BTreeSet<ServiceId> {
        let task_history = store.cluster.as_ref().map(|cluster| cluster.spec.task_history);
        let volume_locks = store.volume_locks.keys().copied().collect();
        let settings = SharedSettings { level: store.level, task_history, volume_locks };
        let seen = self.seen.replace((store.revision, settings.clone()));
        let before = std::mem::replace(&mut self.acked, acked);
        let reconnect_expired = self.reconnect_wake_ms.is_some_and(|until_ms| until_ms <= now_ms);
        let deadlines = store.nodes.values().filter_map(|it| reconnect_deadline_ms(it, now_ms));
        self.reconnect_wake_ms = deadlines.filter(|at_ms| *at_ms > now_ms).min();
        let was_set_back = now_ms < std::mem::replace(&mut self.now_ms, now_ms);
        let acked_decreased = acked.is_some_and(|acked| before.is_none_or(|before| acked < before));
        let changes = seen
            .filter(|_| !was_set_back)
            .filter(|(_, before)| *before == settings)
            .and_then(|(revision, _)| store.changes(revision));
        let Some(changes) = changes else {
            // The changes since the last call are unknown, or may affect any service. So reset the
            // queue and examine all services. The reset also drops the state of removed services.
            *self = Self {
                seen: self.seen.take(),
                acked,
                now_ms,
                reconnect_wake_ms: self.reconnect_wake_ms,
                nodes: store.nodes.values().map(|node| (node.id, essence(node))).collect(),
                ..Self::default()
            };
            store.tasks.values().for_each(|task| self.loads.update(task.id, Some(task)));
            return all_services(store);
        };
        let mut due = self.requeued.clone();
        let moving = store.rebalances.iter().filter(|(_, it)| !it.moves.is_empty());
        due.extend(moving.map(|(service, _)| *service));
        due.extend(
            self.by_time
                .range(..(now_ms.saturating_add(1), ServiceId::from_bits(0)))
                .map(|(_, id)| *id),
        );

        let mut has_node_changed = false;
        for change in changes {
            match change {
                ObjectId::Service(id) => due.extend([id]),
                ObjectId::Task(id) => {
                    let task = store.tasks.get(&id);
                    self.loads.update(id, task);
                    due.extend(task.map(|task| task.service));
                }
                ObjectId::Node(id) => {
                    let node = store.nodes.get(&id).map(essence);
                    has_node_changed |= self.nodes.remove(&id) != node;
                    self.nodes.extend(node.map(|node| (id, node)));
                }
                ObjectId::Network(_) | ObjectId::Secret(_) | ObjectId::Attachment(_) => {}
            }
        }

        if has_node_changed || acked_decreased || reconnect_expired {
            due.extend(all_services(store));
        }
        due
    }

    /// Records when each of the `examined` services must be examined again.
    pub(super) fn settle(
        &mut self,
        examined: impl Iterator<Item = ServiceId>,
        follow_ups: FollowUps,
    ) {
        for service in examined {
            if let Some(at_ms) = self.wakes.remove(&service) {
                self.by_time.remove(&(at_ms, service));
            }
        }
        self.by_time.extend(follow_ups.wakes.iter().map(|(service, at_ms)| (*at_ms, *service)));
        self.wakes.extend(follow_ups.wakes);
        self.requeued = follow_ups.requeued;
    }

    /// When `decide` must run again even if nothing changes.
    pub(super) fn wake_at_ms(&self) -> Option<u64> {
        self.by_time
            .first()
            .map(|(at_ms, _)| *at_ms)
            .into_iter()
            .chain(self.reconnect_wake_ms)
            .min()
    }
}

fn all_services(store: &Store) -> BTreeSet<ServiceId> {
    let mut all: BTreeSet<_> = store.services.keys().copied().collect();
    all.extend(store.tasks.values().map(|task| task.service));
    all
}

/// A node without what bears on no task, and what many nodes change at the same time.
fn essence(node: &Node) -> Node {
    let mut node = node.clone();
    node.meta = Meta { version: Revision::MIN, created_ms: 0, updated_ms: 0 };
    node.description.keys = NodeKeys::default();
    node.description.advice.clear();
    node.description.warnings.retain(|warning| warning.peer.is_none() && warning.service.is_none());
    node
}

#[cfg(test)]
mod tests {
    use mesh_types::task::TaskState;

    use crate::{
        fixtures::{Bench, service},
        model::NodeState,
    };

    #[test]
    fn a_round_examines_only_changed_services() {
        let mut bench = Bench::with_nodes(3);
        let all: Vec<_> =
            (1..=60).map(|n| bench.create_service(n, service(&format!("s{n}"), 1, &[]))).collect();
        bench.run();
        let due = |bench: &mut Bench| {
            let due = bench.memory.work_queue.due(&bench.store, bench.now_ms, None);
            due.into_iter().collect::<Vec<_>>()
        };
        assert!(due(&mut bench).is_empty(), "nothing has changed");
        let web = bench.create_service(100, service("web", 1, &[]));
        assert_eq!(due(&mut bench), [web]);
        let failed = bench.live(all[7])[0].id;
        bench.report(failed, TaskState::Failed);
        assert_eq!(due(&mut bench), [all[7]]);
        bench.describe(2, |node| node.advice.push("open a port".into()));
        assert!(due(&mut bench).is_empty(), "advice moves no task");
        bench.node_state(2, NodeState::Down);
        assert_eq!(due(&mut bench).len(), 61, "a node's change affects all services");
    }
}
