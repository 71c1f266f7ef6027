//! Reads and changes links, addresses, routes, rules, neighbours and filters through rtnetlink.
//!
//! `netlink-packet-route` encodes the requests. Replies are not parsed as whole messages, because
//! the library rejects a message if it cannot parse one attribute, such as a name that is not UTF-8
//! or an option whose size depends on the kernel. Each module parses the header and then the
//! attributes that it needs, one by one, and skips those that fail. That also keeps a dump of
//! hundreds of links cheap.

mod address;
mod link;
mod link_change;
mod message;
mod neighbour;
mod nsid;
mod route;
pub(crate) mod rules;
pub(crate) mod shaping;
mod sysctl;
mod tc;
#[cfg(test)]
mod tests;

pub(crate) use address::{
    add_address, address_message, addresses, addresses_with_state, delete_address,
    floating_address_message, floating_addresses,
};
pub(crate) use link::{Link, link_named, links};
pub(crate) use link_change::{
    LinkChange, VethEnd, add_altname, add_ifb, add_lan_link, add_veth, add_veth_here, add_vlan,
    add_vxlan, bring_up_as, delete_link, deletion, is_deletion_of, set_group, set_link,
};
pub(crate) use neighbour::{
    add_neighbour, asked_neighbours, delete_neighbour, neighbours, speed_up_resolution,
};
pub(crate) use nsid::peer_id;
pub use route::Purpose;
pub(crate) use route::{
    MAIN_TABLE, Metrics, ROUTE_PROTOCOL, Route, add_route, delete_route, route_to, routed_message,
    routed_routes, routes,
};
pub(crate) use sysctl::{all_links, ipv6_forwarding};
pub(crate) use tc::{
    EGRESS, Filter, INGRESS, add_clsact, delete_filter, delete_filter_at, filters, ingress_only,
    root_qdiscs, set_filter,
};
