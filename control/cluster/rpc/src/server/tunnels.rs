//! A manager's part in [RPC tunnels](crate::tunnel). The caller and the called node each send the
//! manager a request, and each gets the other's request body as its response body. So no tokio task
//! copies bytes, and HTTP/2's flow control reaches from end to end.

use std::{
    collections::HashMap,
    convert::Infallible,
    pin::Pin,
    str::FromStr,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, combinators::BoxBody};
use hyper::body::{Body, Frame, Incoming};
use mesh_pki::Subject;
use mesh_types::NodeId;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::timeout};

use super::{Answer, QuotaSlot, Quotas, RpcHandler, invalid};
use crate::{
    RpcError, RpcErrorKind, Standing,
    frames::{self, FrameWriter},
    tunnel::{HEADER, Ticket, TunnelCall},
};

/// How long a caller waits for the called node to accept.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(2500);
/// The maximum number of tunnels that one node may open or accept through one manager. Each tunnel
/// takes an HTTP/2 stream. This value is below the connection's stream limit, so that other calls
/// still get a stream.
const TUNNELS_PER_NODE: usize = 240;
/// The maximum number of tunnels from one node to another through one manager.
///
/// It equals the number of connections that a node accepts from one peer, so more tunnels would be
/// useless. It also keeps one caller from using up the called node's `TUNNELS_PER_NODE`.
const TUNNELS_PER_PAIR: usize = super::CONNECTIONS_PER_NODE;
/// The maximum number of tunnels through one manager.
const TUNNELS_MAX: usize = 8192;

const _: () = assert!(TUNNELS_PER_NODE < super::STREAMS as usize);

/// A manager's state for RPC tunnels: which nodes listen for incoming tunnels, and which callers
/// still wait to be accepted.
pub(super) struct Tunnels {
    state: Mutex<State>,
    per_pair: Arc<Quotas<(NodeId, NodeId)>>,
    per_node: Arc<Quotas<NodeId>>,
    total: Arc<Quotas<()>>,
}

#[derive(Default)]
struct State {
    /// A counter that gives each ticket and each listener a unique number.
    last_number: u64,
    listeners: HashMap<NodeId, Listener>,
    callers: HashMap<(NodeId, Ticket), Caller>,
}

#[derive(Clone)]
struct Listener {
    number: u64,
    subject: Subject,
    tickets: FrameWriter<Ticket>,
}

struct Caller {
    body: RelayedBody,
    accepted: oneshot::Sender<RelayedBody>,
}

/// Counts one tunnel against the limits per pair of nodes, per node and in total. It is dropped
/// when both directions of the tunnel have ended.
type Slots = Arc<(QuotaSlot<(NodeId, NodeId)>, [QuotaSlot<NodeId>; 2], QuotaSlot<()>)>;

/// One direction of a tunnel.
struct RelayedBody {
    body: Incoming,
    slots: Slots,
}

impl Body for RelayedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        // Treat an error as the end of the stream. The TLS connection inside the tunnel detects the
        // truncation.
        Pin::new(&mut self.body).poll_frame(context).map(|frame| frame?.ok().map(Ok))
    }
}

/// When dropped, removes a pending tunnel from `State::callers`, so that it can no longer be
/// accepted.
struct TicketGuard<'a>(&'a Tunnels, (NodeId, Ticket));

impl Drop for TicketGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().callers.remove(&self.1);
    }
}

impl std::fmt::Debug for Tunnels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tunnels")
    }
}

fn unavailable(why: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Unavailable, why)
}

fn header<T: FromStr>(request: &Request<Incoming>) -> Result<T, RpcError> {
    let text = request.headers().get(HEADER).and_then(|value| value.to_str().ok());
    let value = text.and_then(|text| text.parse().ok());
    value.ok_or_else(|| invalid(format!("the header {HEADER} is missing or malformed")))
}

