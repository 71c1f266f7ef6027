//! Network policy on one node: which workloads need rules here, the entries that their rules
//! become, and the order in which the maps change.
//!
//! Rule sets are not [objects](crate::object) of the plan. They can be far larger than all other
//! state, they must be written whole, and one that does not fit must not fail the round.

mod compile;
mod install;

use std::{collections::BTreeMap, sync::Arc};

use mesh_types::{ids::EndpointId, policy::PolicyRecord, record::RecordSet, traffic::Identity};

pub use self::install::{Installer, Outcome, PolicyMaps};
use crate::{Desired, Key, LinkRef, SlotKey, Value};

/// The records of the workloads whose rules a node needs.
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
    all.filter_map(|identity| Some((identity, records.policies.get(&identity)?))).collect()
}

#[cfg(test)]
mod tests;
