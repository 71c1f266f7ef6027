//! The nodes' responses to the doctor's RPC.

use std::collections::BTreeMap;

use mesh_types::{NodeId, doctor::DoctorResponse};

/// A node's response to the doctor's RPC. `call_ms` holds the calling node's clock before and after
/// the RPC, in ms since the epoch.
#[derive(Debug)]
pub(super) struct NodeResponse {
    pub(super) name: String,
    pub(super) answer: DoctorResponse,
    pub(super) call_ms: (u64, u64),
}

/// The nodes that responded.
pub(super) type Responses = BTreeMap<NodeId, NodeResponse>;
