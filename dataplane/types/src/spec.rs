//! The parts of a service's spec that its record carries to every node.

use serde::{Deserialize, Serialize};

pub use crate::labels::Labels;
use crate::net::Protocol;

/// How a service's name resolves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum EndpointMode {
    /// The name resolves to one VIP per network.
    #[default]
    Vip,
    /// The name resolves to the addresses of the tasks, in rotating order.
    Dnsrr,
}

/// A published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortSpec {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The port that the task listens on.
    pub target: u16,
    /// The port that clients connect to. If it is 0 in a spec, the cluster chooses a port.
    pub published: u16,
}

impl PortSpec {
    /// The protocol and port number that this occupies on a node.
    #[must_use]
    pub fn key(&self) -> (Protocol, u16) {
        (self.protocol, self.published)
    }
}
