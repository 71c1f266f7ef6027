//! `/mesh/attachments`: connects network namespaces of this node to the cluster's networks. Workers
//! serve these routes too.

use std::sync::Arc;

use async_trait::async_trait;
use axum::{Json, extract::State, http::StatusCode};
use mesh_api::{Attach, Attached, AttachmentKey};

use super::{
    ApiError, Shared,
    node_api::SwarmState,
    request::{Body, Params},
};

/// Connects network namespaces to the cluster's networks. Only a node that is in a cluster provides
/// it.
#[async_trait]
pub trait Attachments: Send + Sync {
    /// Creates an interface in a namespace, and returns once it carries traffic and DNS names
    /// resolve.
    ///
    /// # Errors
    /// 503 if no manager responds, 507 if no address is free. A failed attempt leaves nothing
    /// behind.
    async fn attach(self: Arc<Self>, request: Attach) -> Result<Attached, ApiError>;

    /// Removes an interface, even if no manager is reachable. A missing interface is not an error.
    ///
    /// # Errors
    /// After an error the interface is still attached.
    async fn detach(self: Arc<Self>, key: AttachmentKey) -> Result<(), ApiError>;

    /// Checks that an attached interface is still configured as it was created, and returns it.
    ///
    /// # Errors
    /// 404 if the interface is not attached, 409 if it was changed.
    async fn check(&self, key: AttachmentKey) -> Result<Attached, ApiError>;

    /// Checks that an interface could be attached to `network` now. If `service` is given, also
    /// checks that the interface could become one of its backends.
    ///
    /// # Errors
    /// Those of [`Attachments::attach`].
    async fn ready(&self, network: String, service: Option<String>) -> Result<(), ApiError>;

    /// Lists all attached interfaces.
    fn list(&self) -> Vec<Attached>;
}

/// Returns `None` if the node is in no cluster, and so has no attachments.
fn attachments_if_member(node_api: &Shared) -> Result<Option<Arc<dyn Attachments>>, ApiError> {
    match node_api.local().swarm {
        SwarmState::Inactive => Ok(None),
        _ => node_api.attachments().map(Some),
    }
}

/// `POST /mesh/attachments`.
pub(super) async fn attach(
    State(node_api): State<Shared>,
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
    node_api.attachments()?.attach(request).await.map(Json)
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
