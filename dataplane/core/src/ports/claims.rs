//! Collects the ports that services and containers want to publish on one node.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
};

use mesh_net_types::{
    binding::{Bindings, Place},
    ids::{NodeNumber, ServiceId},
    record::{EndpointRecord, NO_SERVICE, NetworkRecord, RecordKey, RecordSet, ServiceRecord},
    spec::PortSpec,
};

use super::{Claim, Grant, PortKey, Publisher};
use crate::{
    host_ports::{Owner, is_local_with_ipv6},
    reach::Reach,
    underlay::Underlay,
};

/// The publishers of a port that may be shared.
#[derive(Default)]
pub(super) struct Rivals {
    pub(super) all: BTreeSet<Publisher>,
    /// Who has the port at each address that needs an entry in `SHARED_PORTS`.
    pub(super) at: BTreeMap<IpAddr, Publisher>,
    /// The number of claims. One container can have several, with different targets.
    claims: usize,
}

impl Rivals {
    fn add(&mut self, publisher: Publisher, addresses: BTreeSet<IpAddr>) {
        self.claims += 1;
        self.all.insert(publisher);
        self.at.extend(addresses.into_iter().map(|address| (address, publisher)));
    }
}

pub(super) struct Claims<'a> {
    ingress: Option<&'a NetworkRecord>,
    /// Whether the cluster's ports answer on IPv6.
    publish_ipv6: bool,
    underlay: &'a Underlay,
    /// The first service or container that asked to publish each port. It gets the port, and later
    /// requests do not.
    pub(super) first: BTreeMap<PortKey, Claim>,
    /// The ports that more than one service or container wants to publish. If the one that got the
    /// port is removed, the port passes to the next.
    pub(super) contested: BTreeSet<PortKey>,
    pub(super) rivals: BTreeMap<PortKey, Rivals>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(ingress: Option<&'a NetworkRecord>, underlay: &'a Underlay) -> Self {
        let publish_ipv6 = ingress.is_some_and(|network| network.publish_ipv6);
        Self {
            ingress,
            rivals: BTreeMap::new(),
            publish_ipv6,
            underlay,
            first: BTreeMap::new(),
            contested: BTreeSet::new(),
        }
    }

    pub(super) fn add_service(&mut self, service: &ServiceRecord) {
        let publisher = Publisher::Service(service.id);
        for port in &service.ports {
            self.add(service.id, publisher, &service.bindings, *port);

            if let Some(addresses) = service.bindings.shareable(*port) {
                self.rivals.entry(port.key()).or_default().add(publisher, addresses);
            } else if let Some(rivals) = self.rivals.get_mut(&port.key()) {
                // A container that has the port does not get the floating addresses.
                let floating = self.ingress.iter().flat_map(|ingress| &ingress.floating);
                let own = floating.filter(|(_, owner)| **owner == service.id);
                rivals.add(publisher, own.map(|(address, _)| *address).collect());
            }
        }
    }

    pub(super) fn add_host_port(&mut self, endpoint: &EndpointRecord, port: PortSpec) {
        let publisher = Publisher::Task(endpoint.task);
        self.add(endpoint.service, publisher, &endpoint.bindings, port);

        if let Some(rivals) = self.rivals.get_mut(&port.key()) {
            rivals.add(publisher, BTreeSet::new());
        }
    }

    /// Reserves the published port `port` for `owners`, the containers on local networks that
    /// publish it, at all host addresses that they ask for.
    ///
    /// Call this before adding the ports of services and tasks, because it overwrites an existing
    /// claim to the port.
    pub(super) fn add_containers(&mut self, records: &RecordSet, port: PortKey, owners: &[Owner]) {
        let Some(first) = owners.first() else { return };
        let rivals = self.rivals.entry(port).or_default();
        for owner in owners {
            rivals.add(Publisher::Task(owner.endpoint.task), owner.addresses());
        }

        let places = owners.iter().flat_map(Owner::addresses).map(Place::Address).collect();
        let ipv6 = owners.iter().any(|owner| is_local_with_ipv6(records, owner.endpoint));
        let reach = Reach::of(&places, self.underlay, ipv6);
        let claim = Claim::new(NO_SERVICE, Publisher::Task(first.endpoint.task), places, reach);
        self.first.insert(port, claim);
    }

    /// Makes a port that services share answer at the addresses of all of them.
    pub(super) fn share(&mut self, port: PortKey, addresses: BTreeSet<IpAddr>) {
        if let Some(claim) = self.first.get_mut(&port).filter(|it| it.service != NO_SERVICE) {
            claim.places = addresses.into_iter().map(Place::Address).collect();
            claim.reach = Reach::of(&claim.places, self.underlay, self.publish_ipv6);
        }
    }

    /// Notes the room that each port needs. Call this after the last one is added.
    pub(super) fn count_entries(&mut self) {
        self.rivals.retain(|_, rivals| rivals.claims > 1);

        for (port, claim) in &mut self.first {
            let shared = self.rivals.get(port).map(|rivals| rivals.at.keys().copied().collect());
            claim.room = Grant {
                pairs: claim.reach.addresses.len(),
                shared: shared.unwrap_or_default(),
                is_of_task: matches!(claim.publisher, Publisher::Task(_)),
            };
        }
    }

    fn add(
        &mut self,
        service: ServiceId,
        publisher: Publisher,
        bindings: &Bindings,
        port: PortSpec,
    ) {
        let Entry::Vacant(entry) = self.first.entry(port.key()) else {
            self.contested.insert(port.key());
            return;
        };
        let places: BTreeSet<Place> = bindings.of(port).cloned().collect();
        let reach = Reach::of(&places, self.underlay, self.publish_ipv6);
        entry.insert(Claim::new(service, publisher, places, reach));
    }
}

impl Claim {
    fn new(
        service: ServiceId,
        publisher: Publisher,
        places: BTreeSet<Place>,
        reach: Reach,
    ) -> Self {
        Self {
            service,
            publisher,
            room: Grant::default(),
            places,
            reach,
            unchecked: BTreeSet::new(),
        }
    }
}

/// Whether a change to the record `key` may affect the ports that are published on `node`. `both`
/// holds the old and the new records.
pub(super) fn ports_differ(node: NodeNumber, both: [&RecordSet; 2], key: &RecordKey) -> bool {
    match *key {
        RecordKey::Service(network, id) => {
            let [old, new] = both.map(|records| {
                let service = records.services.get(&(network, id));
                service.filter(|it| !it.ports.is_empty()).map(|it| (&it.ports, &it.bindings))
            });
            old != new
        }
        RecordKey::Endpoint(network, id) => {
            let has_ports = |it: &&EndpointRecord| it.node == node && !it.host_ports.is_empty();
            let [old, new] = both.map(|records| records.endpoints.get(&(network, id)));
            old.filter(has_ports) != new.filter(has_ports)
        }
        RecordKey::Node(_) | RecordKey::Network(_) | RecordKey::Policy(_) => false,
    }
}
