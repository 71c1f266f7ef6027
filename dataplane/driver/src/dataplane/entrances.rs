//! Finds the addresses at which outside clients reach this node.

use std::net::IpAddr;

use mesh_dataplane::{Family, Underlay};
use mesh_linux::Engine;
use mesh_net_types::{
    record::RecordSet,
    zone::{NodeAddresses, is_private},
};

/// The addresses at which published ports answer. `None` while no service has a name in the zone,
/// so that other clusters pay nothing for a change of address.
pub type Entrances = Option<NodeAddresses>;

/// Public addresses come first, and then the uplink's.
pub(super) fn find(engine: &mut Engine, underlay: &Underlay, records: &RecordSet) -> Entrances {
    let ingress = records.ingress().filter(|it| !it.dns_names.is_empty())?;
    let mut all = Vec::new();
    for (name, (link, addresses)) in &underlay.links {
        let is_uplink = *link == underlay.ifindex;
        let is_open = (is_uplink && !underlay.uplink_closed)
            || underlay.entrances.contains(link)
            || underlay.ipv6.as_ref().is_some_and(|it| it.entrances.contains(link));
        let answers = |it: &&IpAddr| {
            is_open
                && underlay.addresses.get(it) == Some(&true)
                && !ingress.floating.contains_key(it)
        };
        for &address in addresses.iter().filter(answers) {
            let rank = (is_private(address), !is_uplink, address != underlay.vtep);
            all.push((rank, address, name.clone(), *link));
        }
    }
    all.sort();

    // A failed read is no reason to leave a node out.
    let routed = engine.default_routes().unwrap_or_else(|| Family::ALL.into());

    let mut found = NodeAddresses::default();
    for (_, address, name, link) in all.into_iter().take(NodeAddresses::MAX) {
        found.answering.push((address, name));
        if !routed.contains(&Family::of(address)) || engine.is_intercepted(link) {
            found.obstructed.push(address);
        }
    }
    Some(found)
}
