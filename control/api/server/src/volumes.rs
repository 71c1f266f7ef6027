//! `/volumes`: the volumes of this node, whether it is in a cluster or not.

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_types::TaskId;
use mesh_volume::{ANONYMOUS, NewVolume, Volume, VolumeError, Volumes};

use super::{
    error::ApiError,
    request::{Body, Filters, Params},
    shared::Shared,
    volume_nodes::locate,
};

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

/// Runs a volume operation on a blocking thread, since the disk may be slow.
async fn with_disk<T: Send + 'static>(
    node_api: &Shared,
    work: impl FnOnce(&Volumes) -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, ApiError> {
    let volumes = node_api.volumes().clone();
    let result = tokio::task::spawn_blocking(move || work(&volumes)).await;
    Ok(result.map_err(|error| ApiError::internal(error.to_string()))??)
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
    let wanted = |volume: &Volume| {
        filters.any("dangling", |text| ["1", "true"].contains(&text) == volume.users.is_empty())
            && filters.any("driver", |driver| driver == "local")
            && filters.any("name", |name| volume.name.contains(name))
            && filters.labels("label", &volume.labels)
    };
    let all = with_disk(&node_api, |volumes| Ok(volumes.list())).await?;
    let volumes = all.into_iter().filter(wanted).map(to_api).collect();
    // Docker refuses such a filter, but release 0.3 accepted it.
    let invalid = filters.only("dangling", &["true", "false", "1", "0"]).err();
    let warnings = invalid.map(|it| vec![format!("{}, which counts as false", it.message)]);
    Ok(Json(api::VolumeList { volumes, warnings }))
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
    Path(name): Path<String>,
) -> Result<Json<api::VolumeNodes>, ApiError> {
    locate(&node_api, &name).await.map(Json)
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
    match with_disk(&node_api, move |volumes| volumes.remove(&name)).await {
        Err(error) if error.status == StatusCode::NOT_FOUND && params.flag("force") => {}
        removed => removed?,
    }
    Ok(StatusCode::NO_CONTENT)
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
) -> Result<Json<api::VolumesPruned>, ApiError> {
    let filters = params.filters(&["all", "label", "label!"])?;
    let all = filters.values("all").is_some_and(|values| {
        values.iter().any(|value| ["1", "true"].contains(&value.to_ascii_lowercase().as_str()))
    });
    let pruned =
        with_disk(&node_api, move |volumes| prune_matching(volumes, &filters, all)).await?;
    Ok(Json(pruned))
}

fn prune_matching(
    volumes: &Volumes,
    filters: &Filters,
    all: bool,
) -> Result<api::VolumesPruned, VolumeError> {
    let mut pruned = api::VolumesPruned::default();
    for volume in volumes.list() {
        let wanted = volume.users.is_empty()
            && (all || volume.labels.contains_key(ANONYMOUS))
            && filters.labels("label", &volume.labels)
            && filters.no_labels("label!", &volume.labels);
        if !wanted {
            continue;
        }
        let bytes = volume.size();
        match volumes.remove(&volume.name) {
            Ok(()) => {
                pruned.volumes_deleted.push(volume.name);
                pruned.space_reclaimed += bytes;
            }
            // Skip a volume that came into use or was removed meanwhile. Also skip one whose record
            // is damaged, since it may be in use.
            Err(
                VolumeError::Damaged { .. }
                | VolumeError::InUse { .. }
                | VolumeError::Busy { .. }
                | VolumeError::NotFound(_),
            ) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(pruned)
}
