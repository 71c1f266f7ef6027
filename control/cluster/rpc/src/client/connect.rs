//! Connects to a peer in the first way that works: at its public address, at its private address,
//! or through an RPC tunnel.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    sync::atomic::Ordering,
    time::Duration,
};

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use mesh_control::model::Role;
use mesh_pki::tls::{Expect, any_name};
use mesh_types::{NodeId, with_sources};
use nix::sys::socket::{setsockopt, sockopt::TcpMaxSeg};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::{Body, Key, Lane, RpcClient, cork::Cork};
use crate::{RAFT_PROTOCOL, directory::Path, frames::CONNECTION_WINDOW, tunnel::TunnelCall};

/// The timeout of a connection attempt. Without it, an attempt would hang if packets to or from the
/// peer are dropped silently.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// If a connection attempt is still pending after this time, the peer's next address or RPC tunnel
/// is tried in parallel, as in Happy Eyeballs (RFC 8305).
const HEAD_START: Duration = Duration::from_millis(400);
/// The TCP maximum segment size in both directions (the base size of RFC 4821). It is small so that
/// a node stays reachable even if its network drops large packets, and can report that problem.
const TCP_MSS: u32 = 1024;
/// The interval of pings on a silent connection. They also keep the mappings of NAT routers open.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_INTERVAL_METERED: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// Each frame wakes the receiver. A larger one could delay a ping too long on a slow link.
const BULK_FRAME: u32 = 128 << 10;

/// An open connection.
pub(super) type Opened = SendRequest<Body>;

impl RpcClient {
    /// Connects over one of `paths`. If all fail, returns the error of the preferred path.
    ///
    /// The future is boxed because it is recursive: a tunnel needs a connection to its manager.
    pub(super) fn connect(
        &self,
        (address, expect): Key,
        paths: Vec<Path>,
    ) -> BoxFuture<'static, Result<Opened, String>> {
        let (client, limit) = (self.clone(), self.timeout(address, CONNECT_TIMEOUT));
        Box::pin(async move {
            let mut why = None;
            let raced = timeout(limit, client.race(expect, &paths, &mut why)).await;
            if let Ok(Some(opened)) = raced {
                return Ok(opened);
            }
            let why = why.unwrap_or_else(|| format!("no answer within {limit:?}"));
            Err(match paths.first() {
                Some(Path::Public(_)) => why,
                Some(Path::Private(at, _)) => format!("at its private address {at}: {why}"),
                Some(Path::Tunnel(..)) => {
                    format!(
                        "the node is outbound-only, and no manager has an RPC tunnel to it: {why}"
                    )
                }
                None => "the node is outbound-only, and no manager is known".to_owned(),
            })
        })
    }

    async fn race(
        &self,
        expect: Expect,
        paths: &[Path],
        first_error: &mut Option<String>,
    ) -> Option<Opened> {
        let (mut waiting, mut running) = (paths.iter().copied(), FuturesUnordered::new());
        loop {
            if let Some(path) = waiting.next() {
                running.push(async move { (path, self.open(expect, path).await) });
            }
            let Ok(finished) = timeout(HEAD_START, running.next()).await else { continue };
            match finished? {
                (_, Ok(sender)) => return Some(sender),
                (path, Err(why)) if paths.first() == Some(&path) => *first_error = Some(why),
                (_, Err(reason)) => {
                    tracing::debug!(peer = %expect, reason, "a fallback path failed")
                }
            }
        }
    }

    async fn open(&self, expect: Expect, path: Path) -> Result<SendRequest<Body>, String> {
        match path {
            Path::Public(address) => self.handshake(tcp(None, address).await?, expect, None).await,
            Path::Private(address, node) => {
                // Bind to this node's private address, because the peer checks that calls over the
                // private network come from there.
                let from = self.directory().own_node().map(|own| own.private);
                self.handshake(tcp(from, address).await?, expect, Some(node)).await
            }
            Path::Tunnel(manager, node) => {
                let stream = self.tunnel(manager, TunnelCall::Open, node.to_string()).await;
                self.handshake(stream.map_err(|error| error.to_string())?, expect, Some(node)).await
            }
        }
    }

    /// Starts TLS and HTTP/2. The peer's certificate must satisfy `expect`. If `node` is given, the
    /// certificate must also have that node id.
    async fn handshake(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        expect: Expect,
        node: Option<NodeId>,
    ) -> Result<SendRequest<Body>, String> {
        let config = self.tls().config(node.map_or(expect, Expect::Node));
        let mut config = config.map_err(|e| e.to_string())?;
        if self.lane == Lane::Raft {
            Arc::make_mut(&mut config).alpn_protocols.push(RAFT_PROTOCOL.to_vec());
        }

        let connector = TlsConnector::from(config);
        let stream = connector.connect(any_name(), stream).await.map_err(|e| e.to_string())?;
        if let (Some(node), Expect::Manager) = (node, expect) {
            let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            let subject = leaf.and_then(|leaf| mesh_pki::subject(leaf).ok());
            if subject.is_none_or(|subject| subject.role != Role::Manager) {
                return Err(format!("the peer is worker {node}, not {expect}"));
            }
        }

        let is_metered = self.shared.is_metered.load(Ordering::Relaxed);
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(if is_metered { PING_INTERVAL_METERED } else { PING_INTERVAL })
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(self.lane.window())
            .initial_connection_window_size(CONNECTION_WINDOW);
        if self.lane == Lane::Bulk {
            builder.max_frame_size(BULK_FRAME);
        }

        let stream = Cork::new(stream, self.lane == Lane::Raft);
        let (sender, connection) =
            builder.handshake(TokioIo::new(stream)).await.map_err(|e| with_sources(&e))?;
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer = %expect, error = with_sources(&error), "a connection broke");
            }
        });
        Ok(sender)
    }
}

async fn tcp(from: Option<IpAddr>, to: SocketAddr) -> Result<TcpStream, String> {
    let connect = async {
        let socket = if to.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
        setsockopt(&socket, TcpMaxSeg, &TCP_MSS)?;
        if let Some(from) = from {
            socket.bind(SocketAddr::new(from, 0))?;
        }
        let stream = socket.connect(to).await?;
        stream.set_nodelay(true)?;
        std::io::Result::Ok(stream)
    };
    connect.await.map_err(|error| error.to_string())
}
