//! Converts a container's access to its host: security options, devices and shared namespaces.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use mesh_api as api;
use mesh_types::{
    host_access::{DEVICES_MAX, Device, DeviceAccess, HostAccess},
    template::quoted,
};

use super::conflicting;
use crate::error::ApiError;

/// Allows `/dev/net/tun`, which VPN images make with `mknod`. Docker allows it in every container,
/// but it is of no use without `NET_ADMIN`.
const TUN_RULE: &str = "c 10:200 rwm";

/// Converts `--security-opt` to the form that services use.
pub(super) fn privileges(host: &api::HostSettings) -> Result<api::Privileges, ApiError> {
    let seccomp = |mode: &str, profile: &str| {
        Some(api::SeccompOptions { mode: mode.into(), profile: BASE64_STANDARD.encode(profile) })
    };
    let apparmor = |mode: &str, profile: &str| {
        Some(api::AppArmorOptions { mode: mode.into(), profile: profile.into() })
    };
    let mut all = api::Privileges::default();
    for option in &host.security_opt {
        match option.split_once(['=', ':']).unwrap_or((option, "")) {
            ("no-new-privileges", "" | "true" | "1") => all.no_new_privileges = true,
            ("no-new-privileges", "false" | "0") => all.no_new_privileges = false,
            ("seccomp", "builtin") => all.seccomp = None,
            ("seccomp", "unconfined") => all.seccomp = seccomp("unconfined", ""),
            ("seccomp", profile) => all.seccomp = seccomp("custom", profile),
            // A privileged container gets no profile unless it names one, so it keeps the name.
            ("apparmor", "docker-default") if !host.privileged => all.app_armor = None,
            ("apparmor", "unconfined") => all.app_armor = apparmor("disabled", ""),
            ("apparmor", profile) => all.app_armor = apparmor("custom", profile),
            // These options turn off SELinux labelling. mesh never labels containers, so there is
            // nothing to do.
            ("label", "disable") | ("disable", "") => {}
            ("label", _) => {
                let feature = format!("an SELinux label (--security-opt {})", quoted(option));
                return Err(ApiError::not_implemented(feature));
            }
            ("credentialspec" | "writable-cgroups", _) => {
                let feature = format!("--security-opt {} (HostConfig.SecurityOpt)", quoted(option));
                return Err(ApiError::not_implemented(feature));
            }
            _ => {
                return Err(ApiError::bad_request(format!(
                    "invalid --security-opt {}: use no-new-privileges, seccomp=PROFILE or \
                     apparmor=PROFILE",
                    quoted(option)
                )));
            }
        }
    }
    Ok(all)
}

pub(super) fn host_access(host: &api::HostSettings) -> Result<HostAccess, ApiError> {
    let mut devices = Vec::new();
    for input in &host.devices {
        let device =
            Device::new(&input.path_on_host, &input.path_in_container, &input.cgroup_permissions);
        devices.push(device.map_err(ApiError::bad_request)?);
    }
    for request in &host.device_requests {
        devices.extend(cdi_names(request)?.into_iter().map(Device::Cdi));
        // Bound the list's size while it grows. Keep one device more than the limit, so that the
        // later validation still sees that there were too many.
        devices.truncate(DEVICES_MAX + 1);
    }
    let administers = |name: &String| {
        ["NET_ADMIN", "CAP_NET_ADMIN", "ALL"].iter().any(|it| name.eq_ignore_ascii_case(it))
    };
    let tun = host.cap_add.iter().any(administers).then_some(TUN_RULE);
    let rules = host.device_cgroup_rules.iter().map(String::as_str).chain(tun);
    let rules: Result<_, String> = rules.map(str::parse).collect();
    Ok(HostAccess {
        privileged: host.privileged,
        devices,
        device_rules: rules.map_err(ApiError::bad_request)?,
        pid: host.pid_mode == "host",
        ipc: host.ipc_mode == "host",
        uts: host.uts_mode == "host",
        cgroup: host.cgroupns_mode == "host",
        // The Docker CLI sends `--security-opt systempaths=unconfined` as empty `MaskedPaths` and
        // `ReadonlyPaths` lists. Any other list may leave out a default path too.
        unmasked: host.masked_paths.is_some() || host.readonly_paths.is_some(),
    })
}

/// Converts a device request to CDI (Container Device Interface) names. `--gpus` maps to the names
/// that NVIDIA's toolkit defines.
fn cdi_names(request: &api::DeviceRequest) -> Result<Vec<String>, ApiError> {
    if !request.options.is_empty() {
        return Err(ApiError::not_implemented("--gpus options (DeviceRequests.Options)"));
    }
    let is_gpu = request.capabilities.iter().flatten().any(|capability| capability == "gpu");
    match (request.driver.as_str(), is_gpu) {
        ("cdi", _) => return Ok(request.device_ids.clone()),
        ("nvidia", _) | ("", true) => {}
        (driver, _) => {
            return Err(ApiError::bad_request(format!(
                "could not select device driver {}: give --device a CDI name",
                quoted(driver)
            )));
        }
    }
    let ids = match request.count {
        0 => request.device_ids.clone(),
        _ if !request.device_ids.is_empty() => return Err(conflicting("a count of GPUs", "ids")),
        ..0 => vec!["all".to_owned()],
        count => (0..count).take(DEVICES_MAX + 1).map(|index| index.to_string()).collect(),
    };
    Ok(ids.iter().map(|id| format!("nvidia.com/gpu={id}")).collect())
}

/// Converts a device to the API's form.
pub(crate) fn device_to_api(device: &Device) -> api::DeviceMapping {
    let (target, access) = match device {
        Device::Path { target, access, .. } => (target, *access),
        Device::Cdi(name) => (name, DeviceAccess::ALL),
    };
    api::DeviceMapping {
        path_on_host: device.source().to_owned(),
        path_in_container: target.clone(),
        cgroup_permissions: access.to_string(),
    }
}
