//! `GET /system/df`: this node's disk usage. The daemon's own state is in an extra field, `Daemon`.

use std::{fs, io, path::Path};

use axum::{Json, extract::State};
use serde_json::{Value, json};

pub use super::disk::bytes;
use super::{
    containers,
    disk::entries,
    error::ApiError,
    images::{self, build::DIRECTORY},
    shared::Shared,
    volumes,
};

/// `GET /system/df`.
pub(super) async fn disk(State(node_api): State<Shared>) -> Result<Json<Value>, ApiError> {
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
    Ok(Json(json!({
        "LayersSize": layers, "BuilderSize": built, "Images": images, "BuildCache": cache,
        "Containers": containers::usage(&node_api).await?,
        "Volumes": volumes,
        "Daemon": [{"Name": "raft", "Size": raft}, {"Name": "state", "Size": rest}],
    })))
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
