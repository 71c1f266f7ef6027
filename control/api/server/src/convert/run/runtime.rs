//! Converts a container's IPC mode, masked paths, annotations and limits on block devices.

use mesh_api as api;
use mesh_local::Spec;
use mesh_types::{TaskId, resources::DiskRate, standalone::RuntimeOptions, template::quoted};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{convert::spec::is_empty, error::ApiError, json_case, request::typed};

/// The fields of `HostConfig` that the released [`api::HostSettings`] lacks.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct MoreSettings {
    annotations: api::Map,
    cgroup_parent: String,
    blkio_device_read_bps: Vec<Throttle>,
    blkio_device_write_bps: Vec<Throttle>,
    blkio_device_read_i_ops: Vec<Throttle>,
    blkio_device_write_i_ops: Vec<Throttle>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Throttle {
    path: String,
    rate: u64,
}

impl MoreSettings {
    /// Reads them from the body of `POST /containers/create`.
    pub(crate) fn parse(body: &Value) -> Result<Self, ApiError> {
        let host = json_case::find(body, "/HostConfig").filter(|host| host.is_object());
        host.map_or_else(|| Ok(Self::default()), |host| typed(host.clone()))
    }

    /// Adds the fields that are set to a `HostConfig`.
    pub(super) fn add_to(&self, host: &mut Value) {
        for (key, value) in json!(self).as_object().into_iter().flatten() {
            if !is_empty(value) {
                host[key] = value.clone();
            }
        }
    }
}

pub(super) fn set(
    spec: &mut Spec,
    host: &api::HostSettings,
    ipc_of: Option<TaskId>,
    more: MoreSettings,
) -> Result<(), ApiError> {
    let invalid = |text: String| Err(ApiError::bad_request(text));
    let shown = &mut spec.request["HostConfig"];
    more.add_to(shown);
    if let Some(other) = ipc_of {
        shown["IpcMode"] = format!("container:{}", other.container_id()).into();
    } else if !["private", "shareable", "host", "none"].contains(&&*host.ipc_mode) {
        let (mode, valid) = (quoted(&host.ipc_mode), "private, shareable, host, none");
        return invalid(format!("invalid --ipc {mode}: use {valid} or container:NAME"));
    }
    let mut paths = host.masked_paths.iter().chain(&host.readonly_paths).flatten();
    if let Some(path) = paths.find(|path| !path.starts_with('/')) {
        return invalid(format!("the masked or read-only path {} is not absolute", quoted(path)));
    }
    if more.annotations.contains_key("") {
        return invalid("invalid --annotation: write KEY=VALUE".to_owned());
    }
    for (kind, limits) in [
        (DiskRate::ReadBps, more.blkio_device_read_bps),
        (DiskRate::WriteBps, more.blkio_device_write_bps),
        (DiskRate::ReadIops, more.blkio_device_read_i_ops),
        (DiskRate::WriteIops, more.blkio_device_write_i_ops),
    ] {
        let limits = limits.into_iter().filter(|limit| limit.rate > 0);
        spec.task.container.tuning.disks.extend(limits.map(|it| (kind, it.path, it.rate)));
    }
    spec.runtime = RuntimeOptions {
        ipc_of,
        no_shm: host.ipc_mode == "none",
        masked_paths: host.masked_paths.clone(),
        readonly_paths: host.readonly_paths.clone(),
        annotations: more.annotations,
    };
    Ok(())
}
