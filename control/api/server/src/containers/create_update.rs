//! Creates, renames, pauses and updates standalone containers. These operations are not available
//! for a container that belongs to a service.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_image::{Image, Platform, Reference, ReferenceError};
use mesh_types::{TaskId, template::quoted};

use super::lookup::find;
use crate::{
    convert::run::{self, Context},
    error::ApiError,
    images,
    node_api::{
        containers::Container,
        standalone::{Change, Lifecycle},
    },
    request::{Body, Params},
    shared::Shared,
    version::Minor,
};

/// From API version 1.53, Docker does not publish a port with an empty list of bindings. Here it
/// stays published, since clients negotiate that version unasked and scripts rely on the port.
fn empty_bindings_warning(input: &api::ContainerCreate, minor: u32) -> Option<String> {
    let empty = input.host_config.port_bindings.iter().filter(|(_, list)| list.is_empty());
    let ports = Vec::from_iter(empty.map(|(port, _)| port.as_str())).join(", ");
    if minor < 52 || ports.is_empty() {
        return None;
    }

    Some(format!(
        "{ports}: an empty list in PortBindings publishes on any free port. To publish nothing, \
         leave the port out"
    ))
}

/// `POST /containers/create`.
pub(crate) async fn create(
    State(node_api): State<Shared>,
    Minor(minor): Minor,
    params: Params,
    body: Body,
) -> Result<(StatusCode, Json<api::ContainerCreated>), ApiError> {
    let (body, mut context) = (body.value()?, Context::default());
    context.more = run::MoreSettings::parse(&body)?;
    let input = run::parse(body)?;
    let unbound = empty_bindings_warning(&input, minor);
    let name = Some(params.text("name")).filter(|name| !name.is_empty()).map(str::to_owned);
    let image = image(&node_api, &input.image, params.text("platform"))?;
    if let Some(name) = input.host_config.ipc_mode.strip_prefix("container:") {
        let other = find_referenced(&node_api, name).await?;
        if other
            .stored
            .as_ref()
            .is_none_or(|it| it.spec.request["HostConfig"]["IpcMode"] != "shareable")
        {
            return Err(ApiError::bad_request(format!(
                "container {name}: non-shareable IPC: create that container with --ipc shareable"
            )));
        }
        context.ipc_of = Some(other.task());
    }
    if let Some(other) = input.host_config.network_mode.strip_prefix("container:") {
        context.network_of = Some(find_referenced(&node_api, other).await?.task());
    }
    if let Some(other) = input.host_config.pid_mode.strip_prefix("container:") {
        context.pid_of = Some(find_referenced(&node_api, other).await?.task());
    }
    for entry in &input.host_config.volumes_from {
        let (other, mode) = entry.split_once(':').unwrap_or((entry, "rw"));
        context.inherit(find_referenced(&node_api, other).await?.mounts, mode)?;
    }
    let (spec, mut warnings) = run::container(input, &image, context)?;
    warnings.extend(unbound);
    // Docker refuses such a link on this network, but here it is accepted.
    let on_bridge = spec.networking.joins.iter().find(|join| join.network == "bridge");
    for link in on_bridge.map_or(&[][..], |join| &join.links) {
        if find(&node_api, &link.container).await.is_err() {
            let name = quoted(&link.container);
            warnings.push(format!("--link: there is no container {name}: check the name"));
        }
    }
    let lifecycle = node_api.containers().and_then(|containers| containers.lifecycle());
    let reason = "this node cannot run containers: see the startup messages in meshd's log";
    let lifecycle = lifecycle.ok_or_else(|| ApiError::unavailable(reason))?;
    warnings.extend(lifecycle.obstacles(&spec).await);
    let task = lifecycle.create(name, spec).await?;
    Ok((StatusCode::CREATED, Json(api::ContainerCreated { id: task.container_id(), warnings })))
}

/// Finds another container that a create request refers to. A missing one is not reported as 404,
/// because the client would take that for a missing image and pull it.
async fn find_referenced(node_api: &Shared, name: &str) -> Result<Container, ApiError> {
    match find(node_api, name).await {
        Err(error) if error.status == StatusCode::NOT_FOUND => {
            Err(ApiError::bad_request(error.message))
        }
        found => Ok(found?.1),
    }
}

/// Finds the image of a new container. A missing image is reported as 404, which makes clients pull
/// it.
fn image(node_api: &Shared, name: &str, platform: &str) -> Result<Image, ApiError> {
    let image =
        images::find(node_api, name).map_err(|missing| match name.parse::<Reference>() {
            Ok(_) | Err(ReferenceError::Id) => missing,
            Err(error) => ApiError::bad_request(format!("image {}: {error}", quoted(name))),
        })?;
    if platform.is_empty() {
        return Ok(image);
    }
    let wanted = platform.parse::<Platform>();
    let wanted = wanted.map_err(|error| ApiError::bad_request(error.to_string()))?;
    let actual = &image.config.platform;
    if wanted.fit(actual).is_none() {
        return Err(ApiError::not_found(format!(
            "image with reference {name} was found but its platform ({actual}) does not match the \
             specified platform ({wanted})"
        )));
    }
    Ok(image)
}

/// Finds a standalone container. If the container belongs to a service's task, fails with an error
/// that includes `hint`.
async fn find_standalone(
    node_api: &Shared,
    id: &str,
    verb: &str,
    hint: &str,
) -> Result<(Arc<dyn Lifecycle>, TaskId), ApiError> {
    let (containers, container) = find(node_api, id).await?;
    let lifecycle = container.lifecycle(&*containers).ok_or_else(|| {
        let service = &container.assignment.service_name;
        let message = format!(
            "docker {verb} is not implemented by mesh for the tasks of service {service}: {hint}"
        );
        ApiError::new(StatusCode::NOT_IMPLEMENTED, message)
    })?;
    Ok((lifecycle, container.task()))
}

/// `POST /containers/{id}/rename`.
pub(crate) async fn rename(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let hint = "their containers have the names of the tasks";
    let (lifecycle, task) = find_standalone(&node_api, &id, "rename", hint).await?;
    if find(&node_api, &id).await?.1.assignment.name == params.text("name").trim_start_matches('/')
    {
        let text = "Renaming a container with the same name as its current name: give another";
        return Err(ApiError::bad_request(text));
    }
    lifecycle.rename(task, params.text("name").to_owned()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/pause`, and `/unpause`.
pub(crate) async fn set_paused<const PAUSED: bool>(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let hint = "`docker service scale SERVICE=0` ends them";
    let (lifecycle, task) = find_standalone(&node_api, &id, "pause", hint).await?;
    lifecycle.set_paused(task, PAUSED).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/update`.
pub(crate) async fn update(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    body: Body,
) -> Result<Json<api::ContainerUpdated>, ApiError> {
    let input = body.value()?;
    let hint = "limits are set by `docker service update --limit-memory`";
    let (lifecycle, task) = find_standalone(&node_api, &id, "update", hint).await?;
    let change: Change = Box::new(move |spec| run::update(spec, input));
    lifecycle.update(task, change).await?;
    Ok(Json(api::ContainerUpdated::default()))
}
