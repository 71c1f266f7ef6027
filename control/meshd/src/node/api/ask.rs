//! Sends the API's queries to this node or to a peer.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use mesh_server::{
    ApiError,
    node_api::{Counter, NodeStats, Question},
};
use mesh_types::{NodeId, Revision, error_chain};

use crate::{
    node::{
        diagnosis::trace,
        manager::peer::{CALL_TIMEOUT, Peer},
        state::Node,
        workloads::logs,
    },
    rpc::{
        CallError, RpcErrorKind,
        images::FactsRequest,
        messages::{LoadsRequest, StatsRequest, StatsResponse, VolumeRequest},
    },
};

/// The timeout of a `doctor` call. It is longer than usual because the node runs some checks one
/// after another, and each may take until its own timeout.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a query to `node`, or by default to this node.
///
/// Only managers may send these queries as RPCs. Some kinds, such as `Stats` and `Doctor`, must
/// also work when a worker asks about itself, so this node answers them directly.
pub(super) async fn ask(
    this: &Node,
    node: Option<NodeId>,
    question: Question<'_>,
) -> Result<(), ApiError> {
    let member = this.member()?;
    let own = member.identity().node;
    let node = node.unwrap_or(own);
    let since = awaited_revision(&question);
    match question {
        Question::Stats(answer) | Question::HeldPorts(_, answer) if node == own => {
            let report = member.handler.node_report(since).await;
            let report = report.map_err(|error| ApiError::internal(error.message))?;
            *answer = Some(stats(node, &this.machine.facts.hostname, report));
        }
        Question::Paths(request, answer) if node == own => {
            let paths = member.handler.encrypted_paths(request).await;
            *answer = Some(paths.map_err(|error| ApiError::unavailable(error.message))?);
        }
        Question::Doctor(request, answer) if node == own => {
            let checks = member.handler.run_doctor(request).await;
            *answer = Some(checks.map_err(|error| ApiError::unavailable(error.message))?);
        }
        Question::Trace(request, answer) if node == own => {
            let asked = trace::ask_self(&member.handler.tracer, &member.dataplane, request);
            *answer = Some(asked.await.map_err(trace_failed)?);
        }
        question => {
            let (_, manager) = this.manager()?;
            let Some(peer) = Peer::find(&manager, &member.client, node) else {
                return Err(ApiError::not_found(match question {
                    Question::Logs(..) => format!("node {node} is not in the cluster any more"),
                    Question::Trace(..) => "the node has left the cluster".to_owned(),
                    _ => format!("node {node} not found"),
                }));
            };
            ask_peer(node, &peer, question).await?;
        }
    }
    Ok(())
}

async fn ask_peer(node: NodeId, peer: &Peer, question: Question<'_>) -> Result<(), ApiError> {
    let failed = |error: CallError| call_failed(peer, &error);
    let peer_error = |error: CallError| unanswered(peer, &error);
    let since = awaited_revision(&question);
    match question {
        Question::Logs(request, answer) => {
            let opened = peer.client.logs(peer.address, peer.expect, &request, CALL_TIMEOUT);
            *answer =
                Some(logs::bridge(opened.await.map_err(|error| stream_failed(peer, &error))?));
        }
        Question::Usage(request, answer) => {
            *answer = Some(peer.ask(&request).await.map_err(failed)?);
        }
        Question::Volume(name, answer) => {
            let request = VolumeRequest { name: name.to_owned() };
            *answer = Some(peer.ask(&request).await.map_err(failed)?.exists);
        }
        Question::Image(image, answer) => {
            let request = FactsRequest { image: image.to_owned() };
            *answer = Some(peer.ask(&request).await.map_err(peer_error)?);
        }
        Question::Loads(service, answer) => {
            *answer = Some(peer.ask(&LoadsRequest { service }).await.map_err(peer_error)?);
        }
        Question::Audit(request, answer) => {
            *answer = Some(peer.ask(request).await.map_err(peer_error)?);
        }
        Question::Traffic(request, answer) => {
            *answer = Some(peer.ask(request).await.map_err(peer_error)?);
        }
        Question::Connections(request, answer) => {
            let opened = peer.client.connections(peer.address, peer.expect, request, CALL_TIMEOUT);
            let reader = opened.await.map_err(peer_error)?;
            let batches = stream::unfold(reader, |mut reader| async move {
                let batch = reader.next().await.ok()??;
                Some((batch, reader))
            });
            *answer = Some(batches.boxed());
        }
        Question::Trace(request, answer) => {
            *answer = Some(trace::ask(peer, &request).await.map_err(trace_failed)?);
        }
        Question::Stats(answer) | Question::HeldPorts(_, answer) => {
            let report = peer.ask(&StatsRequest(since)).await.map_err(failed)?;
            *answer = Some(stats(node, &peer.name, report));
        }
        Question::Paths(request, answer) => {
            *answer = Some(peer.ask(&request).await.map_err(failed)?);
        }
        Question::Doctor(request, answer) => {
            let asked = peer.client.ask(peer.address, peer.expect, &request, DOCTOR_TIMEOUT);
            *answer = Some(asked.await.map_err(failed)?);
        }
    }
    Ok(())
}

fn awaited_revision(question: &Question<'_>) -> Option<Revision> {
    if let Question::HeldPorts(revision, _) = question { Some(*revision) } else { None }
}

fn stats(node: NodeId, hostname: &str, report: StatsResponse) -> NodeStats {
    let StatsResponse { counters, applied, held_ports, without_room } = report;
    let mut counters: Vec<Counter> = counters
        .into_iter()
        .map(|c| Counter { name: c.name, value: c.value, is_drop: c.is_drop })
        .collect();
    counters.sort_by(|a, b| a.name.cmp(&b.name));
    NodeStats { node, hostname: hostname.to_owned(), counters, applied, held_ports, without_room }
}

fn trace_failed(error: anyhow::Error) -> ApiError {
    ApiError::unavailable(error_chain(&error))
}

/// Converts an RPC error to an API error. If the peer refused the call, its message is passed on
/// unchanged, so it reads the same as a refusal by this node.
fn call_failed(peer: &Peer, error: &CallError) -> ApiError {
    match error {
        CallError::Refused(refusal) => ApiError::internal(refusal.message.clone()),
        other => unanswered(peer, other),
    }
}

/// Like [`call_failed`], for a stream. The only invalid request for one is one too many.
pub(super) fn stream_failed(peer: &Peer, error: &CallError) -> ApiError {
    match error {
        CallError::Refused(refusal) if refusal.kind == RpcErrorKind::Invalid => {
            let message = format!("node {}: {refusal}", peer.name);
            ApiError::new(http::StatusCode::TOO_MANY_REQUESTS, message)
        }
        other => call_failed(peer, other),
    }
}

/// Converts an RPC error to an API error that names the peer. When a query goes to many nodes, the
/// user can then tell which node failed.
fn unanswered(Peer { name, .. }: &Peer, error: &CallError) -> ApiError {
    ApiError::unavailable(match error {
        CallError::Refused(refusal) => format!("node {name} refused: {refusal}"),
        other => format!("node {name} does not answer: {other}"),
    })
}
