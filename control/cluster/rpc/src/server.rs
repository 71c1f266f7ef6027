//! The server for calls from other nodes. It limits the handshake to five seconds, and bounds the
//! number of connections and the size of bodies. Each call is checked against [`Route::policy`]
//! before its body is read. A connection is closed when its client certificate is no longer valid.

mod tunnels;

use std::{
    collections::HashMap,
    convert::Infallible,
    hash::Hash,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream::BoxStream};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited, combinators::BoxBody};
use hyper::{
    body::{Body as _, Incoming},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mesh_control::limit::{Allowance, Rate};
use mesh_pki::{
    self as pki, PublicKey, Subject,
    tls::{Peer, ServerTls, TlsError},
};
use mesh_raft::RpcKind;
use mesh_types::{
    NodeId,
    audit::{AuditPage, AuditRequest},
    trace::{TraceRequest, TraceResponse},
    traffic_report::{ConnectionBatch, ConnectionsRequest, TrafficReport, TrafficRequest},
};
use rustls_pki_types::CertificateDer;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream},
    net::TcpListener,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

use self::tunnels::Tunnels;
use super::{
    Route, RpcError, RpcErrorKind, Standing,
    frames::{self, FRAME_LIMIT, FrameReader, FrameWriter},
    messages::{
        AttachmentsRequest, AttachmentsResponse, DoctorRequest, DoctorResponse, ExecInput,
        ExecOutput, ExecRequest, JoinRequest, JoinResponse, KeysAnswer, KeysRequest, LinkRequest,
        LinkResponse, LoadsRequest, LoadsResponse, LogsOutput, LogsRequest, NeighbourRequest,
        NeighbourResponse, NodeUpdate, PathsRequest, PathsResponse, RecoveryRequest,
        RecoveryResponse, RenewRequest, RenewResponse, ReportRequest, ReportResponse,
        SecretRequest, SecretResponse, SessionRequest, StatsResponse, UsageRequest, UsageResponse,
        VolumeRequest, VolumeResponse,
    },
    task_api::{TaskApiOutput, TaskApiRequest},
};

/// A connection whose TLS handshake takes longer is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A request body must arrive within this time.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of connections in total. Each node of a cluster holds one or two.
const CONNECTIONS_MAX: usize = 4096;
/// The maximum number of unauthenticated connections: joiners and unfinished handshakes.
const UNAUTHENTICATED_MAX: usize = 128;
/// The maximum number of unauthenticated connections from one source address.
const UNAUTHENTICATED_PER_SOURCE: usize = 32;
/// The maximum number of connections from one node. A node holds a few to each peer, one per
/// expected identity, and briefly more while it replaces them.
const CONNECTIONS_PER_NODE: usize = 16;
/// The budget for bodies that are being read concurrently on one connection, in KiB. Raft bodies
/// come only from managers, and do not wait for this budget.
const BODIES_KIB: u32 = 16 << 10;
/// The maximum number of concurrent calls on one connection.
const STREAMS: u32 = 256;
/// The body budget and the limit on concurrent calls for a joiner's connection.
const JOINER_KIB: u32 = 1 << 10;
const JOINER_STREAMS: u32 = 4;
/// A joiner's connection is closed after this time, which is enough to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a connection's certificate is verified again, because the clock may be changed.
const REVERIFY_INTERVAL: Duration = Duration::from_secs(60);
/// The rate at which refusals are logged. Further refusals are only counted.
const LOG_RATE: Rate = Rate { burst: 20, every: Duration::from_secs(2) };

/// A node that asks to join.
#[derive(Debug, Clone)]
pub struct Joiner {
    /// The key that the node presented in the handshake, which the manager will sign.
    pub public_key: PublicKey,
    /// The source address of the call.
    pub remote: SocketAddr,
}

/// Counts the connections and calls that a node has refused.
#[derive(Debug)]
pub struct Refusals {
    connections: AtomicU64,
    handshakes: AtomicU64,
    calls: AtomicU64,
    since: Instant,
    logged: Mutex<Allowance>,
}

impl Default for Refusals {
    fn default() -> Self {
        Self {
            connections: AtomicU64::new(0),
            handshakes: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            since: Instant::now(),
            logged: Mutex::default(),
        }
    }
}

