//! What a round works with: its view of nodes and tasks, and the changes asked for so far.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, Revision, ServiceId, TaskId, spec::TaskSpec, task::TaskState};

use super::{
    memory::LeaderMemory, placement::back_until, places::Places, rest::Found, room::Room,
    succession::Successor,
};
use crate::{
    command::{Command, TaskChange},
    model::{Availability, Node, Place, Service, Task},
    store::{At, Store, first_task},
};

/// One transaction has no more changes: an entry of the log has a maximum, and one service with
/// very many replicas must not keep all others from being looked after.
pub(super) const CHANGES_MAX: usize = 2048;

/// Nobody waits longer than this for nodes to apply a change.
const ACK_WAIT_MS: u64 = 10_000;

/// How long a new task waits, and how far it may go meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) ms: u64,
    /// `Ready`: all but started. `Pending`: no node hears of it.
    pub(super) until: TaskState,
}

impl Pause {
    pub(super) const NONE: Self = Self { ms: 0, until: TaskState::Ready };
}

/// What every node that is waited for has applied; `None`: there is none to wait for.
pub(super) fn acked(store: &Store, memory: &LeaderMemory) -> Option<u64> {
    let silent = |node: &Node| memory.silent.contains(&node.id) && !memory.listening;
    let heard = store.nodes.values().filter(|node| !node.is_down() && !silent(node));
    heard.map(|node| memory.acked.get(&node.id).map_or(0, |revision| revision.get())).min()
}

