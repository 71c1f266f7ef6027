//! Records which service each backend of this node belongs to, for the time after its end.
//!
//! A node with old records still sends clients to a backend that is gone. The programs pass them on
//! to the service that has the port now, but only if the backend was one of that service's.
//!
//! The map evicts its oldest entries. A backend's record changes when it drains, which writes its
//! entry again shortly before it is needed.

use std::collections::{BTreeMap, BTreeSet};

use mesh_dataplane::{Desired, Key, Value};
use mesh_types::{
    ids::{EndpointId, NodeNumber},
    record::{EndpointRecord, RecordKey, RecordSet},
    traffic::Identity,
};

use crate::{bpf_sys::RawMap, error::Failure};

/// The entries that are still to be written.
#[derive(Debug, Default)]
pub(super) struct OwnBackends(BTreeMap<EndpointId, Identity>);

impl OwnBackends {
    /// Reads the `changed` records, or all. Records count rather than attachments, because other
    /// nodes also send to the tasks that a reboot has ended.
    pub(super) fn follow(
        &mut self,
        node: NodeNumber,
        records: &RecordSet,
        changed: Option<&BTreeSet<RecordKey>>,
    ) {
        let Some(ingress) = records.ingress() else { return };
        let find = |key: &RecordKey| match *key {
            RecordKey::Endpoint(_, id) => records.endpoints.get(&(ingress.id, id)),
            _ => None,
        };
        let note = |endpoint: &EndpointRecord| {
            if endpoint.node == node {
                self.0.insert(endpoint.id, Identity::of_endpoint(endpoint));
            }
        };

        match changed {
            Some(keys) => keys.iter().filter_map(find).for_each(note),
            None => records.endpoints_on(ingress.id).for_each(note),
        }
    }

    /// Reads a desired state whose records the engine has not seen.
    pub(super) fn follow_desired(&mut self, desired: &Desired) {
        for object in &desired.objects {
            if let (Key::Endpoint(id), Value::Endpoint(entry)) = object
                && entry.ingress
                && entry.link.is_some()
            {
                self.0.insert(*id, entry.identity);
            }
        }
    }

    /// Keeps what it cannot write for the next round.
    pub(super) fn write(&mut self, map: &RawMap) -> Option<Failure> {
        while let Some((id, identity)) = self.0.first_key_value() {
            if let Err(error) = map.put(&id.get().to_ne_bytes(), &identity.bits().to_ne_bytes()) {
                let message = format!("cannot record the service of endpoint {id}: {error}");
                return Some(Failure { key: None, message });
            }
            self.0.pop_first();
        }
        None
    }
}