impl Refusals {
    /// Returns three counters: connections over the limit, connections whose certificate is invalid
    /// or no longer valid, and unauthorized calls.
    #[must_use]
    pub fn counters(&self) -> [(&'static str, u64); 3] {
        [
            ("rpc_connections_refused", self.connections.load(Ordering::Relaxed)),
            ("rpc_handshakes_refused", self.handshakes.load(Ordering::Relaxed)),
            ("rpc_calls_refused", self.calls.load(Ordering::Relaxed)),
        ]
    }

    /// Counts a refusal and returns whether to log it. Logging is rate limited because the refused
    /// peer controls how often this happens.
    fn count(&self, counter: &AtomicU64) -> bool {
        counter.fetch_add(1, Ordering::Relaxed);
        let now = self.since.elapsed();
        self.logged.lock().unwrap_or_else(PoisonError::into_inner).take(LOG_RATE, now)
    }
}

/// Answers calls from other nodes. Before a call reaches its method, the server has verified the
/// caller's certificate and checked the call against [`Route::policy`].
#[async_trait]
pub trait RpcHandler: Send + Sync + 'static {
    /// Returns an error unless the caller has this standing on this node.
    async fn vouch(&self, from: Subject, standing: Standing) -> Result<(), RpcError>;

    /// Whether this address belongs to a node of the cluster. Handshakes from such an address do
    /// not count towards the limits on unauthenticated connections.
    fn knows(&self, _: IpAddr) -> bool {
        false
    }

    /// Returns the counters in which the server records refusals.
    fn refusals(&self) -> &Refusals;

    /// Admits a node.
    async fn join(&self, from: Joiner, request: JoinRequest) -> Result<JoinResponse, RpcError>;

    /// Serves a raft call: see [`mesh_raft::Raft::serve`].
    async fn raft(&self, from: Subject, kind: RpcKind, body: Bytes) -> Result<Bytes, RpcError>;

    /// Opens a node's session, which ends with the returned stream. The server drops the stream
    /// when the node disconnects.
    async fn session(
        &self,
        from: Subject,
        request: SessionRequest,
    ) -> Result<BoxStream<'static, NodeUpdate>, RpcError>;

    /// Handles a node's report.
    async fn report(
        &self,
        from: Subject,
        request: ReportRequest,
    ) -> Result<ReportResponse, RpcError>;

    /// Runs a command in a task on this node. The last message is `Exit`, `Failed` or `Error`.
    async fn exec(
        &self,
        from: Subject,
        request: ExecRequest,
        input: FrameReader<ExecInput>,
        output: FrameWriter<ExecOutput>,
    );

    /// Signs a node's new key, with the role that the store records.
    async fn renew(&self, from: Subject, request: RenewRequest) -> Result<RenewResponse, RpcError>;

    /// Sends the output of tasks on this node. The stream ends when the writer is dropped.
    async fn logs(&self, from: Subject, request: LogsRequest, output: FrameWriter<LogsOutput>);

    /// The counters of this node's data plane.
    async fn stats(&self, from: Subject) -> Result<StatsResponse, RpcError>;

    /// The state of the encrypted paths from this node to its peers.
    async fn paths(&self, from: Subject, request: PathsRequest) -> Result<PathsResponse, RpcError>;

    /// The flows that this node has sent to each backend of a service.
    async fn loads(&self, from: Subject, request: LoadsRequest) -> Result<LoadsResponse, RpcError>;

    /// Runs the requested checks on this node and returns their results.
    async fn doctor(
        &self,
        from: Subject,
        request: DoctorRequest,
    ) -> Result<DoctorResponse, RpcError>;

    /// The configured and the effective MTU of this node's link.
    async fn link(&self, from: Subject, request: LinkRequest) -> Result<LinkResponse, RpcError>;

    /// The resource usage of tasks on this node.
    async fn usage(&self, from: Subject, request: UsageRequest) -> Result<UsageResponse, RpcError>;

