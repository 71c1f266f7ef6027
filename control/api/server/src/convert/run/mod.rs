//! Converts the request of `docker run` to the spec of a standalone container. Settings that
//! services also have share their conversions and checks.
//!
//! An unsupported setting is refused with an error that names it. Its zero value is accepted,
//! because clients send that for every unset field.

mod access;
mod defaults;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fixtures;
mod limits;
mod networking;
mod runtime;
mod storage;
#[cfg(test)]
mod tests;
mod unsupported;

use std::time::Duration;

use mesh_api as api;
use mesh_control::check::task_error;
use mesh_image::{Image, files};
use mesh_local::{RestartPolicy, Spec};
use mesh_types::{
    TaskId,
    bandwidth::{BANDWIDTH_LABEL, Bandwidth},
    container::Container,
    spec::{Runtime, TaskSpec},
    template::quoted,
};
use serde_json::{Value, json};

pub(crate) use self::{access::device_to_api, runtime::MoreSettings};
use super::{dns, health, log_driver, spec::is_empty};
use crate::{error::ApiError, request::typed};

/// The kernel's limit for a domain name, in bytes.
const DOMAIN_MAX: usize = 64;

/// The fields of `HostConfig` that `docker update` can change.
const UPDATABLE: [&str; 12] = [
    "CpuPeriod",
    "CpuQuota",
    "CpuShares",
    "CpusetCpus",
    "CpusetMems",
    "Memory",
    "MemoryReservation",
    "MemorySwap",
    "MemorySwappiness",
    "NanoCpus",
    "PidsLimit",
    "RestartPolicy",
];

/// What a new container shares with existing containers, and its further settings.
#[derive(Debug, Default)]
pub(crate) struct Context {
    /// `--network container:X`.
    pub(crate) network_of: Option<TaskId>,
    /// `--pid container:X`.
    pub(crate) pid_of: Option<TaskId>,
    /// `--ipc container:X`.
    pub(crate) ipc_of: Option<TaskId>,
    pub(crate) more: MoreSettings,
    /// `--volumes-from`.
    inherited: Vec<api::Mount>,
}

/// Reads the body of `POST /containers/create`.
pub(crate) fn parse(body: Value) -> Result<api::ContainerCreate, ApiError> {
    unsupported::refuse(&body)?;
    let input: api::ContainerCreate = typed(body)?;
    if input.image.is_empty() {
        return Err(ApiError::bad_request(
            "config cannot be empty in order to create a container: give an Image",
        ));
    }
    Ok(input)
}

/// Returns the container's spec, and warnings for the user.
pub(crate) fn container(
    mut input: api::ContainerCreate,
    image: &Image,
    context: Context,
) -> Result<(Spec, Vec<String>), ApiError> {
    let Context { network_of, pid_of, ipc_of, more, inherited } = context;
    // Collect the mounts before `apply_image` merges the image's volumes into the request. Those
    // volumes must stay out of the list, because the executor mounts them itself.
    let mounts = storage::mounts(&input, inherited)?;
    // An image's label sets no limit.
    let bandwidth = bandwidth(&input, network_of)?;
    defaults::apply_image(&mut input, image);
    defaults::apply_engine(&mut input.host_config);
    input.working_dir = cleaned(input.working_dir);
    let mut warnings = Vec::new();
    let networking = networking::take(&mut input, network_of, &mut warnings)?;
    normalize_pid_mode(&mut input.host_config.pid_mode, pid_of)?;
    let [rows, columns] = input.host_config.console_size;
    let mut spec = Spec {
        task: task(&input, image, mounts)?,
        image_name: input.image.clone(),
        networking,
        network_of,
        pid_of,
        domain: domain(&input)?,
        open_links: true,
        resolves_dotted_hostname: true,
        bandwidth,
        auto_remove: input.host_config.auto_remove,
        // As in Docker, a container with a terminal keeps its stdin open when a client detaches.
        stdin_once: input.stdin_once && !input.tty,
        request: json!(input),
        console_size: (input.tty && rows > 0 && columns > 0).then_some((columns, rows)),
        ..Spec::default()
    };
    runtime::set(&mut spec, &input.host_config, ipc_of, more)?;
    set_updatable(&mut spec, &input.host_config)?;
    Ok((spec, warnings))
}

