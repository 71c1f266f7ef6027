//! Finds what a subnet overlaps on a host.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_types::subnets::overlap;

/// A route with a prefix shorter than this does not count as an overlap. VPNs install such routes
/// in place of a default route.
const WIDEST_ROUTE: u8 = 8;

/// A route or DNS server of a host that conflicts with one of the cluster's subnets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Overlap {
    /// A route, an address or a next hop.
    Route(IpNetwork),
    /// A DNS server.
    DnsServer(IpAddr),
}

impl Overlap {
    /// The first of a host's routes and DNS servers that overlaps `subnet`.
    #[must_use]
    pub fn find<'a>(
        subnet: IpNetwork,
        mut routes: impl Iterator<Item = &'a IpNetwork>,
        dns_servers: &BTreeSet<IpAddr>,
    ) -> Option<Self> {
        let route = routes.find(|it| it.prefix() >= WIDEST_ROUTE && overlap(subnet, **it));
        let server = || dns_servers.iter().find(|server| subnet.contains(**server));
        route.copied().map(Self::Route).or_else(|| server().copied().map(Self::DnsServer))
    }
}

impl fmt::Display for Overlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route(route) => write!(f, "{route}, a route"),
            Self::DnsServer(server) => write!(f, "{server}, a DNS server"),
        }
    }
}
