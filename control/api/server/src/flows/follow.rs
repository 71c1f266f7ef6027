//! `GET /mesh/flows/follow`: streams the connections of all nodes, one line of JSON for each.
//!
//! One tokio task owns the streams from all nodes, so they close as soon as the client disconnects.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered, SelectAll},
};
use mesh_api::{FlowConnection, FlowEvent, UncountedNode};
use mesh_types::{
    NodeId,
    traffic::Outcome,
    traffic_report::{ConnectionBatch, ConnectionsRequest, workloads},
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    Filter,
    peers::{Peers, forbidding_label},
};
use crate::{
    convert,
    error::ApiError,
    fan_out::{self, QueriedNode},
    node_api::ConnectionStream,
    request::Params,
    shared::{Shared, read},
};

/// How often to try to open a stream from nodes that have just joined or have not answered.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A node, and the result of opening its stream of connections.
type CallResult = (QueriedNode, Result<ConnectionStream, UncountedNode>);

/// `GET /mesh/flows/follow`.
pub(crate) async fn stream(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Response, ApiError> {
    if !params.text("since").is_empty() {
        return Err(ApiError::bad_request(
            "individual connections are not stored, so they cannot be followed with \"since\"",
        ));
    }
    let (peers, filter) = read(&node_api, |store| {
        (Peers::from_store(store), Filter::new(store, params.text("service")))
    })?;
    let Filter { selector, missing } = filter?;
    missing.map_or(Ok(()), Err)?;
    let follower = Follower {
        node_api,
        request: ConnectionsRequest { selector, violations_only: params.flag("denied") },
        peers,
        calls: FuturesUnordered::new(),
        streams: SelectAll::new(),
        active: BTreeSet::new(),
        missing: BTreeSet::new(),
    };
    let (sender, receiver) = mpsc::channel(8);
    tokio::spawn(async move {
        tokio::select! {
            () = follower.run(&sender) => {}
            () = sender.closed() => {}
        }
    });
    let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<_, Infallible>));
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

struct Follower {
    node_api: Shared,
    request: ConnectionsRequest,
    peers: Peers,
    calls: FuturesUnordered<BoxFuture<'static, CallResult>>,
    /// The merged streams of all nodes. Each yields batches of connections, and finally `None` to
    /// mark its end.
    streams: SelectAll<BoxStream<'static, (Arc<QueriedNode>, Option<ConnectionBatch>)>>,
    /// The nodes whose stream is open or being opened.
    active: BTreeSet<NodeId>,
    /// The nodes whose stream could not be opened or was lost. The client has already been told
    /// about them.
    missing: BTreeSet<NodeId>,
}

impl Follower {
    async fn run(mut self, client: &mpsc::Sender<Bytes>) {
        let mut events = self.start().await;
        let mut retry = Instant::now() + RETRY_INTERVAL;
        while events.is_empty() || client.send(lines(&events)).await.is_ok() {
            events = tokio::select! {
                Some(result) = self.calls.next() => Vec::from_iter(self.accept(result)),
                Some((node, batch)) = self.streams.next() => match batch {
                    Some(batch) => self.describe(&node, &batch),
                    None => {
                        let reason = format!("the connection to node {} was lost", node.name);
                        Vec::from_iter(self.fail(node.id, node.uncounted(reason)))
                    }
                },
                () = sleep_until(retry) => {
                    retry = Instant::now() + RETRY_INTERVAL;
                    if self.call_nodes().is_err() {
                        return;
                    }
                    Vec::new()
                }
            };
        }
    }

