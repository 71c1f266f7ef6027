//! What the leader remembers from one round to the next.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, NodeNumber, Revision};

use super::rest::Rest;
use crate::level::Level;

/// What the leader knows beside the store; lost with leadership, never needed for correctness.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    /// The revision that each node reports to have applied to its kernel.
    pub acked: BTreeMap<NodeId, Revision>,
    /// Nodes that have been silent for two seconds. Their acknowledgements are not waited for.
    pub silent: BTreeSet<NodeId>,
    /// The leader is new. Silent nodes may have talked to its predecessor, so they are waited for.
    pub listening: bool,
    /// Raft's voters and learners, and the level that each reported to this leader.
    pub members: BTreeMap<NodeNumber, Level>,
    pub(super) rest: Rest,
}

#[cfg(any(test, feature = "fuzz"))]
impl LeaderMemory {
    /// Has no memory of earlier rounds, so it looks at everything.
    pub(crate) fn afresh(&self) -> Self {
        let Self { acked, silent, listening, members, rest: _ } = self;
        Self {
            acked: acked.clone(),
            silent: silent.clone(),
            listening: *listening,
            members: members.clone(),
            rest: Rest::default(),
        }
    }
}
