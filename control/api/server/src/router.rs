//! Builds the router from the table of routes, and adds what all responses have in common.

use std::{sync::Arc, time::Instant};

use axum::{
    Extension, Router,
    extract::{MatchedPath, Request},
    http::{HeaderValue, Method, header},
    middleware::{self, Next},
    response::Response,
};
use mesh_metrics::list;
use tower::ServiceExt as _;

use super::{
    access::Caller,
    containers,
    error::ApiError,
    older_api, routes,
    shared::Shared,
    unread_body,
    version::{Minor, RequestedVersion, advertised, refuse_version},
};

pub(crate) fn router(node_api: Shared) -> Router {
    let routes = routes::router(&node_api);
    let retry_router = routes
        .clone()
        .fallback(not_found)
        .method_not_allowed_fallback(not_found)
        .with_state(node_api.clone());
    routes
        .fallback(move |request| retry_router.oneshot(routes::rewrite_unmatched(request)))
        .method_not_allowed_fallback(not_found)
        .layer(Extension(Arc::<containers::Execs>::default()))
        .layer(middleware::from_fn_with_state(node_api.clone(), finish))
        .with_state(node_api)
}

/// Docker gives the same response for an unknown path and for a wrong method.
async fn not_found() -> ApiError {
    ApiError::unknown_route()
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
    let Minor(minor) = Minor::of(request.extensions());
    let is_task = matches!(request.extensions().get::<Caller>(), Some(Caller::Task(_)));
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
    if method != "HEAD" {
        response = older_api::adapt(route, minor, response).await;
    }
    list::API_REQUESTS.count(&[method, route, response.status().as_str()]);
    list::API_SECONDS.observe_since(&[method], start);
    let headers = response.headers_mut();
    let (major, minor) = advertised(is_task);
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
