//! Serves the metrics on a separate address, for scrapers without access to the API's socket. There
//! is no authentication: the metrics hold no secrets, and the endpoint is read-only.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Router,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
    routing::get,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use mesh_metrics::CONTENT_TYPE;
use tokio::{net::TcpListener, sync::Semaphore, time::timeout};

use super::node_api::NodeApi;

/// The maximum number of concurrent connections. Others wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 16;
/// How long a request's headers may take to arrive.
const HEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum size of a request's line and headers.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// Binds the address.
///
/// # Errors
/// The kernel's error, with the address added.
pub async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        io::Error::new(error.kind(), format!("cannot serve metrics on {address}: {error}"))
    })
}

/// Serves `GET /metrics`, and nothing else, until dropped.
pub async fn serve(listener: TcpListener, node_api: Arc<dyn NodeApi>) {
    let router = Router::new().route("/metrics", get(scrape)).with_state(node_api);
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // This cannot fail, because the semaphore is never closed.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Errors of `accept`, such as a lack of file descriptors, are temporary. Wait and
                // retry.
                tracing::debug!(%error, "cannot accept a metrics connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            let mut http = hyper::server::conn::http1::Builder::new();
            http.timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .max_buf_size(HEAD_BYTES_MAX)
                .keep_alive(false);
            // Ignore a failed connection: the scraper sees the failure itself.
            let _ =
                timeout(CONNECTION_TIMEOUT, http.serve_connection(TokioIo::new(stream), service))
                    .await;
            drop(permit);
        });
    }
}

/// `GET /metrics`.
pub(crate) async fn scrape(State(node_api): State<Arc<dyn NodeApi>>) -> Response {
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], node_api.metrics().await).into_response()
}
