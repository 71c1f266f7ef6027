//! The life cycle of tasks: creation, allocation, assignment, status reports and removal. The
//! observed and desired states only move forward.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{
    Cause, Failure, NodeId, Revision, ServiceId, TaskId,
    binding::Bindings,
    generic::{Generic, Units},
    task::{TaskState, TaskStatus},
};

use super::{
    ApplyContext, Claim, Claims, Store, blank_homes::has_first_data, migrate::legacy_causes,
};
use crate::{
    command::TaskChange,
    model::{Place, Service, Stop, Task, UpdateFailure},
};

/// For each node, the tasks that may hold its named generic resources, such as GPUs. Computed
/// lazily and at most once per command, because most commands never need it.
type Holders = Option<BTreeMap<NodeId, Vec<TaskId>>>;

impl Store {
    pub(super) fn change_tasks(&mut self, at: ApplyContext, changes: &[TaskChange]) {
        let mut holders = None;
        changes.iter().for_each(|change| self.change_task(at, change, &mut holders));
    }

    fn change_task(&mut self, at: ApplyContext, change: &TaskChange, holders: &mut Holders) {
        match change {
            TaskChange::Create {
                id,
                service,
                slot,
                node,
                desired,
                start_at_ms,
                replaces,
                spec_version,
            } => {
                let request = TaskRequest {
                    desired: *desired,
                    start_at_ms: *start_at_ms,
                    replaces: *replaces,
                    spec_version: *spec_version,
                };
                self.create_task(at, *id, *service, (*slot, *node), request);
            }
            TaskChange::Allocate { id } => self.allocate(at, *id),
            TaskChange::Assign { id, node } => self.assign(at, *id, *node, holders),
            TaskChange::Explain { id, err, cause } => self.explain(at, *id, err, *cause),
            TaskChange::Desire { id, state } => self.desire(at, *id, *state),
            TaskChange::Conclude { id, state, err } => self.conclude(at, *id, *state, err),
            TaskChange::Release { id } => self.release(at, *id),
            TaskChange::Overdue { id } => self.count_overdue(at, *id),
            TaskChange::RunJob { service, version, overdue_since_ms } => {
                self.run_job(at, *service, *version, *overdue_since_ms);
            }
            TaskChange::EndMove { service, task, error } => {
                self.end_move(*service, *task, error.as_deref());
            }
            TaskChange::EndCanary { service, version } => {
                self.finish_promotion(at, *service, *version)
            }
            TaskChange::Delete { id } => self.delete_task(*id),
            TaskChange::Update { service, spec_version, state, message } => {
                self.advance_update(at, *service, *spec_version, *state, message);
            }
        }
    }

    fn create_task(
        &mut self,
        at: ApplyContext,
        id: TaskId,
        service: ServiceId,
        (slot, node): (Option<u64>, Option<NodeId>),
        request: TaskRequest,
    ) {
        let Some(service) = self.services.get(&service) else { return };
        // A task without a version was planned before the canary began, for a stable slot.
        let stable =
            service.stable().filter(|_| request.spec_version != Some(service.spec_version));
        let service = stable.as_ref().unwrap_or(service);
        if request.spec_version.is_some_and(|version| version != service.spec_version) {
            return;
        }
        let unknown = node.is_some_and(|node| !self.nodes.contains_key(&node));
        let past: Vec<&Task> = self.tasks.at(service.id, Place::new(slot, node)).collect();
        let taken = past.iter().any(|task| {
            task.desired <= TaskState::Running
                && !task.status.state.is_final()
                && request.replaces != Some(task.id)
        });
        // A job's task may have completed since the leader decided to replace it. The replacement
        // would then repeat finished work, so it is not created.
        let done = service.job.is_some() && past.iter().any(|task| service.is_completed_by(task));
        // A slot (or node, in a global service) has at most one live task, plus the task that is
        // being replaced. So if the leader proposes the same creation twice, the second has no
        // effect.
        if unknown || taken || done || self.tasks.contains_key(&id) {
            return;
        }
        let (attempts, attempts_since_ms) = past
            .last()
            .map_or((0, at.now_ms), |before| next_attempt(before, service.spec_version, at.now_ms));
        let task = Task {
            desired: request.desired,
            start_at_ms: request.start_at_ms,
            attempts,
            attempts_since_ms,
            replaces: request.replaces,
            ..first_task(at, id, service, (slot, node))
        };
        self.tasks.insert(id, task);
        self.allocate(at, id);
    }

    fn allocate(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else { return };
        if task.status.state != TaskState::New {
            return;
        }
        match self.leases_for(task) {
            Ok(leases) => {
                self.take_leases(at, id, None, leases);
                self.enter(at, id, TaskState::Pending, "pending task scheduling");
            }
            Err(Failure { cause, text }) => self.explain(at, id, &text, Some(cause)),
        }
    }

