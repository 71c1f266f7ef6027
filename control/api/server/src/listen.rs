//! Serves the API's unix socket. It limits the number of connections, the size of request headers
//! and the time to send them, so that one slow or faulty client cannot starve the others.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use axum::{Router, body::Body, extract::Request, response::Response};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh_control::rate_limit::{Allowance, Rate};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{UnixListener, UnixStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::Instant,
};
use tower::ServiceExt as _;

use super::{
    access::Caller, node_api::NodeApi, request::ConnectionPermit, router::router,
    version::strip_version,
};

/// The limits on clients.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// How long a connection may be idle, or may take to send a request's headers.
    pub request: Duration,
    /// The maximum size of a request's line and headers, in bytes.
    pub headers: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: 1024, request: Duration::from_secs(60), headers: 64 << 10 }
    }
}

/// The API of one node, for any transport. Clones share their `exec` sessions.
#[derive(Debug, Clone)]
pub struct Api(Router);

impl Api {
    /// Builds the router.
    #[must_use]
    pub fn new(node_api: Arc<dyn NodeApi>) -> Self {
        Self(router(node_api))
    }

    /// Answers one request of `caller`.
    pub async fn answer(self, caller: Caller, request: Request) -> Response {
        let mut request = strip_version(request);
        request.extensions_mut().insert(caller);
        let Ok(response) = self.0.oneshot(request).await;
        response
    }

    /// Serves the requests of `caller` on one connection. A request that upgrades the connection
    /// takes `stream` and `permit` with it, so both can outlive this call.
    pub async fn serve_connection(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        caller: Caller,
        limits: Limits,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let permit = permit.map(|permit| ConnectionPermit { _permit: Arc::new(permit) });
        let service = service_fn(move |request: http::Request<Incoming>| {
            let mut request = request.map(Body::new);
            if let Some(permit) = &permit {
                request.extensions_mut().insert(permit.clone());
            }
            let answer = self.clone().answer(caller, request);
            async move { Ok::<_, Infallible>(answer.await) }
        });
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.request)
            .max_buf_size(limits.headers)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "an API connection failed");
        }
    }
}

/// The rate limit for log messages about refused connections.
const LOG_RATE: Rate = Rate { burst: 5, every: Duration::from_secs(10) };

/// Serves until the listener fails.
pub(super) async fn serve(listener: UnixListener, limits: Limits, api: Api) -> io::Result<()> {
    let permits = Arc::new(Semaphore::new(limits.connections));
    let (mut logged, start) = (Allowance::default(), Instant::now());
    // The set owns the connections' tasks, so dropping this future closes them along with the
    // listener.
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                // The usual cause is a lack of file descriptors, so give connections time to close.
                tracing::warn!(%error, "cannot accept connections to the API");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            if logged.take(LOG_RATE, start.elapsed()) {
                tracing::warn!(most = limits.connections, "too many connections to the API");
            }
            reject(&stream, limits.connections);
            continue;
        };
        let caller = Caller::Local { uid: stream.peer_cred().ok().map(|peer| peer.uid()) };
        connections.spawn(api.clone().serve_connection(stream, caller, limits, Some(permit)));
    }
}

/// Sends a 503 response, if that is possible without blocking.
fn reject(stream: &UnixStream, max: usize) {
    let body = format!("{{\"message\":\"too many connections to this daemon: at most {max}\"}}");
    let answer = format!(
        "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    );
    let _ = stream.try_write(answer.as_bytes());
}
