//! Assigns network policy identities to this node's task interfaces, and adds the objects that
//! enforce the policy where an identity has rules.

use mesh_types::{
    record::{EndpointRecord, NO_SERVICE},
    task::InterfaceSpec,
    traffic::Identity,
};

use super::{Attachment, Builder};
use crate::{
    object::{Hook, Key, LinkRef, Value},
    policy,
};

impl Builder<'_> {
    /// Sets `identity` and `filtered` in the map entries of a namespace's interfaces, and adds the
    /// objects that filtering needs. All endpoints must have been added before.
    pub(super) fn identify(&mut self, attachment: &Attachment) {
        let own =
            attachment.interfaces.iter().filter_map(|it| self.local_records.get(&it.endpoint));
        let records = self.input.records;
        let inherited = policy::inherited(records, own.copied());
        for spec in &attachment.interfaces {
            let (id, link) = (spec.endpoint, LinkRef::Veth(spec.endpoint));
            let identity = self.identity(attachment, spec);
            let filtered =
                records.policies.contains_key(&identity) || inherited.contains_key(&identity);
            if let Some(Value::Endpoint(entry)) = self.objects.get_mut(&Key::Endpoint(id)) {
                (entry.identity, entry.filtered) = (identity, filtered);
            }
            if let Some(Value::Port(entry)) = self.objects.get_mut(&Key::Port(link)) {
                (entry.identity, entry.filtered) = (identity, filtered);
            }
            if filtered {
                self.put(Key::PolicyNetns(link), Value::NetnsBehind(link));
            }
            if filtered && spec.leads_to_host() {
                self.hook(Hook::ToTask(id), link);
            }
        }
    }

    /// The identity by which network policy knows an interface.
    ///
    /// Endpoint records take precedence over the identity in the lease, for three reasons: other
    /// nodes use the records, an attached container can change its service, and the leases of
    /// releases 1 and 2 have no identity.
    fn identity(&self, attachment: &Attachment, spec: &InterfaceSpec) -> Identity {
        let record =
            |interface: &InterfaceSpec| self.local_records.get(&interface.endpoint).copied();
        let all = || attachment.interfaces.iter();
        let has_service = |record: &&EndpointRecord| record.service != NO_SERVICE;
        let found = if spec.default_route {
            // For an attached container that is not a task, `gw0` has no record, or a record
            // without a service. If another of the container's interfaces is a service's backend,
            // `gw0` must still obey that service's rules.
            let backend = std::iter::once(spec).chain(all()).filter_map(record).find(has_service);
            let has_all_records = all().all(|it| it.vni.is_none() || record(it).is_some());
            backend.or_else(|| all().find_map(record).filter(|_| has_all_records))
        } else {
            record(spec)
        };
        let fallback = || all().find_map(record).filter(|_| spec.identity == Identity::UNKNOWN);
        found.or_else(fallback).map_or(spec.identity, Identity::of_endpoint)
    }
}
