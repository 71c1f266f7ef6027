//! Docker features that mesh lacks. Each refusal names the feature and suggests an alternative.

use axum::{
    Json,
    extract::{Path, State},
    http::{StatusCode, Uri},
};
use serde_json::{Value, json};

use super::{containers::lookup::find, error::ApiError, shared::Shared};

/// For the path of an unsupported request, returns the Docker command that sends it and advice on
/// what to use instead.
fn reason(path: &str) -> (&'static str, &'static str) {
    let mut parts = path.split('/').skip(1);
    match (parts.next(), parts.nth(1)) {
        (Some("plugins"), _) => return ("docker plugin", "use the built-in drivers"),
        (_, Some("checkpoints")) => {
            return ("docker checkpoint", "keep state in a volume, and stop the container");
        }
        _ => {}
    }
    match path.rsplit('/').next().unwrap_or_default() {
        "ws" => ("attaching over WebSocket", "use `docker attach`, which needs no WebSocket"),
        "search" => ("docker search", "search on the registry's website"),
        _ => ("cancelling a build by its id", "close the build's connection"),
    }
}

fn refusal(uri: &Uri) -> ApiError {
    let (command, hint) = reason(uri.path());
    let message = format!(
        "{command} is not implemented by mesh: {hint}. \
         See /usr/share/doc/mesh/docs/differences.md#not-available"
    );
    ApiError::new(StatusCode::NOT_IMPLEMENTED, message)
}

/// Refuses an operation on a container. An unknown container gets a 404 instead.
pub(super) async fn refuse_for_container(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    uri: Uri,
) -> ApiError {
    find(&node_api, &id).await.err().unwrap_or_else(|| refusal(&uri))
}

/// Refuses an unsupported operation that does not refer to a container.
pub(super) async fn refuse(uri: Uri) -> ApiError {
    refusal(&uri)
}

/// `GET /plugins/NAME/json`, which `docker inspect` tries for a name that matches no other object.
pub(super) async fn inspect_plugin(Path(name): Path<String>, uri: Uri) -> ApiError {
    match name.strip_suffix("/json") {
        Some(name) => ApiError::not_found(format!("plugin \"{name}\" not found")),
        None => refusal(&uri),
    }
}

/// `GET /plugins`.
pub(super) async fn list_plugins() -> Json<Value> {
    Json(json!([]))
}
