//! The server for calls from other nodes. It limits the handshake to five seconds, and bounds the
//! number of connections and the size of bodies. Each call is checked against [`crate::policy`]
//! before its body is read. A connection is closed when its client certificate is no longer valid.

mod dispatch;
mod handler;
mod quotas;
mod refusals;
mod runtimes;
mod tunnels;

use std::{
    convert::Infallible,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::Response;
use http_body_util::combinators::BoxBody;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mesh_control::model::Role;
use mesh_pki::{
    self as pki,
    tls::{Peer, ServerTls, TlsError},
};
use mesh_types::NodeId;
use rustls_pki_types::CertificateDer;
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream},
    net::TcpListener,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::{JoinHandle, JoinSet},
    time::{Instant, timeout, timeout_at},
};
use tokio_rustls::TlsAcceptor;

use self::{
    dispatch::serve,
    quotas::{QuotaSlot, Quotas},
    runtimes::{Accepted, Runtimes},
    tunnels::Tunnels,
};
pub use self::{
    handler::{Joiner, RpcHandler},
    quotas::source,
    refusals::Refusals,
};
use crate::{Caller, RpcError, RpcErrorKind, frames::CONNECTION_WINDOW};

/// A connection whose TLS handshake takes longer is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of connections in total. Each node of a cluster holds one or two.
const CONNECTIONS_MAX: usize = 4096;
/// The maximum number of unauthenticated connections: joiners and unfinished handshakes.
const UNAUTHENTICATED_MAX: usize = 128;
/// The maximum number of unauthenticated connections from one source address.
const UNAUTHENTICATED_PER_SOURCE: usize = 32;
/// The maximum number of connections from one node. A node needs several, because its client opens
/// one for each kind of `Expect`: this specific node, any manager, or any member. Old and new
/// connections also overlap briefly when they are replaced.
const CONNECTIONS_PER_NODE: usize = 16;
/// The memory budget, in KiB, for the request bodies that one connection is reading at the same
/// time. Raft requests are exempt, because only managers can send them.
const BODIES_KIB: u32 = 16 << 10;
/// The maximum number of concurrent calls on one connection.
const STREAMS: u32 = 256;
/// A joining node's connection gets a smaller memory budget for request bodies, and fewer
/// concurrent calls.
const JOINER_KIB: u32 = 1 << 10;
const JOINER_STREAMS: u32 = 4;
/// A joiner's connection is closed after this time, which is enough to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a connection's certificate is verified again. A timer for its expiry is not enough,
/// because the system clock may be changed.
const REVERIFY_INTERVAL: Duration = Duration::from_secs(60);

type Answer = Response<BoxBody<Bytes, Infallible>>;

/// A listener. Dropping it closes the listener and all its connections.
#[derive(Debug)]
pub struct RpcServer {
    address: SocketAddr,
    task: JoinHandle<()>,
    shared: Arc<Shared>,
    inlet: Inlet,
}

/// Gives a listener the connections that arrive through RPC tunnels.
#[derive(Debug, Clone)]
pub struct Inlet(mpsc::Sender<(DuplexStream, SocketAddr)>);

impl Inlet {
    /// Hands the server a connection that was tunnelled through the manager at `remote`. The
    /// connection is dropped if the server has stopped.
    pub(crate) async fn serve(&self, stream: DuplexStream, remote: SocketAddr) {
        let _ = self.0.send((stream, remote)).await;
    }
}

/// What a connection runs over: TCP, or an RPC tunnel.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

#[derive(Debug)]
struct Shared {
    tls: watch::Sender<ServerTls>,
    connections: Arc<Semaphore>,
    unauthenticated: Arc<Semaphore>,
    per_source: Arc<Quotas<IpAddr>>,
    members: Arc<Quotas<NodeId>>,
    tunnels: Arc<Tunnels>,
    runtimes: Runtimes,
}

