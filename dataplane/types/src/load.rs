//! The flow counts that a node's load balancer reports to managers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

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
    /// Whether the node counts [`Outcomes::answers`]. Every node does, but a manager of release 0.5
    /// needs to be told.
    pub counts_answers: bool,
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
    /// What followed the handshakes.
    pub answers: Answers,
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
            answers: self.answers.zip(other.answers, combine),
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

/// What became of the first request of each connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Answers {
    /// The connections that carried a request. If the server speaks first, the connection is one.
    pub requests: u64,
    /// The least number of requests that lacked an answer during the last two seconds.
    pub silent: u64,
    /// The answers with an HTTP status from 500 to 599.
    pub errors: u64,
    /// The time from request to answer, summed over the answers.
    pub delays_ns: u64,
    /// The answers by that time. Class `n` ends at 2^n ms, and the last has all longer ones too.
    pub by_delay: [u64; 16],
}

impl Answers {
    fn zip(self, other: Self, combine: fn(u64, u64) -> u64) -> Self {
        Self {
            requests: combine(self.requests, other.requests),
            silent: combine(self.silent, other.silent),
            errors: combine(self.errors, other.errors),
            delays_ns: combine(self.delays_ns, other.delays_ns),
            by_delay: std::array::from_fn(|at| combine(self.by_delay[at], other.by_delay[at])),
        }
    }

    /// The end of each class of delays, and its answers.
    fn classes(self) -> impl Iterator<Item = (Duration, u64)> {
        let numbered = self.by_delay.into_iter().enumerate();
        numbered.map(|(class, count)| (Duration::from_millis(1 << class), count))
    }

    /// The requests that got an answer.
    #[must_use]
    pub fn answered(self) -> u64 {
        self.by_delay.into_iter().fold(0, u64::saturating_add)
    }

    /// The requests that have no answer now, including those that have only just come.
    #[must_use]
    pub fn waiting(self) -> u64 {
        self.requests.saturating_sub(self.answered())
    }

    /// The answers whose whole class lies beyond this delay.
    #[must_use]
    pub fn slower_than(self, delay: Duration) -> u64 {
        let slower = self.classes().filter(|(end, _)| *end / 2 >= delay);
        slower.map(|(_, count)| count).fold(0, u64::saturating_add)
    }

    /// The time within which this share of the answers came, rounded up to the end of its class.
    #[must_use]
    pub fn delay_of(self, percent: u64) -> Duration {
        let mut missing = self.answered().saturating_mul(percent).div_ceil(100);
        let last = self.classes().find(|(_, count)| {
            missing = missing.saturating_sub(*count);
            missing == 0
        });
        last.map_or(Duration::ZERO, |(end, _)| end)
    }
}

/// How a backend fails its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fault {
    /// See [`Outcomes::refused`].
    Refuses,
    /// See [`Outcomes::reset`].
    Resets,
    /// See [`Outcomes::unanswered`] and [`Answers::silent`].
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
