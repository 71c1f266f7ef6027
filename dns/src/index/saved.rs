//! Writes the index as a snapshot, one record at a time. A whole [`Snapshot`] would take as much
//! memory as the index.

use std::sync::Arc;

use serde::{Serialize, Serializer, ser::SerializeMap as _};

use super::{Index, endpoint::Endpoint, service::Service, slab::Pages};
use crate::{
    inline::Bytes,
    snapshot::{Snapshot, take_sctp_ports, without_sctp_ports},
    wire::text,
};

/// The index at one moment. It serializes as a [`Snapshot`] that gives the same index.
pub(crate) struct Saved {
    services: Vec<Pages<Service>>,
    endpoints: Vec<Pages<Endpoint>>,
    all_services: Arc<[Bytes]>,
    rest: Snapshot,
}

impl Index {
    /// Shares the records, so that another thread can write them while the index changes.
    pub(crate) fn saved(&self) -> Saved {
        let networks = self.zones.values().filter_map(|zone| zone.network.clone()).collect();
        Saved {
            services: self.zones.values().map(|zone| zone.services.pages().clone()).collect(),
            endpoints: self.zones.values().map(|zone| zone.endpoints.pages().clone()).collect(),
            all_services: Arc::clone(&self.all_services),
            rest: Snapshot { revision: self.revision, networks, ..self.node.clone() },
        }
    }
}

impl Serialize for Saved {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // The pattern names every member, so that a new one cannot be left out of the file.
        let Snapshot {
            revision,
            networks,
            services: _,
            endpoints: _,
            all_services: _,
            sctp_ports: _,
            tasks,
            upstreams,
            forward_domains,
            gateway_range,
            policy,
            name_rules,
        } = &self.rest;

        let services = self.services.iter().flat_map(Pages::sorted).map(Service::record);
        let sctp_ports = services.clone().flat_map(|mut service| take_sctp_ports(&mut service));
        let services = services.map(|mut service| {
            take_sctp_ports(&mut service);
            service
        });
        let endpoints = self.endpoints.iter().flat_map(Pages::sorted).map(Endpoint::record);
        let all_services = self.all_services.iter().map(|key| text(key));

        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("revision", revision)?;
        map.serialize_entry("networks", networks)?;
        map.serialize_entry("services", &Sequence(services))?;
        map.serialize_entry("endpoints", &Sequence(endpoints.map(without_sctp_ports)))?;
        map.serialize_entry("all_services", &Sequence(all_services))?;
        map.serialize_entry("sctp_ports", &Sequence(sctp_ports))?;
        map.serialize_entry("tasks", tasks)?;
        map.serialize_entry("upstreams", upstreams)?;
        map.serialize_entry("forward_domains", forward_domains)?;
        map.serialize_entry("gateway_range", gateway_range)?;
        map.serialize_entry("policy", policy)?;
        map.serialize_entry("name_rules", name_rules)?;
        map.end()
    }
}

/// Serializes the items of an iterator without collecting them.
struct Sequence<I>(I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for Sequence<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}
