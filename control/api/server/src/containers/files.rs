//! `docker cp`, `diff` and `export`: access to a container's files, whether or not it is running.

use std::{collections::BTreeMap, io, os::unix::fs::MetadataExt as _, path::PathBuf};

use axum::{
    Json,
    extract::{Path, Request, State},
    http::{Method, StatusCode},
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use mesh_image::{
    Image,
    files::{self, Change, Extract, Found},
};
use mesh_types::{spec::Runtime, task::TaskAssignment};
use serde_json::{Value, json};

use super::{events::record_event, lookup::find};
use crate::{
    error::ApiError,
    node_api::containers::{Container, Files},
    request::Params,
    shared::Shared,
    tar_body,
};

const STAT_HEADER: &str = "x-docker-container-path-stat";
/// The paths that are created whenever a container starts. They are not reported as changes,
/// because Docker keeps them in a layer that `docker diff` skips.
const CREATED_AT_START: &[&str] = &[
    "/.dockerenv",
    "/dev",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/mtab",
    "/etc/resolv.conf",
    "/proc",
    "/sys",
    // These paths are removed from the diff in order, and a directory is removed only if no change
    // below it remains. So `/etc` must come after its files.
    "/etc",
];

/// `GET` and `HEAD /containers/{id}/archive`.
pub(crate) async fn read(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    method: Method,
    params: Params,
) -> Result<Response, ApiError> {
    let (task, files) = open(&node_api, &id, true).await?;
    let find = move || {
        let path = path(&params)?;
        let found = files.root().find(&path).map_err(|error| copy_error(&error, &path, &id))?;
        let stat = [(STAT_HEADER, STANDARD.encode(stat(&found).to_string()))];
        // A tuple drops in order, so the handle in `found` is closed before `files` is unmounted.
        Ok((stat, (method != Method::HEAD).then_some((found, files))))
    };
    let (stat, content) = blocking(find).await?;
    let Some(content) = content else { return Ok(stat.into_response()) };
    record_event(&node_api, &task, "archive-path", []);
    let body = tar_body::download(move |archive| {
        let packed = content.0.pack(archive);
        drop(content);
        packed
    })?;
    Ok((stat, body).into_response())
}

/// `PUT /containers/{id}/archive`: extracts an archive of any size.
pub(crate) async fn write(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let extract = |archive: tar_body::Upload| async move {
        let (as_user, keep_kinds) =
            (params.flag("copyUIDGID"), params.flag("noOverwriteDirNonDir"));
        let (task, files) = open(&node_api, &id, true).await?;
        let extract = move || {
            let path = path(&params)?;
            let owner = if as_user { files.user.clone() } else { Ok(None) };
            let options = Extract { owner: owner.map_err(ApiError::bad_request)?, keep_kinds };
            files
                .root()
                .extract(&path, archive, options)
                .map_err(|error| copy_error(&error, &path, &id))
        };
        blocking(extract).await?;
        record_event(&node_api, &task, "extract-to-dir", []);
        Ok(StatusCode::OK)
    };
    tar_body::upload(request, extract).await?
}

/// `GET /containers/{id}/export`: archives the container's root file system, without volumes and
/// other mounts.
pub(crate) async fn export(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Response, ApiError> {
    let (task, files) = open(&node_api, &id, false).await?;
    record_event(&node_api, &task, "export", []);
    tar_body::download(move |archive| files.root().export(archive))
}

/// `GET /containers/{id}/changes`.
pub(crate) async fn changes(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Json<Vec<Value>>, ApiError> {
    let (_, found) = find(&node_api, &id).await?;
    Ok(Json(changes_to_api(changed(&found).await?)))
}

/// The image with which a container's files can be compared.
pub(super) fn image_of(container: &Container) -> Result<&Image, ApiError> {
    require_own_files(container)?;
    container.image.as_ref().ok_or_else(|| {
        let name = &container.assignment.name;
        ApiError::conflict(format!(
            "the image of container {name} was removed by force: pull it again to compare them"
        ))
    })
}

pub(super) async fn changed(container: &Container) -> Result<Changes, ApiError> {
    let (upper, layers) = (container.dir.join("upper"), image_of(container)?.layers.clone());
    let name = container.assignment.name.clone();
    let compare = move || {
        files::changes(&upper, &layers).map_err(|error| {
            ApiError::internal(format!("cannot compare container {name} with its image: {error}"))
        })
    };
    blocking(compare).await.map(without_generated)
}

type Changes = BTreeMap<PathBuf, Change>;

fn without_generated(mut changes: Changes) -> Changes {
    for created in CREATED_AT_START.iter().map(std::path::Path::new) {
        if !changes.keys().any(|path| path.parent() == Some(created)) {
            changes.remove(created);
        }
    }
    changes
}

fn changes_to_api(changes: Changes) -> Vec<Value> {
    let to_json = |(path, change): (PathBuf, Change)| {
        let kind = match change {
            Change::Modified => 0,
            Change::Added => 1,
            Change::Deleted => 2,
        };
        json!({"Path": path.to_string_lossy(), "Kind": kind})
    };
    changes.into_iter().map(to_json).collect()
}

async fn open(
    node_api: &Shared,
    id: &str,
    with_mounts: bool,
) -> Result<(TaskAssignment, Files), ApiError> {
    let (containers, found) = find(node_api, id).await?;
    require_own_files(&found)?;
    let files = containers.files(found.task(), with_mounts).await?;
    Ok((found.assignment, files))
}

fn require_own_files(container: &Container) -> Result<(), ApiError> {
    match container.assignment.spec.runtime {
        Runtime::Oci => Ok(()),
        Runtime::Process => Err(ApiError::conflict(format!(
            "{} runs a host program and has no files of its own: use the node's file system",
            container.assignment.name
        ))),
    }
}

fn path(params: &Params) -> Result<String, ApiError> {
    match params.text("path") {
        "" => Err(ApiError::bad_request("bad parameter: path cannot be empty")),
        path => Ok(path.to_owned()),
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| ApiError::internal(error.to_string()))?
}

fn copy_error(error: &io::Error, path: &str, id: &str) -> ApiError {
    use io::ErrorKind as Kind;
    let message = format!("cannot copy at {path} in container {id}: {error}");
    match error.kind() {
        Kind::NotFound => {
            ApiError::not_found(format!("Could not find the file {path} in container {id}"))
        }
        Kind::ReadOnlyFilesystem => ApiError::bad_request(format!(
            "{message}: the rootfs or the volume is marked read-only, so copy to a writable volume"
        )),
        Kind::ResourceBusy => ApiError::conflict(format!(
            "{message}: a mount cannot be replaced, so change its source or use `docker exec`"
        )),
        Kind::InvalidData | Kind::UnexpectedEof => ApiError::bad_request(format!(
            "{message}: send a complete tar archive, plain or compressed by gzip or zstd"
        )),
        Kind::NotADirectory | Kind::IsADirectory | Kind::InvalidInput | Kind::InvalidFilename => {
            ApiError::bad_request(message)
        }
        _ => ApiError::internal(message),
    }
}

fn stat(found: &Found) -> Value {
    let modified = found.metadata.modified().ok();
    let modified = modified.and_then(|time| jiff::Timestamp::try_from(time).ok());
    json!({
        "name": found.name,
        "size": found.metadata.len(),
        "mode": go_mode(found.metadata.mode()),
        "mtime": modified.unwrap_or_default().to_string(),
        "linkTarget": found.link_target.clone().unwrap_or_default().to_string_lossy(),
    })
}

/// Converts a mode from stat(2) to Go's `fs.FileMode`, the format that Docker's API uses.
fn go_mode(mode: u32) -> u32 {
    const DIRECTORY: u32 = 1 << 31;
    const SYMLINK: u32 = 1 << 27;
    const DEVICE: u32 = 1 << 26;
    const PIPE: u32 = 1 << 25;
    const SOCKET: u32 = 1 << 24;
    const SETUID: u32 = 1 << 23;
    const SETGID: u32 = 1 << 22;
    const CHARACTER: u32 = 1 << 21;
    const STICKY: u32 = 1 << 20;
    let kind = match mode & 0o170_000 {
        0o010_000 => PIPE,
        0o020_000 => DEVICE | CHARACTER,
        0o040_000 => DIRECTORY,
        0o060_000 => DEVICE,
        0o120_000 => SYMLINK,
        0o140_000 => SOCKET,
        _ => 0,
    };
    let special = [(0o4000, SETUID), (0o2000, SETGID), (0o1000, STICKY)];
    let special = special.into_iter().filter(|(bit, _)| mode & bit != 0);
    special.fold(kind | (mode & 0o777), |all, (_, bit)| all | bit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_match_go() {
        let modes = [0o100_644, 0o040_755, 0o041_777, 0o120_777].map(go_mode);
        assert_eq!(modes, [420, 2_147_484_141, 2_148_532_735, 134_218_239]);
    }

    #[test]
    fn files_created_at_start_are_not_changes() {
        let count_changes = |paths: &[&str]| {
            without_generated(paths.iter().map(|path| (path.into(), Change::Added)).collect()).len()
        };
        assert_eq!(count_changes(&["/.dockerenv", "/etc", "/etc/hosts"]), 0);
        assert_eq!(count_changes(&["/etc", "/etc/hosts", "/etc/motd"]), 2);
    }
}