/// One round.
pub(super) struct Round<'a> {
    pub(super) store: &'a Store,
    pub(super) now_ms: u64,
    fresh: &'a mut dyn FnMut() -> u128,
    changes: Vec<TaskChange>,
    ending: BTreeSet<TaskId>,
    /// Tasks that are made in this round, in new places: they need not wait for another one to get
    /// a node.
    pub(super) made: Vec<Task>,
    /// The service that is looked at now.
    service: ServiceId,
    found: Found,
    /// See [`acked`].
    acked: Option<u64>,
    pub(super) memory: &'a LeaderMemory,
    /// As the round began, less what it keeps for successors.
    pub(super) room: Room,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        store: &'a Store,
        places: &BTreeMap<ServiceId, Places<'_>>,
        memory: &'a LeaderMemory,
        now_ms: u64,
        fresh: &'a mut dyn FnMut() -> u128,
    ) -> Self {
        let (changes, ending, made) = (Vec::new(), BTreeSet::new(), Vec::new());
        let acked = acked(store, memory);
        let room = Room::of(store, &memory.rest.burdens, places);
        let (service, found) = (ServiceId::from_bits(0), Found::default());
        Self { store, now_ms, fresh, changes, ending, made, service, found, acked, memory, room }
    }

    /// What is found and asked for from here on is this service's.
    pub(super) fn turn_to(&mut self, service: ServiceId) {
        self.service = service;
    }

    /// The service waits for others: the next round looks at it again.
    pub(super) fn look_again(&mut self) {
        self.found.restless.insert(self.service);
    }

    /// Whether all nodes have applied a change, or had the time to. Looks again when they had it.
    pub(super) fn known(&mut self, revision: Revision, since_ms: u64) -> bool {
        let deadline = since_ms.saturating_add(ACK_WAIT_MS);
        let known =
            self.acked.is_none_or(|acked| acked >= revision.get()) || self.now_ms >= deadline;
        if !known {
            self.look_again();
            self.wake(deadline);
        }
        known
    }

    /// Whether a task runs and the nodes balance to it.
    pub(super) fn serves(&mut self, task: &Task) -> bool {
        task.status.state == TaskState::Running
            && task.running.is_none_or(|(revision, since_ms)| self.known(revision, since_ms))
    }

    pub(super) fn push(&mut self, change: TaskChange) {
        // Until it is seen to be done.
        self.look_again();
        self.changes.push(change);
    }

    /// Asks for a task's end.
    pub(super) fn end(&mut self, task: &Task, state: TaskState) {
        self.ending.insert(task.id);
        if task.desired < state {
            self.push(TaskChange::Desire { id: task.id, state });
        }
    }

    /// Whether this round asked for its end.
    pub(super) fn ends(&self, id: TaskId) -> bool {
        self.ending.contains(&id)
    }

    /// Makes a task in a place. It starts after the pause, and not before what is still there has
    /// ended (stop first), apart from the one that it is to take over from (start first).
    pub(super) fn create(
        &mut self,
        service: &Service,
        place: Place,
        there: &[&Task],
        pause: Pause,
        replaces: Option<TaskId>,
    ) {
        let (slot, node) = match place {
            Place::Slot(slot) => (Some(slot), None),
            Place::Node(node) => (None, Some(node)),
        };
        let waits =
            pause.ms > 0 || Successor { node, replaces }.must_wait(self.store, there, self.now_ms);
        let (desired, start_at_ms) = if waits {
            (pause.until, Some(self.now_ms.saturating_add(pause.ms)))
        } else {
            (TaskState::Running, None)
        };
        if replaces.is_none()
            && let Some(old) = there.iter().rev().find(|task| task.node.is_some())
        {
            // Kept for it already, though it waits for a node in a later round.
            self.room.hold(self.store, old, service.id, &service.spec.task);
        }
        let id = TaskId::from_bits((self.fresh)());
        if there.is_empty() && !waits {
            let at = At { revision: self.store.revision, now_ms: self.now_ms };
            self.made.push(first_task(at, id, service, (slot, node)));
        }
        let service = service.id;
        self.push(TaskChange::Create { id, service, slot, node, desired, start_at_ms, replaces });
    }

    /// A node that can be told nothing now.
    pub(super) fn is_deaf(&self, node: NodeId) -> bool {
        self.store.nodes.get(&node).is_none_or(Node::is_daemon_silent)
    }

    /// A node that was not heard for a moment: others are better for new tasks.
    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.memory.silent.contains(&node)
    }

    /// A node that runs nothing any more as far as anybody can tell.
    pub(super) fn lost(&self, node: NodeId) -> bool {
        self.store.nodes.get(&node).is_none_or(Node::is_given_up)
    }

    /// Whether a node must not keep such a task.
    pub(super) fn evicts(&self, node: NodeId, task: &TaskSpec) -> bool {
        self.lost(node)
            || self.store.nodes.get(&node).is_none_or(|node| {
                node.spec.availability == Availability::Drain || !node.suits(task)
            })
    }

    /// Whether a task has to go elsewhere, even if nobody can take over.
    pub(super) fn leaves(&self, task: &Task) -> bool {
        task.node.is_some_and(|node| self.evicts(node, &task.spec))
    }

    /// Whether a task should be elsewhere: most others do not reach it where it is. It stays until
    /// another one serves, for all that anybody knows it may serve somebody.
    pub(super) fn is_missed(&self, task: &Task) -> bool {
        let node = task.node.and_then(|node| self.store.nodes.get(&node));
        node.is_some_and(|node| node.status.lost && node.is_cut_off())
    }

    /// A task that serves nobody as far as anybody can tell, and will not soon: its node is lost,
    /// or was out of reach before the task ran.
    pub(super) fn stranded(&self, task: &Task) -> bool {
        let placed = task.node.filter(|_| task.status.state >= TaskState::Assigned);
        let away = |node: &Node| {
            node.is_down() && back_until(node).is_none_or(|until_ms| until_ms <= self.now_ms)
        };
        placed.is_some_and(|node| {
            let away = self.store.nodes.get(&node).is_none_or(away);
            self.lost(node) || (away && task.status.state < TaskState::Running)
        })
    }

    /// Looks at the service again at this time at the latest.
    pub(super) fn wake(&mut self, at_ms: u64) {
        let wake = self.found.wakes.entry(self.service).or_insert(at_ms);
        *wake = at_ms.min(*wake);
    }

    /// What was asked for, and what to remember of this round.
    pub(super) fn finish(self) -> (Vec<Command>, Found) {
        let mut commands = Vec::new();
        let mut changes = self.changes.into_iter().peekable();
        while changes.peek().is_some() {
            let some = changes.by_ref().take(CHANGES_MAX).collect();
            commands.push(Command::ChangeTasks(some));
        }
        (commands, self.found)
    }
}