fn bandwidth(
    input: &api::ContainerCreate,
    network_of: Option<TaskId>,
) -> Result<Bandwidth, ApiError> {
    let Some(label) = input.labels.get(BANDWIDTH_LABEL) else { return Ok(Bandwidth::default()) };

    if network_of.is_some() || input.host_config.network_mode == api::HOST_NETWORK {
        return Err(ApiError::bad_request(format!(
            "the label {BANDWIDTH_LABEL} cannot limit a container that shares the network of the \
             host or of another container: remove the label, or use another network"
        )));
    }

    label
        .parse::<Bandwidth>()
        .map_err(|why| ApiError::bad_request(format!("invalid label {BANDWIDTH_LABEL}: {why}")))
}

/// Applies the body of `POST /containers/{id}/update`, in which a zero value means no change.
pub(crate) fn update(spec: &mut Spec, body: Value) -> Result<(), ApiError> {
    let whole = json!({"HostConfig": body});
    unsupported::refuse(&whole)?;
    let mut input = typed::<api::HostSettings>(body)?;
    input.pids_limit = input.pids_limit.map(|limit| limit.max(0));
    let mut input = json!(input);
    MoreSettings::parse(&whole)?.add_to(&mut input);
    let unset = json!(api::HostSettings::default());
    let mut host = spec.request["HostConfig"].clone();
    let fields = input.as_object().into_iter().flatten();
    for (field, value) in fields.filter(|(field, value)| unset[*field] != **value) {
        if UPDATABLE.contains(&field.as_str()) {
            host[field] = value.clone();
        } else if !is_empty(value) {
            return Err(ApiError::bad_request(format!(
                "{field} cannot be updated: create the container again"
            )));
        }
    }
    set_updatable(spec, &typed(host.clone())?)?;
    spec.request["HostConfig"] = host;
    Ok(())
}

/// Sets what `docker update` can change, which is the resource limits and the restart policy. Then
/// validates the spec.
fn set_updatable(spec: &mut Spec, host: &api::HostSettings) -> Result<(), ApiError> {
    spec.restart = restart_policy(&host.restart_policy)?;
    if spec.auto_remove && spec.restart != RestartPolicy::No {
        return Err(conflicting("--restart", "--rm"));
    }
    limits::set(&mut spec.task, host)?;
    task_error(&spec.task).map_or(Ok(()), |error| Err(ApiError::bad_request(error)))
}

fn conflicting(one: &str, other: &str) -> ApiError {
    ApiError::bad_request(format!("conflicting options: use either {one} or {other}"))
}

/// Rewrites `--pid container:NAME` to use that container's id, which survives a rename.
fn normalize_pid_mode(mode: &mut String, pid_of: Option<TaskId>) -> Result<(), ApiError> {
    if let Some(other) = pid_of {
        *mode = format!("container:{}", other.container_id());
    } else if !["", "host"].contains(&mode.as_str()) {
        let message = format!("invalid --pid {}: use host or container:NAME", quoted(mode));
        return Err(ApiError::bad_request(message));
    }
    Ok(())
}

fn domain(input: &api::ContainerCreate) -> Result<Option<String>, ApiError> {
    let name = &input.domainname;
    if name.is_empty() {
        return Ok(None);
    }
    if input.host_config.uts_mode == "host" {
        return Err(conflicting("--domainname", "--uts host"));
    }
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if name.len() > DOMAIN_MAX || !name.bytes().all(is_valid) {
        return Err(ApiError::bad_request(format!(
            "invalid --domainname {}: use up to {DOMAIN_MAX} letters, digits, `-`, `_` and `.`",
            quoted(name)
        )));
    }
    Ok(Some(name.clone()))
}