    /// Runs one step of a trace.
    async fn trace(&self, _: TraceRequest) -> Result<TraceResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Records of this node's audit trail.
    async fn audit(&self, _: AuditRequest) -> Result<AuditPage, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node keeps no audit trail"))
    }

    /// This node's counts of connections between workloads.
    async fn traffic(&self, _: TrafficRequest) -> Result<TrafficReport, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Streams individual connections. The server drops the stream when the caller disconnects.
    async fn connections(
        &self,
        _: ConnectionsRequest,
    ) -> Result<BoxStream<'static, ConnectionBatch>, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Whether this node has a volume.
    async fn volume(&self, _: VolumeRequest) -> Result<VolumeResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node keeps no volumes"))
    }

    /// Answers a request from the read-only socket of one of the caller's tasks.
    async fn task_api(
        &self,
        _: Subject,
        _: TaskApiRequest,
    ) -> Result<BoxStream<'static, TaskApiOutput>, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node serves no API to tasks"))
    }

    /// Handles the caller's announcement that it is leaving the cluster.
    async fn leave(&self, from: Subject) -> Result<(), RpcError>;

    /// Handles one step of the key negotiation between the caller and this node.
    async fn keys(&self, from: Subject, request: KeysRequest) -> Result<KeysAnswer, RpcError>;

    /// Returns a chunk of a secret or config for one of the caller's tasks.
    async fn payloads(
        &self,
        from: Subject,
        request: SecretRequest,
    ) -> Result<SecretResponse, RpcError>;

    /// Creates, removes or lists the caller's own attachments.
    async fn attachments(
        &self,
        _: Subject,
        _: AttachmentsRequest,
    ) -> Result<AttachmentsResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no store"))
    }

    /// Handles a call from a manager that is recovering the cluster, or has recovered it.
    fn recovery(&self, _: RecoveryRequest) -> Result<RecoveryResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node follows no managers"))
    }

    /// Answers a trial of this node's private address, which came from the address `remote`.
    async fn neighbour(
        &self,
        _: Subject,
        _remote: IpAddr,
        _: NeighbourRequest,
    ) -> Result<NeighbourResponse, RpcError> {
        Ok(NeighbourResponse { near: false })
    }

    /// Exchanges the full gossip state with the caller.
    async fn anti_entropy(&self, from: Subject, body: Bytes) -> Result<Bytes, RpcError>;
}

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
    /// Serves a connection that came through the manager at `remote`, unless the listener is gone.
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
}

/// Counts the connections of each source or node, so that none can take all slots.
#[derive(Debug)]
struct Quotas<K>(Mutex<HashMap<K, usize>>);

/// One counted connection. Dropping it releases the slot.
struct QuotaSlot<K: Eq + Hash + Copy> {
    quotas: Arc<Quotas<K>>,
    key: K,
}

impl<K: Eq + Hash + Copy> Quotas<K> {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::default()))
    }

    fn take(self: &Arc<Self>, key: K, most: usize) -> Option<QuotaSlot<K>> {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(key).or_default();
        if *count >= most {
            return None;
        }
        *count += 1;
        Some(QuotaSlot { quotas: Arc::clone(self), key })
    }
}

impl<K: Eq + Hash + Copy> Drop for QuotaSlot<K> {
    fn drop(&mut self) {
        let mut counts = self.quotas.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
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
        });
        let (inlet, tunnelled) = mpsc::channel(1);
        let task = tokio::spawn(accept(listener, tunnelled, Arc::clone(&shared), handler));
        Ok(Self { address, task, shared, inlet: Inlet(inlet) })
    }

    /// Returns the inlet for [`RpcClient::accept_tunnels`](super::RpcClient::accept_tunnels).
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
    // Dropping the set aborts all connections together with the listener.
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted.map(|(stream, remote)| {
                // This fails only if the connection is already broken, as the handshake then is.
                let _ = stream.set_nodelay(true);
                (Box::new(stream) as Box<dyn Stream>, remote, handler.knows(remote.ip()))
            }),
            // The manager has authenticated the caller.
            Some((stream, remote)) = tunnelled.recv() => {
                Ok((Box::new(stream) as Box<dyn Stream>, remote, true))
            }
            Some(_) = connections.join_next() => continue,
        };
        let (stream, remote, known) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors, so give connections time to end.
                tracing::warn!(%error, "cannot accept connections of other nodes");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(admission) = Admission::admit(&shared, remote.ip(), known) else {
            let refusals = handler.refusals();
            if refusals.count(&refusals.connections) {
                tracing::warn!(address = %remote, "too many connections without a certificate: refused");
            }
            continue;
        };
        let (shared, handler) = (Arc::clone(&shared), Arc::clone(&handler));
        connections.spawn(async move {
            let ended = connection(stream, remote, admission, &shared, Arc::clone(&handler)).await;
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

/// Returns the key under which limits count a source: an IPv4 address, or an IPv6 /64, which is the
/// smallest prefix that a site has (RFC 6177).
pub fn source(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX)).into(),
        v4 => v4,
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

/// The slots that a connection holds until its peer has authenticated as a member.
struct Admission {
    /// `None` if the connection comes from the address of a known node.
    _unauthenticated: Option<(OwnedSemaphorePermit, QuotaSlot<IpAddr>)>,
    connection: Option<OwnedSemaphorePermit>,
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
        Some(Self { _unauthenticated: slot, connection: Some(connection) })
    }
}

