//! The stored state of rebalancing, which moves a service's tasks to spread them evenly over the
//! nodes.

use std::collections::BTreeMap;

pub use mesh_types::label_keys::REBALANCE_LABEL;
use mesh_types::{NodeId, Revision, TaskId};
use serde::{Deserialize, Serialize};

/// The planned moves of one service, keyed by the id of the task to move.
pub type Moves = BTreeMap<TaskId, Move>;

/// The replacement of a running task by a task on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub slot: u64,
    pub from: NodeId,
    pub to: NodeId,
}

/// A rebalancing that is due, is in progress, or has failed. It is stored apart from its service.
/// Otherwise each move would change the service's version, and a user's concurrent update would be
/// rejected as out of sequence.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rebalance {
    /// When the leader will plan the next moves, in ms since the epoch. Set when a node joins or
    /// returns.
    pub due_ms: Option<u64>,
    /// The revision at which the moves were stored. A task can count as the replacement of a moved
    /// task only if it was created after this revision.
    pub planned: Revision,
    /// The moves that have not ended.
    pub moves: Moves,
    /// The number of moves that have failed.
    pub failures: u64,
    /// The error of the most recent failed move.
    pub error: String,
}
