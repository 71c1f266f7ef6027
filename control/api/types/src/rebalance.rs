//! The answers of `/mesh/rebalance` and `/mesh/service/{id}/rebalance`.

use serde::{Deserialize, Serialize};

/// The task moves that rebalance one service. A request to rebalance returns the newly planned
/// moves, and a list request returns the unfinished ones.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rebalance {
    /// The service.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The service's name.
    pub name: String,
    /// The moves, by slot.
    pub moves: Vec<TaskMove>,
    /// Why the service's tasks cannot move, or the error of the last failed move.
    pub error: String,
}

/// The replacement of a task by a task on another node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TaskMove {
    /// The task that is replaced.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The task's slot.
    pub slot: u64,
    /// The name of the task's node.
    pub from: String,
    /// The name of the new task's node.
    pub to: String,
}
