//! Prepares the maps for routed addresses, and tells the caller what is behind each.

use std::net::IpAddr;

use mesh_dataplane::{
    Underlay,
    floating::routed::{Offer, Offers, Unfit},
};
use mesh_net_types::TaskId;

use super::Engine;
use crate::{
    netns_cache::Tables,
    observe::is_ours,
    publish::{has_default_route, is_wide},
};

impl Engine {
    /// Lets published ports answer at the routed addresses that this node can serve.
    pub(super) fn open_routed(&self, host: &Tables, underlay: &mut Underlay) {
        let mut addresses = self.allowed_routed(underlay);
        addresses.retain(|address| !is_on_link(host, *address));
        underlay.addresses.extend(addresses.iter().map(|address| (*address, true)));

        let publish_on = &self.config.publish_on;
        if addresses.is_empty() || publish_on.is_inherited() {
            return;
        }

        // With unnumbered BGP, clients arrive on links that have only a link-local address.
        let named = host.links.iter().filter(|link| publish_on.names_link(link));
        for link in named.filter(|link| !is_ours(link) && link.master.is_none()) {
            let has_address = host.addresses.iter().any(|(index, _)| *index == link.index);
            if !has_address || link.is_loopback() || link.index == underlay.ifindex {
                continue;
            }

            if addresses.iter().any(IpAddr::is_ipv4) {
                underlay.entrances.insert(link.index);
            }
            if let Some(ipv6) = &mut underlay.ipv6
                && addresses.iter().any(IpAddr::is_ipv6)
            {
                ipv6.entrances.insert(link.index);
            }
        }
    }

    /// The routed addresses at which this node is meant to take clients.
    fn allowed_routed(&self, underlay: &Underlay) -> Vec<IpAddr> {
        let own = self.records.nodes.get(&self.config.node);
        if underlay.uplink_closed || own.is_some_and(|node| node.is_outbound_only()) {
            return Vec::new();
        }

        let is_allowed = |address: &IpAddr| {
            self.config.publish_on.names_address(*address)
                && underlay.addresses.keys().any(|own| own.is_ipv4() == address.is_ipv4())
        };
        let routed = self.records.ingress().into_iter().flat_map(|ingress| &ingress.routed);
        routed.copied().filter(is_allowed).collect()
    }

    /// What the last reconciliation has put behind each routed address, if that is known.
    ///
    /// After a reboot the records still list this node's former tasks, so only those count for
    /// which `is_attached` holds.
    pub fn routed_offers(&mut self, is_attached: impl Fn(TaskId) -> bool) -> Option<Offers> {
        let mut offers = Offers::new();
        if self.records.ingress().is_none_or(|ingress| ingress.routed.is_empty()) {
            return Some(offers);
        }

        let host = self.host().ok()?;
        let ingress = self.records.ingress()?;
        let (inputs, _) = self.progress.wanted.as_ref()?;

        for address in self.allowed_routed(&inputs.underlay) {
            let Some(&service) = ingress.floating.get(&address) else { continue };
            let Some(record) = self.records.services.get(&(ingress.id, service)) else { continue };

            let is_listed = inputs.underlay.addresses.contains_key(&address);
            let unfit = if is_on_link(&host, address) {
                Some(Unfit::OnLink)
            } else if self.ports.owners.lacks_room_at(record, address) {
                Some(Unfit::NoRoom)
            } else if !is_listed || self.sweeper.leases.is_stale(&address) {
                Some(Unfit::Preparing)
            } else if !has_default_route(&host, address) {
                Some(Unfit::NoDefaultRoute)
            } else if !is_open_to_router(&host, &inputs.underlay, address) {
                Some(Unfit::LinkClosed)
            } else {
                None
            };

            let backends = self
                .records
                .backends(ingress.id, service)
                .filter(|backend| backend.node != self.config.node || is_attached(backend.task))
                .map(|backend| (backend.id, (backend.node, backend.state)))
                .collect();
            let balancing = record.balancing.clone();
            offers.insert(address, Offer { service, backends, balancing, unfit });
        }
        Some(offers)
    }
}

/// Whether clients can enter on some link that leads to a router in the family of `address`. Only
/// the routing daemon knows which router sends them, so any counts.
fn is_open_to_router(host: &Tables, underlay: &Underlay, address: IpAddr) -> bool {
    let is_open = |link: u32| {
        link == underlay.ifindex
            || underlay.entrances.contains(&link)
            || underlay.ipv6.as_ref().is_some_and(|ipv6| ipv6.entrances.contains(&link))
    };

    host.routes.iter().any(|route| {
        let is_usable = route.is_unicast() && route.v4 == address.is_ipv4();
        let has_router = route.gateway.is_some() || !route.is_plain || is_wide(route);

        // The links of a multipath route are not known.
        is_usable && has_router && route.oif.is_none_or(is_open)
    })
}

/// Such an address may be a neighbour's, which this host could then no longer reach.
fn is_on_link(host: &Tables, address: IpAddr) -> bool {
    host.addresses.iter().any(|(_, subnet)| subnet.contains(address))
}
