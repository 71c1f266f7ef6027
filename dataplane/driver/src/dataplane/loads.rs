//! Counts the flows that this node has balanced.

use std::collections::BTreeSet;

use mesh_linux::{Engine, monotonic_ns};
use mesh_net_types::{
    NodeNumber, ServiceId,
    load::{Flows, LoadsResponse},
    record::{NetworkRecord, RecordSet},
};

/// Reports how many flows this node has sent to each backend of `service`, and which nodes it
/// cannot reach on each of the service's networks. `clear` lists the nodes that are unreachable on
/// unencrypted networks, and `encrypted` does so for encrypted networks.
pub(super) fn count(
    engine: &Engine,
    records: &RecordSet,
    [clear, encrypted]: [&BTreeSet<NodeNumber>; 2],
    service: ServiceId,
) -> LoadsResponse {
    let loads = engine.loads(service);
    let watched = loads.iter().filter_map(|load| {
        Some((load.endpoint, engine.ejector().backends().get(&(load.network, load.endpoint))?))
    });
    let outcomes = watched.clone().map(|(id, it)| (id, it.outcomes)).collect();
    let ejected = watched.filter_map(|(id, it)| Some((id, it.ejected?.0))).collect();
    let used = loads.iter().filter(|load| load.total > 0 || load.flows > 0);
    let flows = used.map(|load| (load.endpoint, Flows { open: load.flows, total: load.total }));
    let balances = |network: &&NetworkRecord| records.services.contains_key(&(network.id, service));
    let unreached = (records.networks.values().filter(balances))
        .map(|network| (network.id, if network.encrypted { encrypted } else { clear }.clone()));
    LoadsResponse {
        at_ns: monotonic_ns(),
        unreached: unreached.collect(),
        flows: flows.collect(),
        outcomes,
        ejected,
        counts_answers: true,
    }
}
