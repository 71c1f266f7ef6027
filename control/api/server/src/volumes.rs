//! `/volumes`: the volumes of this node, whether it is in a cluster or not.

use std::time::Duration;

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_types::TaskId;
use mesh_volume::{ANONYMOUS, NewVolume, Volume, VolumeError, Volumes};
use regex::Regex;

use super::{
    access::{Access, volumes::locate},
    error::ApiError,
    request::{Body, Params, is_true},
    shared::{Shared, with_disk},
    volume_copies::records,
};

/// How long a removal waits for a manager, before it goes on without one.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a prune of named volumes waits for a manager, before it fails.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(10);

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        let status = match &error {
            VolumeError::Invalid(_) => StatusCode::BAD_REQUEST,
            VolumeError::NotFound(_) => StatusCode::NOT_FOUND,
            VolumeError::InUse { .. } | VolumeError::Busy { .. } => StatusCode::CONFLICT,
            VolumeError::Mount { .. } | VolumeError::Damaged { .. } | VolumeError::Io { .. } => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        let VolumeError::InUse { name, users } = error else {
            return Self::new(status, error.to_string());
        };
        // The volume store identifies the containers that use a volume by task id, but clients
        // expect container ids.
        let id = |user: &str| user.parse().map_or_else(|_| user.to_owned(), TaskId::container_id);
        let users = users.split(", ").map(id).collect::<Vec<_>>().join(", ");
        Self::new(status, VolumeError::InUse { name, users }.to_string())
    }
}

fn to_api(volume: Volume) -> api::Volume {
    api::Volume {
        created_at: format!("{:.0}", volume.created),
        driver: "local".into(),
        labels: volume.labels,
        mountpoint: volume.path.display().to_string(),
        name: volume.name,
        options: (!volume.options.is_empty()).then_some(volume.options),
        scope: "local".into(),
        usage_data: None,
    }
}

/// Lists the volumes on this node's disk with their sizes, for `GET /system/df`. This walks whole
/// directory trees. As in Docker, volumes with driver options are left out: they may be network
/// mounts, whose servers may be slow or unreachable.
pub(super) fn usage(volumes: &Volumes) -> Vec<api::Volume> {
    let with_usage = |volume: Volume| {
        let usage = api::VolumeUsage { size: volume.size(), ref_count: volume.users.len() };
        api::Volume { usage_data: Some(usage), ..to_api(volume) }
    };
    let on_disk = volumes.list().into_iter().filter(|volume| volume.options.is_empty());
    on_disk.map(with_usage).collect()
}

/// `GET /volumes`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::VolumeList>, ApiError> {
    let filters = params.filters(&["dangling", "driver", "label", "name"])?;
    filters.check_boolean("dangling", is_true)?;

    let names = filters.values("name").into_iter().flatten();
    let patterns: Vec<Regex> = names.filter_map(|name| Regex::new(name).ok()).collect();
    let wanted = |volume: &Volume| {
        let has_name = filters.any("name", |name| volume.name.contains(name))
            || patterns.iter().any(|pattern| pattern.is_match(&volume.name));

        has_name
            && filters.any("dangling", |text| is_true(text) == volume.users.is_empty())
            && filters.any("driver", |driver| driver == "local")
            && filters.labels("label", &volume.labels)
    };
    let all = with_disk(&node_api, |volumes| Ok(volumes.list())).await?;
    let volumes = all.into_iter().filter(wanted).map(to_api).collect();
    Ok(Json(api::VolumeList { volumes, warnings: None }))
}

/// `GET /volumes/{name}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
) -> Result<Json<api::Volume>, ApiError> {
    Ok(Json(to_api(with_disk(&node_api, move |volumes| volumes.get(&name)).await?)))
}

/// `GET /mesh/volume/{name}/nodes`: lists the nodes that have the volume. All nodes are queried
/// concurrently.
pub(super) async fn nodes(
    State(node_api): State<Shared>,
    access: Access,
    Path(name): Path<String>,
) -> Result<Json<api::VolumeNodes>, ApiError> {
    locate(&access, &node_api, &name).await.map(Json)
}

/// `POST /volumes/create`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<(StatusCode, Json<api::Volume>), ApiError> {
    let input: api::VolumeCreate = body.parse()?;
    if input.cluster_volume_spec.is_some() {
        return Err(ApiError::not_implemented("a cluster volume (ClusterVolumeSpec)"));
    }
    let new = NewVolume {
        name: (!input.name.is_empty()).then_some(input.name),
        driver: input.driver,
        labels: input.labels,
        options: input.driver_opts,
    };
    let created = with_disk(&node_api, |volumes| volumes.create(new)).await?;
    Ok((StatusCode::CREATED, Json(to_api(created))))
}

/// `DELETE /volumes/{name}`. With `force`, a missing volume is not an error.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let kept = records::kept(&node_api, REMOVE_TIMEOUT).await.unwrap_or_default();
    if let Some(keep) = kept.get(&name).filter(|keep| keep.is_locked) {
        return Err(ApiError::conflict(format!(
            "remove {name}: volume is in use - {}: try again when that has ended",
            keep.reason
        )));
    }

    to_completion(async move {
        records::free_old_copy(&node_api, name.clone(), REMOVE_TIMEOUT).await?;

        let names = [name.clone()];
        match with_disk(&node_api, move |volumes| volumes.remove(&name)).await {
            Err(error) if error.status == StatusCode::NOT_FOUND && params.flag("force") => {}
            removed => removed?,
        }

        records::forget(&node_api, &names).await;
        Ok(StatusCode::NO_CONTENT)
    })
    .await
}

