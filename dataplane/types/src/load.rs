//! The flows that a node has balanced, as it tells managers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{EndpointId, NetworkId, NodeNumber, ServiceId};

/// Asks a node about the flows that it gave to the backends of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadsRequest {
    /// Of this one.
    pub service: ServiceId,
}

/// The answer to a [`LoadsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadsResponse {
    /// When it counted, in nanoseconds of its own monotonic clock.
    pub at_ns: u64,
    /// The networks on which it balances the service, each with the nodes that it cannot reach.
    pub unreached: BTreeMap<NetworkId, BTreeSet<NodeNumber>>,
    /// Backends that never got a flow from it are left out.
    pub flows: BTreeMap<EndpointId, Flows>,
}

/// What one node gave to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flows {
    /// Established now.
    pub open: u64,
    /// All that were ever begun.
    pub total: u64,
}
