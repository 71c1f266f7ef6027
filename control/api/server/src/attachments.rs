//! `/mesh/attachments`: connects network namespaces of this node to the cluster's networks. Workers
//! serve these routes too.

use std::sync::Arc;

use axum::{Json, extract::State, http::StatusCode};
use mesh_api::{Attach, Attached, AttachmentKey};
use mesh_types::bandwidth::Bandwidth;

use super::{
    error::ApiError,
    node_api::{SwarmState, attachments::Attachments},
    request::{Body, Params},
    shared::Shared,
};

/// Returns `None` if the node is in no cluster, and so has no attachments.
fn attachments_if_member(node_api: &Shared) -> Result<Option<Arc<dyn Attachments>>, ApiError> {
    match node_api.local().swarm {
        SwarmState::Inactive => Ok(None),
        _ => node_api.attachments().map(Some),
    }
}

/// `POST /mesh/attachments?bandwidth=LIMIT`; the limit may be left out.
pub(super) async fn attach(
    State(node_api): State<Shared>,
    params: Params,
    body: Body,
) -> Result<Json<Attached>, ApiError> {
    let request: Attach = body.parse()?;
    let AttachmentKey { network, container, interface } = &request.key;
    for (field, text, is_valid) in [
        ("network name", network, AttachmentKey::is_name(network)),
        ("container id", container, AttachmentKey::is_name(container)),
        ("interface name", interface, AttachmentKey::is_interface(interface)),
    ] {
        if !is_valid {
            return Err(ApiError::bad_request(format!("`{text}` is not a valid {field}")));
        }
    }

    let text = params.text("bandwidth");
    if text.is_empty() {
        return node_api.attachments()?.attach(request).await.map(Json);
    }

    let limit = text
        .parse::<Bandwidth>()
        .map_err(|why| ApiError::bad_request(format!("invalid bandwidth: {why}")))?;
    node_api.attachments()?.attach_limited(request, limit).await.map(Json)
}

/// `POST /mesh/attachments/detach`.
pub(super) async fn detach(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let key = body.parse()?;
    if let Some(attachments) = attachments_if_member(&node_api)? {
        attachments.detach(key).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /mesh/attachments/check`.
pub(super) async fn check(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<Json<Attached>, ApiError> {
    let key = body.parse()?;
    node_api.attachments()?.check(key).await.map(Json)
}

/// `GET /mesh/attachments/ready?network=NAME&service=NAME`; the service may be left out.
pub(super) async fn ready(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let service = Some(params.text("service").to_owned()).filter(|name| !name.is_empty());
    node_api.attachments()?.ready(params.text("network").to_owned(), service).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `GET /mesh/attachments`.
pub(super) async fn list(State(node_api): State<Shared>) -> Result<Json<Vec<Attached>>, ApiError> {
    Ok(Json(
        attachments_if_member(&node_api)?.map(|attachments| attachments.list()).unwrap_or_default(),
    ))
}
