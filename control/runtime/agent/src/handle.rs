//! The daemon's side of a running agent.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use mesh_executor::{ExecSession, ExecSpec, Executor, ExecutorError};
use mesh_types::{TaskId, task::TaskSet};
use tokio::{
    sync::{oneshot, watch},
    time::timeout,
};

use super::{
    AgentView, StatusFeed,
    input::{self, Input},
};

/// A running agent. The agent stops when the last handle is dropped, but its tasks keep running.
#[derive(Clone)]
pub struct AgentHandle {
    pub(super) inputs: input::Sender,
    pub(super) view: watch::Receiver<Arc<AgentView>>,
    pub(super) executor: Arc<dyn Executor>,
    pub(super) managed: Arc<watch::Sender<bool>>,
    /// Whether the node is in a cluster: true from a join until a leave.
    pub(super) member: Arc<watch::Sender<bool>>,
}

impl std::fmt::Debug for AgentHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AgentHandle").field("view", &self.view).finish_non_exhaustive()
    }
}

impl AgentHandle {
    /// Resumes the cluster's tasks, and accepts assignments again after [`Self::stop_all`].
    pub fn join(&self) {
        self.inputs.send(Input::Join);
        self.member.send_replace(true);
    }

    /// Sets whether this node has a session with a manager that has a quorum. After a while without
    /// such a session, the agent itself restarts ended tasks according to their restart policies.
    /// It stops doing so once there is a session again.
    pub fn set_managed(&self, managed: bool) {
        self.managed.send_if_modified(|old| std::mem::replace(old, managed) != managed);
    }

    /// Gives the agent this node's tasks, or changes to them. A task that is no longer assigned is
    /// stopped and removed. The output of ended tasks is retained.
    pub fn assign(&self, set: TaskSet) {
        // The send cannot fail, since the driver lives as long as any handle does.
        self.inputs.send(Input::Assign(set));
    }

    /// The statuses to report to a manager.
    #[must_use]
    pub fn statuses(&self) -> StatusFeed {
        StatusFeed::new(self.view.clone())
    }

    /// The current tasks of this node.
    #[must_use]
    pub fn snapshot(&self) -> Arc<AgentView> {
        Arc::clone(&self.view.borrow())
    }

    /// Subscribes to changes of this node's tasks.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<AgentView>> {
        self.view.clone()
    }

    /// Runs an additional process in a task of this node.
    ///
    /// # Errors
    /// See [`Executor::exec`].
    pub async fn exec(&self, task: TaskId, spec: ExecSpec) -> Result<ExecSession, ExecutorError> {
        self.executor.exec(task, spec).await
    }

    /// The executor that runs this node's tasks. Callers may stop a task through it directly,
    /// because the agent notices every exit of a task.
    #[must_use]
    pub fn executor(&self) -> &Arc<dyn Executor> {
        &self.executor
    }

    /// The files with a task's output, oldest first; they may not exist.
    #[must_use]
    pub fn logs(&self, task: TaskId) -> [PathBuf; 2] {
        self.executor.logs(task)
    }

    /// Waits at most `limit` for the managers to unassign all tasks, and for the tasks to be gone.
    pub async fn released(&self, limit: Duration) {
        let mut view = self.view.clone();
        let released = view.wait_for(|view| view.is_released());
        // Ignore a timeout, since `stop_all` later stops the tasks that remain.
        let _ = timeout(limit, released).await;
    }

    /// Stops and removes the cluster's tasks with their output, for `swarm leave`. Standalone
    /// containers stay. The agent accepts no tasks from managers until [`Self::join`].
    ///
    /// # Errors
    /// When tasks remain after `limit`.
    pub async fn stop_all(&self, limit: Duration) -> anyhow::Result<()> {
        self.inputs.send(Input::Leave);
        self.member.send_replace(false);
        self.set_managed(false);
        let mut view = self.view.clone();
        let released = view.wait_for(|view| {
            view.is_released()
                && view.left.values().all(|task| task.assignment.standalone.is_some())
        });
        let in_time = timeout(limit, released).await.is_ok();
        let remaining = self.view.borrow().leaving.len();
        anyhow::ensure!(in_time, "{remaining} tasks are still ending after {} s", limit.as_secs());
        let (waiter, purged) = oneshot::channel();
        self.inputs.send(Input::Purge(waiter));
        purged.await.context("the agent has ended")
    }
}
