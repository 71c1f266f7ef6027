//! The states that a task passes through.

use serde::{Deserialize, Serialize};

/// The state of a task. It only ever increases (a Lamport clock, as in Swarm), so a later report
/// with a lower state is stale and is dropped.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// The task is created, but has no leases yet.
    #[default]
    New,
    /// The task has its leases, and waits for a node.
    Pending,
    /// A node is chosen.
    Assigned,
    /// The node has received the task.
    Accepted,
    /// The node is creating the task's namespaces and interfaces.
    Preparing,
    /// Everything is set up, but the process has not been started.
    Ready,
    /// The process is starting.
    Starting,
    /// The process is running.
    Running,
    /// The process exited by itself with status 0.
    Complete,
    /// The task was asked to stop, and has stopped.
    Shutdown,
    /// The task ended by itself with an error.
    Failed,
    /// The node could not prepare the task.
    Rejected,
    /// A desired state: stop the task, then delete it.
    Remove,
    /// The task's node is permanently lost.
    Orphaned,
}

impl TaskState {
    /// All states, in ascending order.
    pub const ALL: [Self; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// The name that users see.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }

    /// Whether the state is terminal: the process is gone, and the leases can be released.
    #[must_use]
    pub fn is_final(self) -> bool {
        self > Self::Running
    }
}
