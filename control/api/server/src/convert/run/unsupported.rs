//! The settings of `docker run` that mesh lacks.

use mesh_types::template::quoted;
use serde_json::Value;

use crate::{convert::spec::is_empty, error::ApiError, json_case};

/// The unsupported fields. Each entry has the JSON pointer, the CLI flag that sets the field, and
/// the non-zero values that are accepted anyway.
const FIELDS: &[(&str, &str, &[&str])] = &[
    ("/HostConfig/Annotations", "--annotation", &[]),
    ("/HostConfig/BlkioDeviceReadBps", "--device-read-bps", &[]),
    ("/HostConfig/BlkioDeviceReadIOps", "--device-read-iops", &[]),
    ("/HostConfig/BlkioDeviceWriteBps", "--device-write-bps", &[]),
    ("/HostConfig/BlkioDeviceWriteIOps", "--device-write-iops", &[]),
    ("/HostConfig/BlkioWeight", "--blkio-weight", &[]),
    ("/HostConfig/BlkioWeightDevice", "--blkio-weight-device", &[]),
    ("/HostConfig/Cgroup", "the cgroup", &[]),
    ("/HostConfig/CgroupParent", "--cgroup-parent", &[]),
    ("/HostConfig/CgroupnsMode", "--cgroupns", &["private", "host"]),
    ("/HostConfig/CpuCount", "--cpu-count", &[]),
    ("/HostConfig/CpuPercent", "--cpu-percent", &[]),
    ("/HostConfig/CpuRealtimePeriod", "--cpu-rt-period", &[]),
    ("/HostConfig/CpuRealtimeRuntime", "--cpu-rt-runtime", &[]),
    ("/HostConfig/IOMaximumBandwidth", "--io-maxbandwidth", &[]),
    ("/HostConfig/IOMaximumIOps", "--io-maxiops", &[]),
    ("/HostConfig/IpcMode", "--ipc", &["private", "shareable", "host"]),
    ("/HostConfig/Isolation", "--isolation", &["default"]),
    ("/HostConfig/KernelMemory", "--kernel-memory", &[]),
    ("/HostConfig/KernelMemoryTCP", "a limit of TCP buffers", &[]),
    ("/HostConfig/MaskedPaths", "a list of masked paths", &[]),
    ("/HostConfig/OomKillDisable", "--oom-kill-disable", &[]),
    ("/HostConfig/ReadonlyPaths", "a list of read-only paths", &[]),
    // `runc` is accepted, because scripts pass it to mean Docker's default runtime.
    ("/HostConfig/Runtime", "--runtime", &["oci", "runc"]),
    ("/HostConfig/StorageOpt", "--storage-opt", &[]),
    ("/HostConfig/UTSMode", "--uts", &["host"]),
    ("/HostConfig/UsernsMode", "--userns", &["host"]),
    ("/Shell", "a shell for health checks", &[]),
];

/// Fails if the request uses a setting that mesh does not support. The error names the CLI flag and
/// the JSON field.
pub(super) fn refuse(body: &Value) -> Result<(), ApiError> {
    for (path, flag, supported) in FIELDS {
        let Some(value) = json_case::find(body, path).filter(|value| !is_empty(value)) else {
            continue;
        };
        let feature = match value.as_str() {
            Some(text) if supported.contains(&text) => continue,
            Some(text) if !is_valid_in_docker(flag, text) => {
                let (text, supported) = (quoted(text), supported.join(" or "));
                return Err(ApiError::bad_request(format!(
                    "invalid {flag} {text}: use {supported}"
                )));
            }
            Some(text) => format!("{flag} {}", quoted(text)),
            None => (*flag).to_owned(),
        };
        let field = path.trim_start_matches('/').replace('/', ".");
        return Err(ApiError::not_implemented(format!("{feature} ({field})")));
    }
    Ok(())
}

/// Whether Docker on Linux knows a value that mesh does not support.
fn is_valid_in_docker(flag: &str, value: &str) -> bool {
    match flag {
        "--ipc" => value == "none" || value.starts_with("container:"),
        "--cgroupns" | "--isolation" | "--userns" | "--uts" => false,
        _ => true,
    }
}
