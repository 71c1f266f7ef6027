//! The HTTP API: the Docker Engine API's swarm part, and our own additions under `/mesh/`.
//!
//! This crate owns the JSON and the messages that clients see; every decision is made behind
//! [`NodeApi`]. [`routes`] lists every route and its requirements. Handlers are grouped by object
//! (`swarm`, `nodes`, `networks`, `services`, `tasks`). `convert` translates between the
//! API's objects and the store's.

pub mod access;
pub mod attachments;
pub mod audit;
mod autolock;
mod backup;
mod balancing;
pub mod containers;
mod convert;
mod deprecated;
mod distribution;
mod doctor;
mod error;
pub mod events;
mod fan_out;
mod find;
mod flows;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod held_ports;
mod images;
mod join_tokens;
mod json_case;
mod key_rotation;
mod listen;
mod logs;
pub mod metrics;
pub mod networks;
pub mod node_api;
mod nodes;
mod paths;
mod policy;
mod quorum;
mod random_names;
mod rebalance;
mod request;
pub mod routes;
mod secrets;
mod services;
mod status;
mod swarm;
mod system;
mod tar_body;
mod task_exec;
mod task_stats;
mod tasks;
mod trace;
mod unread_body;
mod unsupported;
pub mod usage;
pub mod users;
mod volumes;
mod warnings;

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Extension, Router,
    extract::{MatchedPath, Request},
    http::{HeaderValue, Method, StatusCode, Uri, header, uri::PathAndQuery},
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use mesh_api::{API_VERSION, MIN_API_VERSION};
use mesh_control::store::Store;
use mesh_metrics::list;
use tokio::{net::UnixListener, time::timeout_at};
use tower::ServiceExt as _;

pub use access::Caller;
pub use error::ApiError;
pub use listen::{Api, Limits};
pub use node_api::NodeApi;

/// The `tracing` target of audit records. Neither the log's filter nor its rate limit applies to
/// it.
pub const AUDIT: &str = "audit";

/// The handlers' state.
type Shared = Arc<dyn NodeApi>;

/// Serves the API until the listener fails. Drop the future to stop.
///
/// # Errors
/// Those of the listener.
pub async fn serve(
    listener: UnixListener,
    limits: Limits,
    node_api: Arc<dyn NodeApi>,
) -> io::Result<()> {
    listen::serve(listener, limits, Api::new(node_api)).await
}

fn router(node_api: Shared) -> Router {
    let routes = routes::router(&node_api);
    let retry_router = routes.clone().fallback(not_found).with_state(node_api.clone());
    routes
        .fallback(move |request| retry_router.oneshot(routes::escape_slashes_in_name(request)))
        .method_not_allowed_fallback(not_found)
        .layer(Extension(Arc::<containers::Execs>::default()))
        .layer(middleware::from_fn_with_state(node_api.clone(), finish))
        .with_state(node_api)
}

/// Docker gives the same response for an unknown path and for a wrong method.
async fn not_found() -> ApiError {
    ApiError::unknown_route()
}

/// The `/v1.NN` that a request's path began with.
#[derive(Debug, Clone)]
struct RequestedVersion(String);

/// Strips `/v1.NN` from the path. This must happen before routing, so it cannot be a layer of the
/// router.
fn strip_version(mut request: Request) -> Request {
    let path = request.uri().path();
    let Some((version, rest)) = split_version(path) else { return request };
    let requested = RequestedVersion(version.to_owned());
    let rest = match request.uri().query() {
        Some(query) => format!("{rest}?{query}"),
        None => rest.to_owned(),
    };
    let Ok(path_and_query) = PathAndQuery::try_from(rest) else { return request };
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = Some(path_and_query);
    let Ok(uri) = Uri::from_parts(parts) else { return request };
    *request.uri_mut() = uri;
    request.extensions_mut().insert(requested);
    request
}

/// `/v1.51/info` → `("1.51", "/info")`. Any digits and dots are a version, as in Docker.
fn split_version(path: &str) -> Option<(&str, &str)> {
    let rest = path.strip_prefix("/v")?;
    let (version, _) = rest.split_once('/')?;
    let numeric = version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (numeric && !version.is_empty()).then(|| (version, &rest[version.len()..]))
}

/// Returns the error response if an API version is not supported.
fn refuse_version(version: &str) -> Option<Response> {
    let number = |text: &str| match text {
        "" => 0,
        // Treat a number that overflows as `u32::MAX`, so that the version is refused as too new.
        text => text.parse::<u32>().unwrap_or(u32::MAX),
    };
    let requested: Vec<u32> = version.split('.').map(number).collect();
    let known = |(major, minor): (u32, u32)| [major, minor];
    if requested[..] > known(API_VERSION)[..] {
        let (major, minor) = API_VERSION;
        return Some(
            ApiError::bad_request(format!(
                "client version {version} is too new. Maximum supported API version is \
                 {major}.{minor}"
            ))
            .into_response(),
        );
    }
    if requested[..] < known(MIN_API_VERSION)[..] {
        let (major, minor) = MIN_API_VERSION;
        // Plain text, as in Docker: such old clients do not understand JSON errors.
        let text = format!(
            "client version {version} is too old. Minimum supported API version is \
             {major}.{minor}, please upgrade your client to a newer version"
        );
        return Some((StatusCode::BAD_REQUEST, text).into_response());
    }
    None
}

