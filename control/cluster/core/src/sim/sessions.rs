//! Simulated nodes that get an update only when their session is woken, and are slow to apply it.

use std::collections::BTreeMap;

use mesh_types::{NodeId, TaskId, record::RecordSet, task::TaskSet};

use super::{SeededRng, snapshot};
use crate::{
    store::Store,
    stream::{NodeTasks, RecordLog, SessionId, Sessions},
};

#[derive(Default)]
struct Subscriber {
    session: Option<SessionId>,
    is_woken: bool,
    tasks: TaskSet,
    records: RecordSet,
    /// Whether it has records that it has not acknowledged.
    is_applying: bool,
}

#[derive(Default)]
pub(super) struct Subscribers {
    sessions: Sessions,
    nodes: BTreeMap<NodeId, Subscriber>,
}

impl Subscribers {
    /// Lets one node act, and compares it with what a scan of the whole store gives.
    pub(super) fn step(&mut self, store: &Store, truth: &RecordLog) {
        let sessions = &mut self.sessions;
        for id in sessions.advance(store) {
            self.nodes.get_mut(&id.node).unwrap().is_woken = true;
        }

        let mut rng = SeededRng::new(store.revision.get());
        let Some(id) = rng.pick(&Vec::from_iter(store.nodes.keys().copied())) else { return };
        let node = self.nodes.entry(id).or_default();
        if let Some(session) = node.session.take_if(|_| rng.chance(5)) {
            sessions.close(session);
        }
        if node.session.is_none() {
            let held = node.records.scopes.clone();
            node.session = Some(sessions.open(id, node.records.revision, held));
            node.is_woken = true;
        }

        if node.is_woken && rng.chance(80) {
            node.receive(sessions, store);
        }
        if node.is_applying && rng.chance(70) {
            sessions.acknowledge(id, node.records.revision);
            node.is_applying = false;
        }

        let is_applied = sessions.applied().any(|applied| applied == (id, store.revision));
        assert_eq!(is_applied, !node.is_woken && !node.is_applying);
        if node.is_woken {
            return;
        }

        let mut uncached = NodeTasks::new(id);
        assert_eq!(Some(&node.tasks), uncached.update(store).as_ref(), "a task was not sent");
        let mut expected = snapshot(truth, &uncached.scopes(store));
        expected.revision = node.records.revision;
        assert_eq!(node.records, expected, "a record was not sent");
    }
}

impl Subscriber {
    fn receive(&mut self, sessions: &mut Sessions, store: &Store) {
        let mut update = sessions.next_update(self.session.unwrap(), store).unwrap();
        self.is_woken = false;
        if update.is_awaited {
            update.delta.upserts.extend(update.upserts.iter().map(|logged| logged.record.clone()));
            self.records.apply(update.delta);
            self.is_applying = true;
        }

        let Some(TaskSet { assigned, ended, gone }) = update.tasks else { return };
        let stays = |id: &TaskId| {
            gone.as_ref().is_some_and(|gone| !gone.contains(id))
                && !ended.contains(id)
                && !assigned.iter().any(|task| task.id == *id)
        };
        self.tasks.assigned.retain(|task| stays(&task.id));
        self.tasks.ended.retain(stays);
        self.tasks.assigned.extend(assigned);
        self.tasks.assigned.sort_by_key(|task| task.id);
        self.tasks.ended.extend(ended);
    }
}