fn restart_policy(input: &api::ContainerRestart) -> Result<RestartPolicy, ApiError> {
    match (input.name.as_str(), input.maximum_retry_count) {
        ("no", 0) => Ok(RestartPolicy::No),
        ("always", 0) => Ok(RestartPolicy::Always),
        ("unless-stopped", 0) => Ok(RestartPolicy::UnlessStopped),
        ("on-failure", max_retries) => Ok(RestartPolicy::OnFailure { max_retries }),
        (name, _) => Err(ApiError::bad_request(format!(
            "invalid restart policy {}: use no, always, unless-stopped or on-failure; only \
             on-failure takes a maximum retry count",
            quoted(name)
        ))),
    }
}

fn task(
    input: &api::ContainerCreate,
    image: &Image,
    mounts: Vec<api::Mount>,
) -> Result<TaskSpec, ApiError> {
    let host = &input.host_config;
    let command: Vec<String> =
        input.entrypoint.iter().chain(&input.cmd).flatten().cloned().collect();
    if command.is_empty() {
        return Err(ApiError::bad_request("no command specified, and the image has none"));
    }
    if host.uts_mode == "host" && !input.hostname.is_empty() {
        return Err(conflicting("--hostname", "--uts host"));
    }
    // Refuse `{{...}}` templates here. Standalone containers never expand them, but the validation
    // that is shared with services would accept them.
    let paths = mounts.iter().flat_map(|mount| [&mount.source, &mount.target]);
    if let Some(text) = paths.chain([&input.hostname]).find(|text| text.contains("{{")) {
        return Err(ApiError::bad_request(format!(
            "invalid value {}: only services support templates",
            quoted(text)
        )));
    }
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    let grace = |seconds| Duration::from_secs(u32::try_from(seconds).unwrap_or(u32::MAX).into());
    Ok(TaskSpec {
        image: image.id.to_string(),
        runtime: Runtime::Oci,
        command,
        env: input.env.clone(),
        dir: text(&input.working_dir),
        hostname: text(&input.hostname),
        labels: input.labels.clone(),
        stop_signal: text(&input.stop_signal),
        stop_grace_period: input.stop_timeout.map(grace),
        dns: dns::config(Some(api::DnsConfig {
            nameservers: host.dns.clone(),
            search: host.dns_search.clone(),
            options: host.dns_options.clone(),
        }))?,
        container: settings(input, mounts)?,
        host_network: host.network_mode == api::HOST_NETWORK,
        ..TaskSpec::default()
    })
}

/// Resolves `..` in a working directory lexically, so `-w $PWD/../src` works even if `$PWD` does
/// not exist in the container. A relative path is left unchanged, for validation to refuse.
fn cleaned(dir: String) -> String {
    if dir.starts_with('/') { files::clean(dir).to_string_lossy().into_owned() } else { dir }
}

fn settings(input: &api::ContainerCreate, mounts: Vec<api::Mount>) -> Result<Container, ApiError> {
    let host = &input.host_config;
    let hosts = host.extra_hosts.iter().map(|entry| networking::hosts_line(entry));
    let as_service = api::ContainerSpec {
        user: input.user.clone(),
        groups: host.group_add.clone(),
        tty: input.tty,
        open_stdin: input.open_stdin,
        read_only: host.readonly_rootfs,
        init: host.init,
        hosts: hosts.collect::<Result<_, _>>()?,
        capability_add: host.cap_add.clone(),
        capability_drop: host.cap_drop.clone(),
        sysctls: host.sysctls.clone(),
        ulimits: host.ulimits.clone(),
        oom_score_adj: host.oom_score_adj,
        mounts,
        privileges: Some(access::privileges(host)?),
        ..api::ContainerSpec::default()
    };
    let api::LogConfig { kind: name, config: options } = host.log_config.clone();
    Ok(Container {
        health: health::health(input.healthcheck.as_ref())?,
        log: log_driver::log_driver("LogConfig", Some(&api::DriverConfig { name, options }))?,
        host_access: access::host_access(host)?,
        shm_bytes: Some(host.shm_size),
        ..super::container::container(&as_service, None)?
    })
}
