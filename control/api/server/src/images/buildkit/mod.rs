//! `POST /grpc`: BuildKit's API, which the node forwards to a [`container`].
//!
//! Where this route is refused, buildx starts the same container itself. It sends no tags then, so
//! `docker build -t app .` leaves no image. But only then does it allow outputs such as
//! `push-by-digest`. buildx probes the route before it reveals the build, so a setting must choose.

mod bases;
mod container;
mod exporters;
mod solve;

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::StatusCode,
    response::Response,
};
use tokio::sync::OnceCell;

use super::grpc;
use crate::{error::ApiError, request::ConnectionPermit, shared::Shared};

const CONTROL_SERVICE: &str = "/moby.buildkit.v1.Control/";
const MANUAL: &str = "/usr/share/doc/mesh/docs/images.md#buildkit";

/// One client's connection.
struct Proxy {
    node_api: Shared,
    /// The first call that needs BuildKit connects to it.
    buildkit: OnceCell<grpc::Client>,
}

/// `POST /grpc`.
pub(crate) async fn open(
    State(node_api): State<Shared>,
    mut request: Request,
) -> Result<Response, ApiError> {
    if !node_api.runs_buildkit() {
        let text = format!(
            "BuildKit in the daemon is off: set `buildkit = \"on\"` in meshd.toml, or set \
             DOCKER_BUILDKIT=0. See {MANUAL}"
        );
        return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text));
    }
    if !grpc::asks_to_switch(request.headers()) {
        return Err(ApiError::bad_request("BuildKit's API needs the header `Upgrade: h2c`"));
    }

    let permit = request.extensions().get::<ConnectionPermit>().cloned();
    let upgrade = hyper::upgrade::on(&mut request);
    let proxy = Arc::new(Proxy { node_api, buildkit: OnceCell::new() });
    tokio::spawn(async move {
        let _permit = permit;
        if let Ok(connection) = upgrade.await {
            grpc::serve(connection, move |call| Arc::clone(&proxy).answer(call)).await;
        }
    });

    Ok(grpc::switch())
}

impl Proxy {
    async fn answer(self: Arc<Self>, call: Request) -> Result<Response, ApiError> {
        let method = call.uri().path().strip_prefix(CONTROL_SERVICE).unwrap_or_default().to_owned();
        let has_deadline = call.headers().contains_key("grpc-timeout");
        if let Some(response) = self.answer_alone(&method, has_deadline).await? {
            return Ok(response);
        }

        let buildkit = self.buildkit.get_or_try_init(|| container::connect(&self.node_api)).await?;
        match method.as_str() {
            "Solve" => solve::run(&self.node_api, buildkit, call).await,
            _ => grpc::send(buildkit.clone(), call).await,
        }
    }

    /// Gives an empty answer to a call that is no reason to start BuildKit.
    async fn answer_alone(
        &self,
        method: &str,
        has_deadline: bool,
    ) -> Result<Option<Response>, ApiError> {
        if self.buildkit.initialized() {
            return Ok(None);
        }

        let found = container::find(&self.node_api).await?;
        let exists = found.is_some();
        let runs = found.is_some_and(|container| container.runs());
        Ok(match method {
            // `buildx ls` sets a deadline. A build lists the workers without one, and must get its
            // BuildKit now, because its later calls would not wait for a pull.
            "ListWorkers" | "Info" if has_deadline && !runs => Some(grpc::success(Some(&[]))),
            "DiskUsage" if !exists => Some(grpc::success(Some(&[]))),
            "Prune" | "ListenBuildHistory" if !exists => Some(grpc::success(None)),
            _ => None,
        })
    }
}