/// Checks the requested version, records metrics, and adds the headers that clients expect to every
/// response.
async fn finish(
    axum::extract::State(_): axum::extract::State<Shared>,
    request: Request,
    next: Next,
) -> Response {
    let refusal = request
        .extensions()
        .get::<RequestedVersion>()
        .and_then(|version| refuse_version(&version.0));
    let start = Instant::now();
    let method = method_name(request.method());
    // Label the metrics with the route's pattern. With the actual path, clients could create any
    // number of series.
    let route = request.extensions().get::<MatchedPath>().cloned();
    let (parts, body) = request.into_parts();
    let (body, unread) = unread_body::wrap(body);
    let request = Request::from_parts(parts, body);
    let mut response = match refusal {
        Some(refusal) => {
            drop(request);
            refusal
        }
        None => next.run(request).await,
    };
    if response.status().is_client_error() || response.status().is_server_error() {
        unread.discard().await;
    }
    let route = route.as_ref().map_or("none", MatchedPath::as_str);
    list::API_REQUESTS.count(&[method, route, response.status().as_str()]);
    list::API_SECONDS.observe_since(&[method], start);
    let headers = response.headers_mut();
    let (major, minor) = API_VERSION;
    if let Ok(version) = HeaderValue::from_str(&format!("{major}.{minor}")) {
        headers.insert("api-version", version);
    }
    headers.insert("docker-experimental", HeaderValue::from_static("false"));
    headers.insert("ostype", HeaderValue::from_static("linux"));
    headers.insert(
        header::SERVER,
        HeaderValue::from_static(concat!("Docker/", env!("CARGO_PKG_VERSION"), " (linux)")),
    );
    response
}

/// Returns the metrics label for an HTTP method. Unlisted methods share the label `other`, so that
/// clients cannot create new series by inventing methods.
fn method_name(method: &Method) -> &'static str {
    match method.as_str() {
        "GET" => "GET",
        "HEAD" => "HEAD",
        "POST" => "POST",
        "PUT" => "PUT",
        "DELETE" => "DELETE",
        _ => "other",
    }
}

/// Reads the store.
fn read<T>(node_api: &Shared, reader: impl FnOnce(&Store) -> T) -> Result<T, ApiError> {
    let mut reader = Some(reader);
    let mut result = None;
    node_api.read(&mut |store| {
        if let Some(reader) = reader.take() {
            result = Some(reader(store));
        }
    })?;
    result.ok_or_else(ApiError::no_leader)
}

/// The time in ms since the epoch.
fn now_ms() -> u64 {
    jiff::Timestamp::now().as_millisecond().unsigned_abs()
}

/// Waits while a condition holds in the store, for at most `limit`. A timeout is not an error.
async fn wait_while(
    node_api: &Shared,
    limit: Duration,
    holds: impl Fn(&Store) -> bool,
) -> Result<(), ApiError> {
    let deadline = tokio::time::Instant::now() + limit;
    let mut changes = node_api.events()?.next;
    loop {
        changes.borrow_and_update();
        let holds = read(node_api, &holds)?;
        if !holds || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn versions_are_taken_off_the_path() {
        assert_eq!(split_version("/v1.51/info"), Some(("1.51", "/info")));
        assert_eq!(split_version("/v1.24/services/v1.2"), Some(("1.24", "/services/v1.2")));
        assert_eq!(split_version("/v1/info"), Some(("1", "/info")));
        for path in ["/info", "/version", "/v1.x/info", "/v1.51", "/v/x", "/"] {
            assert_eq!(split_version(path), None, "{path}");
        }
    }

    #[test]
    fn only_known_versions_pass() {
        assert!(refuse_version("1.24").is_none() && refuse_version("1.51").is_none());
        assert!(refuse_version("1.12").is_some() && refuse_version("1.52").is_some());
        for odd in ["1", "1.", ".", "1.51.1", "99999999999.1"] {
            assert!(refuse_version(odd).is_some(), "{odd}");
        }
    }

    proptest! {
        #[test]
        fn no_path_breaks_the_prefix(path in "/[ -~]{0,20}") {
            if let Some((version, rest)) = split_version(&path) {
                prop_assert!(rest.starts_with('/'));
                prop_assert_eq!(format!("/v{version}{rest}"), path);
            }
        }
    }
}
