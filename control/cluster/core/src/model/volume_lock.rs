//! A lock that keeps services away from volumes while a manager works on them.
//!
//! The lock is all that the store knows of that work. If the manager stops renewing it, the leader
//! removes it, and the tasks start again where they were. Homes change only when a lock is
//! committed, so an operation that is killed at any step leaves one whole copy in use.

use std::{collections::BTreeSet, time::Duration};

use mesh_types::{NodeId, ServiceId};
use serde::{Deserialize, Serialize};

use super::{home::HomeKey, local_data::Source};

/// What a [`VolumeLock`] is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockPurpose {
    /// The volumes are read. Their writers stop.
    Backup,
    /// The volumes are replaced. Their readers stop too.
    Restore,
    /// The volumes are copied from another node. Readers and writers stop on both nodes.
    Move { from: NodeId },
    /// The operator has chosen this node's copies. The slots that use other copies stop.
    Choice,
}

impl LockPurpose {
    /// Completes the sentence "the volume is being …".
    #[must_use]
    pub fn participle(self) -> &'static str {
        match self {
            Self::Backup => "backed up",
            Self::Restore => "restored",
            Self::Move { .. } => "moved",
            Self::Choice => "switched to another copy",
        }
    }
}

/// See the [module](self). [`crate::volumes`] builds the lock of each operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeLock {
    pub purpose: LockPurpose,
    /// The node whose copies are read, written or chosen.
    pub node: NodeId,
    pub sources: BTreeSet<Source>,
    /// The homes that the commit puts on `node`.
    pub homes: BTreeSet<HomeKey>,
    /// The services that follow a move because their only task reads one of the volumes.
    pub readers: BTreeSet<ServiceId>,
    /// When the lock was taken or last renewed, in ms since the epoch. The store sets it.
    pub renewed_ms: u64,
}

impl VolumeLock {
    /// How often the holder renews a lock.
    pub const RENEWAL: Duration = Duration::from_secs(4);
    /// A lock ends after this long without a renewal. That outlasts an election.
    pub const TIMEOUT: Duration = Duration::from_secs(20);

    /// Whether the lock applies to the copies on a node.
    #[must_use]
    pub fn covers(&self, node: NodeId) -> bool {
        match self.purpose {
            LockPurpose::Backup | LockPurpose::Restore => node == self.node,
            LockPurpose::Move { from } => node == self.node || node == from,
            LockPurpose::Choice => true,
        }
    }
}
