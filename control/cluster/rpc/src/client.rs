//! The client for calls to other nodes. It keeps one connection per address, identity and lane.
//! A connection is opened on demand, shared by all calls, and closed when it is idle. The
//! [`Directory`] decides whether it goes to the peer's public address, to its private address, or
//! through an RPC tunnel.

mod connect;
mod cork;
mod lane;
mod tunnels;

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited, combinators::BoxBody};
use hyper::client::conn::http2::SendRequest;
use mesh_pki::{
    self as pki,
    tls::{ClientTls, Expect},
};
use mesh_types::{
    NodeId,
    task_socket::SocketRequest,
    traffic_report::{ConnectionBatch, ConnectionsRequest},
};
use parking_lot::{Mutex, RwLock};
use serde::{Serialize, de::DeserializeOwned};
use thiserror::Error;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

use self::lane::Lane;
use super::{
    Call, Route, RpcError,
    directory::{Directory, Path},
    distance::Distances,
    frames::{self, FRAME_LIMIT, FrameReader, FrameWriter},
    images::{ImagePart, ImageRequest},
    messages::{
        ExecInput, ExecOutput, ExecRequest, JoinRequest, JoinResponse, LogsOutput, LogsRequest,
        NeighbourRequest, NeighbourResponse, NodeUpdate, SessionRequest,
    },
    pipe::{self, Pipe},
    task_api::{TaskApiOutput, TaskApiRequest},
    tunnel,
};

/// The maximum size of a response, in bytes.
const RESPONSE_LIMIT: usize = 64 << 20;
/// A connection is closed after one or two such periods without a call. Otherwise a node would ping
/// every peer with which it has ever agreed on keys.
const IDLE_CHECK: Duration = Duration::from_secs(5);
/// The initial and the maximum backoff. After a failed connection attempt, calls fail immediately
/// until the backoff has passed.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Why a call failed.
#[derive(Debug, Error)]
pub enum CallError {
    /// The peer never received the request: the connection or the handshake failed.
    #[error("{peer} at {address} cannot be reached: {why}")]
    Unreachable {
        /// The expected identity of the peer.
        peer: Expect,
        /// The peer's address.
        address: SocketAddr,
        /// The reason for the failure.
        why: String,
    },
    /// The call failed midway. The peer may or may not have acted on the request.
    #[error("{route} to {address}: {why}")]
    Broken {
        /// The route that was called.
        route: Route,
        /// The peer's address.
        address: SocketAddr,
        /// The reason for the failure.
        why: String,
    },
    /// The call timed out. The peer may or may not have acted on the request.
    #[error("{route} to {address}: no answer within {patience:?}")]
    Timeout {
        /// The route that was called.
        route: Route,
        /// The peer's address.
        address: SocketAddr,
        /// The timeout that expired.
        patience: Duration,
    },
    /// The peer responded with an error.
    #[error(transparent)]
    Refused(#[from] RpcError),
}

type Body = BoxBody<Bytes, std::convert::Infallible>;
type Key = (SocketAddr, Expect);
type SlotKey = (Key, Lane);
type ResponseBody = BoxBody<Bytes, hyper::Error>;

/// An open connection. Every call holds a clone until its response has been read.
#[derive(Clone)]
struct Connection {
    sender: SendRequest<Body>,
    users: Arc<()>,
}

/// The connection to one peer. It is locked while connecting, so concurrent calls share one
/// attempt.
#[derive(Default)]
struct Slot {
    connection: Option<Connection>,
    /// Whether a call has begun since the last [`IDLE_CHECK`].
    was_used: bool,
    failures: u32,
    failed: Option<(Instant, String)>,
}

/// Calls other nodes. Clones share the connections.
#[derive(Clone)]
pub struct RpcClient {
    shared: Arc<Shared>,
    lane: Lane,
}

struct Shared {
    tls: RwLock<ClientTls>,
    directory: watch::Sender<Arc<Directory>>,
    distances: Distances,
    is_metered: AtomicBool,
    slots: Mutex<HashMap<SlotKey, Arc<tokio::sync::Mutex<Slot>>>>,
}

impl std::fmt::Debug for RpcClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RpcClient")
    }
}

fn unreachable(key: Key, why: impl std::fmt::Display) -> CallError {
    CallError::Unreachable { peer: key.1, address: key.0, why: why.to_string() }
}

