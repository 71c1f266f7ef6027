//! Opens connections to registries, directly or through a proxy. HTTPS goes through a proxy in a
//! CONNECT tunnel (RFC 9110 section 9.3.6), and plain HTTP as requests with absolute URLs (RFC 9112
//! section 3.2.2).
//!
//! This module sends the CONNECT request itself, because hyper-util's `Tunnel` does not report the
//! status with which a proxy refused.

use std::{
    error::Error,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{
    HeaderMap, Request, StatusCode, Uri,
    header::{HOST, PROXY_AUTHORIZATION, SERVER},
};
use http_body_util::Empty;
use hyper::{
    client::conn::http1,
    rt::{Read, ReadBufCursor, Write},
    upgrade::Upgraded,
};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use rustls::ClientConfig;
use tokio::time::timeout;
use tower::{Service, ServiceExt as _};

use super::{
    error::innermost,
    proxy::{Proxies, Proxy, is_https, port},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may take to connect to a proxy, and for the proxy to connect to the registry.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(20);

type BoxError = Box<dyn Error + Send + Sync>;

/// Provides the connections on top of which a client speaks TLS or plain HTTP to a registry.
#[derive(Debug, Clone)]
pub(super) struct Connector {
    pub(super) proxies: Arc<Proxies>,
    direct: HttpConnector,
    to_proxy: HttpsConnector<HttpConnector>,
}

impl Connector {
    /// Creates a connector. `tls` is used only for the connection to a proxy whose own URL is
    /// `https://`.
    pub(super) fn new(proxies: Proxies, tls: ClientConfig) -> Self {
        let mut direct = HttpConnector::new();
        direct.enforce_http(false);
        direct.set_connect_timeout(Some(CONNECT_TIMEOUT));
        direct.set_nodelay(true);
        let to_proxy = HttpsConnector::from((direct.clone(), tls));
        Self { proxies: Arc::new(proxies), direct, to_proxy }
    }

    async fn connect(self, target: Uri) -> Result<Stream, BoxError> {
        let Self { proxies, direct, to_proxy } = self;
        let Some(proxy) = proxies.for_target(&target)? else {
            let io = direct.oneshot(target).await?;
            return Ok(Stream { io: Box::new(io), is_forwarded: false });
        };
        let timed_out =
            || format!("proxy {proxy} did not answer in {} s", TUNNEL_TIMEOUT.as_secs());
        let stream = timeout(TUNNEL_TIMEOUT, connect_via_proxy(to_proxy, proxy, &target)).await;
        Ok(stream.unwrap_or_else(|_| Err(timed_out()))?)
    }
}

async fn connect_via_proxy(
    mut connector: HttpsConnector<HttpConnector>,
    proxy: &Proxy,
    target: &Uri,
) -> Result<Stream, String> {
    // `poll_ready` is not needed: an `HttpConnector` with the system's resolver is always ready.
    let io = connector.call(proxy.uri.clone()).await.map_err(|error| {
        let cause = innermost(&*error);
        format!(
            "cannot connect to proxy {proxy}: {cause}; check it, or list the host in `no_proxy`"
        )
    })?;
    if !is_https(target) {
        return Ok(Stream { io: Box::new(io), is_forwarded: true });
    }
    let to = format!("{}:{}", target.host().unwrap_or_default(), port(target));
    match tunnel(Box::new(io), proxy, &to).await {
        Ok(Ok(io)) => Ok(Stream { io: Box::new(io), is_forwarded: false }),
        // tinyproxy answers a wrong password with 401.
        Ok(Err(StatusCode::PROXY_AUTHENTICATION_REQUIRED | StatusCode::UNAUTHORIZED)) => {
            Err(login_error(proxy))
        }
        Ok(Err(status)) => Err(format!(
            "proxy {proxy} answered {status} when asked for {to}: see the proxy's log, or list the \
             host in `no_proxy`"
        )),
        Err(error) => Err(format!("proxy {proxy} cannot tunnel to {to}: {}", innermost(&*error))),
    }
}

/// Sends `CONNECT` to the proxy. If the proxy refuses, the inner error is the status of its
/// response.
async fn tunnel(
    io: Box<dyn Io>,
    proxy: &Proxy,
    to: &str,
) -> Result<Result<Upgraded, StatusCode>, BoxError> {
    let mut request = Request::connect(to).header(HOST, to).body(Empty::<Bytes>::new())?;
    if let Some(authorization) = &proxy.authorization {
        request.headers_mut().insert(PROXY_AUTHORIZATION, authorization.clone());
    }
    // Send header names in title case, because some proxies do not recognise a lower-case
    // `proxy-authorization`.
    let mut client = http1::Builder::new();
    let (mut sender, connection) = client.title_case_headers(true).handshake(io).await?;
    // The spawned task cannot leak: it ends once the connection has become the tunnel, or when the
    // request is dropped.
    tokio::spawn(connection.with_upgrades());
    let response = sender.send_request(request).await?;
    if !response.status().is_success() {
        return Ok(Err(response.status()));
    }
    Ok(Ok(hyper::upgrade::on(response).await?))
}

/// Whether a response means that the proxy, not the registry, refused our credentials. The standard
/// status is 407. tinyproxy sends 401 like a registry, so it is recognised by its `Server` header.
pub(super) fn refuses_login(status: StatusCode, headers: &HeaderMap) -> bool {
    let is_from_proxy =
        headers.get(SERVER).is_some_and(|server| server.as_bytes().starts_with(b"tinyproxy"));
    status == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        || (status == StatusCode::UNAUTHORIZED && is_from_proxy)
}

/// The error message for a proxy that refused a request because the credentials were missing or
/// wrong.
pub(super) fn login_error(proxy: &Proxy) -> String {
    match proxy.authorization {
        Some(_) => format!(
            "proxy {proxy} refuses the user name or password in its URL: correct them, and \
             restart meshd"
        ),
        None => format!(
            "proxy {proxy} requires a user name and password: put USER:PASSWORD@ before the \
             host in its URL, and restart meshd"
        ),
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        Box::pin(self.clone().connect(target))
    }
}

trait Io: Read + Write + Send + Unpin {}

impl<T: Read + Write + Send + Unpin> Io for T {}

/// A connection to a registry, or to a proxy that forwards each request.
pub(super) struct Stream {
    io: Box<dyn Io>,
    is_forwarded: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        let connected = Connected::new().proxy(self.is_forwarded);
        if self.is_forwarded {
            // tinyproxy closes the connection after each response without announcing that, so a
            // second request on it would be lost. This keeps the connection out of the pool.
            connected.poison();
        }
        connected
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.io).poll_read(cx, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.io).poll_shutdown(cx)
    }
}
