//! The names of our links and nft tables in the kernel.

use mesh_net_types::ids::EndpointId;

use crate::family::Family;

/// The IPv4 table's family and name.
pub const TABLE: (&str, &str) = table_of(Family::V4);

/// The nftables family and name of our table for an address family. Nobody else uses these tables,
/// and we change no others.
#[must_use]
pub const fn table_of(family: Family) -> (&'static str, &'static str) {
    match family {
        Family::V4 => ("ip", "mesh"),
        Family::V6 => ("ip6", "mesh"),
    }
}

/// The name of the host side of an endpoint's veth.
#[must_use]
pub fn host_name(endpoint: EndpointId) -> String {
    format!("mv{:010x}", endpoint.get())
}

/// The inverse of [`host_name`].
#[must_use]
pub fn endpoint_of(name: &str) -> Option<EndpointId> {
    let digits = name.strip_prefix("mv").filter(|digits| digits.len() == 10)?;
    let endpoint = EndpointId::new(u64::from_str_radix(digits, 16).ok()?).ok()?;
    (host_name(endpoint) == name).then_some(endpoint)
}

/// The name of an egress link's other end.
#[must_use]
pub fn egress_peer_name(endpoint: EndpointId) -> String {
    format!("mesh-{:010x}", endpoint.get())
}

/// Whether a name is a result of [`egress_peer_name`].
#[must_use]
pub fn is_egress_peer(name: &str) -> bool {
    let digits = name.strip_prefix("mesh-");
    digits
        .and_then(|digits| endpoint_of(&format!("mv{digits}")))
        .is_some_and(EndpointId::is_egress_link)
}

/// The name of the VXLAN device of unencrypted networks.
pub const VXLAN_NAME: &str = "mesh-vxlan";
/// The name of the VXLAN device of encrypted networks.
pub const ENCRYPTED_LINK_NAME: &str = "mesh-esp";
/// The interface alias (`IFLA_IFALIAS`) that marks the interfaces that we created.
pub const LINK_ALIAS: &str = "mesh";
