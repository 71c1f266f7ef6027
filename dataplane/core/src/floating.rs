//! Floating addresses: where a node can hold one, and the [`election`] of its holder. A
//! [`routed`] one has no election.

pub mod election;
pub mod outgoing;
pub mod pings;
pub mod routed;
pub mod silent_link;

use std::net::IpAddr;

use mesh_net_types::Mac;

/// Where a node can hold an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// The link's kernel index.
    pub link: u32,
    /// The link's name.
    pub name: String,
    /// The link's MAC.
    pub mac: Mac,
    /// The node's own address in the same subnet.
    pub source: IpAddr,
}

#[cfg(test)]
mod tests;