impl RpcClient {
    /// Creates a client with no connections.
    #[must_use]
    pub fn new(tls: ClientTls) -> Self {
        let shared = Shared {
            tls: RwLock::new(tls),
            directory: watch::Sender::default(),
            distances: Distances::default(),
            is_metered: AtomicBool::new(false),
            slots: Mutex::default(),
        };
        Self { shared: Arc::new(shared), lane: Lane::Calls }
    }

    pub(crate) fn for_raft(&self) -> Self {
        self.on(Lane::Raft)
    }

    fn on(&self, lane: Lane) -> Self {
        Self { lane, ..self.clone() }
    }

    /// Creates a client with the same certificate and [`Directory`] as this one, but with its own,
    /// empty connection pool.
    #[must_use]
    pub fn unconnected(&self) -> Self {
        let client = Self::new(self.tls());
        client.shared.directory.send_replace(self.directory());
        client
    }

    /// Sets the [`Directory`], which tells new connections how to reach nodes behind NAT. Open
    /// connections are kept.
    pub fn set_directory(&self, directory: Directory) {
        self.shared.directory.send_if_modified(|known| {
            let changed = **known != directory;
            *known = Arc::new(directory);
            changed
        });
    }

    /// Returns the [`Directory`], which says how to reach nodes behind NAT.
    #[must_use]
    pub fn directory(&self) -> Arc<Directory> {
        Arc::clone(&self.shared.directory.borrow())
    }

    fn tls(&self) -> ClientTls {
        self.shared.tls.read().clone()
    }

