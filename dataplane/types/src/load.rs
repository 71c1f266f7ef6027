//! The flow counts that a node's load balancer reports to managers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{EndpointId, NetworkId, NodeNumber, ServiceId};

/// Asks a node how many flows it has balanced to each backend of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadsRequest {
    /// The service to report on.
    pub service: ServiceId,
}

/// The response to a [`LoadsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadsResponse {
    /// The time of the count, in nanoseconds of the node's own monotonic clock.
    pub at_ns: u64,
    /// Has an entry for each network on which the node balances the service. The entry lists the
    /// other nodes that it cannot reach on that network.
    pub unreached: BTreeMap<NetworkId, BTreeSet<NodeNumber>>,
    /// The counts by backend. Backends that never got a flow from this node are left out.
    pub flows: BTreeMap<EndpointId, Flows>,
}

/// The flows that one node has balanced to one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flows {
    /// The number of flows that are established now.
    pub open: u64,
    /// The number of flows that were ever started.
    pub total: u64,
}
