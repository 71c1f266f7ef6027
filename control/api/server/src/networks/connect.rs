//! `network connect` and `disconnect`.

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_control::{model::Task, store::Store};
use mesh_local::networks::{Join, NetworkError};
use mesh_types::TaskId;

use super::node_networks;
use crate::{
    containers::lookup,
    convert::join::join,
    error::ApiError,
    find,
    request::Body,
    shared::{Shared, read},
};

/// `POST /networks/{id}/connect`.
pub(crate) async fn connect(
    State(node_api): State<Shared>,
    Path(network): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let request: api::NetworkConnect = body.parse()?;
    let join = join(&network, &request.endpoint_config.unwrap_or_default())?;
    let networks = node_networks(&node_api)?;
    let (id, network) = networks.find(&network)?;
    let task = standalone(&node_api, &request.container, &network, "add").await?;
    complete(networks.connect(task, Join { id: Some(id), network, ..join })).await
}

/// `POST /networks/{id}/disconnect`. `Force` is ignored: no endpoint outlives its container, so
/// there are no stale endpoints to remove.
pub(crate) async fn disconnect(
    State(node_api): State<Shared>,
    Path(network): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let request: api::NetworkConnect = body.parse()?;
    let networks = node_networks(&node_api)?;
    let join = match networks.find(&network) {
        Ok((id, name)) => Join { id: Some(id), ..Join::to(name) },
        // A stopped container may still refer to a network that was removed, so allow disconnecting
        // it by name.
        Err(NetworkError::NotFound(_)) => Join::to(network),
        Err(error) => return Err(error.into()),
    };
    let task = standalone(&node_api, &request.container, &join.network, "rm").await?;
    complete(networks.disconnect(task, join)).await
}

/// Runs a connect or disconnect in its own tokio task, so that it completes even if the client
/// hangs up.
async fn complete(
    change: impl Future<Output = Result<(), ApiError>> + Send + 'static,
) -> Result<StatusCode, ApiError> {
    tokio::spawn(change).await.map_err(|error| ApiError::internal(error.to_string()))??;
    Ok(StatusCode::OK)
}

/// Finds the standalone container to connect or disconnect. A service's task is refused, because
/// only a service update can change its networks.
async fn standalone(
    node_api: &Shared,
    container: &str,
    network: &str,
    flag: &str,
) -> Result<TaskId, ApiError> {
    let service = match lookup::find(node_api, container).await {
        Ok((_, found)) => match &found.assignment.standalone {
            Some(own) if own.network_of.is_none() => return Ok(found.assignment.id),
            Some(_) => {
                return Err(ApiError::bad_request(format!(
                    "{container} shares the network namespace of another container: change the \
                     networks of that container"
                )));
            }
            None => found.assignment.service_name.clone(),
        },
        Err(error) => read(node_api, |it| service_of(it, container)).ok().flatten().ok_or(error)?,
    };
    Err(ApiError::new(
        StatusCode::FORBIDDEN,
        format!(
            "{container} is a task of service {service} and has the service's networks: use \
             `service update --network-{flag} {network} {service}`"
        ),
    ))
}

/// Looks up `needle` among the tasks of the whole cluster, and returns the name of that task's
/// service.
fn service_of(store: &Store, needle: &str) -> Option<String> {
    let has_id = |task: &&Task| !needle.is_empty() && task.id.container_id().starts_with(needle);
    let task = find::task(store, needle).ok().or_else(|| store.tasks.values().find(has_id))?;
    Some(task.service_name.clone())
}
