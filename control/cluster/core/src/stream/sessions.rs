//! The sessions of one manager: which of them a write concerns, what each must send, and which
//! revision each node has applied.
//!
//! A node is not asked about a write that changes none of its records. Once it has acknowledged its
//! last change, the manager counts all revisions up to its next change as applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_types::{
    NodeId, Revision, TaskId,
    record::{Delta, Scope},
    task::TaskSet,
};

use super::{LoggedRecord, NodeTasks, RecordLog, owners::Owners};
use crate::store::Store;

/// A session that falls further behind forgets which tasks have changed, and looks at all.
const CHANGED_TASKS_MAX: usize = 4096;

/// Names a session. A node has several until the manager notices that the older ones are dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId {
    /// The session's node.
    pub node: NodeId,
    serial: u64,
}

impl SessionId {
    fn all_of(node: NodeId) -> std::ops::RangeInclusive<Self> {
        Self { node, serial: 0 }..=Self { node, serial: u64::MAX }
    }
}

/// What brings a node up to date.
#[derive(Debug, Default)]
pub struct Update {
    /// The changes to its records, without the upserts.
    pub delta: Delta,
    /// The upserts, which all sessions share.
    pub upserts: Vec<Arc<LoggedRecord>>,
    /// Whether the node must acknowledge the delta. Otherwise only its revision is new.
    pub is_awaited: bool,
    /// Whether the session was woken, but has nothing to acknowledge. [`Sessions::applied`] rises.
    pub is_excused: bool,
    /// The changes to its tasks.
    pub tasks: Option<TaskSet>,
}

#[derive(Debug)]
struct Session {
    held: BTreeSet<Scope>,
    tasks: NodeTasks,
    /// The tasks that the next update must look at. `None` means all of the node's.
    changed_tasks: Option<BTreeSet<TaskId>>,
    /// The revision up to which the node has been sent everything, unless that is the log's.
    behind_at: Option<Revision>,
    /// The revision of the last update that the node must acknowledge. `None` before the first.
    awaited: Option<Revision>,
    /// The node's last acknowledgement.
    acked: Option<Revision>,
    /// What counted as applied before the last update.
    applied_before: Option<Revision>,
}

impl Session {
    /// The revision that the node has applied in effect, if the log is at `revision`.
    fn applied(&self, revision: Revision) -> Option<Revision> {
        if self.awaited.is_some() && self.acked >= self.awaited {
            return Some(self.behind_at.unwrap_or(revision));
        }
        self.applied_before
    }
}

/// The sessions of one manager. A write costs only the sessions that it concerns.
#[derive(Debug, Default)]
pub struct Sessions {
    log: RecordLog,
    owners: Owners,
    open: BTreeMap<SessionId, Session>,
    subscribers: BTreeMap<Scope, BTreeSet<SessionId>>,
    serial: u64,
}

impl Sessions {
    /// Adds a session for a node that has the scopes `held` at `revision`. Its
    /// first update is due at once.
    pub fn open(&mut self, node: NodeId, revision: Revision, held: BTreeSet<Scope>) -> SessionId {
        self.serial += 1;
        let id = SessionId { node, serial: self.serial };
        self.subscribe(id, &BTreeSet::new(), &held);

        let session = Session {
            held,
            tasks: NodeTasks::new(node),
            changed_tasks: None,
            behind_at: Some(revision),
            awaited: None,
            acked: None,
            applied_before: None,
        };
        self.open.insert(id, session);
        id
    }

    /// Removes a session, and returns its entry of [`Self::applied`].
    pub fn close(&mut self, id: SessionId) -> Option<Revision> {
        let session = self.open.remove(&id)?;
        self.subscribe(id, &session.held, &BTreeSet::new());
        session.applied(self.log.revision)
    }

    /// Whether a node has a session here.
    #[must_use]
    pub fn serves(&self, node: NodeId) -> bool {
        self.open.range(SessionId::all_of(node)).next().is_some()
    }

