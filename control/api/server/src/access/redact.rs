//! Redacts the responses that can hold confidential values.
//!
//! A redacted response copies only the fields that are named here, so new fields are hidden by
//! default. A deployer sees its own stacks unredacted, because clients send a spec back to update
//! it.

use mesh_api as api;
use mesh_control::{
    events::{Event, EventKind},
    model::{Service, Task},
    store::Store,
    warnings::{Kind, Warning},
};
use mesh_types::Cause;
use serde_json::Value;

use super::Access;
use crate::{convert, request::typed};

pub(crate) const HIDDEN: &str = "only an admin or a deployer of its stack sees the details";

/// The fields of `GET /info` that non-admins may see. Proxies and registry mirrors are omitted:
/// their URLs can hold credentials.
const INFO_FIELDS: &[&str] = &[
    "Advice",
    "Architecture",
    "Balancer",
    "CPUSet",
    "CPUShares",
    "CgroupDriver",
    "CgroupVersion",
    "Containers",
    "ContainersPaused",
    "ContainersRunning",
    "ContainersStopped",
    "CpuCfsPeriod",
    "CpuCfsQuota",
    "DefaultRuntime",
    "Driver",
    "Encryption",
    "ID",
    "IPv4Forwarding",
    "Images",
    "IndexServerAddress",
    "KernelVersion",
    "Labels",
    "LiveRestoreEnabled",
    "LoggingDriver",
    "MemTotal",
    "MemoryLimit",
    "NCPU",
    "Name",
    "OSType",
    "OSVersion",
    "OperatingSystem",
    "PidsLimit",
    "Plugins",
    "Runtimes",
    "SecurityOptions",
    "ServerVersion",
    "SwapLimit",
    "Swarm",
    "SystemTime",
    "Warnings",
];

/// The event attributes that non-admins may see, listed without the suffixes `.old` and `.new`.
const EVENT_ATTRIBUTES: &[&str] = &[
    "availability",
    "canary",
    "desired",
    "exitCode",
    "image",
    "name",
    "node",
    "reason",
    "replicas",
    "role",
    "rotated",
    "service",
    "state",
    "subnets",
    "updatestate",
];

/// Converts a service with [`convert::service::service`], and redacts what the caller may not see.
pub(crate) fn service(
    access: &Access,
    store: &Store,
    service: &Service,
    defaults: bool,
    status: bool,
) -> api::Service {
    let full = convert::service::service(store, service, defaults, status);
    if access.sees_all_of(store, service.id) {
        return full;
    }
    api::Service {
        id: full.id,
        version: full.version,
        created_at: full.created_at,
        updated_at: full.updated_at,
        spec: service_spec(full.spec),
        previous_spec: full.previous_spec.map(service_spec),
        // Hide the update's message, because it can quote a task's error.
        update_status: full.update_status.map(|update| api::UpdateStatus {
            message: update.state.replace('_', " "),
            state: update.state,
            started_at: update.started_at,
            completed_at: update.completed_at,
        }),
        endpoint: full.endpoint,
        service_status: full.service_status,
        job_status: full.job_status,
        autoscale_status: full.autoscale_status,
        port_warnings: full.port_warnings,
        ..api::Service::default()
    }
}

fn service_spec(raw: Value) -> Value {
    let full: api::ServiceSpec = typed(raw).unwrap_or_default();
    let redacted = api::ServiceSpec {
        name: full.name,
        labels: full.labels,
        task_template: task_template(full.task_template),
        mode: full.mode,
        update_config: full.update_config,
        rollback_config: full.rollback_config,
        networks: full.networks,
        endpoint_spec: full.endpoint_spec,
    };
    serde_json::to_value(redacted).unwrap_or_default()
}

fn task_template(full: api::TaskTemplate) -> api::TaskTemplate {
    api::TaskTemplate {
        container_spec: full.container_spec.map(container),
        resources: full.resources,
        restart_policy: full.restart_policy,
        placement: full.placement,
        networks: full.networks,
        force_update: full.force_update,
        runtime: full.runtime,
        ..api::TaskTemplate::default()
    }
}

/// Redacts a container spec. Besides the values of environment variables, it drops the arguments
/// and the health check, which hold passwords just as often.
fn container(full: api::ContainerSpec) -> api::ContainerSpec {
    let name = |variable: &String| variable.split('=').next().unwrap_or_default().to_owned();
    let mount = |full: api::Mount| api::Mount {
        kind: full.kind,
        source: full.source,
        target: full.target,
        read_only: full.read_only,
        ..api::Mount::default()
    };
    api::ContainerSpec {
        env: full.env.iter().map(name).collect(),
        mounts: full.mounts.into_iter().map(mount).collect(),
        image: full.image,
        labels: full.labels,
        hostname: full.hostname,
        user: full.user,
        tty: full.tty,
        read_only: full.read_only,
        init: full.init,
        stop_signal: full.stop_signal,
        stop_grace_period: full.stop_grace_period,
        capability_add: full.capability_add,
        capability_drop: full.capability_drop,
        ..api::ContainerSpec::default()
    }
}