    fn assign(&mut self, at: ApplyContext, id: TaskId, node: NodeId, holders: &mut Holders) {
        let Some(task) = self.tasks.get(&id) else { return };
        let fits = task.node.is_none_or(|chosen| chosen == node) && self.nodes.contains_key(&node);
        if task.status.state != TaskState::Pending || task.desired > TaskState::Running || !fits {
            return;
        }
        // The leader may have chosen the node before the lock was taken.
        if let Some(reason) = self.lock_against(task, node) {
            return self.explain(at, id, &reason, Some(Cause::MountInUse));
        }
        let Some(ports) = self.choose_host_ports(&Claim::of(task), node, &Claims::new()) else {
            let reason = format!("host-mode port already in use on node {}", self.node_name(node));
            return self.explain(at, id, &reason, Some(Cause::HostPortInUse));
        };
        let chosen = self.choose_generic(task, node, holders);
        let chosen = chosen.and_then(|share| Ok((share, self.choose_local_gateway(task, node)?)));
        match chosen {
            Ok((generic, lease)) => {
                self.take_host_ports(id, node, ports);
                self.take_leases(at, id, Some(node), lease.into_iter().collect());
                self.name_gateway(id, node);
                if let Some(holders) = holders {
                    holders.entry(node).or_default().push(id);
                }
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.node = Some(node);
                    task.generic = generic;
                }
                self.enter(at, id, TaskState::Assigned, "scheduler assigned task to node");
            }
            Err(Failure { cause, text }) => self.explain(at, id, &text, Some(cause)),
        }
    }

    /// Chooses a task's share of its node's generic resources, such as GPUs. The leader's scheduler
    /// has already checked that the node has enough left. For named resources, this picks names
    /// that no other task on the node holds.
    fn choose_generic(
        &self,
        task: &Task,
        node: NodeId,
        holders: &mut Holders,
    ) -> Result<Generic, Failure> {
        let wanted = &task.spec.resources.reserved.generic;
        let share = wanted.iter().map(|(kind, count)| {
            let all = self.nodes.get(&node).and_then(|node| node.description.generic.0.get(kind));
            let taken = match all {
                Some(Units::Names(_)) => {
                    let holders = holders.get_or_insert_with(|| self.holders());
                    self.taken(kind, holders.get(&node).map_or(&[], Vec::as_slice))
                }
                _ => BTreeSet::new(),
            };
            let share = all.and_then(|all| all.take(*count, &taken));
            let insufficient = || {
                let text = format!("insufficient {kind} on node {}", self.node_name(node));
                Failure::new(Cause::InsufficientResources, text)
            };
            Ok((kind.clone(), share.ok_or_else(insufficient)?))
        });
        share.collect::<Result<_, _>>().map(Generic)
    }

    fn holders(&self) -> BTreeMap<NodeId, Vec<TaskId>> {
        let mut holders: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for task in self.tasks.values().filter(|task| !task.status.state.is_final()) {
            if let Some(node) = task.node
                && task.generic.0.values().flat_map(Units::names).next().is_some()
            {
                holders.entry(node).or_default().push(task.id);
            }
        }
        holders
    }

    /// The names of the generic resources of this `kind`, such as GPUs, that the tasks in `holders`
    /// hold. Tasks that have ended do not count.
    fn taken(&self, kind: &str, holders: &[TaskId]) -> BTreeSet<&String> {
        let tasks = holders.iter().filter_map(|id| self.tasks.get(id));
        let live = tasks.filter(|task| !task.status.state.is_final());
        live.filter_map(|task| task.generic.0.get(kind)).flat_map(Units::names).collect()
    }

    fn explain(&mut self, at: ApplyContext, id: TaskId, reason: &str, cause: Option<Cause>) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.status.state < TaskState::Assigned && task.status.err != reason {
            task.status.err = reason.to_owned();
            task.status.cause = cause.filter(|_| self.level.has_causes());
            legacy_causes::fill_in(&mut task.status);
            at.touch(&mut task.meta);
        }
    }

    /// Advances a task's desired state. Stopping an unassigned task ends it at once. A running task
    /// of a service keeps running until all nodes know that it accepts no new connections.
    pub(super) fn desire(&mut self, at: ApplyContext, id: TaskId, state: TaskState) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.desired >= state {
            return;
        }
        let begins_to_stop = task.desired <= TaskState::Running && state > TaskState::Running;
        task.desired = state;
        if state > TaskState::Running && task.stop == Stop::No {
            let served = task.status.state == TaskState::Running
                && self.services.contains_key(&task.service)
                && task.node.and_then(|id| self.nodes.get(&id)).is_some_and(|n| !n.status.lost);
            task.stop = if served {
                Stop::Draining { at: at.revision, since_ms: at.now_ms }
            } else {
                Stop::Released
            };
        }
        at.touch(&mut task.meta);
        if state > TaskState::Running && task.status.state < TaskState::Assigned {
            self.conclude(at, id, TaskState::Shutdown, "");
        }
        if begins_to_stop {
            self.note_stop(at, id);
        }
    }

    pub(super) fn release(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if let Stop::Draining { .. } = task.stop {
            task.stop = Stop::Released;
            at.touch(&mut task.meta);
        }
    }

    pub(super) fn conclude(&mut self, at: ApplyContext, id: TaskId, state: TaskState, err: &str) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        if task.status.state.is_final() || !state.is_final() {
            return;
        }
        task.status.pid = None;
        self.enter(at, id, state, "ended by the cluster");
        if let Some(task) = self.tasks.get_mut(&id) {
            task.status.err = err.to_owned();
            let cause = if state == TaskState::Orphaned { Cause::Lost } else { Cause::Other };
            task.status.cause = (!err.is_empty()).then_some(cause);
        }
        self.release_leases(id);
    }

    /// Deletes a task, but only if it has ended.
    pub(super) fn delete_task(&mut self, id: TaskId) {
        if self.tasks.get(&id).is_some_and(|task| task.status.state.is_final()) {
            let Some(task) = self.tasks.remove(&id) else { return };
            self.forget_blank_homes(&task);
            self.prune_removed_services(Some(task.service));
        }
    }

    pub(super) fn report_tasks(
        &mut self,
        at: ApplyContext,
        node: NodeId,
        statuses: &[(TaskId, TaskStatus)],
    ) {
        for (id, status) in statuses {
            let Some(status) = self.new_status(node, *id, status) else { continue };
            let Some(task) = self.tasks.get_mut(id) else { continue };
            if status.state > task.status.state {
                task.history.push((status.state, status.since_ms));
            }
            let ended = status.state.is_final();
            // The end of a task that was told to stop may be reported long after the operator has
            // chosen another copy, and must not reopen that choice. But nobody has given up data
            // that the managers did not know of.
            let shows_use = task.desired <= TaskState::Running
                || !task.has_started()
                || has_first_data(&task.status, &status);
            if status.state == TaskState::Running && task.running.is_none() {
                task.running = Some((at.revision, at.now_ms));
            }
            if status.cause == Some(Cause::CutConnections)
                && let Some(service) = self.services.get_mut(&task.service)
            {
                service.cut_connections_ms = Some(at.now_ms);
            }
            task.status = status;
            at.touch(&mut task.meta);
            if shows_use {
                self.note_use(at, *id);
            }
            self.note_contents(at, *id);
            if ended {
                self.count_failure(at, *id);
                self.release_leases(*id);
            }
        }
    }

    /// The status that a node's report would give a task. `None` if it would change nothing.
    #[must_use]
    pub fn new_status(
        &self,
        node: NodeId,
        id: TaskId,
        reported: &TaskStatus,
    ) -> Option<TaskStatus> {
        let task = self.tasks.get(&id)?;
        let known = task.status.state;
        // Nodes may not report `Remove` or `Orphaned`.
        let is_stale = task.node != Some(node)
            || known.is_final()
            || reported.state < known
            || reported.state >= TaskState::Remove;

        let mut status = reported.clone();
        if status.message.is_empty() {
            status.message = describe(status.state).into();
        }
        legacy_causes::fill_in(&mut status);
        (!is_stale && status != task.status).then_some(status)
    }

    /// Counts a task of the new spec as a failure of its service's update, if the task ended by
    /// itself within the monitoring period. Each slot or node counts only once.
    fn count_failure(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else { return };
        // `get_mut` marks the service as changed, so first check with `get` that an update is in
        // progress.
        let update = self.services.get(&task.service).and_then(|service| service.active_rollout());
        let Some((_, policy)) = update else { return };
        let monitor_ms = u64::try_from(policy.monitor.as_millis()).unwrap_or(u64::MAX);
        let Some(service) = self.services.get_mut(&task.service) else { return };
        let is_lost = task.status.cause == Some(Cause::Lost);
        if is_lost && service.canary.is_some() && self.level.excuses_lost_canaries() {
            return;
        }
        let early =
            task.running.is_none_or(|(_, since)| at.now_ms.saturating_sub(since) <= monitor_ms);
        let ended_by_itself = matches!(
            task.status.state,
            TaskState::Complete | TaskState::Failed | TaskState::Rejected
        );
        let wanted = task.desired <= TaskState::Running;
        if early && ended_by_itself && wanted && task.spec_version == service.spec_version {
            record_update_failure(at, service, task, false);
        }
    }

    /// Counts a task that missed the progress deadline as a failure, unless it has started running
    /// since.
    fn count_overdue(&mut self, at: ApplyContext, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else { return };
        let Some(service) = self.services.get_mut(&task.service) else { return };
        if service.deadline_ms(task).is_some() {
            record_update_failure(at, service, task, true);
        }
    }

    /// Advances a task's observed state by a decision of the managers, rather than by a report from
    /// its node.
    fn enter(&mut self, at: ApplyContext, id: TaskId, state: TaskState, message: &str) {
        let Some(task) = self.tasks.get_mut(&id) else { return };
        task.status.state = state;
        task.status.since_ms = at.now_ms;
        task.status.message = message.to_owned();
        task.status.err.clear();
        task.status.cause = None;
        task.history.push((state, at.now_ms));
        at.touch(&mut task.meta);
    }
}