async fn connection(
    stream: Box<dyn Stream>,
    remote: SocketAddr,
    mut admission: Admission,
    shared: &Shared,
    handler: Arc<dyn RpcHandler>,
) -> Result<(), Ended> {
    let mut trust = shared.tls.subscribe();
    let tls = trust.borrow_and_update().clone();
    let acceptor = TlsAcceptor::from(tls.config.clone().ok_or_else(|| broken(TlsError::Locked))?);
    let stream = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream))
        .await
        .map_err(|_| broken(format!("no handshake within {HANDSHAKE_TIMEOUT:?}")))?
        .map_err(|error| match error.kind() {
            std::io::ErrorKind::InvalidData => refused(error),
            _ => broken(error),
        })?;
    let certs = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let certs: Vec<_> = certs.iter().map(|cert| cert.clone().into_owned()).collect();
    let peer = tls.peer(Some(&certs)).map_err(refused)?;
    // A member releases its unauthenticated slot. A joiner keeps the slot, but for a limited time.
    let (_slots, time_limit) = match &peer {
        Peer::Node(subject) => {
            let share = shared.members.take(subject.node, CONNECTIONS_PER_NODE);
            let share = share.ok_or_else(|| {
                refused(format!("{peer} has more than {CONNECTIONS_PER_NODE} connections already"))
            })?;
            let connection = admission.connection.take();
            drop(admission);
            ((None, Some((share, connection))), None)
        }
        Peer::Joiner(_) => ((Some(admission), None), Some(JOIN_TIMEOUT)),
    };
    let peer = Arc::new(peer);
    // A joiner gets lower limits: it is not authenticated, and has only one body to send.
    let (bodies, streams) = match &*peer {
        Peer::Joiner(_) => (JOINER_KIB, JOINER_STREAMS),
        Peer::Node(_) => (BODIES_KIB, STREAMS),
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
        .keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(10))
        .max_concurrent_streams(streams)
        .max_header_list_size(16 << 10)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(4 << 20);
    let served = builder.serve_connection(TokioIo::new(stream), service);
    let late = async {
        match time_limit {
            Some(time_limit) => tokio::time::sleep(time_limit).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        served = served => served.map_err(broken),
        why = invalidated(trust, &certs) => Err(refused(format!("a connection is cut: {why}"))),
        () = late => Err(broken("a joining node's connection timed out")),
    }
}

