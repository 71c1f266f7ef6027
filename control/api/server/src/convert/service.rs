//! Services as clients see them.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_api as api;
use mesh_control::{
    model::{Node, Service, Task},
    store::Store,
    warnings::held_ports,
};
use mesh_types::{
    NetworkId,
    binding::Bindings,
    spec::{Constraint, EndpointMode, PortSpec, ServiceMode, ServiceSpec},
    task::TaskState,
    template,
};
use serde_json::{Map, Value, json};

use super::{
    bindings, host, mode,
    task::{desired, task_template},
    time, update, version,
};

/// Converts a stored service to the API's form. With `defaults`, fields that the user left out get
/// their default values. With `status`, the result includes task counts.
pub(crate) fn service(
    store: &Store,
    service: &Service,
    defaults: bool,
    status: bool,
) -> api::Service {
    let mut spec = raw_spec(&service.spec);
    if defaults {
        insert_defaults(&mut spec);
    }
    let mut endpoint = endpoint(store, service);
    name_ports(&mut endpoint, &spec);
    let job_status = mode::job_status(store, service);
    api::Service {
        id: service.id.to_string(),
        version: version(&service.meta),
        created_at: time(service.meta.created_ms),
        updated_at: time(service.meta.updated_ms),
        spec,
        previous_spec: service.previous_spec.as_deref().map(raw_spec),
        endpoint,
        update_status: service.update.as_ref().map(update::status),
        service_status: status.then(|| service_status(store, service, job_status.as_ref())),
        job_status,
        autoscale_status: mode::autoscale_status(service),
        plain_templates: !service.spec.task.container.templates
            && template::has_any(&service.spec.task),
        port_warnings: held_ports::known(store, service),
    }
}

/// The spec as the client sent it, normalized as Docker's engine does. If the client's JSON was not
/// stored, it is rebuilt from the `ServiceSpec`.
pub(crate) fn raw_spec(spec: &ServiceSpec) -> Value {
    if let Some(raw) = &spec.raw
        && let Ok(mut value) = serde_json::from_str(raw)
    {
        normalize(&mut value, spec);
        show_carried_pin(&mut value, spec);
        return value;
    }
    let rebuilt = api::ServiceSpec {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        task_template: task_template(&spec.task, &spec.networks),
        mode: mode::to_api(spec.mode),
        update_config: (!spec.mode.is_job()).then(|| update::config(&spec.update)),
        rollback_config: (!spec.mode.is_job()).then(|| update::config(&spec.rollback)),
        networks: Vec::new(),
        endpoint_spec: Some(endpoint_spec(spec)),
    };
    serde_json::to_value(rebuilt).unwrap_or_default()
}

/// A move of a volume changes an import's constraints, but not the stored JSON. A client that sent
/// the old ones back would return the service to its old copy.
fn show_carried_pin(raw: &mut Value, spec: &ServiceSpec) {
    if !spec.labels.contains_key(api::PINNED_LABEL) {
        return;
    }
    let Some(Value::Array(shown)) = raw.pointer_mut("/TaskTemplate/Placement/Constraints") else {
        return;
    };

    // Unchanged constraints keep their spelling, which `--constraint-rm` must match.
    let spell = |constraint: &Constraint| {
        let mut texts = shown.iter().filter_map(Value::as_str);
        let same =
            texts.find(|text| text.parse::<Constraint>().is_ok_and(|old| old == *constraint));
        Value::String(same.map_or_else(|| constraint.to_string(), str::to_owned))
    };
    let current: Vec<Value> = spec.task.constraints.iter().map(spell).collect();
    *shown = current;
}

/// Removes nulls from a service's stored JSON, and fills in the fields that clients assume are
/// present.
///
/// Missing fields of update policies come from `spec`, not from the defaults: a stored service may
/// have been created with another default parallelism.
fn normalize(raw: &mut Value, spec: &ServiceSpec) {
    api::strip_nulls(raw);
    raw["Labels"] = json!(spec.labels);
    // Take the replica count from `spec`, because the autoscaler changes it without updating the
    // stored JSON.
    if let ServiceMode::Replicated { .. } = spec.mode {
        raw["Mode"] = json!(mode::to_api(spec.mode));
    }
    let always_shown = [
        ("/TaskTemplate", "ForceUpdate", json!(0)),
        ("/TaskTemplate", "Runtime", json!("container")),
        ("/TaskTemplate/ContainerSpec", "Isolation", json!("default")),
    ];
    for (parent, key, value) in always_shown {
        if let Some(parent) = raw.pointer_mut(parent) {
            fill_in(parent, key, &value);
        }
    }
    for (key, policy) in [("UpdateConfig", &spec.update), ("RollbackConfig", &spec.rollback)] {
        if let Some(raw) = raw.get_mut(key) {
            let policy = serde_json::to_value(update::config(policy)).unwrap_or_default();
            let keys = ["Parallelism", "FailureAction", "MaxFailureRatio", "Order"];
            keys.into_iter().for_each(|key| fill_in(raw, key, &policy[key]));
        }
    }
    if let Some(endpoint) = raw.get_mut("EndpointSpec") {
        fill_in(endpoint, "Mode", &json!("vip"));
        let ports = endpoint.get_mut("Ports").and_then(Value::as_array_mut);
        for port in ports.into_iter().flatten() {
            fill_in(port, "Protocol", &json!("tcp"));
            fill_in(port, "PublishMode", &json!("ingress"));
        }
    }
}