/// Records a task as a failure of its service's update, unless a failure is already recorded for
/// the task's slot or node.
fn record_update_failure(at: ApplyContext, service: &mut Service, task: &Task, overdue: bool) {
    let (slot, node) = (task.slot, task.node.filter(|_| task.slot.is_none()));
    if !service.update_failures.iter().any(|known| (known.slot, known.node) == (slot, node)) {
        service.update_failures.push(UpdateFailure { task: task.id, slot, node, overdue });
        at.touch(&mut service.meta);
    }
}

/// A new task with the desired state `Running`, which replaces no earlier task.
pub(crate) fn first_task(
    at: ApplyContext,
    id: TaskId,
    service: &Service,
    (slot, node): (Option<u64>, Option<NodeId>),
) -> Task {
    Task {
        id,
        meta: at.new_meta(),
        service: service.id,
        service_name: service.spec.name.clone(),
        slot,
        node,
        spec_version: service.spec_version,
        spec: service.task_spec(),
        networks: service.spec.networks.clone(),
        published: service.needs_ingress(),
        leases: Vec::new(),
        desired: TaskState::Running,
        status: TaskStatus {
            state: TaskState::New,
            since_ms: at.now_ms,
            message: "created".into(),
            ..TaskStatus::default()
        },
        start_at_ms: None,
        history: vec![(TaskState::New, at.now_ms)],
        made: at.revision,
        attempts: 0,
        attempts_since_ms: at.now_ms,
        stop: Stop::No,
        running: None,
        replaces: None,
        iteration: service.job.map(|run| run.iteration),
        host_ports: Vec::new(),
        bindings: Bindings::default(),
        generic: Generic::default(),
    }
}

