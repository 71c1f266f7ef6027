//! The tasks that a request names, and the caller's right to reach into them.

use std::time::Duration;

use mesh_control::{
    model::{NodeState, Task},
    store::Store,
};
use mesh_types::{NodeId, ServiceId, TaskId, task::TaskState};
use tokio::time::sleep;

use crate::{
    access::{Access, Caller},
    error::ApiError,
    find,
    shared::{Shared, read_stale},
};

const RIGHTS_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter name, such as `db`, may happen to begin the id of something unrelated.
const ID_PREFIX_MIN: usize = 12;

/// A service's tasks, or one of them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scope {
    pub(super) service: ServiceId,
    pub(super) only: Option<TaskId>,
}

impl Scope {
    /// Finds a service, or else a task, that the caller may reach into.
    pub(super) fn find(store: &Store, access: &Access, needle: &str) -> Result<Self, ApiError> {
        let may_be_id = needle.len() >= ID_PREFIX_MIN;
        let scope = if let Ok(service) = find::service(store, needle)
            && (may_be_id || service.spec.name.eq_ignore_ascii_case(needle))
        {
            Self { service: service.id, only: None }
        } else if (may_be_id || needle.contains('.'))
            && let Ok(task) = find::task(store, needle)
        {
            Self { service: task.service, only: Some(task.id) }
        } else {
            return Err(ApiError::not_found(format!("service or task {needle} not found")));
        };

        scope.check(store, access)?;
        Ok(scope)
    }

    pub(super) fn tasks(self, store: &Store) -> impl Iterator<Item = &Task> {
        store.tasks.of(self.service).filter(move |task| self.only.is_none_or(|id| id == task.id))
    }

    pub(super) fn live_tasks(self, store: &Store) -> impl Iterator<Item = &Task> {
        self.tasks(store).filter(move |task| is_live(store, task))
    }

    fn check(self, store: &Store, access: &Access) -> Result<(), ApiError> {
        if let Some(service) = store.services.get(&self.service) {
            access.check_service(service)?;
        }
        self.live_tasks(store).try_for_each(|task| check_task(store, access, task))
    }

    /// Returns once the caller may no longer reach into the tasks. The remote API only watches the
    /// user, but a service may also pass to another stack, or gain what the user was not granted.
    pub(super) async fn revoked(self, node_api: Shared, access: Access) {
        let Some(caller) = access.user().map(|user| Caller::User(user.id)) else {
            return std::future::pending().await;
        };

        loop {
            sleep(RIGHTS_INTERVAL).await;

            let Ok(current) = Access::for_caller(&node_api, Some(caller)) else { return };
            let is_allowed = read_stale(&node_api, |store| {
                // The tasks of a removed service are about to end their streams themselves.
                !store.services.contains_key(&self.service) || self.check(store, &current).is_ok()
            });
            if is_allowed != Ok(true) {
                return;
            }
        }
    }
}

/// A task's name as `service logs` has it: with its node's name if it has no slot.
pub(super) fn task_name(store: &Store, task: &Task) -> String {
    match (task.slot, task.node.and_then(|id| store.nodes.get(&id))) {
        (None, Some(node)) => format!("{}.{}.{}", task.service_name, node.name(), task.id),
        _ => task.name(),
    }
}

pub(super) fn check_task(store: &Store, access: &Access, task: &Task) -> Result<(), ApiError> {
    if task.spec.host_network {
        access.check_admin("forward to or capture a task on the host's network")?;
    }
    access.check_exec(store, task)
}

/// Whether a task runs, or its node is about to run it. A lost node's tasks keep their last state
/// long after they were replaced, and do not count.
pub(super) fn is_live(store: &Store, task: &Task) -> bool {
    let Some(node) = task.node.and_then(|id| store.nodes.get(&id)) else { return false };
    let is_replaced = node.status.state == NodeState::Down && task.desired > TaskState::Running;

    (TaskState::Assigned..=TaskState::Running).contains(&task.status.state) && !is_replaced
}

/// A task, and where it runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) task: TaskId,
    pub(super) name: String,
    pub(super) node: NodeId,
    pub(super) node_name: String,
}

impl Target {
    pub(super) fn of(store: &Store, task: &Task) -> Option<Self> {
        let node = store.nodes.get(&task.node?)?;
        let node_name = node.name().to_owned();
        Some(Self { task: task.id, name: task_name(store, task), node: node.id, node_name })
    }
}
