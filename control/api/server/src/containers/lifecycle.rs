//! Starts, stops and removes containers. Requests for a standalone container go to the node's
//! `Lifecycle`. When the container of a task is stopped, its service reacts as it does to any other
//! exit.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Json,
    body::Body,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use mesh_api as api;
use mesh_local::{Status, Stop};
use mesh_types::{TaskId, signal::parse_signal, spec::RestartCondition};
use tokio::time::interval;

use super::{
    events::record_event,
    exec::requested_size,
    inspect,
    lookup::{all, find},
};
use crate::{
    error::ApiError,
    node_api::{
        containers::{Container, Containers},
        standalone::Until,
    },
    request::Params,
    shared::Shared,
    time::until_ms,
};

/// The default time between the stop signal and SIGKILL.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);
/// How long a killed container may take to exit. After that it is assumed to hang in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often `wait` checks whether a container has been removed.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest body of a `start` request that counts as empty, in bytes. It allows `null` or `{}`,
/// but is too short to hold settings.
const EMPTY_BODY_MAX: u64 = 7;

fn signal(params: &Params) -> Result<Option<i32>, ApiError> {
    let text = params.text("signal");
    let parsed = (!text.is_empty()).then(|| parse_signal(text)).transpose();
    parsed.map_err(|_| ApiError::bad_request(format!("Invalid signal: {text}")))
}

/// How long the container may take to stop; `None` means no limit.
fn grace(params: &Params, container: &Container) -> Result<Option<Duration>, ApiError> {
    let text = params.text("t");
    if text.is_empty() {
        return Ok(Some(container.assignment.spec.stop_grace_period.unwrap_or(DEFAULT_GRACE)));
    }
    let seconds: i64 = text.parse().map_err(|_| {
        ApiError::bad_request(format!(
            "invalid value for \"t\": `{text}` is not a number of seconds"
        ))
    })?;
    Ok(u64::try_from(seconds).ok().map(Duration::from_secs))
}

fn stop_options(params: &Params, container: &Container) -> Result<Stop, ApiError> {
    Ok(Stop { signal: signal(params)?, grace: grace(params, container)?, restarts: false })
}

fn status_of(changed: bool) -> StatusCode {
    if changed { StatusCode::NO_CONTENT } else { StatusCode::NOT_MODIFIED }
}

/// Stops the container of a task, and waits until it has exited.
async fn stop_task(
    containers: &dyn Containers,
    container: &Container,
    params: &Params,
) -> Result<(), ApiError> {
    let Stop { signal, grace, .. } = stop_options(params, container)?;
    containers.stop(container.task(), signal, grace).await?;
    containers.exit(container.task()).await.map(drop)
}

