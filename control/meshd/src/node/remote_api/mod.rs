//! The remote API: mutual TLS on `api_addr`, served while this node is a manager.
//!
//! A new connection stays among the pending [`handshakes`] until its certificate is found in the
//! store. It then becomes a [`session`], which ends when the user's login is no longer valid.
//! [`certificates`] signs the server's certificates, and [`issuer`] signs the users' certificates.

mod certificates;
mod handshakes;
mod issuer;
mod login;
mod session;

use std::{collections::HashMap, io, net::SocketAddr, sync::Arc, time::Duration};

use http::StatusCode;
use mesh_api::{ErrorBody, LOGIN_NAME_PREFIX};
use mesh_control::rate_limit::{Allowance, Rate};
use mesh_server::{Api, ApiError, NodeApi as _};
use mesh_types::error_chain;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::ServerConfig;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

pub(super) use self::certificates::NO_EXTERNAL_CA;
pub(crate) use self::login::LoginListener;
use self::{
    certificates::ServerConfigs,
    handshakes::PendingHandshakes,
    session::{Holder, Login},
};
use super::{base::clock, state::Node};
use crate::pki;

/// How long a connection may take to authenticate.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
const LOGIN_ENDED: &str =
    "your login has expired, or an admin ended it: log in again with `meshctl user login CONTEXT`";
const SESSIONS_MAX: usize = 2048;
const SESSIONS_PER_USER: usize = 256;
/// The idle time after which TCP sends keepalive probes, so that the sessions of a vanished client
/// end.
const KEEPALIVE_SECS: u32 = 60;
/// The rate limit for log messages about refused connections.
const LOG_RATE: Rate = Rate { burst: 5, every: Duration::from_secs(10) };

type Stream = TlsStream<TcpStream>;

/// The outcome of a connection's authentication.
enum Outcome {
    /// The handshake is complete, and the certificate was looked up in the store.
    Checked(Box<Stream>, Result<Login, ApiError>),
    Failed(io::Error),
    /// The client has disconnected or timed out.
    Closed,
}

/// The listener on `api_addr`.
#[derive(Debug)]
pub struct RemoteApi(TcpListener);

