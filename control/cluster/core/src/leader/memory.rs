//! What the leader remembers from one call of `decide` to the next.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, NodeNumber, Revision};

use super::{lock_expiry::Renewals, work_queue::WorkQueue};
use crate::level::Level;

/// The leader's state outside the store. It is lost with leadership, and never needed for
/// correctness.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    /// The revision that each node reports to have applied to its kernel.
    pub acked: BTreeMap<NodeId, Revision>,
    /// Nodes that have sent no heartbeat for two seconds. The leader does not wait for them to
    /// acknowledge a revision.
    pub silent: BTreeSet<NodeId>,
    /// Whether this leader was only just elected. The nodes in `silent` may then be healthy, and
    /// have sent their heartbeats to the previous leader. So the leader still waits for their
    /// acknowledgements.
    pub listening: bool,
    /// Raft's voters and learners, and the feature level that each reported to this leader.
    pub members: BTreeMap<NodeNumber, Level>,
    /// When this manager first was part of a quorum after its own start, in ms since the epoch.
    /// After a restart of the whole cluster, the wait for nodes with data counts from then.
    pub first_quorum_ms: Option<u64>,
    pub(super) work_queue: WorkQueue,
    pub(super) lock_renewals: Renewals,
}

#[cfg(any(test, feature = "fuzz"))]
impl LeaderMemory {
    /// A copy without cached results, so that the next call of `decide` scans everything.
    pub(crate) fn without_cache(&self) -> Self {
        let Self {
            acked,
            silent,
            listening,
            members,
            first_quorum_ms,
            lock_renewals,
            work_queue: _,
        } = self;
        Self {
            acked: acked.clone(),
            silent: silent.clone(),
            listening: *listening,
            members: members.clone(),
            first_quorum_ms: *first_quorum_ms,
            lock_renewals: lock_renewals.clone(),
            work_queue: WorkQueue::default(),
        }
    }
}
