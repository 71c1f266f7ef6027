//! Prepares the maps for routed addresses, and tells the caller what is behind each.

use std::net::IpAddr;

use mesh_dataplane::{
    Underlay,
    floating::routed::{Offer, Offers, Unfit},
};
use mesh_types::TaskId;

use super::Engine;
use crate::{
    netns_cache::Tables,
    observe::is_ours,
    publish::{PublishOn, has_default_route},
};

impl Engine {
    /// Lets published ports answer at the routed addresses that this node can serve.
    pub(super) fn open_routed(&self, host: &Tables, underlay: &mut Underlay) {
        let mut addresses = self.allowed_routed(underlay);
        addresses.retain(|address| !is_on_link(host, *address));
        underlay.addresses.extend(addresses.iter().map(|address| (*address, true)));

        if addresses.is_empty() || self.config.publish_on != PublishOn::All {
            return;
        }

        // With unnumbered BGP, clients arrive on links that have only a link-local address.
        for link in host.links.iter().filter(|link| !is_ours(link) && link.master.is_none()) {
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

/// Such an address may be a neighbour's, which this host could then no longer reach.
fn is_on_link(host: &Tables, address: IpAddr) -> bool {
    host.addresses.iter().any(|(_, subnet)| subnet.contains(address))
}