/// `PUT /volumes/{name}`: Docker can update only cluster volumes, and mesh has none.
pub(super) async fn update(State(_): State<Shared>, body: Body) -> Result<StatusCode, ApiError> {
    let _: serde_json::Map<String, serde_json::Value> = body.parse()?;
    Err(ApiError::not_implemented("changing a volume"))
}

/// `POST /volumes/prune`: removes unused volumes. Without the filter `all`, it removes only
/// anonymous volumes.
pub(super) async fn prune(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::VolumePruneReport>, ApiError> {
    let filters = params.filters(&["all", "label", "label!"])?;
    let means_all = |value: &str| is_true(&value.to_ascii_lowercase());
    filters.check_boolean("all", means_all)?;
    let all = filters.values("all").is_some() && filters.any("all", means_all);

    // As in Docker, a volume with mount options stays: its next user would get a local directory.
    let mut unused = with_disk(&node_api, |volumes| Ok(volumes.list())).await?;
    unused.retain(|volume| {
        volume.users.is_empty()
            && volume.options.is_empty()
            && (all || !is_named(volume))
            && filters.labels("label", &volume.labels)
            && filters.no_labels("label!", &volume.labels)
    });

    to_completion(async move {
        let mut report = api::VolumePruneReport::default();
        let result = remove_unneeded(&node_api, unused, &mut report).await;

        records::forget(&node_api, &report.pruned.volumes_deleted).await;
        result.map(|()| Json(report))
    })
    .await
}

/// Goes on if the client disconnects, so that the managers learn of each removal.
async fn to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
) -> Result<T, ApiError> {
    tokio::spawn(work).await.map_err(|error| ApiError::internal(error.to_string()))?
}

fn is_named(volume: &Volume) -> bool {
    !volume.labels.contains_key(ANONYMOUS)
}

async fn remove_unneeded(
    node_api: &Shared,
    unused: Vec<Volume>,
    report: &mut api::VolumePruneReport,
) -> Result<(), ApiError> {
    if unused.is_empty() {
        return Ok(());
    }

    let mut kept = if unused.iter().any(is_named) {
        records::kept(node_api, PRUNE_TIMEOUT).await.map_err(cannot_prune)?
    } else {
        records::kept(node_api, REMOVE_TIMEOUT).await.unwrap_or_default()
    };

    // One volume that cannot be removed fails the request, but does not keep the others.
    let mut outcome = Ok(());
    for volume in unused {
        let name = volume.name.clone();
        let mut bytes = 0;
        if !kept.contains_key(&name) {
            let asks_again = is_named(&volume);
            bytes = with_disk(node_api, move |_| Ok(volume.size())).await?;

            // Measuring and removing can take minutes, in which a move may have filled this volume.
            if asks_again {
                kept = records::kept(node_api, PRUNE_TIMEOUT).await.map_err(cannot_prune)?;
            }
        }

        if let Some(keep) = kept.remove(&name) {
            report.volumes_kept.insert(name, keep.reason);
        } else {
            let removed = prune_one(node_api, name, bytes, report).await;
            outcome = outcome.and(removed);
        }
    }
    outcome
}

async fn prune_one(
    node_api: &Shared,
    name: String,
    bytes: u64,
    report: &mut api::VolumePruneReport,
) -> Result<(), ApiError> {
    if let Some(reason) = late_write(node_api, name.clone()).await? {
        report.volumes_kept.insert(name, reason);
    } else if remove_if_unused(node_api, name.clone()).await? {
        report.pruned.volumes_deleted.push(name);
        report.pruned.space_reclaimed += bytes;
    }
    Ok(())
}

/// Why the copy that a move has left behind is more than a duplicate, if it is.
async fn late_write(node_api: &Shared, name: String) -> Result<Option<String>, ApiError> {
    let changed = with_disk(node_api, move |volumes| volumes.changed_since_sent(&name)).await?;

    Ok(changed.map(|path| {
        format!("{path:?} has changed since the move: copy what you need, and use `volume rm`")
    }))
}

fn cannot_prune(error: ApiError) -> ApiError {
    ApiError::unavailable(format!(
        "cannot prune named volumes, since only a manager knows which of them services need \
         ({error}): try again later, leave out --all, or remove them by name with `volume rm`"
    ))
}

async fn remove_if_unused(node_api: &Shared, name: String) -> Result<bool, ApiError> {
    with_disk(node_api, move |volumes| match volumes.remove(&name) {
        Ok(()) => Ok(true),
        // Skip a volume that came into use or was removed meanwhile. Also skip one whose record is
        // damaged, since it may be in use.
        Err(
            VolumeError::Damaged { .. }
            | VolumeError::InUse { .. }
            | VolumeError::Busy { .. }
            | VolumeError::NotFound(_),
        ) => Ok(false),
        Err(error) => Err(error),
    })
    .await
}
