//! The IP addresses that nodes report. The store has only each node's advertised address and
//! data path address, which are usually both IPv4 or both IPv6.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_types::{NodeId, doctor::NodeAddress};

/// The addresses of each node that has reported them.
pub type Addresses = BTreeMap<NodeId, Vec<NodeAddress>>;

/// Whether a node has reported its addresses, but none is an IPv4 address that other machines can
/// reach.
pub(crate) fn lacks_ipv4(addresses: &[NodeAddress]) -> bool {
    let is_usable = |ip| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local());
    !addresses.is_empty() && !addresses.iter().any(|it| it.publishes && is_usable(it.ip))
}
