//! Outgoing addresses: takes their holders, and looks after their entries in the host's conntrack.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use mesh_dataplane::{
    Desired, Family,
    egress::{can_hold, inside, usable_port_count},
};
use mesh_net_types::{
    EndpointId, NodeNumber, ServiceId, egress::Holders, record::RecordSet, traffic::Identity,
};

use super::{Engine, flow_scan::ports_in};
use crate::{
    error::OpError,
    observe::is_ours,
    sweep::{Sources, senders_on},
    underlay::is_link_local,
};

impl Engine {
    /// Sets the holders of the outgoing addresses, from the next reconciliation on.
    pub fn set_egress_holders(&mut self, holders: Holders) {
        self.peers.holders.nodes = holders;
    }

    /// The holder of an address as of the last reconciliation. This node counts only while it can
    /// translate to the address.
    #[must_use]
    pub fn egress_holder(&self, address: IpAddr) -> Option<NodeNumber> {
        let (inputs, _) = self.progress.wanted.as_ref()?;
        let holder = *inputs.peers.holders.nodes.get(&address)?;
        if holder != self.config.node {
            return Some(holder);
        }

        let mut leases = inputs.records.ingress()?.egress.values();
        let egress = leases.find(|egress| egress.addresses.contains(&address))?;
        if !can_hold(&inputs.borrowed(), egress, address) || self.cannot_translate_to(address) {
            return None;
        }
        Some(holder)
    }

    fn has_outgoing_addresses(&self) -> bool {
        self.records.ingress().is_some_and(|ingress| !ingress.egress.is_empty())
    }

    /// The host's links by which a packet with an outgoing address could leave. A multipath route
    /// names no link, so an address counts too.
    pub(super) fn exit_links(&mut self) -> Result<BTreeSet<u32>, OpError> {
        if !self.has_outgoing_addresses() {
            return Ok(BTreeSet::new());
        }

        let host = self.host()?;
        let routes = host.routes.iter().filter(|route| route.is_unicast());
        let routed = routes.filter_map(|route| Some((route.oif?, route.destination())));

        let mut used = BTreeSet::new();
        for (link, range) in routed.chain(host.addresses.iter().copied()) {
            if !is_link_local(range.ip()) && !range.ip().is_multicast() {
                used.insert(link);
            }
        }

        let foreign = host.links.iter().filter(|link| !is_ours(link) && !link.is_loopback());
        Ok(foreign.map(|link| link.index).filter(|index| used.contains(index)).collect())
    }

    /// The interfaces of this node's tasks that have an outgoing address.
    pub(super) fn local_senders(&self) -> BTreeSet<EndpointId> {
        let Some(desired) = &self.progress.last else { return BTreeSet::new() };
        ports_in(desired).filter(|port| port.egress).map(|port| port.endpoint).collect()
    }

    /// A destination for which an outgoing address on this node runs short of source ports.
    #[must_use]
    pub fn exhausted_destination(&self) -> Option<SocketAddr> {
        self.sweeper.exhaustion.found
    }

    /// How many source ports an outgoing address has, if this node holds any.
    pub(super) fn source_port_count(&self) -> Option<usize> {
        let (inputs, _) = self.progress.wanted.as_ref()?;
        let is_holder = self.peers.holders.nodes.values().any(|node| *node == self.config.node);
        is_holder.then(|| usable_port_count(&inputs.borrowed()))
    }

    /// Whether this is an outgoing address, and the nft table that translates to it has failed.
    pub(super) fn cannot_translate_to(&self, address: IpAddr) -> bool {
        let mut all =
            self.records.ingress().into_iter().flat_map(|ingress| ingress.egress.values());
        all.any(|egress| egress.addresses.contains(&address))
            && !self.nft.is_set(Family::of(address))
    }

    pub(super) fn outgoing_sources(&self, desired: &Desired) -> Sources {
        let mut sources = Sources::default();
        let Some(ingress) = self.records.ingress() else { return sources };

        for (service, egress) in &ingress.egress {
            let egress = Arc::new(egress.clone());
            let senders = senders_of(*service, desired).into_iter();
            sources.senders.extend(senders.map(|sender| (sender, Arc::clone(&egress))));
        }

        sources.inside = inside(&self.records);
        sources.floating.extend(ingress.floating.keys());
        sources
    }

    /// Has the next round sweep the connections of services that give up their outgoing address.
    /// No later state shows that they had one.
    pub(super) fn follow_egress(&mut self, next: &RecordSet) {
        let Some((old, new)) = self.records.ingress().zip(next.ingress()) else { return };
        let Some(desired) = &self.progress.last else { return };

        for service in old.egress.keys().filter(|service| !new.egress.contains_key(*service)) {
            for address in senders_of(*service, desired) {
                self.sweeper.ended.add(address);
            }
        }
    }
}

/// The addresses from which a service's packets enter this host.
fn senders_of(service: ServiceId, desired: &Desired) -> Vec<IpAddr> {
    let ports = ports_in(desired).filter(|port| port.identity == Identity::of_service(service));
    let sending = ports.filter(|port| port.egress || port.endpoint.is_egress_link());
    sending.flat_map(|port| senders_on(port, desired)).collect()
}
