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

    /// The identity under which network policy rules apply to an interface.
    ///
    /// The identity from an endpoint record takes precedence over `spec.identity`, which was set
    /// when the address was leased. There are three reasons. Other nodes go by the records. An
    /// attached container can change its service. And leases made by releases 1 and 2 have no
    /// identity.
    fn identity(&self, attachment: &Attachment, spec: &InterfaceSpec) -> Identity {
        let record =
            |interface: &InterfaceSpec| self.local_records.get(&interface.endpoint).copied();
        let all = || attachment.interfaces.iter();
        let has_service = |record: &&EndpointRecord| record.service != NO_SERVICE;
        let found = if spec.default_route {
            // This is `gw0`, the default-route interface. In an attached container that is not a
            // task, it has no endpoint record that names a service. But another of the container's
            // interfaces may be a service's backend, and `gw0` must then obey that service's rules
            // too.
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
