//! Tasks as clients see them.

use mesh_api as api;
use mesh_control::{
    model::{Network, Task, UpdateState},
    store::Store,
    warnings::holds,
};
use mesh_types::{
    spec::{DnsSpec, NetworkAttachment, Platform, RestartCondition, TaskSpec},
    task::TaskState,
};

use super::{
    bandwidth::missing_limit, container, health, host, ipam, log_driver, resources, time, version,
};

/// Whether a task matches its service's current spec. Clients that wait for an update count only
/// such tasks. After a rollback, old tasks that the update never replaced match again.
pub(crate) fn up_to_date(store: &Store, task: &Task) -> bool {
    // Exclude a job's task that was told to stop but has not ended, for example because its node is
    // lost. Docker's CLI judges each slot of a job by its least advanced task, so it would wait for
    // this task for ever.
    let is_abandoned = task.iteration.is_some()
        && task.desired > TaskState::Running
        && !task.status.state.is_final();
    !is_abandoned
        && store.services.get(&task.service).is_some_and(|service| !service.outdates(task))
}

/// A task's desired state as Docker would show it.
///
/// A task that has ended is shown as `Shutdown` or a later state. Docker sets that as soon as the
/// task ends, whereas mesh waits until the task is replaced. States before `Ready` are shown as
/// `Ready`, the earliest desired state in Docker.
pub(crate) fn desired(task: &Task) -> TaskState {
    let floor = if task.status.state.is_final() { TaskState::Shutdown } else { TaskState::Ready };
    task.desired.max(floor)
}

/// The desired state that the API reports for a task. It equals [`desired`], except that a job's
/// task is meant to finish. Such a task shows `Complete` in place of `Running`, and keeps showing
/// it after it has completed.
pub(crate) fn goal(task: &Task) -> TaskState {
    match (task.iteration, desired(task), task.status.state) {
        (Some(_), TaskState::Running, _) | (Some(_), TaskState::Shutdown, TaskState::Complete) => {
            TaskState::Complete
        }
        (_, desired, _) => desired,
    }
}

/// Converts a task.
pub(crate) fn task(store: &Store, task: &Task) -> api::Task {
    api::Task {
        id: task.id.to_string(),
        version: version(&task.meta),
        created_at: time(task.meta.created_ms),
        updated_at: time(task.meta.updated_ms),
        labels: api::Map::new(),
        spec: task_template(&task.spec, &task.networks),
        service_id: task.service.to_string(),
        slot: task.slot,
        node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
        status: status(store, task),
        desired_state: goal(task).name().into(),
        job_iteration: task.iteration.map(|index| api::Version { index }),
        networks_attachments: attachments(store, task),
        generic_resources: resources::generic(&task.generic),
    }
}

/// Converts a task's status. The container is shown once the task has a process id or an exit code.
fn status(store: &Store, task: &Task) -> api::TaskStatus {
    let status = &task.status;
    let container =
        (status.pid.is_some() || status.exit_code.is_some()).then(|| api::ContainerStatus {
            container_id: task.id.container_id(),
            pid: status.pid.unwrap_or_default(),
            exit_code: status.exit_code.unwrap_or_default(),
        });
    let service = store.services.get(&task.service).filter(|_| !task.host_ports.is_empty());
    let bindings = service.map(|service| service.bindings()).unwrap_or_default();
    api::TaskStatus {
        timestamp: time(status.since_ms),
        state: status.state.name().into(),
        message: status.message.clone(),
        err: error(store, task),
        cause: status.cause,
        container_status: container,
        attempts_spent: mesh_control::leader::attempts_spent(task),
        port_status: api::PortStatus { ports: host::ports(&task.host_ports, &bindings).collect() },
    }
}

