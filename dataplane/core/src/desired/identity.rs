//! Gives each task interface on this node its identity: the number that stands for its service or
//! container in network policy. If that service or container has rules, this also adds the BPF
//! hooks and map entries that enforce them.

use mesh_net_types::{
    record::{EndpointRecord, NO_SERVICE},
    task::InterfaceSpec,
    traffic::Identity,
};

use super::Builder;
use crate::{
    input::Attachment,
    object::{Hook, Key, LinkRef, Value},
    policy,
};

impl Builder<'_> {
    /// Prepares a namespace's interfaces for network policy. Sets `identity` and `filtered` in
    /// their BPF map entries, and adds the hooks and further entries that enforce the rules.
    ///
    /// Call this after all endpoints have been added, because it edits their entries.
    pub(super) fn identify(&mut self, attachment: &Attachment) {
        let own =
            attachment.interfaces.iter().filter_map(|it| self.local_records.get(&it.endpoint));
        let records = self.input.records;
        let inherited = policy::inherited(records, own.copied());
        for spec in attachment.interfaces.iter().filter(|it| it.parent.is_none()) {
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
            // The programs also look at a task's sockets before a flow to a VIP takes a port.
            if filtered || !(spec.leads_to_host() || spec.is_local()) {
                self.put(Key::PolicyNetns(link), Value::NetnsBehind(link));
            }
            if filtered && spec.leads_to_host() {
                self.hook(Hook::ToTask(id), link);
            }
        }
    }

    /// Returns the number that identifies an interface's service or container in network policy.
    ///
    /// `spec.identity` was fixed when the address was leased, so the identity in the endpoint's
    /// record takes precedence:
    ///
    /// - Other nodes use the record's identity, and this node must agree with them.
    /// - An attached container can move to another service after the lease was made.
    /// - A stored lease may have no identity.
    fn identity(&self, attachment: &Attachment, spec: &InterfaceSpec) -> Identity {
        let record =
            |interface: &InterfaceSpec| self.local_records.get(&interface.endpoint).copied();
        let all = || attachment.interfaces.iter();
        let has_service = |record: &&EndpointRecord| record.service != NO_SERVICE;
        let found = if spec.default_route {
            // This is `gw0`, the default-route interface. If any interface of the container is a
            // backend of a service, `gw0` must obey that service's rules too. Search all interfaces
            // for the service, because in an attached container (one that is not a task) no record
            // of `gw0` names it.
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