/// Gives a restart policy its default condition, as Docker does. OpenTofu crashes without one.
pub(crate) fn fill_in_condition(spec: &mut Value) {
    if let Some(policy) = spec.pointer_mut("/TaskTemplate/RestartPolicy") {
        fill_in(policy, "Condition", &json!("any"));
    }
}

/// Sets a field that is missing or an empty string.
fn fill_in(object: &mut Value, key: &str, value: &Value) {
    let lacks =
        |fields: &Map<String, Value>| fields.get(key).is_none_or(|existing| *existing == "");
    if let Some(fields) = object.as_object_mut().filter(|fields| lacks(fields)) {
        fields.insert(key.to_owned(), value.clone());
    }
}

fn endpoint_spec(spec: &ServiceSpec) -> api::EndpointSpec {
    let mode = match spec.endpoint_mode {
        EndpointMode::Vip => "vip",
        EndpointMode::Dnsrr => "dnsrr",
    };
    // Pass no bindings, so that the ports omit `PublishOn`. That field is read-only, and clients
    // send this spec back in updates.
    api::EndpointSpec { mode: mode.into(), ports: ports(&spec.ports, spec, &Bindings::default()) }
}

/// Converts a service's published ports: first `ingress_ports`, which the routing mesh serves, and
/// then the spec's `mode=host` ports.
fn ports(ingress_ports: &[PortSpec], spec: &ServiceSpec, bindings: &Bindings) -> Vec<api::Port> {
    let host_ports = host::ports(&spec.task.host_ports, bindings);
    ingress_ports.iter().map(|it| port(it, bindings)).chain(host_ports).collect()
}

pub(super) fn port(port: &PortSpec, bindings: &Bindings) -> api::Port {
    api::Port {
        name: String::new(),
        protocol: port.protocol.to_string(),
        target_port: port.target.into(),
        published_port: port.published.into(),
        publish_mode: "ingress".into(),
        publish_on: bindings::for_port(bindings, *port),
    }
}

/// Builds a service's `Endpoint`. As in Docker, it is `{"Spec":{}}` if the service has no networks
/// and no ports.
fn endpoint(store: &Store, service: &Service) -> api::Endpoint {
    let ports = ports(&service.ports, &service.spec, &service.bindings());
    if service.vips.is_empty() && ports.is_empty() && service.spec.networks.is_empty() {
        return api::Endpoint::default();
    }
    let virtual_ip = |(network, address): &(NetworkId, IpAddr)| {
        let mut subnets = store.networks.get(network)?.subnets();
        let prefix = subnets.find(|subnet| subnet.range.contains(*address))?.range.prefix();
        Some(api::VirtualIp {
            network_id: network.to_string(),
            addr: format!("{address}/{prefix}"),
        })
    };
    api::Endpoint {
        spec: endpoint_spec(&service.spec),
        ports,
        virtual_ips: service.vips.iter().filter_map(virtual_ip).collect(),
    }
}

/// Copies the ports' names into `endpoint` from the spec's JSON, the only place that stores them.
fn name_ports(endpoint: &mut api::Endpoint, spec: &Value) {
    let input = spec["EndpointSpec"]["Ports"].as_array().into_iter().flatten();
    let named = input.filter(|port| port.get("Name").is_some());
    let named = named.filter_map(|port| serde_json::from_value::<api::Port>(port.clone()).ok());
    let key = |port: &api::Port, published: u32| {
        (port.protocol.clone(), port.publish_mode.clone(), port.target_port, published)
    };
    let names: BTreeMap<_, _> =
        named.map(|port| (key(&port, port.published_port), port.name)).collect();
    for port in endpoint.spec.ports.iter_mut().chain(&mut endpoint.ports) {
        // If the cluster chose the published port, the spec has 0 for it, so try that key too.
        let name = names.get(&key(port, port.published_port)).or(names.get(&key(port, 0)));
        port.name = name.cloned().unwrap_or_default();
    }
}

