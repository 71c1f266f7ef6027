//! The state of one round, that is, one call of `decide`: its view of nodes and tasks, and the
//! changes proposed so far.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, Revision, ServiceId, TaskId, task::TaskState};

use super::{
    capacity::FreeCapacity,
    homes,
    memory::LeaderMemory,
    placement::{Needs, accepts, assigned_node, reconnect_deadline_ms},
    places::Places,
    succession::{Successor, removed_writer},
    work_queue::FollowUps,
};
use crate::{
    command::{Command, TaskChange},
    model::{Availability, Node, Place, Service, Task},
    store::{ApplyContext, Store, first_task},
    timing,
};

/// The maximum number of changes in one transaction. Log entries have a size limit, and a service
/// with very many replicas must not starve the other services.
pub(super) const CHANGES_MAX: usize = 2048;

/// How long the leader waits for nodes to acknowledge a change.
const ACK_TIMEOUT_MS: u64 = 10_000;

/// How long a new task waits, and which state it may reach meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pause {
    pub(super) ms: u64,
    /// The task's desired state during the pause. `Ready` lets a node prepare the task but not
    /// start it. `Pending` keeps the task from being scheduled.
    pub(super) until: TaskState,
}

impl Pause {
    pub(super) const NONE: Self = Self { ms: 0, until: TaskState::Ready };
}

/// The highest revision that all nodes have applied, ignoring nodes that are down or have stopped
/// sending heartbeats. `None` if that leaves no node.
pub(super) fn acked(store: &Store, memory: &LeaderMemory) -> Option<u64> {
    let silent = |node: &Node| memory.silent.contains(&node.id) && !memory.listening;
    let awaited = store.nodes.values().filter(|node| !node.is_down() && !silent(node));
    awaited.map(|node| memory.acked.get(&node.id).map_or(0, |revision| revision.get())).min()
}

