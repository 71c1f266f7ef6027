//! Asks a node for its traffic, on a manager.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use mesh_server::{ApiError, node_api::ConnectionStream};
use mesh_types::{
    NodeId,
    traffic_report::{ConnectionsRequest, TrafficReport, TrafficRequest},
};

use crate::{
    gossip::GOSSIP_PORT,
    node::{manager::Manager, member::Member},
    rpc::{CallError, Route},
    tls::Expect,
};

/// The timeout of a call. The API's own timeout is shorter.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// See [`mesh_server::NodeApi::traffic`].
pub(in crate::node) async fn report(
    (member, manager): (Arc<Member>, Arc<Manager>),
    node: NodeId,
    request: &TrafficRequest,
) -> Result<Option<TrafficReport>, ApiError> {
    let (name, at) = locate(&manager, node)?;
    let answer = member.client.call(at, Expect::Node(node), Route::Traffic, request, CALL_TIMEOUT);
    unless_old(&name, answer.await)
}

/// See [`mesh_server::NodeApi::connections`].
pub(in crate::node) async fn follow(
    (member, manager): (Arc<Member>, Arc<Manager>),
    node: NodeId,
    request: &ConnectionsRequest,
) -> Result<Option<ConnectionStream>, ApiError> {
    let (name, at) = locate(&manager, node)?;
    let reader = member.client.connections(at, Expect::Node(node), request, CALL_TIMEOUT).await;
    let Some(reader) = unless_old(&name, reader)? else { return Ok(None) };
    let batches = stream::unfold(reader, |mut reader| async move {
        let batch = reader.next().await.ok()??;
        Some((batch, reader))
    });
    Ok(Some(batches.boxed()))
}

/// Returns a node's name and the address of its daemon.
fn locate(manager: &Manager, node: NodeId) -> Result<(String, SocketAddr), ApiError> {
    let found = manager.raft.read(|store| {
        let node = store.nodes.get(&node)?;
        Some((node.name().to_owned(), SocketAddr::new(node.address.ip(), GOSSIP_PORT)))
    });
    found.ok_or_else(|| ApiError::not_found(format!("node {node} not found")))
}

/// Turns the refusal of a release that lacks the route into `None`.
fn unless_old<T>(name: &str, answer: Result<T, CallError>) -> Result<Option<T>, ApiError> {
    let why = match answer {
        Ok(answer) => return Ok(Some(answer)),
        Err(CallError::Refused(refusal)) if refusal.is_unknown_route() => return Ok(None),
        Err(CallError::Refused(refusal)) => format!("node {name} refused: {refusal}"),
        Err(error) => format!("node {name} does not answer: {error}"),
    };
    Err(ApiError::unavailable(why))
}
