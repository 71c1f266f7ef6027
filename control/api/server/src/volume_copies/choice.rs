//! Tells the managers which copies tasks are to use. Nothing is copied or deleted.

use std::collections::BTreeMap;

use axum::{
    extract::{Path, State},
    http::StatusCode,
    response::Response,
};
use mesh_api as api;
use mesh_control::{
    command::{Command, VolumeChange},
    model::{Source, VolumeLock},
    volumes::{copies, empty_targets, plan_choice, removed_holder, stranded_readers},
};
use mesh_types::NodeId;

use super::{
    discovery::has_files,
    lock::{self, Held},
    progress::Progress,
    site,
};
use crate::{
    error::ApiError,
    find,
    request::{Body, Params},
    shared::{Shared, read},
};

/// `POST /mesh/volume/{name}/use`.
pub(crate) async fn choose(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
    params: Params,
    body: Body,
) -> Result<Response, ApiError> {
    let input: api::VolumeUse = body.parse()?;
    let progress = Progress::new(&params)?;

    progress.stream(move |progress| run(node_api, name, input, progress)).await
}

async fn run(
    node_api: Shared,
    name: String,
    input: api::VolumeUse,
    progress: Progress,
) -> Result<api::VolumeResult, ApiError> {
    let removed = read(&node_api, |store| removed_holder(store, &name, &input.from))?;
    let from = match removed {
        Some(node) => Some(node),
        None => site::named_node(&node_api, &input.from)?,
    };
    let node = site::named_node(&node_api, &input.node)?;

    let lock = if input.empty {
        plan_empty_start(&node_api, &name, from, node).await?
    } else {
        plan_use(&node_api, &name, from, node).await?
    };

    let node_name = read(&node_api, |store| store.node_name(lock.node))?;
    let warnings = read(&node_api, |store| stranded_readers(store, &lock))?;
    let held = Held::take(&node_api, lock.clone()).await?;
    let services = held.services.clone();

    let (held, _) = held.during(lock::wait_for_tasks(&node_api, &lock, &progress)).await?;
    held.commit().await?;

    let mut result = api::VolumeResult::new(lock::volumes_of(&lock), node_name);
    result.services = services;
    result.warnings = warnings;
    Ok(result)
}

async fn plan_use(
    node_api: &Shared,
    name: &str,
    from: Option<NodeId>,
    node: Option<NodeId>,
) -> Result<VolumeLock, ApiError> {
    let Some(node) = node else {
        return Err(ApiError::bad_request(format!("name the node with the copy of {name} to use")));
    };
    if !has_copy(node_api, name, node).await? {
        let mut error = site::missing(name, &read(node_api, |store| store.node_name(node))?);
        error.message += ". To start on an empty volume, add --empty";
        return Err(error);
    }

    lock::plan(node_api, |store| plan_choice(store, name, from, node))
}

/// Chooses the first suitable node that has no files in the volume, or only tries `node`.
async fn plan_empty_start(
    node_api: &Shared,
    name: &str,
    from: Option<NodeId>,
    node: Option<NodeId>,
) -> Result<VolumeLock, ApiError> {
    lock::plan(node_api, |store| store.check_current("`volume use --empty`"))?;

    let source = Source::new(name);
    if read(node_api, |store| store.homes.of_source(&source).next().is_none())? {
        return Err(ApiError::not_found(format!(
            "no service has data in {source}, so there is none to give up: see `meshctl volume ls \
             --cluster`"
        )));
    }

    let candidates = match node {
        Some(node) => vec![node],
        None => read(node_api, |store| empty_targets(store, name))?,
    };
    let mut failures = Vec::new();
    for node in candidates {
        match plan_empty_on(node_api, &source, from, node).await {
            Ok(lock) => return Ok(lock),
            Err(error) => failures.push(error.message),
        }
    }

    failures.dedup();
    if failures.is_empty() {
        failures.push("each active node has a copy: see `meshctl volume ls --cluster`".to_owned());
    }
    Err(ApiError::conflict(format!("cannot start on an empty {source}: {}", failures.join("; "))))
}

async fn plan_empty_on(
    node_api: &Shared,
    source: &Source,
    from: Option<NodeId>,
    node: NodeId,
) -> Result<VolumeLock, ApiError> {
    let name = source.as_str();
    let lock = lock::plan(node_api, |store| plan_choice(store, name, from, node))?;

    if source.is_movable() && has_files(node_api, node, name).await? {
        let node = read(node_api, |store| store.node_name(node))?;
        return Err(ApiError::conflict(format!(
            "node {node} has files in it: choose them without --empty, or remove that volume there"
        )));
    }
    Ok(lock)
}

/// A node cannot be asked about a host path or a template. Its recorded copy counts even while it
/// is down.
async fn has_copy(node_api: &Shared, name: &str, node: NodeId) -> Result<bool, ApiError> {
    let source = Source::new(name);
    if !source.is_movable() {
        return Ok(true);
    }
    site::check_name(name)?;

    let is_recorded = read(node_api, |store| copies(store).contains_key(&(source, node)))?;
    if is_recorded {
        return Ok(true);
    }
    node_api.has_volume(node, name).await
}

/// `POST /mesh/service/{id}/homes`.
pub(crate) async fn set_homes(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let input: api::ServiceHomes = body.parse()?;

    let change = read(&node_api, |store| {
        let service = find::service(store, &id)?.id;
        let mut slots = BTreeMap::new();
        for (slot, node) in &input.slots {
            if *slot == 0 || node.is_empty() {
                return Err(ApiError::bad_request(format!(
                    "invalid slot {slot} of service {id}: count from 1, and name a node for each"
                )));
            }
            slots.insert(*slot, find::node(store, node)?.id);
        }
        Ok::<_, ApiError>(VolumeChange::SetHomes { service, slots })
    })??;

    node_api.propose(Command::ChangeVolumes(change)).await.map_err(ApiError::without_grpc)?;
    Ok(StatusCode::NO_CONTENT)
}