/// The working state of one call of `decide`.
pub(super) struct Round<'a> {
    pub(super) store: &'a Store,
    pub(super) now_ms: u64,
    new_id: &'a mut dyn FnMut() -> u128,
    changes: Vec<TaskChange>,
    ending: BTreeSet<TaskId>,
    /// New tasks for slots or nodes that had none. The scheduler assigns them in the same call of
    /// `decide`, before they reach the store.
    pub(super) created: Vec<Task>,
    /// The service that is being examined.
    service: ServiceId,
    follow_ups: FollowUps,
    /// The highest revision that all responsive nodes have applied: see [`acked`].
    acked: Option<u64>,
    pub(super) memory: &'a LeaderMemory,
    /// The nodes' free capacity when `decide` was called, less what is reserved for replacement
    /// tasks.
    pub(super) capacity: FreeCapacity,
    /// The results of [`homes::spreading_separates_writers`], which reads all tasks of a service.
    separates_writers: BTreeMap<ServiceId, bool>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        store: &'a Store,
        places: &BTreeMap<ServiceId, Places<'_>>,
        memory: &'a LeaderMemory,
        now_ms: u64,
        new_id: &'a mut dyn FnMut() -> u128,
    ) -> Self {
        let (changes, ending, created) = (Vec::new(), BTreeSet::new(), Vec::new());
        let acked = acked(store, memory);
        let capacity = FreeCapacity::new(store, &memory.work_queue.loads, places);
        let (service, follow_ups) = (ServiceId::from_bits(0), FollowUps::default());
        Self {
            store,
            now_ms,
            new_id,
            changes,
            ending,
            created,
            service,
            follow_ups,
            acked,
            memory,
            capacity,
            separates_writers: BTreeMap::new(),
        }
    }

    /// Sets the service that is being examined. Later changes, requeues and wake-ups apply to this
    /// service.
    pub(super) fn select_service(&mut self, service: ServiceId) {
        self.service = service;
    }

    /// Makes the next call of `decide` examine the current service again.
    pub(super) fn requeue(&mut self) {
        self.follow_ups.requeued.insert(self.service);
    }

    /// Whether the new tasks and their assignments fill a transaction. Further new services then
    /// wait, so that a large deployment never keeps the leader from a failure for long.
    pub(super) fn is_full(&self) -> bool {
        2 * self.created.len() >= CHANGES_MAX
    }

    /// See [`timing::wait_end_ms`].
    pub(super) fn wait_end_ms(&self, since_ms: u64, wait_ms: u64) -> u64 {
        timing::wait_end_ms(since_ms, wait_ms, self.now_ms)
    }

    /// Whether all nodes have applied `revision`, or `ACK_TIMEOUT_MS` has passed since `since_ms`.
    ///
    /// If neither is true, this queues the current service for the next call of `decide`, and
    /// requests a wake-up for when the timeout expires.
    pub(super) fn is_applied(&mut self, revision: Revision, since_ms: u64) -> bool {
        let deadline = self.wait_end_ms(since_ms, ACK_TIMEOUT_MS);
        let is_applied =
            self.acked.is_none_or(|acked| acked >= revision.get()) || self.now_ms >= deadline;
        if !is_applied {
            self.requeue();
            self.wake(deadline);
        }
        is_applied
    }

    /// Whether a task is running and the nodes have added it to their load balancers.
    pub(super) fn serves(&mut self, task: &Task) -> bool {
        task.status.state == TaskState::Running
            && task.running.is_none_or(|(revision, since_ms)| self.is_applied(revision, since_ms))
    }

    pub(super) fn push(&mut self, change: TaskChange) {
        // Keep examining the service until the change shows in the store.
        self.requeue();
        self.changes.push(change);
    }

    /// Requests that a task ends.
    pub(super) fn end(&mut self, task: &Task, state: TaskState) {
        self.ending.insert(task.id);
        if task.desired < state {
            self.push(TaskChange::Desire { id: task.id, state });
        }
    }

    /// Whether [`Self::end`] was called for the task during this call of `decide`.
    pub(super) fn ends(&self, id: TaskId) -> bool {
        self.ending.contains(&id)
    }

    /// Creates a task for a slot or node. It starts after the pause, once all earlier tasks of that
    /// slot or node have ended. In a start-first replacement, it does not wait for the task that it
    /// `replaces`.
    pub(super) fn create(
        &mut self,
        service: &Service,
        place: Place,
        earlier: &[&Task],
        pause: Pause,
        replaces: Option<TaskId>,
    ) {
        let (slot, node) = match place {
            Place::Slot(slot) => (Some(slot), None),
            Place::Node(node) => (None, Some(node)),
        };
        let waits = pause.ms > 0
            || Successor { node, replaces }.must_wait(self.store, earlier, self.now_ms)
            || removed_writer(self.store, service, slot, self.now_ms).is_some();
        let (desired, start_at_ms) = if waits {
            (pause.until, Some(self.now_ms.saturating_add(pause.ms)))
        } else {
            (TaskState::Running, None)
        };
        if replaces.is_none()
            && let Some(old) = earlier.iter().rev().find(|task| task.node.is_some())
        {
            // The new task succeeds `old`, but is scheduled only in a later call of `decide`.
            // Reserve its share of `old`'s node now, so that no other task takes that capacity
            // meanwhile.
            self.capacity.hold(self.store, old, service.id, service.into());
        }
        let id = TaskId::from_bits((self.new_id)());
        if earlier.is_empty() && !waits {
            let at = ApplyContext { revision: self.store.revision, now_ms: self.now_ms };
            self.created.push(first_task(at, id, service, (slot, node)));
        }
        let canary = self.store.services.get(&service.id).and_then(|it| it.canary);
        let (service, spec_version) = (service.id, canary.map(|_| service.spec_version));
        self.push(TaskChange::Create {
            id,
            service,
            slot,
            node,
            desired,
            start_at_ms,
            replaces,
            spec_version,
        });
    }

    /// Whether `old` must stop before its successor starts, even in a start-first update.
    pub(super) fn stops_first(&mut self, service: &Service, old: &Task) -> bool {
        if self.is_locked_out(old) {
            return true;
        }
        if !homes::stays_home(self.store, service, old) {
            return false;
        }

        // The only task keeps serving for as long as its successor could not start in its place.
        if service.has_one_slot() && !self.leaves(old) {
            let room = self.capacity.clone().hold(self.store, old, service.id, service.into());
            if room.is_none() {
                return false;
            }
        }

        let known = self.separates_writers.entry(service.id);
        *known.or_insert_with(|| homes::spreading_separates_writers(self.store, service))
    }

    /// Whether a node was removed, or cannot be expected to start or stop a task now.
    pub(super) fn is_unresponsive(&self, node: NodeId) -> bool {
        self.store.nodes.get(&node).is_none_or(Node::is_unresponsive)
    }

    /// Whether a node has missed its latest heartbeats. Other nodes are then preferred for new
    /// tasks.
    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.memory.silent.contains(&node)
    }

    /// Whether a node is presumed to run no tasks any more.
    pub(super) fn lost(&self, node: NodeId) -> bool {
        self.store.nodes.get(&node).is_none_or(Node::is_presumed_dead)
    }

    /// Whether a task with these needs must leave a node.
    pub(super) fn evicts(&self, node: NodeId, needs: Needs<'_>) -> bool {
        self.lost(node)
            || self.store.nodes.get(&node).is_none_or(|node| {
                node.spec.availability == Availability::Drain || !needs.are_met_by(self.store, node)
            })
    }

    /// Whether a task must leave its node, even if no other node can take over.
    pub(super) fn leaves(&self, task: &Task) -> bool {
        let is_evicted = task.node.is_some_and(|node| self.evicts(node, task.into()));
        (is_evicted && !self.outstays_drain(task))
            || self.is_locked_out(task)
            || self.store.misses_its_data(task)
    }

    /// Whether nothing but a drain sends a task away, and its data keeps it on the node.
    pub(super) fn outstays_drain(&self, task: &Task) -> bool {
        let Some(node) = task.node.and_then(|node| self.store.nodes.get(&node)) else {
            return false;
        };

        node.spec.availability == Availability::Drain
            && !node.is_presumed_dead()
            && Needs::from(task).are_met_by(self.store, node)
            && self.store.is_with_its_data(task)
    }

    /// Whether a task must stop because one of its volumes is locked.
    pub(super) fn is_locked_out(&self, task: &Task) -> bool {
        assigned_node(task).is_some_and(|node| self.store.lock_against(task, node).is_some())
    }

    /// Whether a task should move because most other nodes cannot reach it. Some clients may still
    /// reach it, so it keeps running until its successor serves traffic. One that its data holds
    /// could have no successor elsewhere.
    pub(super) fn is_unreachable(&self, task: &Task) -> bool {
        let node = task.node.and_then(|node| self.store.nodes.get(&node));
        node.is_some_and(|node| node.status.lost && node.is_cut_off())
            && !self.store.is_with_its_data(task)
    }

    /// Whether a task is stuck on a failed node, and so is presumed to serve no traffic.
    ///
    /// That is true of every task on a node that is presumed dead. For a task that has not started
    /// yet, it is enough that its node is down and has no time left to reconnect.
    pub(super) fn is_stranded(&self, task: &Task) -> bool {
        let assigned_node = task.node.filter(|_| task.status.state >= TaskState::Assigned);
        let is_absent = |node: &Node| {
            node.is_down()
                && reconnect_deadline_ms(node, self.now_ms)
                    .is_none_or(|until_ms| until_ms <= self.now_ms)
        };
        assigned_node.is_some_and(|node| {
            let is_absent = self.store.nodes.get(&node).is_none_or(is_absent);
            self.lost(node)
                || (is_absent && task.status.state < TaskState::Running)
                || self.gives_up_on_stalled(node, task)
        })
    }

    /// Whether an unstarted task should leave a stalled node. One with a persistent mount stays: it
    /// may start at the moment when the stall ends, and would then be a second writer.
    fn gives_up_on_stalled(&self, node: NodeId, task: &Task) -> bool {
        // A job must not run twice, so its task moves only while it is far from its start.
        let is_job =
            || self.store.services.get(&task.service).is_some_and(|service| service.job.is_some());

        task.status.state < TaskState::Running
            && task.slot.is_some()
            && self.store.nodes.get(&node).is_some_and(Node::is_stalled)
            && (task.status.state < TaskState::Preparing || !is_job())
            && !task.spec.container.has_persistent_mount()
            && self.store.nodes.values().any(|other| accepts(self.store, other, task.into()))
    }

    /// Examines the current service again no later than `at_ms`.
    pub(super) fn wake(&mut self, at_ms: u64) {
        let wake = self.follow_ups.wakes.entry(self.service).or_insert(at_ms);
        *wake = at_ms.min(*wake);
    }

    /// Returns the proposed commands, and the services to examine again.
    pub(super) fn finish(self) -> (Vec<Command>, FollowUps) {
        let mut commands = Vec::new();
        let mut changes = self.changes.into_iter().peekable();
        while changes.peek().is_some() {
            let batch = changes.by_ref().take(CHANGES_MAX).collect();
            commands.push(Command::ChangeTasks(batch));
        }
        (commands, self.follow_ups)
    }
}
