//! The progress of spreading a service's tasks over the nodes again.

use std::collections::BTreeMap;

use mesh_types::{NodeId, Revision, TaskId};
use serde::{Deserialize, Serialize};

/// With the value `auto`, this label rebalances a service when a node joins or returns.
pub const REBALANCE_LABEL: &str = "mesh.rebalance";

/// The planned moves of one service, by the task that moves.
pub type Moves = BTreeMap<TaskId, Move>;

/// The replacement of a running task by a task on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub slot: u64,
    pub from: NodeId,
    pub to: NodeId,
}

/// A rebalancing that is due, is in progress, or has failed. It is stored apart from its service,
/// so that its progress does not put a user's update out of sequence.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rebalance {
    /// When the leader plans the moves to a node that has joined or returned, in ms since the
    /// epoch.
    pub due_ms: Option<u64>,
    /// The revision of the plan. An older task is not the result of a move.
    pub planned: Revision,
    /// The moves that have not ended.
    pub moves: Moves,
    /// The number of moves that have failed.
    pub failures: u64,
    /// Why the last of those moves failed.
    pub error: String,
}
