//! `/nodes`.

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_control::{
    command::Command,
    leader,
    model::{Node, Role},
};
use mesh_types::Revision;

use super::{
    convert,
    error::ApiError,
    find,
    quorum::{self, Departure},
    request::{Body, Params},
    shared::{Shared, read},
};

/// `GET /nodes`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::Node>>, ApiError> {
    let filters = params.filters(&["id", "name", "role", "membership", "label", "node.label"])?;
    filters.only("role", &["worker", "manager"])?;
    filters.only("membership", &["accepted", "pending"])?;
    let leadership = node_api.leadership();
    let nodes = read(&node_api, |store| {
        let cluster = store.cluster.as_ref();
        let is_selected = |node: &&Node| {
            filters.any("id", |id| node.id.to_string().starts_with(id))
                && filters.any("name", |name| node.name().starts_with(name))
                && filters.any("role", |role| role == node.spec.role.name())
                && filters.any("membership", |membership| membership == "accepted")
                && filters.labels("label", &node.description.engine_labels)
                && filters.labels("node.label", &node.spec.labels)
        };
        store
            .nodes
            .values()
            .filter(is_selected)
            .map(|node| convert::node::node(node, cluster, leadership.as_ref()))
            .collect()
    })?;
    Ok(Json(nodes))
}

/// `GET /nodes/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Json<api::Node>, ApiError> {
    let leadership = node_api.leadership();
    read(&node_api, |store| {
        let node = find::node(store, &id)?;
        Ok(Json(convert::node::node(node, store.cluster.as_ref(), leadership.as_ref())))
    })?
}

/// `POST /nodes/{id}/update`.
pub(super) async fn update(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    body: Body,
) -> Result<(), ApiError> {
    let version = params.version("node")?;
    let version = Revision::new(version).map_err(|err| ApiError::bad_request(err.to_string()))?;
    let input: api::NodeSpec = body.parse()?;
    let spec = convert::node::spec(input)?;
    let (id, role) =
        read(&node_api, |store| find::node(store, &id).map(|node| (node.id, node.spec.role)))??;
    if role == Role::Manager && spec.role == Role::Worker {
        quorum::check(&node_api, id, Departure::Demotion).await?;
    }
    node_api.propose(Command::UpdateNode { id, version, spec }).await?;
    Ok(())
}

/// `POST /mesh/node/{id}/confirm-off`.
pub(super) async fn confirm_off(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let command = read(&node_api, |store| {
        let node = find::node(store, &id)?;
        leader::confirm_off(store, node).map_err(ApiError::from)
    })?;

    node_api.propose(command.map_err(ApiError::without_grpc)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /nodes/{id}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<(), ApiError> {
    let force = params.flag("force");
    let id = read(&node_api, |store| find::node(store, &id).map(|node| node.id))??;
    // Only a forced removal can break the quorum. Without `force`, the store itself refuses to
    // remove a manager.
    if force {
        quorum::check(&node_api, id, Departure::Removal).await?;
    }
    node_api.propose(Command::RemoveNode { id, force }).await?;
    Ok(())
}