impl RpcServer {
    /// Starts listening on `address`.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn bind(
        address: SocketAddr,
        tls: ServerTls,
        handler: Arc<dyn RpcHandler>,
    ) -> std::io::Result<Self> {
        Self::bind_with_raft(Handle::current(), address, tls, handler).await
    }

    /// Like [`RpcServer::bind`], but serves raft's own connections on the runtime `raft`.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn bind_with_raft(
        raft: Handle,
        address: SocketAddr,
        tls: ServerTls,
        handler: Arc<dyn RpcHandler>,
    ) -> std::io::Result<Self> {
        let listener = TcpListener::bind(address).await.map_err(|error| {
            let text = format!("cannot listen for other nodes on {address}: {error}");
            std::io::Error::new(error.kind(), text)
        })?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            tls: watch::Sender::new(tls),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            unauthenticated: Arc::new(Semaphore::new(UNAUTHENTICATED_MAX)),
            per_source: Quotas::new(),
            members: Quotas::new(),
            tunnels: Tunnels::new(),
            runtimes: Runtimes::new(),
        });
        let (inlet, tunnelled) = mpsc::channel(1);

        let _entered = raft.enter();
        let listener = TcpListener::from_std(listener.into_std()?)?;
        let task = tokio::spawn(accept(listener, tunnelled, Arc::clone(&shared), handler));
        Ok(Self { address, task, shared, inlet: Inlet(inlet) })
    }

    /// Returns the handle with which
    /// [`RpcClient::accept_tunnels`](super::RpcClient::accept_tunnels) passes tunnelled connections
    /// to this server.
    #[must_use]
    pub fn inlet(&self) -> Inlet {
        self.inlet.clone()
    }

    /// Returns the bound address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Uses a renewed certificate for all new connections. Existing connections are closed if the
    /// new configuration does not trust their peer.
    pub fn set_tls(&self, tls: ServerTls) {
        self.shared.tls.send_replace(tls);
    }
}

impl Drop for RpcServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(
    listener: TcpListener,
    mut tunnelled: mpsc::Receiver<(DuplexStream, SocketAddr)>,
    shared: Arc<Shared>,
    handler: Arc<dyn RpcHandler>,
) {
    // When this task is aborted, the `JoinSet` is dropped, which closes all open connections too.
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted.map(|(stream, remote)| {
                // This fails only if the connection is already broken, and then the handshake fails
                // too.
                let _ = stream.set_nodelay(true);
                (Accepted::Tcp(stream), remote, handler.knows(remote.ip()))
            }),
            // The manager that relays this tunnel has authenticated the caller, so the limits on
            // unauthenticated connections do not apply.
            Some((stream, remote)) = tunnelled.recv() => {
                Ok((Accepted::Tunnel(stream), remote, true))
            }
            Some(_) = connections.join_next() => continue,
        };
        let (stream, remote, known) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors, so give connections time to end.
                tracing::warn!(%error, "cannot accept connections from other nodes");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(admission) = Admission::admit(&shared, remote.ip(), known) else {
            let refusals = handler.refusals();
            if refusals.count(&refusals.connections) {
                tracing::warn!(
                    address = %remote,
                    "refused a connection: too many are unauthenticated"
                );
            }
            continue;
        };
        let (shared, handler) = (Arc::clone(&shared), Arc::clone(&handler));
        connections.spawn(async move {
            let ended = place(stream, remote, admission, shared, Arc::clone(&handler)).await;
            let refusals = handler.refusals();
            match ended {
                Ok(()) => {}
                Err(Ended::Refused(why)) if refusals.count(&refusals.handshakes) => {
                    tracing::warn!(address = %remote, reason = why, "a connection was refused");
                }
                Err(Ended::Refused(why) | Ended::Broken(why)) => {
                    tracing::debug!(address = %remote, reason = why, "a connection ended");
                }
            }
        });
    }
}

/// Why a connection ended without the peer closing it.
enum Ended {
    /// The peer's certificate was rejected, or the peer has too many connections.
    Refused(String),
    /// Any other reason.
    Broken(String),
}

fn refused(why: impl std::fmt::Display) -> Ended {
    Ended::Refused(why.to_string())
}

fn broken(why: impl std::fmt::Display) -> Ended {
    Ended::Broken(why.to_string())
}

/// The permits that count a new connection against the server's limits. The permits for
/// unauthenticated connections are released once the peer has authenticated as a member.
struct Admission {
    /// `None` if the connection is exempt from the limits on unauthenticated connections: it comes
    /// from a known node's address, or through an RPC tunnel.
    _unauthenticated: Option<(OwnedSemaphorePermit, QuotaSlot<IpAddr>)>,
    connection: Option<OwnedSemaphorePermit>,
    handshake_deadline: Instant,
}

impl Admission {
    fn admit(shared: &Shared, ip: IpAddr, known: bool) -> Option<Self> {
        let connection = Arc::clone(&shared.connections).try_acquire_owned().ok()?;
        let slot = if known {
            None
        } else {
            let slot = Arc::clone(&shared.unauthenticated).try_acquire_owned().ok()?;
            Some((slot, shared.per_source.take(source(ip), UNAUTHENTICATED_PER_SOURCE)?))
        };
        Some(Self {
            _unauthenticated: slot,
            connection: Some(connection),
            handshake_deadline: Instant::now() + HANDSHAKE_TIMEOUT,
        })
    }
}

/// Serves a connection on the runtime where it belongs.
async fn place(
    stream: Accepted,
    remote: SocketAddr,
    admission: Admission,
    shared: Arc<Shared>,
    handler: Arc<dyn RpcHandler>,
) -> Result<(), Ended> {
    let raft_place = shared.runtimes.raft_place(&stream).await.map_err(broken)?;
    let is_raft = raft_place.is_some();
    let runtime = if is_raft { Handle::current() } else { shared.runtimes.ordinary.clone() };

    let served = Box::pin(async move {
        let stream = stream.adopt().map_err(broken)?;
        connection(stream, is_raft, remote, admission, &shared, handler).await
    });
    mesh_raft::run_on(&runtime, served).await.map_err(broken)?
}