    /// Tests a node's private address by calling it over a new connection. The call never falls
    /// back to the public address or to an RPC tunnel.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn try_private(
        &self,
        address: SocketAddr,
        node: NodeId,
        request: NeighbourRequest,
        timeout: Duration,
    ) -> Result<NeighbourResponse, CallError> {
        let key = (address, Expect::Node(node));
        let opened = self.connect(key, vec![Path::Private(address, node)]).await;
        let sender = opened.map_err(|why| unreachable(key, why))?;
        let connection = Some(Connection { sender, users: Arc::default() });
        let (client, slot) = (self.unconnected(), Slot { connection, ..Slot::default() });
        client
            .shared
            .slots
            .lock()
            .insert((key, client.lane), Arc::new(tokio::sync::Mutex::new(slot)));
        client.ask(address, key.1, &request, timeout).await
    }

    /// Whether a node behind NAT accepts a new connection at its public address or through a
    /// tunnel.
    pub async fn answers_publicly(&self, node: NodeId, port: u16) -> bool {
        let directory = self.directory();
        let Some(peer) = directory.nodes.get(&node) else { return false };
        let address = SocketAddr::new(peer.public, port);
        let paths = directory.public_paths(address, node, peer);
        self.connect((address, Expect::Node(node)), paths).await.is_ok()
    }

    /// Returns the address that a new connection to a node tries first, or `None` if it first tries
    /// a tunnel through a manager.
    #[must_use]
    pub fn first_address(&self, address: SocketAddr, node: NodeId) -> Option<IpAddr> {
        match self.directory().paths(address, Expect::Node(node)).first()? {
            Path::Public(address) | Path::Private(address, _) => Some(address.ip()),
            Path::Tunnel(..) => None,
        }
    }

    /// Uses a renewed certificate for all new connections, and drops the pooled connections.
    pub fn set_tls(&self, tls: ClientTls) {
        *self.shared.tls.write() = tls;
        self.shared.slots.lock().clear();
    }

    /// Sets each node's distance, by address: how much longer its round-trip time is than on a LAN.
    pub fn set_distances(&self, distances: HashMap<IpAddr, Duration>) {
        self.shared.distances.set(distances);
    }

    /// Sets whether this node's link is metered. New connections are then pinged less often.
    pub fn set_metered(&self, is_metered: bool) {
        self.shared.is_metered.store(is_metered, Ordering::Relaxed);
    }

    /// Extends a LAN timeout to allow for the round-trip time to `address`. Every call extends its
    /// timeout this way.
    #[must_use]
    pub fn timeout(&self, address: SocketAddr, lan_timeout: Duration) -> Duration {
        self.shared.distances.extend(address.ip(), lan_timeout)
    }

    /// Drops the pooled connections for calls to a peer.
    pub fn forget(&self, address: SocketAddr) {
        self.shared
            .slots
            .lock()
            .retain(|((at, _), lane), _| *at != address || *lane != Lane::Calls);
    }

    /// Sends a request to its route and waits for the answer.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn ask<C: Call>(
        &self,
        address: SocketAddr,
        expect: Expect,
        request: &C,
        timeout: Duration,
    ) -> impl Future<Output = Result<C::Answer, CallError>> {
        // An `async fn` would have a second state machine compiled for each call.
        self.call(address, expect, C::ROUTE, request, timeout)
    }

    /// Like [`RpcClient::ask`], but nothing checks that the types belong to the route.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        address: SocketAddr,
        expect: Expect,
        route: Route,
        request: &Req,
        timeout: Duration,
    ) -> Result<Resp, CallError> {
        let broken = |why: &dyn std::fmt::Display| CallError::Broken {
            route,
            address,
            why: why.to_string(),
        };
        let body = rmp_serde::to_vec_named(request).map_err(|e| broken(&e))?;
        let answer = self.call_bytes(address, expect, route, body.into(), timeout).await?;
        rmp_serde::from_slice(&answer).map_err(|e| broken(&e))
    }

    /// Like [`RpcClient::call`], but with raw request and response bodies.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn call_bytes(
        &self,
        address: SocketAddr,
        expect: Expect,
        route: Route,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let timeout = self.timeout(address, timeout);
        let deadline = Instant::now() + timeout;
        let broken = |why: &dyn std::fmt::Display| CallError::Broken {
            route,
            address,
            why: why.to_string(),
        };
        let body = BoxBody::new(Full::new(body));
        let response = self.send((address, expect), route, None, body, timeout).await?;
        let answer = Limited::new(response, RESPONSE_LIMIT).collect();
        let answer = timeout_at(deadline, answer).await;
        let answer =
            answer.map_err(|_| CallError::Timeout { route, address, patience: timeout })?;
        Ok(answer.map_err(|e| broken(&mesh_types::with_sources(&*e)))?.to_bytes())
    }

    /// Opens this node's session with a manager, which streams updates until either side drops the
    /// stream. The timeout applies only to opening the stream.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn session(
        &self,
        address: SocketAddr,
        request: &SessionRequest,
        timeout: Duration,
    ) -> Result<FrameReader<NodeUpdate>, CallError> {
        let key = (address, Expect::Manager);
        self.stream(key, Route::Session, request, timeout, SESSION_LIMIT).await
    }

    /// Streams the output of tasks on a node. The stream ends with the output, or when either side
    /// drops it. The timeout applies only to opening the stream.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn logs(
        &self,
        address: SocketAddr,
        expect: Expect,
        request: &LogsRequest,
        timeout: Duration,
    ) -> Result<FrameReader<LogsOutput>, CallError> {
        let client = self.on(Lane::Output);
        client.stream((address, expect), Route::Logs, request, timeout, FRAME_LIMIT).await
    }

    /// Streams each new connection of a node's workloads, until either side drops the stream. The
    /// timeout applies only to opening the stream.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn connections(
        &self,
        address: SocketAddr,
        expect: Expect,
        request: &ConnectionsRequest,
        timeout: Duration,
    ) -> Result<FrameReader<ConnectionBatch>, CallError> {
        let client = self.on(Lane::Output);
        client.stream((address, expect), Route::Connections, request, timeout, FRAME_LIMIT).await
    }

    /// Forwards a task's request for the read-only API to a manager. The timeout applies only to
    /// opening the response stream.
    ///
    /// These calls do not share a connection with the node's session, so a task cannot use up the
    /// session's HTTP/2 streams or flow control window.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn task_api(
        &self,
        address: SocketAddr,
        request: &TaskApiRequest,
        timeout: Duration,
    ) -> Result<FrameReader<TaskApiOutput>, CallError> {
        let client = self.on(Lane::TaskApi);
        let key = (address, Expect::Manager);
        client.stream(key, Route::TaskApi, request, timeout, FRAME_LIMIT).await
    }

    /// Fetches a shared image over a connection of its own, so that it delays no other call. The
    /// timeout applies only to opening the stream.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn image(
        &self,
        address: SocketAddr,
        node: NodeId,
        request: &ImageRequest,
        timeout: Duration,
    ) -> Result<FrameReader<ImagePart>, CallError> {
        let (key, timeout) = ((address, Expect::Node(node)), self.timeout(address, timeout));
        self.unconnected().stream(key, Route::Image, request, timeout, FRAME_LIMIT).await
    }

    /// Opens a [`Pipe`] over a connection for pipes, so that it delays no other call. The timeout
    /// applies only to opening it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn pipe(
        &self,
        address: SocketAddr,
        node: NodeId,
        route: Route,
        timeout: Duration,
    ) -> Result<Pipe, CallError> {
        let client = self.on(Lane::Bulk);
        let key = (address, Expect::Node(node));
        let timeout = self.timeout(address, timeout);

        let (outgoing, body) = frames::bytes();
        let incoming = client.send(key, route, None, BoxBody::new(body), timeout).await?;
        Ok(pipe::join(outgoing, incoming))
    }

    /// Sends one request whose response is a stream of messages of at most `limit` bytes each.
    async fn stream<Req: Serialize, T: DeserializeOwned>(
        &self,
        key: Key,
        route: Route,
        request: &Req,
        timeout: Duration,
        limit: usize,
    ) -> Result<FrameReader<T>, CallError> {
        let address = key.0;
        let timeout = self.timeout(address, timeout);
        let broken =
            |e: rmp_serde::encode::Error| CallError::Broken { route, address, why: e.to_string() };
        let body = rmp_serde::to_vec_named(request).map_err(broken)?;
        let body = BoxBody::new(Full::new(body.into()));
        let response = self.send(key, route, None, body, timeout).await?;
        Ok(FrameReader::new(response, limit))
    }

    /// Runs a command in a task on its node, with a message stream in each direction. Dropping the
    /// writer closes stdin and the input stream.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn exec(
        &self,
        address: SocketAddr,
        expect: Expect,
        request: &ExecRequest,
        timeout: Duration,
    ) -> Result<(FrameWriter<ExecInput>, FrameReader<ExecOutput>), CallError> {
        self.on(Lane::Commands).duplex((address, expect), Route::Exec, request, timeout).await
    }

    /// Opens a socket in a task on its node. The timeout applies only to opening the streams.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn task_socket(
        &self,
        address: SocketAddr,
        expect: Expect,
        request: &SocketRequest,
        timeout: Duration,
    ) -> Result<(FrameWriter<ExecInput>, FrameReader<ExecOutput>), CallError> {
        self.on(Lane::Sockets).duplex((address, expect), Route::TaskSocket, request, timeout).await
    }

    /// Sends a request as the first message of a stream in each direction.
    async fn duplex<Req: Serialize>(
        &self,
        key: Key,
        route: Route,
        request: &Req,
        timeout: Duration,
    ) -> Result<(FrameWriter<ExecInput>, FrameReader<ExecOutput>), CallError> {
        let address = key.0;
        let timeout = self.timeout(address, timeout);
        let (writer, body) = frames::channel::<Req>();
        let sent = writer.send(request).await;
        sent.map_err(|e| CallError::Broken { route, address, why: e.to_string() })?;

        let response = self.send(key, route, None, BoxBody::new(body), timeout).await?;
        Ok((writer.then(), FrameReader::new(response, FRAME_LIMIT)))
    }

    /// Sends a request, and returns the response's body. Only tunnel calls set `header`, which is
    /// sent as [`tunnel::HEADER`].
    async fn send(
        &self,
        key: Key,
        route: Route,
        header: Option<String>,
        body: Body,
        timeout: Duration,
    ) -> Result<ResponseBody, CallError> {
        let (address, deadline) = (key.0, Instant::now() + timeout);
        let timed_out = || CallError::Timeout { route, address, patience: timeout };
        let Connection { mut sender, users } = match timeout_at(deadline, self.connected(key)).await
        {
            Ok(connection) => connection?,
            Err(_) => return Err(unreachable(key, format!("no connection within {timeout:?}"))),
        };
        // The pool and this call hold a reference each.
        self.lane.admit(route, Arc::strong_count(&users).saturating_sub(2))?;

        let uri = format!("https://{address}{}", route.path());
        let mut request = Request::builder().method(Method::POST).uri(uri);
        if let Some(header) = header {
            request = request.header(tunnel::HEADER, header);
        }
        let request = request.body(body).map_err(|e| unreachable(key, e))?;
        let response = match timeout_at(deadline, sender.send_request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if error.is_canceled() => return Err(unreachable(key, error)),
            Ok(Err(error)) => {
                return Err(CallError::Broken {
                    route,
                    address,
                    why: mesh_types::with_sources(&error),
                });
            }
            Err(_) => return Err(timed_out()),
        };
        if response.status() == StatusCode::OK {
            return Ok(BoxBody::new(response.into_body().map_frame(move |frame| {
                let _in_use = &users;
                frame
            })));
        }
        let status = response.status();
        let refusal = Limited::new(response.into_body(), 64 << 10).collect();
        let refusal = timeout_at(deadline, refusal).await.map_err(|_| timed_out())?;
        let refusal =
            refusal.ok().and_then(|body| rmp_serde::from_slice::<RpcError>(&body.to_bytes()).ok());
        Err(match refusal {
            Some(error) => CallError::Refused(error),
            None => CallError::Broken { route, address, why: format!("status {status}") },
        })
    }

    /// Returns the connection to the peer, and opens it if necessary.
    async fn connected(&self, key: Key) -> Result<Connection, CallError> {
        let lane = self.lane;
        let slot = Arc::clone(self.shared.slots.lock().entry((key, lane)).or_default());
        let mut slot = slot.lock_owned().await;
        slot.was_used = true;
        if let Some(open) = slot.connection.as_ref().filter(|open| !open.sender.is_closed()) {
            return Ok(open.clone());
        }
        slot.connection = None;
        if let Some((since, why)) = &slot.failed {
            let pause = BACKOFF.0 * 2u32.saturating_pow(slot.failures.saturating_sub(1).min(8));
            if since.elapsed() < pause.min(BACKOFF.1) {
                return Err(unreachable(key, why));
            }
        }
        let connect = self.connect(key, self.directory().paths(key.0, key.1));
        let pool = Arc::downgrade(&self.shared);
        // Connect in a spawned task, so that the attempt continues if this call times out. On a
        // busy machine, a heartbeat can time out before the handshake completes. The next call then
        // finds the connection open.
        let attempt = tokio::spawn(async move {
            let why = match connect.await {
                Ok(sender) => {
                    let connection = Connection { sender, users: Arc::default() };
                    // An election must not wait for a handshake.
                    if lane != Lane::Raft {
                        let users = Arc::downgrade(&connection.users);
                        tokio::spawn(close_when_idle(pool, (key, lane), users));
                    }
                    *slot = Slot { connection: Some(connection.clone()), ..Slot::default() };
                    return Ok(connection);
                }
                Err(why) => why,
            };
            slot.failures = slot.failures.saturating_add(1);
            slot.failed = Some((Instant::now(), why.clone()));
            Err(why)
        });
        let connected = attempt.await.map_err(|e| unreachable(key, e))?;
        connected.map_err(|why| unreachable(key, why))
    }
}

