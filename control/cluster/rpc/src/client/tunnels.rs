//! The client side of RPC tunnels. Both the caller and the outbound-only node that it calls connect
//! to a manager, which joins the two streams.

use std::{collections::BTreeMap, time::Duration};

use http_body_util::combinators::BoxBody;
use mesh_pki::tls::Expect;
use tokio::{
    io::DuplexStream,
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep},
};

use super::{CallError, RpcClient, connect::CONNECT_TIMEOUT};
use crate::{
    Route, RpcErrorKind,
    frames::{self, FrameReader},
    messages::ManagerAddress,
    server::Inlet,
    tunnel::{self, Ticket, TunnelCall},
};

/// The initial and the maximum delay before reconnecting to a manager. An outbound-only node needs
/// that connection to learn of incoming tunnels.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// How long to wait before reconnecting to a manager that has answered that this node is not in the
/// cluster.
const PAUSE_WHEN_REMOVED: Duration = Duration::from_secs(60);
/// The maximum encoded size of a [`Ticket`], in bytes. A manager sends one to announce each
/// incoming tunnel.
const TICKET_LIMIT: usize = 16;

/// Returns the connection pool's key for tunnels through `manager`.
///
/// The key deliberately differs from the `Expect::Manager` key that sessions and raft use. Tunnels
/// thus get a separate connection, and cannot use up the HTTP/2 streams or the flow control window
/// of those calls.
fn key(manager: ManagerAddress) -> super::Key {
    (manager.address, Expect::Node(manager.node))
}

impl RpcClient {
    /// Opens one end of an RPC tunnel through `manager`. To call another node, set `header` to that
    /// node's id. To accept a call, set it to the ticket with which the manager announced the call.
    pub(super) async fn tunnel(
        &self,
        manager: ManagerAddress,
        call: TunnelCall,
        header: String,
    ) -> Result<DuplexStream, CallError> {
        let (outgoing, body) = frames::bytes();
        let (route, body) = (Route::Tunnel(call), BoxBody::new(body));
        let client = self.on(self.lane.of_tunnels());
        let incoming =
            client.send(key(manager), route, Some(header), body, CONNECT_TIMEOUT).await?;
        Ok(tunnel::join(outgoing, incoming))
    }

    /// Returns a future that accepts RPC tunnels until it is dropped. While this node is
    /// outbound-only, the future stays connected to every manager and passes incoming tunnels to
    /// `inlet`.
    pub fn accept_tunnels(&self, inlet: Inlet) -> impl Future<Output = ()> + Send + use<> {
        let (client, mut directory) = (self.clone(), self.shared.directory.subscribe());
        async move {
            let mut tasks = JoinSet::new();
            let mut listening: BTreeMap<ManagerAddress, AbortHandle> = BTreeMap::new();
            loop {
                let current = directory.borrow_and_update().clone();
                let wanted = if current.is_outbound_only() { &current.managers[..] } else { &[] };
                listening.retain(|manager, task| {
                    let is_wanted = wanted.contains(manager);
                    if !is_wanted {
                        task.abort();
                    }
                    is_wanted
                });
                for manager in wanted {
                    let listen = || client.clone().listen_with_retries(*manager, inlet.clone());
                    listening.entry(*manager).or_insert_with(|| tasks.spawn(listen()));
                }
                while tasks.try_join_next().is_some() {}
                if directory.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    async fn listen_with_retries(self, manager: ManagerAddress, inlet: Inlet) {
        let mut pause = BACKOFF.0;
        loop {
            let started = Instant::now();
            match self.listen(manager, &inlet).await {
                Ok(()) => {}
                Err(CallError::Refused(error)) if error.kind == RpcErrorKind::NotFound => {
                    sleep(PAUSE_WHEN_REMOVED).await;
                }
                Err(error) => {
                    tracing::debug!(node = %manager.node, %error, "cannot listen for RPC tunnels")
                }
            }
            pause =
                if started.elapsed() > BACKOFF.1 { BACKOFF.0 } else { (pause * 2).min(BACKOFF.1) };
            sleep(pause).await;
        }
    }

    /// Accepts incoming tunnels from one manager, until the manager ends the stream. The manager
    /// announces each tunnel with a ticket, which this node presents to accept it.
    async fn listen(&self, manager: ManagerAddress, inlet: &Inlet) -> Result<(), CallError> {
        let (_open, body) = frames::bytes();
        let (route, body) = (Route::Tunnel(TunnelCall::Listen), BoxBody::new(body));
        let tickets = self.send(key(manager), route, None, body, CONNECT_TIMEOUT).await?;
        let mut tickets = FrameReader::<Ticket>::new(tickets, TICKET_LIMIT);
        let address = manager.address;
        let broken =
            |why: frames::FrameError| CallError::Broken { route, address, why: why.to_string() };
        while let Some(ticket) = tickets.next().await.map_err(broken)? {
            let (client, inlet) = (self.clone(), inlet.clone());
            tokio::spawn(async move {
                match client.tunnel(manager, TunnelCall::Accept, ticket.to_string()).await {
                    Ok(stream) => inlet.serve(stream, address).await,
                    Err(error) => tracing::debug!(%address, %error, "an RPC tunnel did not open"),
                }
            });
        }
        Ok(())
    }
}