/// Waits until the peer's certificate is no longer valid, and returns the reason.
async fn invalidated(
    mut trust: watch::Receiver<ServerTls>,
    certs: &[CertificateDer<'_>],
) -> rustls::Error {
    let end = certs.first().and_then(|leaf| Some(pki::validity(leaf).ok()?.1));
    loop {
        // Wake up a little after the expiry, because a certificate is valid through its last
        // second.
        let left = end.map_or(REVERIFY_INTERVAL, |end| {
            let left = end.duration_since(SystemTime::now()).unwrap_or_default();
            left + Duration::from_millis(1100)
        });
        let verified = {
            let _ = timeout(left.min(REVERIFY_INTERVAL), trust.changed()).await;
            trust.borrow_and_update().peer(Some(certs))
        };
        if let Err(why) = verified {
            return why;
        }
    }
}

type Answer = Response<BoxBody<Bytes, Infallible>>;

async fn serve(
    request: Request<Incoming>,
    peer: &Peer,
    remote: SocketAddr,
    handler: Arc<dyn RpcHandler>,
    bodies: &Semaphore,
    tunnels: Arc<Tunnels>,
) -> Answer {
    let path = request.uri().path();
    let named = Route::parse(path).filter(|_| request.method() == Method::POST);
    let route = match authorize(named, path, peer, &*handler).await {
        Ok(route) => route,
        Err(error) => {
            let refusals = handler.refusals();
            let permanent = matches!(error.kind, RpcErrorKind::Denied | RpcErrorKind::NotFound);
            if permanent && refusals.count(&refusals.calls) {
                tracing::warn!(%peer, address = %remote, route = path, %error, "a call was refused");
            }
            return refuse(&error);
        }
    };
    let answered = match peer {
        Peer::Joiner(key) => {
            let from = Joiner { public_key: key.clone(), remote };
            joiner_call(route, from, (request.into_body(), bodies), &*handler).await
        }
        Peer::Node(subject) => {
            member_call(route, (*subject, remote), (request, bodies), handler, tunnels).await
        }
    };
    answered.unwrap_or_else(|error| {
        tracing::debug!(%peer, %route, %error, "a call failed");
        refuse(&error)
    })
}

/// Checks a call against its route's policy.
async fn authorize(
    route: Option<Route>,
    path: &str,
    peer: &Peer,
    handler: &dyn RpcHandler,
) -> Result<Route, RpcError> {
    let unknown_route = Some(route.is_none());
    let Some(route) = route.filter(|route| route.policy().caller.is(peer)) else {
        // Managers of earlier releases match this text.
        let denied = RpcError::new(RpcErrorKind::Denied, format!("{peer} may not call {path}"));
        return Err(RpcError { unknown_route, ..denied });
    };
    if let Peer::Node(subject) = peer {
        handler.vouch(*subject, route.policy().standing).await?;
    }
    Ok(route)
}

async fn joiner_call(
    route: Route,
    from: Joiner,
    body: Unread<'_>,
    handler: &dyn RpcHandler,
) -> Result<Answer, RpcError> {
    let request = message(&read(body, route).await?)?;
    done(&handler.join(from, request).await?)
}

async fn member_call(
    route: Route,
    (from, remote): (Subject, SocketAddr),
    (request, bodies): (Request<Incoming>, &Semaphore),
    handler: Arc<dyn RpcHandler>,
    tunnels: Arc<Tunnels>,
) -> Result<Answer, RpcError> {
    let (head, body) = request.into_parts();
    let body: Unread<'_> = (body, bodies);
    match route {
        Route::Tunnel(call) => {
            tunnels.serve(call, from, Request::from_parts(head, body.0), &*handler).await
        }
        Route::Neighbour => {
            let request = message(&read(body, route).await?)?;
            done(&handler.neighbour(from, remote.ip().to_canonical(), request).await?)
        }
        Route::Join => Err(RpcError::new(RpcErrorKind::Denied, "this node is in the cluster")),
        Route::Raft(kind) => {
            let body = read(body, route).await?;
            Ok(bytes(StatusCode::OK, handler.raft(from, kind, body).await?))
        }
        Route::AntiEntropy => {
            let body = read(body, route).await?;
            Ok(bytes(StatusCode::OK, handler.anti_entropy(from, body).await?))
        }
        Route::Keys => {
            let request = message(&read(body, route).await?)?;
            done(&handler.keys(from, request).await?)
        }
        Route::Payloads => {
            let request = message(&read(body, route).await?)?;
            done(&handler.payloads(from, request).await?)
        }
        Route::TaskApi => {
            let request = message(&read(body, route).await?)?;
            Ok(streamed(handler.task_api(from, request).await?, from.node, route))
        }
        Route::Attachments => {
            let request = message(&read(body, route).await?)?;
            done(&handler.attachments(from, request).await?)
        }
        Route::Recovery => done(&handler.recovery(message(&read(body, route).await?)?)?),
        Route::Stats => done(&handler.stats(from).await?),
        Route::Paths => {
            let request = message(&read(body, route).await?)?;
            done(&handler.paths(from, request).await?)
        }
        Route::Loads => {
            let request = message(&read(body, route).await?)?;
            done(&handler.loads(from, request).await?)
        }
        Route::Volume => {
            let request = message(&read(body, route).await?)?;
            done(&handler.volume(request).await?)
        }
        Route::Doctor => {
            let request = message(&read(body, route).await?)?;
            done(&handler.doctor(from, request).await?)
        }
        Route::Link => {
            let request = message(&read(body, route).await?)?;
            done(&handler.link(from, request).await?)
        }
        Route::Usage => {
            let request = message(&read(body, route).await?)?;
            done(&handler.usage(from, request).await?)
        }
        Route::Trace => done(&handler.trace(message(&read(body, route).await?)?).await?),
        Route::Leave => done(&handler.leave(from).await?),
        Route::Report => {
            let request = message(&read(body, route).await?)?;
            done(&handler.report(from, request).await?)
        }
        Route::Session => {
            let request = message(&read(body, route).await?)?;
            let request = SessionRequest { seen: Some(remote.ip()), ..request };
            Ok(streamed(handler.session(from, request).await?, from.node, route))
        }
        Route::Audit => done(&handler.audit(message(&read(body, route).await?)?).await?),
        Route::Traffic => done(&handler.traffic(message(&read(body, route).await?)?).await?),
        Route::Connections => {
            let request = message(&read(body, route).await?)?;
            Ok(streamed(handler.connections(request).await?, from.node, route))
        }
        Route::Renew => {
            let request = message(&read(body, route).await?)?;
            done(&handler.renew(from, request).await?)
        }
        Route::Logs => {
            let request = message(&read(body, route).await?)?;
            let (writer, body) = frames::channel();
            tokio::spawn(async move { handler.logs(from, request, writer).await });
            Ok(Response::new(BoxBody::new(body)))
        }
        Route::Exec => {
            let mut reader = FrameReader::<ExecRequest>::new(body.0, route.body_limit());
            let request = timeout(BODY_TIMEOUT, reader.next()).await;
            let request = request
                .map_err(|_| invalid("no request came in time"))?
                .map_err(invalid)?
                .ok_or_else(|| invalid("no request came"))?;
            let (writer, body) = frames::channel();
            tokio::spawn(async move {
                handler.exec(from, request, reader.then(), writer).await;
            });
            Ok(Response::new(BoxBody::new(body)))
        }
    }
}

/// Responds with a stream of messages, and drops the stream when the caller disconnects.
fn streamed<T: Serialize + Send + Sync + 'static>(
    mut messages: BoxStream<'static, T>,
    node: NodeId,
    route: Route,
) -> Answer {
    let (writer, body) = frames::channel();
    tokio::spawn(async move {
        loop {
            let message = tokio::select! {
                message = messages.next() => message,
                () = writer.closed() => break,
            };
            let Some(message) = message else { break };
            if let Err(error) = writer.send(&message).await {
                tracing::debug!(%node, %route, %error, "a stream ended");
                break;
            }
        }
    });
    Response::new(BoxBody::new(body))
}

