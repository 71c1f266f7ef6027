//! The settings of `docker run` that mesh lacks.

use mesh_types::template::quoted;
use serde_json::Value;

use crate::{convert::spec::is_empty, error::ApiError, json_case};

/// The unsupported fields. Each entry has the JSON pointer, the CLI flag that sets the field, and
/// the non-zero values that are accepted anyway.
const FIELDS: &[(&str, &str, &[&str])] = &[
    ("/HostConfig/BlkioWeight", "--blkio-weight", &[]),
    ("/HostConfig/BlkioWeightDevice", "--blkio-weight-device", &[]),
    ("/HostConfig/Cgroup", "the cgroup", &[]),
    // buildx sends this by itself. Its container stays below the daemon's cgroup parent.
    ("/HostConfig/CgroupParent", "--cgroup-parent", &["/docker/buildx"]),
    ("/HostConfig/CgroupnsMode", "--cgroupns", &["private", "host"]),
    ("/HostConfig/CpuCount", "--cpu-count", &[]),
    ("/HostConfig/CpuPercent", "--cpu-percent", &[]),
    ("/HostConfig/CpuRealtimePeriod", "--cpu-rt-period", &[]),
    ("/HostConfig/CpuRealtimeRuntime", "--cpu-rt-runtime", &[]),
    ("/HostConfig/IOMaximumBandwidth", "--io-maxbandwidth", &[]),
    ("/HostConfig/IOMaximumIOps", "--io-maxiops", &[]),
    ("/HostConfig/Isolation", "--isolation", &["default"]),
    ("/HostConfig/KernelMemory", "--kernel-memory", &[]),
    ("/HostConfig/KernelMemoryTCP", "a limit of TCP buffers", &[]),
    ("/HostConfig/OomKillDisable", "--oom-kill-disable", &[]),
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
            // Docker on Linux knows no other values of these.
            Some(text) if ["--cgroupns", "--isolation", "--userns", "--uts"].contains(flag) => {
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
