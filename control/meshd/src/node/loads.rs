//! The flows that nodes have balanced: this node's answer, and the question to another.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use mesh_control::level::Level;
use mesh_linux::{Engine, monotonic_ns};
use mesh_server::ApiError;
use mesh_types::{
    NodeId, NodeNumber, ServiceId,
    load::{Flows, LoadsRequest, LoadsResponse},
    record::{NetworkRecord, RecordSet},
};

use super::{manager::Manager, member::Member};
use crate::{
    gossip::GOSSIP_PORT,
    rpc::{CallError, Route, RpcErrorKind},
    tls::Expect,
};

/// The API gives up before this.
const PATIENCE: Duration = Duration::from_secs(10);

/// What this node has balanced. `clear` and `sealed` are the nodes that those data paths miss.
pub(super) fn count(
    engine: &Engine,
    records: &RecordSet,
    [clear, sealed]: [&BTreeSet<NodeNumber>; 2],
    service: ServiceId,
) -> LoadsResponse {
    let loads = engine.loads(service).into_iter();
    let used = loads.filter(|load| load.total > 0 || load.flows > 0);
    let flows = used.map(|load| (load.endpoint, Flows { open: load.flows, total: load.total }));
    let balances = |network: &&NetworkRecord| records.services.contains_key(&(network.id, service));
    let unreached = (records.networks.values().filter(balances))
        .map(|network| (network.id, if network.encrypted { sealed } else { clear }.clone()));
    LoadsResponse { at_ns: monotonic_ns(), unreached: unreached.collect(), flows: flows.collect() }
}

/// See [`mesh_server::NodeApi::loads`].
pub(super) async fn ask(
    member: &Member,
    manager: &Manager,
    node: NodeId,
    service: ServiceId,
) -> Result<Option<LoadsResponse>, ApiError> {
    let found = manager.raft.read(|store| Some((store.nodes.get(&node)?.clone(), store.level)));
    let (found, level) =
        found.ok_or_else(|| ApiError::not_found(format!("node {node} not found")))?;
    let maybe_old = found.description.level <= Level::FIRST;
    // While a manager is old the store says that of every node, and only a call tells.
    if maybe_old && level > Level::FIRST {
        return Ok(None);
    }
    let (address, request) =
        (SocketAddr::new(found.address.ip(), GOSSIP_PORT), LoadsRequest { service });
    match member.client.call(address, Expect::Node(node), Route::Loads, &request, PATIENCE).await {
        Ok(answer) => Ok(Some(answer)),
        Err(CallError::Refused(no)) if maybe_old && no.kind == RpcErrorKind::Denied => Ok(None),
        Err(error) => {
            Err(ApiError::unavailable(format!("node {} does not answer: {error}", found.name())))
        }
    }
}
