//! The IPv6 addresses of `gw0` (a task's interface for its default route and published ports), and
//! the IPv6 settings of a network.
//!
//! An interface has one *primary* address, which is IPv4 unless its network has no IPv4. On a
//! dual-stack network it also has an `address6`.
//!
//! The IPv6 address of a `gw0` is not leased but derived from its endpoint id. So these addresses
//! never run out, and a running task gets one as soon as published ports answer on IPv6.

use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::Ipv6Network;
use serde::{Deserialize, Serialize};

use crate::ids::EndpointId;

/// The unique local prefix (RFC 4193) from which tasks' gateway interfaces (`gw0`) derive their
/// addresses. These addresses never leave the cluster, so every cluster can use the same prefix.
pub const GATEWAY_RANGE: Ipv6Network =
    Ipv6Network::new_checked(Ipv6Addr::new(0xfd7c, 0x91e3, 0x5b26, 0, 0, 0, 0, 0), 64).unwrap();

/// The next hop of a task's IPv6 default route.
pub const GATEWAY: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

/// Derives the IPv6 address of a task's gateway interface (`gw0`) from its endpoint id. The prefix
/// length on the interface is 128.
#[must_use]
pub fn gateway_address(endpoint: EndpointId) -> Ipv6Addr {
    Ipv6Addr::from_bits(GATEWAY_RANGE.network().to_bits() | u128::from(endpoint.get()))
}

/// An interface's IPv6 address: `primary` if that is IPv6, and otherwise `address6`.
#[must_use]
pub fn among(primary: IpAddr, address6: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
    match primary {
        IpAddr::V4(_) => address6,
        IpAddr::V6(address) => Some(address),
    }
}

/// The user's IPv6 settings for a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ipv6Spec {
    /// The subnet, or `None` for a /64 of the cluster's unique local prefix.
    pub subnet: Option<Ipv6Network>,
    /// The gateway address inside the subnet, or `None` for the first host.
    pub gateway: Option<Ipv6Addr>,
    /// Addresses are leased from this part of the subnet only.
    pub ip_range: Option<Ipv6Network>,
    /// Whether the network has no IPv4 addresses.
    pub only: bool,
    /// Whether tasks use their own IPv6 addresses outside the cluster, and can be reached at them.
    /// Otherwise their node masquerades them.
    pub routed: bool,
}