async fn connection(
    stream: Box<dyn Stream>,
    is_raft: bool,
    remote: SocketAddr,
    mut admission: Admission,
    shared: &Shared,
    handler: Arc<dyn RpcHandler>,
) -> Result<(), Ended> {
    let mut tls_updates = shared.tls.subscribe();
    let tls = tls_updates.borrow_and_update().clone();
    let acceptor = TlsAcceptor::from(tls.config.clone().ok_or_else(|| broken(TlsError::Locked))?);
    let stream = timeout_at(admission.handshake_deadline, acceptor.accept(stream))
        .await
        .map_err(|_| broken(format!("no handshake within {HANDSHAKE_TIMEOUT:?}")))?
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => refused(error),
            _ => broken(error),
        })?;
    let certs = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certs: Vec<_> = certs.iter().map(|cert| cert.clone().into_owned()).collect();
    let peer = tls.peer(Some(&certs)).map_err(refused)?;
    if is_raft && !Caller::Manager.is(&peer) {
        return Err(refused(format!("{peer} is no manager, and may not take part in raft")));
    }

    // A member's connection stops counting as unauthenticated. A joining node's connection still
    // counts, so it is closed after `JOIN_TIMEOUT`.
    let (_slots, time_limit) = match &peer {
        Peer::Node(subject) => {
            let slot = shared.members.take(subject.node, CONNECTIONS_PER_NODE);
            let slot = slot.ok_or_else(|| {
                refused(format!("{peer} already has more than {CONNECTIONS_PER_NODE} connections"))
            })?;
            let connection = admission.connection.take();
            drop(admission);
            ((None, Some((slot, connection))), None)
        }
        Peer::Joiner(_) => ((Some(admission), None), Some(JOIN_TIMEOUT)),
    };
    let peer = Arc::new(peer);
    // A joiner gets lower limits: it is not authenticated, and has only one body to send.
    let (bodies, streams) = match &*peer {
        Peer::Joiner(_) => (JOINER_KIB, JOINER_STREAMS),
        Peer::Node(_) => (BODIES_KIB, STREAMS),
    };
    // Only managers send what may stay unread, such as the input of a command.
    let window = match &*peer {
        Peer::Node(subject) if subject.role == Role::Manager => CONNECTION_WINDOW,
        Peer::Node(_) | Peer::Joiner(_) => 4 << 20,
    };
    let bodies = Arc::new(Semaphore::new(bodies as usize));
    let tunnels = Arc::clone(&shared.tunnels);
    let service = service_fn(move |request| {
        let (peer, handler) = (Arc::clone(&peer), Arc::clone(&handler));
        let (bodies, tunnels) = (Arc::clone(&bodies), Arc::clone(&tunnels));
        async move {
            Ok::<_, Infallible>(serve(request, &peer, remote, handler, &bodies, tunnels).await)
        }
    });
    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        // A live client pings sooner, even on a metered link.
        .keep_alive_interval(Duration::from_secs(12))
        .keep_alive_timeout(Duration::from_secs(10))
        .max_concurrent_streams(streams)
        .max_header_list_size(16 << 10)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(window);
    let served = builder.serve_connection(TokioIo::new(stream), service);
    let deadline = async {
        match time_limit {
            Some(time_limit) => tokio::time::sleep(time_limit).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        served = served => served.map_err(broken),
        why = invalidated(tls_updates, &certs) => {
            Err(refused(format!("the connection was closed: {why}")))
        }
        () = deadline => Err(broken("a joining node's connection timed out")),
    }
}

/// Waits until the peer's certificate is no longer valid, and returns the reason.
async fn invalidated(
    mut tls_updates: watch::Receiver<ServerTls>,
    certs: &[CertificateDer<'_>],
) -> rustls::Error {
    let end = certs.first().and_then(|leaf| Some(pki::validity(leaf).ok()?.1));
    loop {
        // Wake up a little after the expiry, because a certificate is valid through its last
        // second.
        let remaining = end.map_or(REVERIFY_INTERVAL, |end| {
            let remaining = end.duration_since(SystemTime::now()).unwrap_or_default();
            remaining + Duration::from_millis(1100)
        });
        let verified = {
            let _ = timeout(remaining.min(REVERIFY_INTERVAL), tls_updates.changed()).await;
            tls_updates.borrow_and_update().peer(Some(certs))
        };
        if let Err(why) = verified {
            return why;
        }
    }
}

fn invalid(why: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Invalid, why)
}
