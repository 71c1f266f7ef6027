//! Records which service each backend of this node belongs to, for the time after its end.
//!
//! A node with old records still sends clients to a backend that is gone. The programs pass them on
//! to the service that has the port now, but only if the backend was one of that service's.
//!
//! The map evicts its oldest entries. A backend's record changes when it drains, which writes its
//! entry again shortly before it is needed.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io,
};

use mesh_dataplane::{Desired, Key, Value};
use mesh_net_types::{
    ids::{EndpointId, NodeNumber},
    record::{EndpointRecord, RecordKey, RecordSet, ServiceRecord},
    traffic::Identity,
};

use crate::{bpf_sys::RawMap, error::Failure};

/// How many removed services can pass their backends' clients on to a namesake.
const REMOVED_MAX: usize = 256;
/// More entries than the map holds.
const ENTRIES_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(super) struct OwnBackends {
    /// The entries that are still to be written.
    unwritten: BTreeMap<EndpointId, Identity>,
    /// The latest removed services, the newest first.
    removed: VecDeque<ServiceRecord>,
    /// The removed services whose entries are still to be given to a successor, in order.
    successors: Vec<[Identity; 2]>,
}

impl OwnBackends {
    /// Reads the `changed` records, or all. Records count rather than attachments, because other
    /// nodes also send to the tasks that a reboot has ended.
    pub(super) fn follow(
        &mut self,
        node: NodeNumber,
        [old, records]: [&RecordSet; 2],
        changed: Option<&BTreeSet<RecordKey>>,
    ) {
        self.follow_services([old, records], changed);

        let Some(ingress) = records.ingress() else { return };
        let find = |key: &RecordKey| match *key {
            RecordKey::Endpoint(_, id) => records.endpoints.get(&(ingress.id, id)),
            _ => None,
        };
        let note = |endpoint: &EndpointRecord| {
            // A late change of a removed service's task must not take the entry from a successor.
            let has_service = || records.services.contains_key(&(ingress.id, endpoint.service));
            if endpoint.node == node && has_service() {
                self.unwritten.insert(endpoint.id, Identity::of_endpoint(endpoint));
            }
        };

        match changed {
            Some(keys) => keys.iter().filter_map(find).for_each(note),
            None => records.endpoints_on(ingress.id).for_each(note),
        }
    }

    /// To its clients, a service that is created again with its name and ports is the same one.
    fn follow_services(
        &mut self,
        [old, new]: [&RecordSet; 2],
        changed: Option<&BTreeSet<RecordKey>>,
    ) {
        for service in published_only_in(old, new, changed) {
            self.removed.push_front(service.clone());
            self.removed.truncate(REMOVED_MAX);
        }

        for service in published_only_in(new, old, changed) {
            if let Some(former) = self.removed.iter().find(|former| is_alike(former, service)) {
                self.successors.push([former.id, service.id].map(Identity::of_service));
            }
        }
    }

    /// Reads a desired state whose records the engine has not seen.
    pub(super) fn follow_desired(&mut self, desired: &Desired) {
        for object in &desired.objects {
            if let (Key::Endpoint(id), Value::Endpoint(entry)) = object
                && entry.ingress
                && entry.link.is_some()
            {
                self.unwritten.insert(*id, entry.identity);
            }
        }
    }

    /// Keeps what it cannot write for the next round.
    pub(super) fn write(&mut self, map: &RawMap) -> Option<Failure> {
        let error = self.try_write(map).err()?;
        let message = format!("cannot record the services of this node's backends: {error}");
        Some(Failure { key: None, message })
    }

    fn try_write(&mut self, map: &RawMap) -> io::Result<()> {
        let bytes = |identity: &Identity| identity.bits().to_ne_bytes();

        while let Some((id, identity)) = self.unwritten.first_key_value() {
            map.put(&id.get().to_ne_bytes(), &bytes(identity))?;
            self.unwritten.pop_first();
        }

        for [former, successor] in &self.successors {
            for (id, identity) in map.dump(ENTRIES_MAX)? {
                if identity == bytes(former) {
                    map.put(&id, &bytes(successor))?;
                }
            }
        }
        self.successors.clear();
        Ok(())
    }
}

/// The services that have published ports in `records`, and none in `others`.
fn published_only_in<'a>(
    records: &'a RecordSet,
    others: &RecordSet,
    changed: Option<&BTreeSet<RecordKey>>,
) -> Vec<&'a ServiceRecord> {
    let find = |key: &RecordKey| match *key {
        RecordKey::Service(network, id) => records.services.get(&(network, id)),
        _ => None,
    };
    let is_wanted = |service: &&ServiceRecord| {
        let other = others.services.get(&(service.network, service.id));
        !service.ports.is_empty() && other.is_none_or(|other| other.ports.is_empty())
    };

    match changed {
        Some(keys) => keys.iter().filter_map(find).filter(is_wanted).collect(),
        None => records.services.values().filter(is_wanted).collect(),
    }
}

fn is_alike(one: &ServiceRecord, other: &ServiceRecord) -> bool {
    one.name == other.name && one.ports == other.ports && one.bindings == other.bindings
}
