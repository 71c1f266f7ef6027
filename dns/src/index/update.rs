//! Fills the index from a snapshot, and keeps it up to date.

use std::{collections::HashMap, sync::OnceLock};

use mesh_net_types::{
    NetworkId, Protocol,
    record::{Record, RecordKey, wide},
    spec::PortSpec,
};

use super::Index;
use crate::{
    inline::Bytes,
    snapshot::{Changes, Snapshot},
    wire::Key,
};

impl Index {
    /// Builds the index.
    #[must_use]
    pub fn new(snapshot: &Snapshot) -> Self {
        let mut sctp_ports: HashMap<_, Vec<_>> = HashMap::new();
        for &(service, target) in &snapshot.sctp_ports {
            let port = PortSpec { protocol: Protocol::Sctp, target, published: 0 };
            sctp_ports.entry(service).or_default().push(port);
        }
        // A later change of the ports replaces the record for the ingress network.
        let ingress = snapshot.networks.iter().find(|it| it.ingress).map(|it| it.id);
        let services = snapshot.services.iter().cloned().map(|mut service| {
            if ingress.is_none_or(|ingress| ingress == service.network) {
                service.ports.extend(sctp_ports.remove(&service.id).unwrap_or_default());
            }
            Record::Service(service)
        });
        // Endpoints come first, because each one that follows its service visits all its names.
        let records = (snapshot.networks.iter().cloned().map(Record::Network))
            .chain(snapshot.endpoints.iter().cloned().map(Record::Endpoint))
            .chain(services);
        let mut index = Self::default();
        records.for_each(|record| index.set(record.key(), Some(record)));
        index.apply(Changes {
            revision: snapshot.revision,
            node: Some(snapshot.without_records()),
            all_services: Some(snapshot.all_services.clone()),
            ..Changes::default()
        });
        index
    }

    /// Applies changes, at a cost that follows their number and that of this node's tasks. They
    /// must not change the TTL, because answers are kept in their encoded form.
    pub(crate) fn apply(&mut self, changes: Changes) {
        let Changes { revision, upserts, removals, node, all_services } = changes;
        self.revision = revision;
        removals.into_iter().for_each(|key| self.set(key, None));
        upserts.into_iter().for_each(|record| self.set(record.key(), Some(record)));
        if let Some(names) = all_services {
            let keys = names.iter().filter_map(|name| Key::from_text(name));
            let mut keys: Vec<_> = keys.map(|key| Bytes::new(key.as_bytes())).collect();
            keys.sort_unstable();
            self.all_services = keys.into();
        }
        if let Some(node) = node {
            let domains = node.forward_domains.iter().filter_map(|name| Key::from_text(name));
            self.forward_domains = domains.map(|key| key.as_bytes().into()).collect();
            self.node = node;
        }
        let tasks = self.node.tasks.iter().enumerate();
        self.clients = tasks.map(|(at, view)| (view.task, (at, OnceLock::new()))).collect();
    }

    /// Replaces or removes one record.
    fn set(&mut self, key: RecordKey, record: Option<Record>) {
        let (RecordKey::Network(id) | RecordKey::Service(id, _) | RecordKey::Endpoint(id, _)) = key
        else {
            return;
        };
        let zone = self.zones.entry(id).or_default();
        match (key, record) {
            (RecordKey::Service(_, service), record) => {
                let new = if let Some(Record::Service(it)) = record { Some(it) } else { None };
                let has_ports = new.as_ref().is_some_and(|it| !it.ports.is_empty());
                if has_ports {
                    self.published.insert((service, id));
                } else {
                    self.published.remove(&(service, id));
                }

                if let Some(key) = new.as_ref().and_then(|it| Key::from_text(&it.name)) {
                    *self.service_names.entry(Bytes::new(key.as_bytes())).or_default() += 1;
                }
                if let Some(key) =
                    zone.set_service(service, new).and_then(|it| Key::from_text(&it.name))
                    && let Some((key, count @ 2..)) =
                        self.service_names.remove_entry(&Bytes::new(key.as_bytes()))
                {
                    self.service_names.insert(key, count - 1);
                }
            }
            (RecordKey::Endpoint(_, endpoint), record) => {
                let new = if let Some(Record::Endpoint(it)) = record { Some(it) } else { None };
                zone.set_endpoint(endpoint, new);
            }
            (_, record) => {
                zone.set_network(if let Some(Record::Network(it)) = record {
                    Some(it)
                } else {
                    None
                });
                self.index_subnets(id);
            }
        }
        if self.zones.get(&id).is_some_and(super::Zone::is_empty) {
            self.zones.remove(&id);
        }
    }

    fn index_subnets(&mut self, id: NetworkId) {
        self.subnets.retain(|(_, network), _| *network != id);
        let network = self.zones.get(&id).and_then(|zone| zone.network.as_ref());
        let ranges = network.into_iter().flat_map(|it| it.subnets()).map(|subnet| subnet.range);
        self.subnets.extend(ranges.map(|range| ((wide(range.network()), id), range)));
    }

    /// This node's tasks and settings, in a snapshot without records.
    pub(crate) fn node(&self) -> &Snapshot {
        &self.node
    }

    /// How many services and endpoints there are.
    pub(crate) fn records(&self) -> usize {
        self.zones.values().map(|zone| zone.services.len() + zone.endpoints.len()).sum()
    }
}
