//! The parts of a session's update that a hollow node uses. It receives all of it, but skips the
//! rest: real nodes decode on their own processors, and hollow ones on those of the managers.

use std::collections::BTreeSet;

use mesh_types::{
    NetworkId, Revision, TaskId,
    record::{NodeRecord, Scope},
    task::TaskState,
};
use serde::{Deserialize, de::IgnoredAny};

/// See [`meshd::rpc::messages::NodeUpdate`].
#[derive(Deserialize)]
pub(super) struct Update {
    pub(super) delta: Delta,
    pub(super) assignments: Option<Vec<Assignment>>,
    #[serde(default)]
    pub(super) undecided: bool,
}

#[derive(Deserialize)]
pub(super) struct Delta {
    pub(super) to: Revision,
    pub(super) reset: BTreeSet<Scope>,
    pub(super) scopes: BTreeSet<Scope>,
    pub(super) upserts: Vec<Record>,
}

#[derive(Deserialize)]
pub(super) enum Record {
    Node(Box<NodeRecord>),
    Network(Network),
    Service(IgnoredAny),
    Endpoint(IgnoredAny),
    Policy(IgnoredAny),
}

#[derive(Deserialize)]
pub(super) struct Network {
    pub(super) id: NetworkId,
}

#[derive(Deserialize)]
pub(super) struct Assignment {
    pub(super) id: TaskId,
    pub(super) desired: TaskState,
}
