//! Network policy on one node: which services and containers (*workloads*) need rules on the node,
//! how their rules compile to BPF map entries, and in which order the maps are updated.
//!
//! Rule sets are installed separately from the [objects](crate::object) of the plan. They can be
//! far larger than all other state, they must take effect atomically, and a set that does not fit
//! must not fail the whole reconciliation.

mod compile;
mod install;

use std::{collections::BTreeMap, sync::Arc};

use mesh_net_types::{
    ids::EndpointId,
    policy::PolicyRecord,
    record::{EndpointRecord, NO_SERVICE, RecordSet},
    traffic::Identity,
};

pub use self::install::{Installer, Outcome, PolicyMaps};
use crate::{Desired, Key, LinkRef, Value};

/// The network policy rules that a node must enforce, by workload. A container that is not a task,
/// but is a backend of a service, may inherit that service's rules.
pub type Wanted<'a> = BTreeMap<Identity, &'a Arc<PolicyRecord>>;

/// Collects the rules of every workload that has an interface or a published port on this node.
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
    let published = desired.services.iter().filter(|it| it.is_published());
    let all = local.chain(published.map(|service| service.identity));
    let endpoints = desired.index.local.iter().filter_map(|key| records.endpoints.get(key));
    let inherited = inherited(records, endpoints);
    let rules = |it| records.policies.get(&it).or_else(|| inherited.get(&it).copied());
    all.filter_map(|identity| Some((identity, rules(identity)?))).collect()
}

/// Finds the policy rules that attached containers (containers that are not tasks) inherit from
/// services.
///
/// One interface of such a container can be a backend of a service, and then has that service's
/// policy [`Identity`]. The other interfaces keep the container's own identity, by which all nodes
/// know them. The service's rules must apply to both identities, or the container could bypass the
/// rules through its other interfaces.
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