/// `POST /containers/{id}/stop`.
pub(crate) async fn stop(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let (containers, container) = find(&node_api, &id).await?;
    if let Some(lifecycle) = container.lifecycle(&*containers) {
        let stop = stop_options(&params, &container)?;
        return lifecycle.stop(container.task(), stop).await.map(status_of);
    }
    if !container.runs() {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    stop_task(&*containers, &container, &params).await?;
    record_event(&node_api, &container.assignment, "stop", []);
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/restart`. A task's container is just stopped, and its service starts a
/// replacement. The request fails if the service would not do so.
pub(crate) async fn restart(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let (containers, container) = find(&node_api, &id).await?;
    if let Some(lifecycle) = container.lifecycle(&*containers) {
        let stop = stop_options(&params, &container)?;
        lifecycle.restart(container.task(), stop).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let task = &container.assignment;
    let replaced = task.spec.restart.condition == RestartCondition::Any;
    if !container.runs() || !replaced {
        let service = &task.service_name;
        let reason = if replaced {
            "it has ended"
        } else {
            "its service does not replace a task that exits with status 0"
        };
        return Err(ApiError::conflict(format!(
            "Cannot restart container {id}: {reason}; `docker service update --force {service}` \
             creates new containers"
        )));
    }
    stop_task(&*containers, &container, &params).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/{id}/start`.
pub(crate) async fn start(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<StatusCode, ApiError> {
    let length = headers.get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    if length > Some(EMPTY_BODY_MAX) || headers.contains_key(header::TRANSFER_ENCODING) {
        return Err(ApiError::bad_request(
            "starting container with non-empty request body is not supported: give the settings \
             when the container is created",
        ));
    }
    if !params.text("checkpoint").is_empty() {
        return Err(ApiError::not_implemented("--checkpoint (checkpoint)"));
    }
    let (containers, container) = find(&node_api, &id).await?;
    if let Some(lifecycle) = container.lifecycle(&*containers) {
        return lifecycle.start(container.task()).await.map(status_of);
    }
    if container.runs() {
        return Ok(StatusCode::NOT_MODIFIED);
    }
    let service = &container.assignment.service_name;
    Err(ApiError::conflict(format!(
        "Cannot start container {id}: service {service} starts its own containers; `docker service \
         update --force {service}` creates new containers"
    )))
}

/// `POST /containers/{id}/kill`.
pub(crate) async fn kill(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let signal = signal(&params)?;
    let (containers, container) = find(&node_api, &id).await?;
    if let Some(lifecycle) = container.lifecycle(&*containers) {
        let signal = signal.unwrap_or(SIGKILL);
        lifecycle.kill(container.task(), signal).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    if !container.runs() {
        let message = format!("cannot kill container: {id}: container {id} is not running");
        return Err(ApiError::conflict(message));
    }
    match signal {
        None | Some(SIGKILL) => kill_task(&*containers, container.task()).await?,
        Some(signal) => containers.signal(container.task(), signal).await?,
    }
    let signal = signal.unwrap_or(SIGKILL).to_string();
    record_event(&node_api, &container.assignment, "kill", [("signal", signal)]);
    Ok(StatusCode::NO_CONTENT)
}

const SIGKILL: i32 = 9;

async fn kill_task(containers: &dyn Containers, task: TaskId) -> Result<(), ApiError> {
    containers.stop(task, Some(SIGKILL), Some(Duration::ZERO)).await?;
    let stuck = || {
        ApiError::internal("the container was killed but has not exited: it is stuck in the kernel")
    };
    tokio::time::timeout(KILL_TIMEOUT, containers.exit(task)).await.map_err(|_| stuck())?.map(drop)
}

/// `POST /containers/{id}/wait`: sends the headers at once, and the exit status when it is known.
pub(crate) async fn wait(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let until = match params.text("condition") {
        "" | "not-running" => Until::NotRunning,
        "next-exit" => Until::NextExit,
        "removed" => Until::Removed,
        other => return Err(ApiError::bad_request(format!("invalid condition: \"{other}\""))),
    };
    let (containers, container) = find(&node_api, &id).await?;
    // Begin waiting before the response headers are sent. `docker run` starts the container as soon
    // as it receives the headers, so a quick exit could otherwise be missed.
    let waiting = match container.lifecycle(&*containers) {
        Some(lifecycle) => lifecycle.wait(container.task(), until).await?,
        None => Box::pin(wait_for_task(containers, container, until)),
    };
    let end = async move {
        let body = match waiting.await {
            Ok(code) => serde_json::to_vec(&api::ContainerEnd { status_code: code.into() }),
            Err(error) => {
                let error = serde_json::json!({"Message": error.message});
                serde_json::to_vec(&serde_json::json!({"StatusCode": 255, "Error": error}))
            }
        };
        Ok::<_, Infallible>(Bytes::from(body.unwrap_or_default()))
    };
    // Send a space to flush the headers. It is harmless before the JSON, whereas an empty chunk
    // would end the stream.
    let first = futures::stream::once(async { Ok(Bytes::from_static(b" ")) });
    let body = Body::from_stream(futures::StreamExt::chain(first, futures::stream::once(end)));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

async fn wait_for_task(
    containers: Arc<dyn Containers>,
    container: Container,
    until: Until,
) -> Result<i32, ApiError> {
    // A service's task never runs twice. If it has already exited, `next-exit` therefore waits for
    // its removal.
    let awaits_removal = until == Until::Removed || (until == Until::NextExit && !container.runs());
    let code = match &container.end {
        Some(end) => Ok(end.code),
        None => containers.exit(container.task()).await,
    };
    let mut ticks = interval(POLL_INTERVAL);
    while awaits_removal && containers.is_there(container.task()).await {
        ticks.tick().await;
    }
    code
}

/// `POST /containers/{id}/resize`.
pub(crate) async fn resize(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<(), ApiError> {
    let size = requested_size(&params)?;
    let (containers, container) = find(&node_api, &id).await?;
    if !container.runs() {
        return Err(ApiError::conflict(format!("container {id} is not running")));
    }
    containers.resize(container.task(), size).await?;
    let size = [("height", size.rows.to_string()), ("width", size.columns.to_string())];
    record_event(&node_api, &container.assignment, "resize", size);
    Ok(())
}

/// `DELETE /containers/{id}`: removes an exited container's files, including its logs.
pub(crate) async fn remove(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    if params.flag("link") {
        return Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            "mesh cannot remove a link (rm --link): create the container again without that link",
        ));
    }
    let (containers, container) = find(&node_api, &id).await?;
    if let Some(lifecycle) = container.lifecycle(&*containers) {
        let (force, volumes) = (params.flag("force"), params.flag("v"));
        lifecycle.remove(container.task(), force, volumes).await?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let name = &container.assignment.name;
    if container.runs() {
        if !params.flag("force") {
            return Err(ApiError::conflict(format!(
                "cannot remove container \"{id}\": container is running: stop the container \
                 before removing or force remove"
            )));
        }
        kill_task(&*containers, container.task()).await?;
    } else if container.state() == Status::Created {
        return Err(ApiError::conflict(format!(
            "cannot remove container \"/{name}\": its service is about to start it"
        )));
    }
    containers.remove(container.task()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /containers/prune`.
pub(crate) async fn prune(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::ContainersPruned>, ApiError> {
    let filters = params.filters(&["label", "label!", "until"])?;
    let until_ms = until_ms(&filters)?;
    let mut pruned = api::ContainersPruned::default();
    let Some(containers) = node_api.containers() else { return Ok(Json(pruned)) };

    // One container that cannot be removed fails the request, but does not keep the others.
    let mut outcome: Result<(), ApiError> = Ok(());
    for container in all(&node_api).await? {
        let labels = inspect::labels(&container.assignment);
        let is_unused = container.state() == Status::Created && container.stored.is_some();
        let should_prune = (is_unused || container.state() == Status::Exited)
            && until_ms.is_none_or(|until| container.created_ms < until)
            && filters.labels("label", &labels)
            && filters.no_labels("label!", &labels);
        if !should_prune {
            continue;
        }

        let task = container.task();
        let size = inspect::size(&container).await.unwrap_or_default();
        let removed = match container.lifecycle(&*containers) {
            Some(lifecycle) => lifecycle.remove(task, false, false).await,
            None => containers.remove(task).await,
        };
        match removed {
            // Another client has started or removed the container since it was listed.
            Err(error) if error.status.is_client_error() => {}
            Err(error) => outcome = outcome.and(Err(error)),
            Ok(()) => {
                pruned.space_reclaimed += size;
                pruned.containers_deleted.push(task.container_id());
            }
        }
    }

    let reclaimed = [("reclaimed".to_owned(), pruned.space_reclaimed.to_string())];
    node_api.local_events().record("container", "prune", String::new(), reclaimed.into());
    outcome.map(|()| Json(pruned))
}
