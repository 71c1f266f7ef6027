//! Which services a round looks at: it must not cost more the more there are that nothing touched.
//!
//! A service *rests* once a look at it asked for nothing and found nothing that waits for others:
//! for the word of nodes, for room, for leases. It is looked at again when it or a task of its
//! changed, or when the time has come that it named; and all are when a node changed, when one is
//! waited for again, or when something else changed that holds for all.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{Revision, ServiceId};

use super::{placement::back_until, room::Burdens};
use crate::{
    level::Level,
    store::{ObjectId, Store},
};

/// What a round leaves for the next one. Without it, that looks at everything.
#[derive(Debug, Default)]
pub(super) struct Rest {
    seen: Option<(Revision, Common)>,
    /// What all nodes had applied.
    acked: Option<u64>,
    restless: BTreeSet<ServiceId>,
    /// When to look at some again, ms since the epoch.
    wakes: BTreeMap<ServiceId, u64>,
    by_time: BTreeSet<(u64, ServiceId)>,
    /// When a node has been away for too long: that matters to all.
    back: Option<u64>,
    pub(super) burdens: Burdens,
}

/// What holds for all services, beside the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Common {
    level: Level,
    task_history: Option<u32>,
}

/// What a round found out about the services that it looked at.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) restless: BTreeSet<ServiceId>,
    pub(super) wakes: BTreeMap<ServiceId, u64>,
}

impl Rest {
    /// The services to look at now, those included that are gone and have left tasks.
    pub(super) fn due(
        &mut self,
        store: &Store,
        now_ms: u64,
        acked: Option<u64>,
    ) -> BTreeSet<ServiceId> {
        let task_history = store.cluster.as_ref().map(|cluster| cluster.spec.task_history);
        let common = Common { level: store.level, task_history };
        let seen = self.seen.replace((store.revision, common));
        let before = std::mem::replace(&mut self.acked, acked);
        let given_up = self.back.is_some_and(|until_ms| until_ms <= now_ms);
        let back = store.nodes.values().filter_map(back_until).filter(|at_ms| *at_ms > now_ms);
        self.back = back.min();
        let goes_back = acked.is_some_and(|acked| before.is_none_or(|before| acked < before));
        let changes = seen
            .filter(|(_, before)| *before == common && !goes_back && !given_up)
            .and_then(|(revision, _)| store.changes(revision))
            .filter(|changes| !matches!(changes.first(), Some(ObjectId::Node(_))));
        let Some(changes) = changes else {
            // Also what is known of services that are gone.
            *self = Self { seen: self.seen, acked, back: self.back, ..Self::default() };
            store.tasks.values().for_each(|task| self.burdens.update(task.id, Some(task)));
            let with_tasks = store.tasks.values().map(|task| task.service);
            return store.services.keys().copied().chain(with_tasks).collect();
        };
        let mut due = self.restless.clone();
        due.extend(
            self.by_time
                .range(..(now_ms.saturating_add(1), ServiceId::from_bits(0)))
                .map(|(_, id)| *id),
        );
        for change in changes {
            match change {
                ObjectId::Service(id) => due.extend([id]),
                ObjectId::Task(id) => {
                    let task = store.tasks.get(&id);
                    self.burdens.update(id, task);
                    due.extend(task.map(|task| task.service));
                }
                ObjectId::Node(_)
                | ObjectId::Network(_)
                | ObjectId::Payload(_)
                | ObjectId::Attachment(_) => {}
            }
        }
        due
    }

    /// Takes in what came of a look at these.
    pub(super) fn settle(&mut self, looked_at: impl Iterator<Item = ServiceId>, found: Found) {
        for service in looked_at {
            if let Some(at_ms) = self.wakes.remove(&service) {
                self.by_time.remove(&(at_ms, service));
            }
        }
        self.by_time.extend(found.wakes.iter().map(|(service, at_ms)| (*at_ms, *service)));
        self.wakes.extend(found.wakes);
        self.restless = found.restless;
    }

    /// When to look again at the latest, if nothing changes.
    pub(super) fn wake_at_ms(&self) -> Option<u64> {
        self.by_time.first().map(|(at_ms, _)| *at_ms).into_iter().chain(self.back).min()
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::task::TaskState;

    use crate::{
        fixtures::{Bench, service},
        model::NodeState,
    };

    #[test]
    fn a_round_looks_at_what_changed_however_much_there_is() {
        let mut bench = Bench::with_nodes(3);
        let all: Vec<_> =
            (1..=60).map(|n| bench.create_service(n, service(&format!("s{n}"), 1, &[]))).collect();
        bench.run();
        let due = |bench: &mut Bench| {
            let due = bench.memory.rest.due(&bench.store, bench.now_ms, None);
            due.into_iter().collect::<Vec<_>>()
        };
        assert!(due(&mut bench).is_empty(), "all is as it should be");
        let web = bench.create_service(100, service("web", 1, &[]));
        assert_eq!(due(&mut bench), [web]);
        let failed = bench.live(all[7])[0].id;
        bench.report(failed, TaskState::Failed);
        assert_eq!(due(&mut bench), [all[7]]);
        bench.node_state(2, NodeState::Down);
        assert_eq!(due(&mut bench).len(), 61, "a node matters to all");
    }
}
