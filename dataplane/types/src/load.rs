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
    /// The outcomes by backend, if the service has a canary or ejects failing backends.
    pub outcomes: BTreeMap<EndpointId, Outcomes>,
    /// The backends that this node has ejected.
    pub ejected: BTreeMap<EndpointId, Fault>,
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

/// What became of the TCP connections to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcomes {
    /// The connections that clients began.
    pub connections: u64,
    /// Those whose handshake the backend completed.
    pub accepted: u64,
    /// Those that it answered with a reset.
    pub refused: u64,
    /// The accepted connections that it reset without having closed them.
    pub reset: u64,
    /// The connections that got no answer in time.
    pub unanswered: u64,
    /// The time from SYN to SYN-ACK, summed over the accepted connections.
    pub handshakes_ns: u64,
}

impl Outcomes {
    fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            connections: combine(self.connections, other.connections),
            accepted: combine(self.accepted, other.accepted),
            refused: combine(self.refused, other.refused),
            reset: combine(self.reset, other.reset),
            unanswered: combine(self.unanswered, other.unanswered),
            handshakes_ns: combine(self.handshakes_ns, other.handshakes_ns),
        }
    }

    /// What was counted after `earlier`.
    #[must_use]
    pub fn since(self, earlier: Self) -> Self {
        self.zip(earlier, u64::saturating_sub)
    }

    /// The connections that do not wait for an answer any more.
    #[must_use]
    pub fn decided(self) -> u64 {
        self.accepted.saturating_add(self.refused).saturating_add(self.unanswered)
    }

    /// The connections that failed in any way.
    #[must_use]
    pub fn failed(self) -> u64 {
        self.reset.saturating_add(self.refused).saturating_add(self.unanswered)
    }

    /// The most common way in which connections failed.
    #[must_use]
    pub fn main_fault(self) -> Fault {
        let (refused, reset) = ((self.refused, Fault::Refuses), (self.reset, Fault::Resets));
        refused.max(reset).max((self.unanswered, Fault::Ignores)).1
    }
}

impl std::iter::Sum for Outcomes {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, it| sum.zip(it, u64::saturating_add))
    }
}

/// How a backend fails its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fault {
    /// See [`Outcomes::refused`].
    Refuses,
    /// See [`Outcomes::reset`].
    Resets,
    /// See [`Outcomes::unanswered`].
    Ignores,
}

impl Fault {
    /// What the backend does to connections.
    #[must_use]
    pub fn verb(self) -> &'static str {
        match self {
            Self::Refuses => "refuses",
            Self::Resets => "resets",
            Self::Ignores => "ignores",
        }
    }
}
