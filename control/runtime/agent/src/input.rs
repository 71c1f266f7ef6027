//! The messages that the agent's event loop receives.

use mesh_types::{TaskId, task::TaskSet};
use tokio::sync::oneshot;

use crate::core::{Managers, Outcome};

pub(crate) enum Input {
    Assign(TaskSet),
    AssignLocal(TaskSet),
    Join,
    Leave,
    /// Erases the cluster's removed tasks from the state file. The channel is signalled when that
    /// is done.
    Purge(oneshot::Sender<()>),
    /// The machine is shutting down. The channel is signalled when every task has stopped.
    ShutDown(oneshot::Sender<()>),
    Outcome(TaskId, Outcome),
    Managers(Managers),
}