/// Counts running and desired tasks. A task on an unreachable node does not count as running. For a
/// global service, the desired count is its number of tasks. For a global job, it is the number of
/// tasks that have yet to complete.
fn service_status(
    store: &Store,
    service: &Service,
    job: Option<&api::JobStatus>,
) -> api::ServiceStatus {
    let tasks: Vec<&Task> = store.tasks.of(service.id).collect();
    let wanted = |task: &&&Task| desired(task) <= TaskState::Running;
    let count = |n: usize| n as u64;
    let runs = |task: &&&Task| {
        let node = task.node.and_then(|node| store.nodes.get(&node));
        task.status.state == TaskState::Running && node.is_none_or(Node::serves)
    };
    let completed =
        || count(tasks.iter().filter(|t| t.status.state == TaskState::Complete).count());
    api::ServiceStatus {
        running_tasks: count(tasks.iter().filter(wanted).filter(runs).count()),
        desired_tasks: match service.spec.mode {
            ServiceMode::Replicated { replicas } => replicas,
            ServiceMode::Global => count(tasks.iter().filter(wanted).count()),
            ServiceMode::ReplicatedJob { max_concurrent: 0, completions } => completions,
            ServiceMode::ReplicatedJob { max_concurrent, .. } => max_concurrent,
            ServiceMode::GlobalJob => job.map_or(0, |job| job.total_tasks - job.completed_tasks),
        },
        completed_tasks: job.map_or_else(completed, |job| job.completed_tasks),
    }
}

/// `insertDefaults=true`: fills in the defaults for the fields that a spec leaves out.
fn insert_defaults(spec: &mut Value) {
    let update = json!({
        "Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000_u64,
        "MaxFailureRatio": 0, "Order": "stop-first",
    });
    let restart = json!({ "Condition": "any", "Delay": 5_000_000_000_u64, "MaxAttempts": 0 });
    let defaults = [
        ("/TaskTemplate/ContainerSpec", "StopGracePeriod", json!(10_000_000_000_u64)),
        ("/TaskTemplate/ContainerSpec", "DNSConfig", json!({})),
        ("/TaskTemplate", "RestartPolicy", restart),
        ("", "UpdateConfig", update.clone()),
        ("", "RollbackConfig", update),
        ("", "EndpointSpec", json!({ "Mode": "vip" })),
    ];
    let job = ["ReplicatedJob", "GlobalJob"].iter().any(|mode| spec["Mode"][mode].is_object());
    for (parent, key, default) in defaults {
        // Skip the default update and rollback policies for a job. Jobs may not have them, so a
        // client that sent the spec back in an update would be refused.
        if job && ["UpdateConfig", "RollbackConfig"].contains(&key) {
            continue;
        }
        let Some(fields) = spec.pointer_mut(parent).and_then(Value::as_object_mut) else {
            continue;
        };
        match (fields.get_mut(key), default) {
            (None | Some(Value::Null), default) => {
                fields.insert(key.to_owned(), default);
            }
            (Some(Value::Object(existing)), Value::Object(default)) => {
                for (key, value) in default {
                    existing.entry(key).or_insert(value);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convert::spec::service_spec;

    #[test]
    fn a_spec_is_normalized_as_in_docker() {
        let round_trip = |input: Value| raw_spec(&service_spec(&Store::default(), input).unwrap());
        let container = json!({"Image": "nginx", "Env": ["A=1"], "Odd": {"x": [1]}});
        let mut with_nulls = container.clone();
        (with_nulls["Mounts"], with_nulls["Privileges"]) = (json!(null), json!({"Seccomp": null}));
        let input = json!({
            "Name": "web", "Labels": null, "TaskTemplate": {"ContainerSpec": with_nulls},
            "Networks": null, "UpdateConfig": {"Parallelism": 2, "Delay": 7}, "RollbackConfig": {},
            "EndpointSpec": {"Ports": [{"TargetPort": 80}, {"TargetPort": 5, "Protocol": "udp"}]},
        });
        let mut container = container;
        (container["Privileges"], container["Isolation"]) = (json!({}), json!("default"));
        let expected = json!({
            "Name": "web", "Labels": {},
            "TaskTemplate": {"ContainerSpec": container, "ForceUpdate": 0, "Runtime": "container"},
            "Mode": {"Replicated": {"Replicas": 1}},
            "UpdateConfig": {"Parallelism": 2, "Delay": 7, "FailureAction": "pause",
                "MaxFailureRatio": 0.0, "Order": "stop-first"},
            "RollbackConfig": {"Parallelism": 0, "FailureAction": "pause", "MaxFailureRatio": 0.0,
                "Order": "stop-first"},
            "EndpointSpec": {"Mode": "vip", "Ports": [
                {"TargetPort": 80, "Protocol": "tcp", "PublishMode": "ingress"},
                {"TargetPort": 5, "Protocol": "udp", "PublishMode": "ingress"}]},
        });
        assert_eq!(round_trip(input), expected);
        assert_eq!(round_trip(expected.clone()), expected);
    }

    #[test]
    fn defaults_fill_only_missing_fields() {
        let mut spec = json!({
            "TaskTemplate": {
                "ContainerSpec": {"StopGracePeriod": 1},
                "RestartPolicy": {"Condition": "none"},
            },
        });
        insert_defaults(&mut spec);
        assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"], 1);
        assert_eq!(spec["TaskTemplate"]["RestartPolicy"]["Condition"], "none");
        assert_eq!(spec["TaskTemplate"]["RestartPolicy"]["Delay"], 5_000_000_000_u64);
        assert_eq!(spec["EndpointSpec"]["Mode"], "vip");
        assert_eq!(spec["UpdateConfig"], spec["RollbackConfig"]);
    }
}