    /// Follows the store. Returns the sessions that were up to date, and may now have an update.
    pub fn advance(&mut self, store: &Store) -> Vec<SessionId> {
        let before = self.log.revision;
        if self.log.is_initialized && store.revision <= before {
            return Vec::new();
        }

        let changes = if self.log.is_initialized { store.changes(before) } else { None };
        self.log.update(store);

        let mut woken = Vec::new();
        let mut wake = |id: SessionId, session: &mut Session| {
            if session.behind_at.is_none() {
                session.behind_at = Some(before);
                woken.push(id);
            }
        };

        for (node, tasks) in self.owners.update(store, changes) {
            for (id, session) in self.open.range_mut(SessionId::all_of(node)) {
                if let Some(changed) = &mut session.changed_tasks {
                    changed.extend(&tasks);
                }
                session.changed_tasks.take_if(|changed| changed.len() > CHANGED_TASKS_MAX);
                wake(*id, session);
            }
        }

        for scope in &self.log.changed_scopes {
            for id in self.subscribers.get(scope).into_iter().flatten() {
                if let Some(session) = self.open.get_mut(id) {
                    wake(*id, session);
                }
            }
        }
        woken
    }

    /// Returns all that a session has yet to send. `store` must be that of the last
    /// [`Self::advance`].
    ///
    /// `None` ends the session: the node has left the cluster, or knows a later revision than this
    /// store, whose outdated tasks would make it stop its newer ones.
    pub fn next_update(&mut self, id: SessionId, store: &Store) -> Option<Update> {
        let revision = self.log.revision;
        let session = self.open.get_mut(&id)?;
        let is_outdated = store.revision != revision || session.behind_at > Some(revision);
        if is_outdated || !store.nodes.contains_key(&id.node) {
            return None;
        }

        session.applied_before = session.applied(revision);
        let mut update = Update::default();
        update.delta.to = revision;

        if let Some(from) = session.behind_at.take() {
            let changed = session.changed_tasks.replace(BTreeSet::new()).unwrap_or_else(|| {
                self.owners.tasks_of(id.node).chain(session.tasks.known()).collect()
            });
            update.tasks = session.tasks.update_among(store, changed);

            let wanted = session.tasks.scopes(store);
            let (delta, upserts) = self.log.shared_delta(from, &session.held, &wanted);

            let is_bare = upserts.is_empty() && delta.removals.is_empty() && delta.reset.is_empty();
            if !is_bare || wanted != session.held || session.awaited.is_none() {
                session.awaited = Some(revision);
                let held = std::mem::replace(&mut session.held, wanted);
                self.subscribe(id, &held, &delta.scopes);
                return Some(Update { delta, upserts, is_awaited: true, ..update });
            }
            update.is_excused = true;
        }

        Some(update)
    }

    /// Records the revision that a node says its kernel has applied. Returns whether that changes
    /// [`Self::applied`].
    pub fn acknowledge(&mut self, node: NodeId, revision: Revision) -> bool {
        let mut has_changed = false;
        for (_, session) in self.open.range_mut(SessionId::all_of(node)) {
            let before = session.applied(self.log.revision);
            if session.acked.replace(revision) > Some(revision) {
                session.applied_before = None;
            }
            has_changed |= before != session.applied(self.log.revision);
        }
        has_changed
    }

    /// For the nodes that have applied a change, the last revision before their next change.
    pub fn applied(&self) -> impl Iterator<Item = (NodeId, Revision)> {
        let revision = self.log.revision;
        self.open
            .iter()
            .filter_map(move |(id, session)| Some((id.node, session.applied(revision)?)))
    }

    fn subscribe(&mut self, id: SessionId, before: &BTreeSet<Scope>, now: &BTreeSet<Scope>) {
        for scope in now.difference(before) {
            self.subscribers.entry(*scope).or_default().insert(id);
        }

        for scope in before.difference(now) {
            let Some(subscribers) = self.subscribers.get_mut(scope) else { continue };
            subscribers.remove(&id);
            if subscribers.is_empty() {
                self.subscribers.remove(scope);
            }
        }
    }
}