fn invalid(why: impl std::fmt::Display) -> RpcError {
    RpcError::new(RpcErrorKind::Invalid, why)
}

/// An unread body, and the remaining body budget of its connection.
type Unread<'a> = (Incoming, &'a Semaphore);

async fn read((body, bodies): Unread<'_>, route: Route) -> Result<Bytes, RpcError> {
    let limit = route.body_limit().min(u32::MAX as usize);
    let (room, carriage) = match route {
        Route::Raft(_) => {
            let size = usize::try_from(body.size_hint().lower()).unwrap_or(limit).min(limit);
            (0, mesh_raft::carriage(size))
        }
        _ => (u32::try_from(limit >> 10).unwrap_or(u32::MAX).min(BODIES_KIB), Duration::ZERO),
    };
    let whole = timeout(BODY_TIMEOUT + carriage, async {
        // Acquiring cannot fail, because the semaphore is never closed.
        let _room = bodies.acquire_many(room).await;
        Limited::new(body, limit).collect().await
    });
    let whole = whole.await;
    let whole = whole.map_err(|_| invalid(format!("{route}: the body did not come in time")))?;
    Ok(whole.map_err(|e| invalid(format!("{route}: {e}")))?.to_bytes())
}

fn message<T: DeserializeOwned>(body: &[u8]) -> Result<T, RpcError> {
    rmp_serde::from_slice(body).map_err(invalid)
}

fn done<T: Serialize>(message: &T) -> Result<Answer, RpcError> {
    let body = rmp_serde::to_vec_named(message);
    let body = body.map_err(|e| RpcError::new(RpcErrorKind::Internal, e))?;
    Ok(bytes(StatusCode::OK, body.into()))
}

fn bytes(status: StatusCode, body: Bytes) -> Answer {
    let mut answer = Response::new(BoxBody::new(Full::new(body)));
    *answer.status_mut() = status;
    answer
}

fn refuse(error: &RpcError) -> Answer {
    // Encoding cannot fail, because the error has only plain fields.
    let body = rmp_serde::to_vec_named(error).unwrap_or_default();
    bytes(error.status(), body.into())
}

const _: () = assert!(FRAME_LIMIT < u32::MAX as usize);
