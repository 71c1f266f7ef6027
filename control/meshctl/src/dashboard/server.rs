//! The dashboard's HTTP server.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::{
    cache::{Cache, Reply},
    guard::{self, Route, Token},
};
use crate::client::Client;

/// The maximum number of open connections. Further connections wait in the kernel's accept queue.
const CONNECTIONS_MAX: usize = 64;
/// The maximum size of a request's headers. It is generous, because browsers also send the cookies
/// of all other servers on localhost.
const HEADER_BYTES_MAX: usize = 64 << 10;
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum lifetime of a connection, which carries only one request. This also disconnects a
/// client that never reads its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause after `accept` has failed, for example for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The headers of every response. With Trusted Types, the browser refuses to parse any string as
/// markup.
const HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
         require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("allow", "GET"),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

struct Server {
    token: Token,
    cache: Cache,
}

/// Serves until the future is dropped.
pub(super) async fn serve(listener: TcpListener, client: Client, token: Token) {
    let server = Arc::new(Server { token, cache: Cache::new(client) });
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            server.connection(stream).await;
            drop(slot);
        });
    }
}

impl Server {
    async fn connection(&self, stream: TcpStream) {
        let service = service_fn(|request| {
            let route = guard::route(&request, &self.token);
            async move { Ok::<_, Infallible>(self.respond(route).await) }
        });
        let connection = http1::Builder::new()
            .keep_alive(false)
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(stream), service);
        // Errors are ignored, because a broken connection affects no other client.
        let _ = timeout(CONNECTION_TIMEOUT, connection).await;
    }

    async fn respond(&self, route: Route) -> Response<Full<Bytes>> {
        let json = "application/json";
        let (content_type, reply) = match route {
            Route::Asset(asset) => {
                (asset.content_type, Reply { status: StatusCode::OK, body: asset.text.into() })
            }
            Route::View(view) => (json, self.cache.get(&view).await),
            Route::Refused(status, message) => (json, Reply::error(status, message)),
        };
        let mut response = Response::new(Full::new(reply.body));
        *response.status_mut() = reply.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        for (name, value) in HEADERS {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}