/// The maximum size of a session update, which may hold the records of the whole cluster.
const SESSION_LIMIT: usize = 256 << 20;

/// Removes a connection from the pool once no call is using it.
async fn close_when_idle(pool: Weak<Shared>, key: SlotKey, users: Weak<()>) {
    while users.strong_count() > 0 {
        sleep(IDLE_CHECK).await;
        let Some(shared) = pool.upgrade() else { return };
        let mut slots = shared.slots.lock();
        let is_idle = |open: &Connection| {
            Arc::as_ptr(&open.users) == users.as_ptr() && users.strong_count() == 1
        };
        let idle = slots.get(&key).is_some_and(|slot| {
            let Ok(mut slot) = slot.try_lock() else { return false };
            let was_used = std::mem::take(&mut slot.was_used);
            !was_used && slot.connection.as_ref().is_some_and(is_idle)
        });
        if idle {
            slots.remove(&key);
        }
    }
}

/// Asks a manager to admit this node. Fails unless the root certificate in the response matches
/// `root_digest`, which comes from the join token.
///
/// # Errors
/// [`CallError`].
pub async fn join(
    address: SocketAddr,
    key_pem: &str,
    root_digest: [u8; 32],
    request: &JoinRequest,
    timeout: Duration,
) -> Result<JoinResponse, CallError> {
    let key = (address, Expect::Manager);
    let tls = ClientTls::joiner(key_pem, root_digest).map_err(|e| unreachable(key, e))?;
    let client = RpcClient::new(tls);
    let answer = client.ask(address, Expect::Manager, request, timeout).await?;
    let broken = |why: String| CallError::Broken { route: Route::Join, address, why };
    let root = pki::parse_pem(&answer.ca_pem).map_err(|e| broken(e.to_string()))?;
    if pki::digest(&root) != root_digest {
        return Err(broken(
            "the root certificate in the response does not match the join token".into(),
        ));
    }
    if !answer.keys.roots.contains(&answer.ca_pem) {
        return Err(broken("the trusted roots in the response lack the join token's root".into()));
    }
    Ok(answer)
}