/// Returns the text for the `ERROR` column of `service ps`. Besides the task's own error, it says
/// why the task's start or replacement is delayed, and whether its failure paused an update. No
/// other column could show that.
fn error(store: &Store, task: &Task) -> String {
    let status = &task.status;
    let waits =
        status.state == TaskState::Ready && status.err.is_empty() && store.tasks.waits(task);
    let awaited = mesh_control::leader::awaited_node(store, task).filter(|_| status.err.is_empty());
    let awaited = awaited.map(|node| {
        if node.is_presumed_dead() {
            return format!("waits {}", holds::writer_advice(store, node));
        }
        if node.is_stalled() {
            return format!("waits for the last task to end: {} is stalled", node.name());
        }
        format!("waits for the last task to end: the daemon of {} does not answer", node.name())
    });
    let missing = missing_limit(store, task);
    let held = holds::of_task(store, task);
    let err = if let Some(awaited) = &awaited {
        awaited.as_str()
    } else if waits {
        "waits for the last task to end"
    } else if mesh_control::leader::replacement_deferred(store, task) {
        match task.node.and_then(|node| store.nodes.get(&node)) {
            Some(node) if node.is_stalled() => "not replaced while its node is stalled",
            _ => "not replaced until the daemon of its node answers",
        }
    } else if let Some(held) = &held {
        held.as_str()
    } else if let Some(missing) = &missing
        && status.err.is_empty()
    {
        &missing.reason
    } else {
        &status.err
    };
    let Some(service) = store.services.get(&task.service) else { return err.to_owned() };
    let Some(failure) = service.paused_by(task) else { return err.to_owned() };
    let operation = match service.update.as_ref().map(|update| update.state) {
        Some(UpdateState::RollbackPaused) => "rollback",
        _ => "update",
    };
    match (failure.overdue, err) {
        (true, "") => format!("{operation} paused: deadline missed"),
        (true, _) => format!("{operation} paused: deadline missed: {err}"),
        (false, "") => format!("{operation} paused: ended too early"),
        (false, _) => format!("{operation} paused: {err}"),
    }
}

fn attachments(store: &Store, task: &Task) -> Vec<api::NetworkAttachment> {
    task.leases
        .iter()
        .filter_map(|lease| {
            let network = store.networks.get(&lease.kind.network()?)?;
            Some(api::NetworkAttachment {
                network: network_ref(network),
                addresses: ipam::leased(lease).map(|address| address.to_string()).collect(),
            })
        })
        .collect()
}

fn network_ref(network: &Network) -> api::NetworkRef {
    api::NetworkRef {
        id: network.id.to_string(),
        version: version(&network.meta),
        created_at: time(network.meta.created_ms),
        updated_at: time(network.meta.updated_ms),
        spec: api::NetworkRefSpec {
            name: network.spec.name.clone(),
            labels: network.spec.labels.clone(),
            driver_configuration: api::Map::from([("Name".to_owned(), "overlay".to_owned())]),
            ipv6_enabled: network.spec.ipv6.is_some(),
            internal: network.spec.internal,
            attachable: network.spec.attachable,
            ingress: network.spec.ingress,
            scope: "swarm".into(),
        },
        ipam_options: api::IpamOptions {
            configs: ipam::to_api(&network.spec, network.subnets()).config,
        },
    }
}

fn platform(platform: &Platform) -> api::Platform {
    let Platform { architecture, os } = platform.clone();
    api::Platform { architecture, os }
}

/// Builds the API's task template from a stored `TaskSpec`. A task cannot use its service's JSON,
/// because the service may have been updated since the task was created.
pub(crate) fn task_template(spec: &TaskSpec, networks: &[NetworkAttachment]) -> api::TaskTemplate {
    let nanos =
        |duration: std::time::Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    let condition = match spec.restart.condition {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any => "any",
    };
    let placement = api::Placement {
        constraints: spec.constraints.iter().map(ToString::to_string).collect(),
        preferences: resources::preferences(&spec.spread),
        max_replicas: spec.max_per_node,
        platforms: spec.platforms.iter().map(platform).collect(),
    };
    api::TaskTemplate {
        container_spec: Some(api::ContainerSpec {
            image: spec.image.clone(),
            labels: spec.labels.clone(),
            command: spec.command.clone(),
            args: spec.args.clone(),
            hostname: spec.hostname.clone().unwrap_or_default(),
            env: spec.env.clone(),
            dir: spec.dir.clone().unwrap_or_default(),
            stop_signal: spec.stop_signal.clone().unwrap_or_default(),
            stop_grace_period: spec.stop_grace_period.map(nanos),
            dns_config: (spec.dns != DnsSpec::default()).then(|| api::DnsConfig {
                nameservers: spec.dns.servers.iter().map(ToString::to_string).collect(),
                search: spec.dns.search.clone(),
                options: spec.dns.options.clone(),
            }),
            healthcheck: spec.container.health.as_ref().map(health::healthcheck),
            ..container::spec(&spec.container)
        }),
        resources: resources::requirements(&spec.resources, &spec.container),
        restart_policy: Some(api::RestartPolicy {
            condition: condition.into(),
            delay: Some(nanos(spec.restart.delay)),
            max_attempts: Some(spec.restart.max_attempts.unwrap_or_default()),
            window: Some(nanos(spec.restart.window)),
        }),
        placement: (placement != api::Placement::default()).then_some(placement),
        networks: networks
            .iter()
            .map(|attachment| api::NetworkTarget {
                target: attachment.network.to_string(),
                aliases: attachment.aliases.clone(),
            })
            .chain(host::target(spec))
            .collect(),
        force_update: spec.force_update,
        runtime: "container".into(),
        log_driver: spec.container.log.as_ref().map(log_driver::config),
    }
}
