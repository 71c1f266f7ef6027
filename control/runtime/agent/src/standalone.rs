//! The agent's interface for the local store, which manages the standalone containers.

use std::sync::Arc;

use mesh_executor::ExecutorError;
use mesh_types::{
    Failure, TaskId,
    task::{EndpointLease, TaskAssignment, TaskSet},
};

use super::{AgentHandle, AgentView, input::Input};

impl AgentHandle {
    /// Creates a container without starting it. Call this before passing the container to
    /// [`Self::assign_local`]. If that call never follows, the container is removed when the agent
    /// next restarts.
    ///
    /// # Errors
    /// See [`mesh_executor::Executor::create`].
    pub async fn create(&self, container: &TaskAssignment) -> Result<(), ExecutorError> {
        self.executor.create(container).await
    }

    /// Gives the agent the node's standalone containers, running or not: first the complete set,
    /// then changes to it. Until the first set the agent leaves them alone. A container that is no
    /// longer in the set is stopped and removed with its files.
    pub fn assign_local(&self, set: TaskSet) {
        self.inputs.send(Input::AssignLocal(set));
    }

    /// Waits until a running container has the interfaces for `leases`, or has ended. The caller
    /// must have assigned these leases, and must not assign others during the wait.
    ///
    /// # Errors
    /// Why the attach failed. The agent retries it until the leases change.
    pub async fn wait_attached(
        &self,
        container: TaskId,
        leases: &[EndpointLease],
    ) -> Result<(), Failure> {
        let result = |view: &Arc<AgentView>| match view.tasks.get(&container) {
            Some(task) if !task.status.state.is_final() => {
                task.attached.clone().filter(|_| task.assignment.leases == leases)
            }
            _ => Some(Ok(())),
        };
        let mut view = self.watch();
        let settled = view.wait_for(|view| result(view).is_some()).await;
        let result = settled.ok().and_then(|view| result(&view));
        result.unwrap_or_else(|| Err("the node's agent has ended".into()))
    }
}