    /// Opens a stream from every node, and returns the initial events for the client. The first
    /// event lists the nodes that answered.
    async fn start(&mut self) -> Vec<FlowEvent> {
        // This fails only if the local node is no longer a manager. The error can be ignored,
        // because `run` repeats the call periodically and ends the client's stream when it fails.
        let _ = self.call_nodes();
        let (mut nodes, mut events) = (Vec::new(), Vec::new());
        while let Some(result) = self.calls.next().await {
            match self.accept(result) {
                Some(FlowEvent::Following { nodes: more }) => nodes.extend(more),
                other => events.extend(other),
            }
        }
        nodes.sort();
        events.insert(0, FlowEvent::Following { nodes });
        events
    }

    /// Requests a stream of connection events from each node that is not streaming yet. This needs
    /// no quorum, but fails if the local node is no longer a manager.
    fn call_nodes(&mut self) -> Result<(), ApiError> {
        let mut nodes = Vec::new();
        self.node_api.recall(&mut |store| nodes = fan_out::nodes(store))?;
        for node in nodes {
            if self.active.insert(node.id) {
                self.calls.push(call(self.node_api.clone(), node, self.request.clone()).boxed());
            }
        }
        Ok(())
    }

    fn accept(&mut self, (node, answer): CallResult) -> Option<FlowEvent> {
        let batches = match answer {
            Ok(batches) => batches.map(Some).chain(stream::iter([None])),
            Err(uncounted) => return self.fail(node.id, uncounted),
        };
        self.missing.remove(&node.id);
        let (nodes, node) = (vec![node.name.clone()], Arc::new(node));
        self.streams.push(batches.map(move |batch| (Arc::clone(&node), batch)).boxed());
        Some(FlowEvent::Following { nodes })
    }

    /// Schedules a retry for a node whose call or stream failed. Only the first of consecutive
    /// failures yields an event for the client.
    fn fail(&mut self, node: NodeId, uncounted: UncountedNode) -> Option<FlowEvent> {
        self.active.remove(&node);
        let is_first = self.missing.insert(node);
        is_first.then_some(FlowEvent::Uncounted(uncounted))
    }

    fn describe(&mut self, node: &QueriedNode, batch: &ConnectionBatch) -> Vec<FlowEvent> {
        let peers = &mut self.peers;
        if !batch.connections.iter().flat_map(|it| workloads(&it.key)).all(|it| peers.has(it)) {
            // The batch mentions a workload whose name is not cached, so reload the names if the
            // store has changed. If the store cannot be read, the names that came with the batch
            // are used.
            let _ = self.node_api.recall(&mut |store| {
                if store.revision != peers.revision {
                    *peers = Peers::from_store(store);
                }
            });
        }
        let connections = batch.connections.iter().map(|it| {
            let ends = peers.ends(&it.key, node, &batch.names);
            let forbidden_by = it.key.violation.map(|kind| forbidding_label(kind, &ends, it.at_ms));
            let [source, destination] = ends;
            let outcome = match it.outcome {
                Outcome::Opened => "opened",
                Outcome::Refused => "refused",
                Outcome::Denied => "denied",
                Outcome::Audited => "audited",
            };
            FlowEvent::Connection(Box::new(FlowConnection {
                time: convert::time(it.at_ms),
                node: node.name.clone(),
                source,
                destination,
                protocol: it.key.protocol.to_string(),
                port: it.key.port.unwrap_or(it.server.port()),
                client: it.client,
                server: it.server,
                outcome: outcome.to_owned(),
                forbidden_by,
            }))
        });
        let lost = || FlowEvent::Lost { node: node.name.clone(), count: batch.lost };
        connections.chain((batch.lost > 0).then(lost)).collect()
    }
}

async fn call(node_api: Shared, node: QueriedNode, request: ConnectionsRequest) -> CallResult {
    let answer = node.ask(node_api.connections(node.id, &request)).await;
    (node, answer)
}

fn lines(events: &[FlowEvent]) -> Bytes {
    let mut lines = Vec::new();
    for event in events {
        // These types always serialize, and writing to memory cannot fail.
        let _ = serde_json::to_writer(&mut lines, event);
        lines.push(b'\n');
    }
    lines.into()
}