/// The leader's parameters for a new task.
#[derive(Debug, Clone, Copy)]
struct TaskRequest {
    desired: TaskState,
    start_at_ms: Option<u64>,
    replaces: Option<TaskId>,
    spec_version: Option<Revision>,
}

/// The restart count for the task that replaces `before`, and when counting began. The count resets
/// when the restart policy's window passes or the spec changes.
fn next_attempt(before: &Task, spec_version: Revision, now_ms: u64) -> (u64, u64) {
    let ended_by_itself = matches!(
        before.status.state,
        TaskState::Complete | TaskState::Failed | TaskState::Rejected
    );
    if before.spec_version != spec_version {
        return (0, now_ms);
    }
    if before.window_over(now_ms) {
        return (u64::from(ended_by_itself), now_ms);
    }
    (before.attempts + u64::from(ended_by_itself), before.attempts_since_ms)
}

impl Task {
    /// A key that sorts tasks by creation, oldest first.
    #[must_use]
    pub fn age(&self) -> (Revision, TaskId) {
        (self.made, self.id)
    }

    /// Whether more time than the restart policy's `window` has passed since counting of restart
    /// attempts began.
    #[must_use]
    pub fn window_over(&self, now_ms: u64) -> bool {
        let since_ms = now_ms.saturating_sub(self.attempts_since_ms);
        self.spec.restart.window_ms().is_some_and(|window_ms| since_ms > window_ms)
    }
}

/// The default message of a state, for reports that have no message.
fn describe(state: TaskState) -> &'static str {
    match state {
        TaskState::New => "created",
        TaskState::Pending => "pending task scheduling",
        TaskState::Assigned => "scheduler assigned task to node",
        TaskState::Accepted => "accepted",
        TaskState::Preparing => "preparing",
        TaskState::Ready => "prepared",
        TaskState::Starting => "starting",
        TaskState::Running => "started",
        TaskState::Complete => "finished",
        TaskState::Shutdown => "shutdown",
        TaskState::Failed => "failed",
        TaskState::Rejected => "rejected",
        TaskState::Remove => "removed",
        TaskState::Orphaned => "orphaned",
    }
}
