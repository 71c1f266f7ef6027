//! `GET /system/df`: this node's disk usage. The daemon's own state is in an extra field, `Daemon`.

use std::{fs, io, path::Path};

use axum::{Json, extract::State};
use mesh_api as api;
use serde::Serialize;
use serde_json::{Value, json};

pub use super::disk::bytes;
use super::{
    containers,
    disk::entries,
    error::ApiError,
    images::{self, build::DIRECTORY},
    request::Params,
    shared::Shared,
    version::Minor,
    volumes,
};

/// `GET /system/df`.
pub(super) async fn disk(
    State(node_api): State<Shared>,
    Minor(minor): Minor,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let state_dir = node_api.local().engine.state_dir;
    let measured = tokio::task::spawn_blocking({
        let (state_dir, volumes) = (state_dir.clone(), node_api.volumes().clone());
        move || {
            let state_dir = Path::new(&state_dir);
            let raft = bytes(&state_dir.join("raft"))?;
            // Skip the directories that the response counts separately. Walking the images would
            // also be slow, and their sizes are already known.
            let others = entries(state_dir)?.into_iter().filter(|entry| {
                ![DIRECTORY, "containers", "images", "raft", "tasks", "volumes"]
                    .iter()
                    .any(|known| entry.file_name() == *known)
            });
            let rest = others.map(|entry| {
                let file =
                    |path: &Path| fs::symlink_metadata(path).map_or(0, |metadata| metadata.len());
                let path = entry.path();
                if path.is_dir() { bytes(&path) } else { Ok(file(&path)) }
            });
            let rest = rest.sum::<io::Result<u64>>()?;
            Ok::<_, io::Error>((
                raft,
                rest,
                bytes(&state_dir.join(DIRECTORY))?,
                volumes::usage(&volumes),
            ))
        }
    });
    let to_error = |error: io::Error| {
        ApiError::internal(format!("cannot measure the disk usage of {state_dir}: {error}"))
    };
    let (raft, rest, built, volumes) =
        measured.await.map_err(io::Error::other).and_then(|measured| measured).map_err(to_error)?;
    let (images, layers) = images::summaries(&node_api);
    let cache = json!({"ID": "buildah", "Type": "regular", "Size": built});
    let cache = Vec::from_iter((built > 0).then_some(cache));
    let containers = containers::usage(&node_api).await?;

    // All API versions get these fields, since scripts may read them.
    let mut answer = json!({
        "LayersSize": layers, "BuilderSize": built, "Images": images, "BuildCache": cache,
        "Containers": containers, "Volumes": volumes,
    });
    answer["Daemon"] = json!([{"Name": "raft", "Size": raft}, {"Name": "state", "Size": rest}]);

    if minor >= 52 {
        let verbose = params.flag("verbose");
        answer["ImageUsage"] = totals(&images, verbose, image_use);
        answer["ImageUsage"]["TotalSize"] = layers.into();
        answer["ContainerUsage"] = totals(&containers, verbose, container_use);
        answer["VolumeUsage"] = totals(&volumes, verbose, volume_use);
        answer["BuildCacheUsage"] =
            totals(&cache, verbose, |_| Use { bytes: built, is_active: false });
    }
    Ok(Json(answer))
}

/// What one object takes on the disk, apart from what it shares.
struct Use {
    bytes: u64,
    is_active: bool,
}

fn image_use(image: &api::ImageSummary) -> Use {
    let shared = u64::try_from(image.shared_size).unwrap_or(0);
    Use { bytes: image.size.saturating_sub(shared), is_active: image.containers > 0 }
}

fn container_use(container: &api::ContainerSummary) -> Use {
    let is_active = ["paused", "restarting", "running"].contains(&container.state.as_str());
    Use { bytes: container.size_rw.unwrap_or(0), is_active }
}

fn volume_use(volume: &api::Volume) -> Use {
    match &volume.usage_data {
        Some(usage) => Use { bytes: usage.size, is_active: usage.ref_count > 0 },
        None => Use { bytes: 0, is_active: true },
    }
}

/// Sums up the objects of one kind, as API version 1.52 does.
fn totals<T: Serialize>(items: &[T], verbose: bool, measure: impl Fn(&T) -> Use) -> Value {
    let (active, idle): (Vec<Use>, Vec<Use>) =
        items.iter().map(measure).partition(|item| item.is_active);
    let size = |uses: &[Use]| uses.iter().map(|item| item.bytes).sum::<u64>();

    let mut totals = json!({
        "TotalCount": items.len(), "TotalSize": size(&active) + size(&idle),
        "ActiveCount": active.len(), "Reclaimable": size(&idle),
    });
    if verbose {
        totals["Items"] = json!(items);
    }
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("a/b")).unwrap();
        fs::write(dir.path().join("a/b/c"), [0; 100]).unwrap();
        fs::write(dir.path().join("d"), [0; 10]).unwrap();
        assert_eq!(bytes(dir.path()).unwrap(), 110);
        assert_eq!(bytes(&dir.path().join("nowhere")).unwrap(), 0);
    }
}
