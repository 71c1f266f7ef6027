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
    model::Source,
    volumes::{copies, plan_choice, stranded_readers},
};
use mesh_types::NodeId;

use super::{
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
    let from = site::named_node(&node_api, &input.from)?;
    let Some(node) = site::named_node(&node_api, &input.node)? else {
        return Err(ApiError::bad_request(format!("name the node with the copy of {name} to use")));
    };
    let node_name = read(&node_api, |store| store.node_name(node))?;
    if !has_copy(&node_api, &name, node).await? {
        return Err(site::missing(&name, &node_name));
    }

    let lock = lock::plan(&node_api, |store| plan_choice(store, &name, from, node))?;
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

/// A node cannot be asked about a host path or a template. Its recorded copy counts even while it
/// is down.
async fn has_copy(node_api: &Shared, name: &str, node: NodeId) -> Result<bool, ApiError> {
    let source = Source::new(name);
    if !source.is_volume() || name.contains("{{") {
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
