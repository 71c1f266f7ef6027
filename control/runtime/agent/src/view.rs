//! The node's tasks, as the rest of the daemon sees them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use mesh_types::{
    Failure, TaskId,
    task::{TaskAssignment, TaskStatus},
};

use super::Health;

/// A task of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskView {
    /// The task's assignment.
    pub assignment: TaskAssignment,
    /// The task's status.
    pub status: TaskStatus,
    /// The task's network namespace, while it has one.
    pub netns: Option<PathBuf>,
    /// The task's health, if it has a health check.
    pub health: Option<Health>,
    /// For a standalone container, the result of connecting it to the networks that it is currently
    /// assigned. `None` until that step has finished.
    pub attached: Option<Result<(), Failure>>,
    /// Whether the task still runs after its stop signal.
    pub is_exiting: bool,
}

/// The tasks of this node at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AgentView {
    /// The assigned tasks.
    pub tasks: BTreeMap<TaskId, Arc<TaskView>>,
    /// Tasks that are no longer assigned to this node. Each is either still stopping, or has ended
    /// and is kept so that its logs stay readable.
    pub left: BTreeMap<TaskId, Arc<TaskView>>,
    /// The cluster's tasks that are no longer assigned and still have to be stopped or removed.
    pub leaving: BTreeSet<TaskId>,
}

impl AgentView {
    /// Finds a task, whether it is still assigned or not.
    #[must_use]
    pub fn get(&self, task: TaskId) -> Option<&Arc<TaskView>> {
        self.tasks.get(&task).or_else(|| self.left.get(&task))
    }

    /// The assigned tasks, without the standalone containers.
    pub fn cluster_tasks(&self) -> impl Iterator<Item = (&TaskId, &Arc<TaskView>)> {
        self.tasks.iter().filter(|(_, task)| task.assignment.standalone.is_none())
    }

    /// Whether this node has no cluster tasks left to run, stop or remove. Ended tasks that are
    /// kept only for their logs do not count.
    pub(super) fn is_released(&self) -> bool {
        self.cluster_tasks().next().is_none() && self.leaving.is_empty()
    }
}