impl RemoteApi {
    /// Binds the address. A worker binds it too, so that no other program has the port when the
    /// worker is promoted.
    ///
    /// # Errors
    /// The kernel's error, with the address added.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        TcpListener::bind(address).await.map(Self).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen on api_addr {address}: {error}"))
        })
    }

    /// Serves until dropped.
    pub async fn serve(self, node: Arc<Node>) {
        let mut server = Server {
            api: Api::new(Arc::clone(&node) as _),
            node,
            configs: ServerConfigs::default(),
            handshakes: PendingHandshakes::new(),
            sessions: JoinSet::new(),
            users: HashMap::new(),
            logged: Allowance::default(),
        };
        loop {
            tokio::select! {
                accepted = self.0.accept() => match accepted {
                    Ok((stream, address)) => server.start_handshake(stream, address),
                    Err(error) => {
                        // The usual cause is a lack of file descriptors, so pause instead of
                        // retrying at once.
                        tracing::warn!(%error, "cannot accept connections to the remote API");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some((address, outcome)) = server.handshakes.next() => {
                    server.admit(address, outcome);
                }
                Some(ended) = server.sessions.join_next_with_id() => {
                    server.users.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
                }
            }
        }
    }
}

struct Server {
    node: Arc<Node>,
    api: Api,
    configs: ServerConfigs,
    handshakes: PendingHandshakes<Outcome>,
    sessions: JoinSet<()>,
    /// The user or person of each session.
    users: HashMap<tokio::task::Id, Holder>,
    logged: Allowance,
}

impl Server {
    fn start_handshake(&mut self, stream: TcpStream, address: SocketAddr) {
        let Ok(local) = stream.local_addr() else { return };
        match self.configs.get(&self.node, local.ip().to_canonical()) {
            Ok(config) => self.wait_for(address, log_in(Arc::clone(&self.node), config, stream)),
            Err(error) => self.log_refusal(address, &error_chain(&error)),
        }
    }

    fn wait_for(
        &mut self,
        address: SocketAddr,
        step: impl Future<Output = io::Result<Outcome>> + Send + 'static,
    ) {
        self.handshakes.add(address, async {
            match timeout(LOGIN_TIMEOUT, step).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    Outcome::Failed(error)
                }
                // A load balancer's health check connects and leaves, which is not worth a warning.
                Ok(Err(_)) | Err(_) => Outcome::Closed,
            }
        });
    }

    fn admit(&mut self, address: SocketAddr, outcome: Outcome) {
        let (stream, login) = match outcome {
            Outcome::Checked(stream, login) => (*stream, login),
            Outcome::Failed(error) => return self.log_refusal(address, &error.to_string()),
            Outcome::Closed => return,
        };
        match login.and_then(|login| self.check_capacity(&login.holder).map(|()| login)) {
            Ok(login) => {
                let holder = login.holder.clone();
                let session = session::run(Arc::clone(&self.node), self.api.clone(), login, stream);
                let task = self.sessions.spawn(async move {
                    if let Err(error) = session.await {
                        tracing::warn!(%address, %error, "cannot serve a user's connection");
                    }
                });
                self.users.insert(task.id(), holder);
            }
            Err(error) => {
                self.node.machine.audit.record_login(address.ip(), &error);
                self.log_refusal(address, &error.message);
                self.wait_for(address, refuse(stream, error));
            }
        }
    }

    fn check_capacity(&self, holder: &Holder) -> Result<(), ApiError> {
        let own = self.users.values().filter(|it| *it == holder).count();
        if own < SESSIONS_PER_USER && self.users.len() < SESSIONS_MAX {
            return Ok(());
        }
        let why = format!(
            "too many connections to this manager (at most {SESSIONS_PER_USER} per user, and \
             {SESSIONS_MAX} in total): close some, or use another manager"
        );
        Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, why))
    }

    fn log_refusal(&mut self, address: SocketAddr, reason: &str) {
        if self.logged.take(LOG_RATE, clock::monotonic()) {
            tracing::warn!(%address, reason, "the remote API refused a connection");
        }
    }
}

async fn log_in(node: Arc<Node>, config: Arc<ServerConfig>, tcp: TcpStream) -> io::Result<Outcome> {
    tcp.set_nodelay(true)?;
    setsockopt(&tcp, sockopt::KeepAlive, &true)?;
    setsockopt(&tcp, sockopt::TcpKeepIdle, &KEEPALIVE_SECS)?;
    let stream = TlsAcceptor::from(config).accept(tcp).await?;
    let presented = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let certificate = presented.ok_or(io::ErrorKind::InvalidData)?;
    let digest = pki::digest(certificate);

    // The store forgets a login when it ends, so only the certificate shows which advice applies.
    let name = pki::user::claimed_name(certificate).unwrap_or_default();
    let is_from_login = name.starts_with(LOGIN_NAME_PREFIX);

    // Catch up with the leader first, since another manager may just have created or removed the
    // user.
    let login = node.catch_up().await.and_then(|()| {
        let found =
            node.manager()?.1.raft.read(|store| Login::find(store, digest, clock::wall_ms()));
        match found {
            Err(error) if is_from_login => Err(ApiError::new(error.status, LOGIN_ENDED)),
            other => other,
        }
    });
    Ok(Outcome::Checked(Box::new(stream), login))
}

/// Answers with an error. The request is not parsed, because its sender is not trusted.
async fn refuse(mut stream: Stream, error: ApiError) -> io::Result<Outcome> {
    let ApiError { status, message, cause, .. } = error;
    let body = serde_json::to_string(&ErrorBody { message, cause })?;
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n",
        body.len()
    );
    // Wait for the request's first byte, since clients discard a response that arrives before they
    // have sent a request.
    stream.read_u8().await?;
    stream.write_all((head + &body).as_bytes()).await?;
    stream.shutdown().await?;
    // Discard the rest of the request. Closing with unread data would reset the connection, and
    // could lose the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(Outcome::Closed)
}
