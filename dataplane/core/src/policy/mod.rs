//! Network policy on one node: which workloads need rules here, the entries that their rules
//! become, and the order in which the maps change.
//!
//! Rule sets are not [objects](crate::object) of the plan. They can be far larger than all other
//! state, they must take effect atomically, and a set that does not fit must not fail the whole
//! reconciliation.

mod compile;
mod install;

use std::{collections::BTreeMap, sync::Arc};

use mesh_types::{
    ids::EndpointId,
    policy::PolicyRecord,
    record::{EndpointRecord, NO_SERVICE, RecordSet},
    traffic::Identity,
};

pub use self::install::{Installer, Outcome, PolicyMaps};
use crate::{Desired, Key, LinkRef, SlotKey, Value};

/// The rules that a node needs for each identity. An attached container that is a service's backend
/// may map to that service's rules.
pub type Wanted<'a> = BTreeMap<Identity, &'a Arc<PolicyRecord>>;

/// Finds the workloads with rules that have an interface or a published port on this node.
#[must_use]
pub fn wanted<'a>(desired: &Desired, records: &'a RecordSet) -> Wanted<'a> {
    if records.policies.is_empty() {
        return Wanted::new();
    }
    let port = |endpoint| Key::Port(LinkRef::Veth(endpoint));
    let ports = desired.objects.range(port(EndpointId::MIN)..=port(EndpointId::MAX));
    let local = ports.filter_map(|(_, value)| match value {
        Value::Port(port) => Some(port.identity),
        _ => None,
    });
    let published =
        desired.services.iter().filter(|it| matches!(it.first_key(), Some(SlotKey::Published(..))));
    let all = local.chain(published.map(|service| service.identity));
    let endpoints = desired.index.local.iter().filter_map(|key| records.endpoints.get(key));
    let inherited = inherited(records, endpoints);
    let rules = |it| records.policies.get(&it).or_else(|| inherited.get(&it).copied());
    all.filter_map(|identity| Some((identity, rules(identity)?))).collect()
}

/// Finds the rules that the interfaces of an attached container (one that is not a task) inherit
/// from a service.
///
/// An interface that is not a backend keeps the container's own identity, by which all nodes know
/// it. But if any interface of the container is a service's backend, the other interfaces must not
/// bypass that service's rules.
pub(crate) fn inherited<'a>(
    records: &'a RecordSet,
    endpoints: impl Iterator<Item = &'a EndpointRecord>,
) -> Wanted<'a> {
    let rules = |endpoint: &EndpointRecord| {
        let policy = records.policies.get(&Identity::of_endpoint(endpoint))?;
        Some((Identity::of_task(NO_SERVICE, endpoint.task), policy))
    };
    endpoints.filter(|endpoint| endpoint.service != NO_SERVICE).filter_map(rules).collect()
}

#[cfg(test)]
mod tests;