/// Converts a task, and redacts what the caller may not see.
pub(crate) fn task(access: &Access, store: &Store, task: &Task) -> api::Task {
    let full = convert::task::task(store, task);
    if access.sees_all_of(store, task.service) {
        return full;
    }
    let status = full.status;
    let is_public = task.status.err.is_empty() || status.cause.is_some_and(has_public_text);
    let cause = status.cause.map_or("failed", Cause::name);
    api::Task {
        id: full.id,
        version: full.version,
        created_at: full.created_at,
        updated_at: full.updated_at,
        labels: full.labels,
        spec: task_template(full.spec),
        status: api::TaskStatus {
            err: if is_public { status.err } else { format!("{cause}: {HIDDEN}") },
            timestamp: status.timestamp,
            state: status.state,
            message: status.message,
            cause: status.cause,
            container_status: status.container_status,
            port_status: status.port_status,
            attempts_spent: status.attempts_spent,
        },
        service_id: full.service_id,
        slot: full.slot,
        node_id: full.node_id,
        desired_state: full.desired_state,
        job_iteration: full.job_iteration,
        networks_attachments: full.networks_attachments,
        generic_resources: full.generic_resources,
    }
}

/// Whether every role may read errors with this cause. Other errors can quote a command, a volume's
/// options, a program's output, or the address of a registry mirror or a proxy.
fn has_public_text(cause: Cause) -> bool {
    matches!(
        cause,
        Cause::NoAddress
            | Cause::InsufficientMemory
            | Cause::InsufficientResources
            | Cause::HostPortInUse
            | Cause::MaxReplicas
            | Cause::Constraints
            | Cause::NoNode
            | Cause::AwaitsData
            | Cause::OutOfMemory
            | Cause::Lost
            | Cause::CutConnections
    )
}

/// Redacts `full`, the error of a failed rebalancing move. It can quote a task's error, so it is
/// hidden unless the caller may see the service unredacted.
pub(crate) fn move_error(access: &Access, store: &Store, service: &Service, full: &str) -> String {
    if full.is_empty() || access.sees_all_of(store, service.id) {
        return full.to_owned();
    }
    format!("a move has failed: {HIDDEN}")
}

fn can_quote_a_task(warning_kind: &str) -> bool {
    let kinds = [Kind::Job, Kind::Update, Kind::Rebalance, Kind::TasksMissing, Kind::TasksFailing];
    kinds.map(Kind::name).contains(&warning_kind)
}

/// Redacts warnings that may quote a task's error, unless the caller may see that task's service
/// unredacted.
pub(crate) fn warnings(access: &Access, store: &Store, mut all: Vec<Warning>) -> Vec<Warning> {
    for warning in &mut all {
        if let Some((id, name)) = &warning.service
            && !access.sees_all_of(store, *id)
            && can_quote_a_task(&warning.kind)
            && !warning.cause.is_some_and(has_public_text)
        {
            warning.text = format!("service {name}: {}; {HIDDEN}", warning.kind.replace('_', " "));
            warning.brief = None;
        }
    }
    all
}

/// Redacts an event for non-admins. Returns `None` if they may not see the event.
pub(crate) fn event(full: &Event) -> Option<Event> {
    let has_text = match full.kind {
        EventKind::Node | EventKind::Network | EventKind::Service | EventKind::Task => false,
        EventKind::Warning => !can_quote_a_task(&full.id),
        EventKind::Secret | EventKind::Config => return None,
    };
    let mut redacted = full.clone();
    redacted.attributes.retain(|key, _| {
        let stem = key.split('.').next().unwrap_or_default();
        EVENT_ATTRIBUTES.contains(&stem) || (has_text && key == "text")
    });
    Some(redacted)
}

/// Redacts a node's own view of a network. Non-admins do not see the node's containers.
pub(crate) fn node_network(access: &Access, mut full: api::Network) -> api::Network {
    if !access.is_admin() {
        full.containers.clear();
    }
    full
}

/// Redacts the cluster for the caller. Non-admins get no join tokens and no external CAs.
pub(crate) fn swarm(access: &Access, full: api::Swarm) -> api::Swarm {
    if access.is_admin() {
        return full;
    }
    let spec = full.spec;
    let node_cert_expiry = spec.ca_config.node_cert_expiry;
    api::Swarm {
        id: full.id,
        version: full.version,
        created_at: full.created_at,
        updated_at: full.updated_at,
        spec: api::ClusterSpec {
            name: spec.name,
            labels: spec.labels,
            orchestration: spec.orchestration,
            raft: spec.raft,
            dispatcher: spec.dispatcher,
            encryption_config: spec.encryption_config,
            publish_ipv6: spec.publish_ipv6,
            ca_config: api::CaConfig { node_cert_expiry, ..api::CaConfig::default() },
            ..api::ClusterSpec::default()
        },
        tls_info: full.tls_info,
        root_rotation_in_progress: full.root_rotation_in_progress,
        default_addr_pool: full.default_addr_pool,
        subnet_size: full.subnet_size,
        data_path_port: full.data_path_port,
        gateway_range: full.gateway_range,
        ..api::Swarm::default()
    }
}

/// Redacts the response to `GET /info` for the caller.
pub(crate) fn info(access: &Access, mut full: Value) -> Value {
    if let Some(fields) = full.as_object_mut().filter(|_| !access.is_admin()) {
        fields.retain(|key, _| INFO_FIELDS.contains(&key.as_str()));
    }
    full
}
