//! Lists the addresses of containers on `macvlan` and `ipvlan` networks, for the managers to
//! compare with those of other nodes.

use std::{collections::BTreeMap, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_control::model::NodeDescription;
use mesh_types::{lan, record::RecordSet};

use super::sources::Sources;
use crate::node::network::advertise::{interface_addresses, ip_of};

/// Brings the node's description up to date.
pub(super) fn report(sources: &Sources<'_>) {
    let uplink = sources.dataplane.activity.borrow().uplink.0.clone();
    let addresses = beside(&uplink, &(sources.with_local_records)());
    let subnets = if addresses.is_empty() { Vec::new() } else { subnets_of(&uplink) };

    sources.description.send_if_modified(|reported| {
        let differs = reported.lan_addresses != addresses || reported.lan_subnets != subnets;
        reported.lan_addresses = addresses;
        reported.lan_subnets = subnets;
        differs
    });
}

/// See [`NodeDescription::lan_addresses`].
fn beside(uplink: &str, records: &RecordSet) -> BTreeMap<IpAddr, Option<u16>> {
    let mut all = Vec::new();
    for network in records.networks.values() {
        let Some(parent) = network.parent() else { continue };
        // Nodes that are neighbours on a VPN may have their other links at different sites.
        if trunk(&parent.link) != trunk(uplink) {
            continue;
        }

        let vlan = lan::vlan(&parent.link).map(|(_, id)| id);
        for endpoint in records.endpoints_on(network.id) {
            all.extend(endpoint.addresses().map(|address| (address, vlan)));
        }
    }
    all.into_iter().take(NodeDescription::LAN_ADDRESSES_MAX).collect()
}

fn trunk(link: &str) -> &str {
    lan::vlan(link).map_or(link, |(trunk, _)| trunk)
}

/// See [`NodeDescription::lan_subnets`].
fn subnets_of(uplink: &str) -> Vec<IpNetwork> {
    let entries = interface_addresses().into_iter().flatten();
    let subnets = entries.filter(|entry| entry.interface_name == uplink).filter_map(|entry| {
        let own = IpNetwork::with_netmask(ip_of(entry.address?)?, ip_of(entry.netmask?)?).ok()?;
        IpNetwork::new(own.network(), own.prefix()).ok()
    });

    // Every link has the link-local subnet, and a single address has no neighbours.
    let mut subnets = Vec::from_iter(subnets.filter(|subnet| match subnet {
        IpNetwork::V4(subnet) => subnet.prefix() < 32 && !subnet.ip().is_link_local(),
        IpNetwork::V6(subnet) => subnet.prefix() < 128 && !subnet.ip().is_unicast_link_local(),
    }));
    subnets.sort();
    subnets.dedup();
    subnets.truncate(NodeDescription::LAN_SUBNETS_MAX);
    subnets
}