impl Tunnels {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            per_pair: Quotas::new(),
            per_node: Quotas::new(),
            total: Quotas::new(),
        })
    }

    /// Serves a `Listen`, `Open` or `Accept` call. The caller has already been authorized.
    pub(super) async fn serve(
        self: Arc<Self>,
        call: TunnelCall,
        from: Subject,
        request: Request<Incoming>,
        handler: &dyn RpcHandler,
    ) -> Result<Answer, RpcError> {
        let relayed = match call {
            TunnelCall::Listen => return Ok(self.listen(from, request.into_body())),
            TunnelCall::Open => {
                let to = header(&request)?;
                self.open(from.node, to, request.into_body(), handler).await?
            }
            TunnelCall::Accept => {
                let ticket = header(&request)?;
                self.accept(from.node, ticket, request.into_body())?
            }
        };
        Ok(Response::new(BoxBody::new(relayed)))
    }

    /// Registers the stream on which a node is told of incoming tunnels. It replaces the node's
    /// earlier stream, whose connection a NAT router may have dropped silently.
    fn listen(self: Arc<Self>, subject: Subject, mut request: Incoming) -> Answer {
        let (tickets, body) = frames::channel();
        let node = subject.node;
        let (number, waiting) = {
            let mut state = self.state.lock();
            state.last_number += 1;
            let number = state.last_number;
            state.listeners.insert(node, Listener { number, subject, tickets: tickets.clone() });
            let waiting = state.callers.keys().filter(|(to, _)| *to == node);
            (number, waiting.map(|(_, ticket)| *ticket).collect::<Vec<_>>())
        };
        tokio::spawn(async move {
            // Send the node a ticket for each caller that is already waiting for a tunnel to it.
            // Any ticket sent on the node's previous connection may have been lost.
            for ticket in waiting {
                let _ = tickets.send(&ticket).await;
            }
            tokio::select! {
                _ = request.frame() => {}
                () = tickets.closed() => {}
            }
            let mut state = self.state.lock();
            if state.listeners.get(&node).is_some_and(|listener| listener.number == number) {
                state.listeners.remove(&node);
            }
        });
        Response::new(BoxBody::new(body))
    }

    async fn open(
        &self,
        from: NodeId,
        to: NodeId,
        body: Incoming,
        handler: &dyn RpcHandler,
    ) -> Result<RelayedBody, RpcError> {
        let not_connected = || unavailable(format!("node {to} is not connected to the manager"));
        let subject = self.state.lock().listeners.get(&to).ok_or_else(not_connected)?.subject;
        // Check the target node again. It may have been removed from the cluster since it began to
        // listen for tunnels.
        handler.vouch(subject, Standing::Stored).await.map_err(unavailable)?;
        let body = RelayedBody { body, slots: self.slots(from, to)? };
        let (accepted, answer) = oneshot::channel();
        let (ticket, listener) = {
            let mut state = self.state.lock();
            let listener = state.listeners.get(&to).cloned().ok_or_else(not_connected)?;
            state.last_number += 1;
            let ticket = state.last_number;
            state.callers.insert((to, ticket), Caller { body, accepted });
            (ticket, listener)
        };
        let _waiting = TicketGuard(self, (to, ticket));
        let answered = timeout(ACCEPT_TIMEOUT, async move {
            // Send the ticket, which tells the target node that a caller is waiting. Ignore a
            // failure: `listen` sends the ticket again when the node reconnects.
            let _ = listener.tickets.send(&ticket).await;
            answer.await
        });
        let timed_out =
            || unavailable(format!("node {to} did not accept within {ACCEPT_TIMEOUT:?}"));
        answered.await.ok().and_then(Result::ok).ok_or_else(timed_out)
    }

    fn accept(
        &self,
        node: NodeId,
        ticket: Ticket,
        body: Incoming,
    ) -> Result<RelayedBody, RpcError> {
        let caller_left = || unavailable("the caller is no longer waiting");
        let caller = self.state.lock().callers.remove(&(node, ticket)).ok_or_else(caller_left)?;
        let slots = Arc::clone(&caller.body.slots);
        caller.accepted.send(RelayedBody { body, slots }).map_err(|_| caller_left())?;
        Ok(caller.body)
    }

    fn slots(&self, from: NodeId, to: NodeId) -> Result<Slots, RpcError> {
        let pair = self.per_pair.take((from, to), TUNNELS_PER_PAIR).ok_or_else(|| {
            unavailable(format!("node {from} has {TUNNELS_PER_PAIR} RPC tunnels to node {to}"))
        })?;
        let node_slot = |node: NodeId| {
            let full = || format!("node {node} has {TUNNELS_PER_NODE} RPC tunnels at the manager");
            self.per_node.take(node, TUNNELS_PER_NODE).ok_or_else(|| unavailable(full()))
        };
        let full = || unavailable(format!("the manager carries {TUNNELS_MAX} RPC tunnels"));
        let nodes = [node_slot(from)?, node_slot(to)?];
        Ok(Arc::new((pair, nodes, self.total.take((), TUNNELS_MAX).ok_or_else(full)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_cannot_use_up_the_tunnels_of_a_node() {
        let tunnels = Tunnels::new();
        let [greedy, other, target] = [1, 2, 3].map(NodeId::from_bits);
        let held: Vec<Slots> =
            (0..TUNNELS_PER_NODE).filter_map(|_| tunnels.slots(greedy, target).ok()).collect();
        assert_eq!(held.len(), TUNNELS_PER_PAIR);
        assert!(tunnels.slots(other, target).is_ok());
        drop(held);
        assert!(tunnels.slots(greedy, target).is_ok());
    }
}
