//! Converts a service spec from the client's JSON to the store's form. Features that are not
//! implemented are refused by name, never ignored. Zero values and explicit defaults are accepted,
//! since clients send them unasked.

use std::time::Duration;

use axum::http::StatusCode;
use mesh_api as api;
use mesh_control::store::Store;
use mesh_image::{Reference, ReferenceError};
use mesh_types::{
    Protocol,
    binding::BINDINGS_LABEL,
    container::Container,
    spec::{
        Constraint, EndpointMode, NetworkAttachment, Platform, PortSpec, RestartCondition,
        RestartPolicy, Runtime, ServiceMode, ServiceSpec, TaskSpec, UpdatePolicy,
    },
    template,
};
use serde_json::{Value, json};

use super::{
    container, dns, health, host, host_access, log_driver, mode, network, resources, update,
};
use crate::{ApiError, find, keys, request::typed};

/// The container label that chooses the executor.
const RUNTIME_LABEL: &str = "mesh.runtime";

/// The JSON paths of features that are not implemented, and the flags that set them. A value at
/// such a path is refused unless it is null, zero, empty, or listed in the third column.
const NOT_IMPLEMENTED: &[(&str, &str, &[&str])] = &[
    ("/TaskTemplate/ContainerSpec/Privileges/CredentialSpec", "--credential-spec", &[]),
    (
        "/TaskTemplate/ContainerSpec/Privileges/SELinuxContext",
        "a context of SELinux",
        &[r#"{"Disable":true}"#],
    ),
    ("/TaskTemplate/ContainerSpec/Isolation", "--isolation", &[r#""default""#]),
    ("/TaskTemplate/PluginSpec", "a plugin service", &[]),
    ("/TaskTemplate/NetworkAttachmentSpec", "a network attachment service", &[]),
    ("/TaskTemplate/Runtime", "a task runtime other than container", &[r#""container""#]),
];

/// Converts a service spec to the store's form. `raw` in the result is the same JSON with the
/// number of replicas and the networks' ids filled in, as Docker does.
pub(crate) fn service_spec(store: &Store, mut sent: Value) -> Result<ServiceSpec, ApiError> {
    keys::normalize_case::<api::ServiceSpec>(&mut sent);
    refuse_not_implemented(&sent)?;
    let spec: api::ServiceSpec = typed(sent.clone())?;
    let Some(container) = spec.task_template.container_spec.clone() else {
        return Err(ApiError::bad_request(
            "mismatched Runtime and *Spec fields: ContainerSpec is missing",
        ));
    };
    let mut task = task_spec(container, &spec.task_template)?;
    task.container.host_access = host_access::asked(store, &spec)?;
    task.container.reads_api = host_access::reads_api(store, &spec)?;
    let mode = mode::mode(&spec)?;
    let mut targets = if spec.task_template.networks.is_empty() {
        spec.networks
    } else {
        spec.task_template.networks
    };
    let mut endpoint = spec.endpoint_spec.unwrap_or_default();
    host::take(&mut task, &mut targets, &mut endpoint.ports)?;
    let networks =
        targets.into_iter().map(|t| attachment(store, t)).collect::<Result<Vec<_>, _>>()?;
    let endpoint_mode = match endpoint.mode.as_str() {
        "" | "vip" => EndpointMode::Vip,
        "dnsrr" => EndpointMode::Dnsrr,
        other => {
            return Err(ApiError::bad_request(format!(
                "EndpointSpec: unknown mode `{other}`: --endpoint-mode is vip or dnsrr"
            )));
        }
    };
    let deadline = update::deadline(&spec.labels, mode)?;
    let update = update::policy("update", spec.update_config.as_ref())?;
    let rollback = update::policy("rollback", spec.rollback_config.as_ref())?;
    let ports = endpoint.ports.iter().map(port).collect::<Result<Vec<_>, _>>()?;
    fill_in(&mut sent, mode, &networks);
    Ok(ServiceSpec {
        name: spec.name,
        labels: spec.labels,
        mode,
        task,
        networks,
        endpoint_mode,
        ports,
        update: UpdatePolicy { deadline, ..update },
        rollback: UpdatePolicy { deadline, ..rollback },
        raw: Some(sent.to_string()),
    })
}

/// Warnings about the parts of a spec that are stored and shown, but have no effect.
pub(crate) fn without_effect(spec: &ServiceSpec) -> Vec<String> {
    let sent = typed::<api::ServiceSpec>(super::service::raw_spec(spec)).ok();
    let placement = sent.and_then(|sent| sent.task_template.placement).unwrap_or_default();
    let mut warnings = resources::skipped(&placement.preferences);
    warnings.extend(host_access::misplaced(&spec.task));
    warnings
}

fn refuse_not_implemented(sent: &Value) -> Result<(), ApiError> {
    for (path, flags, defaults) in NOT_IMPLEMENTED {
        let Some(value) = keys::find(sent, path) else { continue };
        let is_default = defaults
            .iter()
            .any(|default| serde_json::from_str::<Value>(default).is_ok_and(|d| d == *value));
        if !is_default && !is_empty(value) {
            let field = path.trim_start_matches('/').replace('/', ".");
            return Err(ApiError::not_implemented(format!("{flags} ({field})")));
        }
    }
    for networks in ["/TaskTemplate/Networks", "/Networks"] {
        let items = sent.pointer(networks).and_then(Value::as_array).into_iter().flatten();
        if items
            .into_iter()
            .any(|item| keys::find(item, "/DriverOpts").is_some_and(|opts| !is_empty(opts)))
        {
            return Err(ApiError::not_implemented("--network driver-opt (Networks.DriverOpts)"));
        }
    }
    Ok(())
}

/// Whether a value is a zero value, which clients send for unset fields.
pub(super) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}

fn task_spec(
    container: api::ContainerSpec,
    asked: &api::TaskTemplate,
) -> Result<TaskSpec, ApiError> {
    let runtime = match container.labels.get(RUNTIME_LABEL).map(String::as_str) {
        Some("process") => Runtime::Process,
        Some("oci") | None => Runtime::Oci,
        Some(other) => {
            return Err(ApiError::bad_request(format!(
                "ContainerSpec: unknown runtime {RUNTIME_LABEL}={other}: use oci for a container of \
                 the image, process for a program of the host"
            )));
        }
    };
    if container.image.is_empty() {
        return Err(ApiError::bad_request("ContainerSpec: image reference must be provided"));
    }
    if runtime == Runtime::Oci {
        container.image.parse::<Reference>().map_err(|error| {
            let image = &container.image;
            let remedy = if error == ReferenceError::Id { ": put `sha256:` before it" } else { "" };
            ApiError::bad_request(format!("ContainerSpec: image `{image}`: {error}{remedy}"))
        })?;
    } else if container.command.is_empty() && container.args.is_empty() {
        return Err(ApiError::bad_request(
            "ContainerSpec: a process service needs a command: put it after the image name (after \
             `--` with meshctl)",
        ));
    }
    let of_container = container::container(&container, asked.resources.as_ref())?;
    let health = health::health(container.healthcheck.as_ref())?;
    let text = |text: String| (!text.is_empty()).then_some(text);
    let placement = asked.placement.clone().unwrap_or_default();
    let mut spec = TaskSpec {
        image: match runtime {
            // For a process the image is only a label. Drop the digest that a client adds if a
            // registry has an image of that name.
            Runtime::Process => container.image.split('@').next().unwrap_or_default().to_owned(),
            Runtime::Oci => container.image,
        },
        runtime,
        command: container.command,
        args: container.args,
        env: container.env,
        dir: text(container.dir),
        hostname: text(container.hostname),
        labels: container.labels,
        stop_signal: text(container.stop_signal),
        stop_grace_period: container.stop_grace_period.map(Duration::from_nanos),
        restart: restart_policy(asked.restart_policy.as_ref())?,
        constraints: constraints(&placement.constraints)?,
        force_update: asked.force_update,
        dns: dns::config(container.dns_config)?,
        resources: resources::resources(asked.resources.as_ref())?,
        spread: resources::spread(&placement.preferences)?,
        max_per_node: placement.max_replicas,
        platforms: match runtime {
            // A process does not run the registry's image, so that image's platforms do not apply.
            Runtime::Process => Vec::new(),
            Runtime::Oci => placement.platforms.into_iter().map(platform).collect(),
        },
        container: Container {
            // `NONE` disables the image's health check, and a process has no image.
            health: health.filter(|health| runtime == Runtime::Oci || health.test != ["NONE"]),
            log: log_driver::log_driver("TaskTemplate: LogDriver", asked.log_driver.as_ref())?,
            ..of_container
        },
        host_ports: Vec::new(),
        host_network: false,
    };
    spec.container.templates = template::has_any(&spec);
    Ok(spec)
}

fn platform(sent: api::Platform) -> Platform {
    let api::Platform { architecture, os } = sent;
    Platform { architecture, os }
}

fn constraints(sent: &[String]) -> Result<Vec<Constraint>, ApiError> {
    let parse = |text: &String| {
        text.parse::<Constraint>()
            .map_err(|err| ApiError::bad_request(format!("invalid Placement: {err}")))
    };
    sent.iter().map(parse).collect()
}

fn restart_policy(sent: Option<&api::RestartPolicy>) -> Result<RestartPolicy, ApiError> {
    let default = RestartPolicy::default();
    let Some(sent) = sent else { return Ok(default) };
    let condition = match sent.condition.as_str() {
        "" | "any" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        "none" => RestartCondition::None,
        other => {
            return Err(ApiError::bad_request(format!(
                "invalid RestartCondition: \"{other}\": use none, on-failure or any"
            )));
        }
    };
    Ok(RestartPolicy {
        condition,
        delay: sent.delay.map_or(default.delay, Duration::from_nanos),
        max_attempts: sent.max_attempts.filter(|attempts| *attempts > 0),
        window: sent.window.map_or(default.window, Duration::from_nanos),
    })
}

fn attachment(store: &Store, target: api::NetworkTarget) -> Result<NetworkAttachment, ApiError> {
    let name = &target.target;
    for alias in &target.aliases {
        dns::check_alias(alias)?;
    }
    match find::network(store, name) {
        Ok(network) => Ok(NetworkAttachment { network: network.id, aliases: target.aliases }),
        // Docker returns 500 for an unknown network in a spec, though a plain look-up returns 404.
        Err(err) if err.status == StatusCode::NOT_FOUND => {
            Err(network::refused(name).unwrap_or_else(|| ApiError::internal(err.message)))
        }
        Err(err) => Err(err),
    }
}

pub(super) fn port(sent: &api::Port) -> Result<PortSpec, ApiError> {
    if !["", "ingress", "host"].contains(&sent.publish_mode.as_str()) {
        return Err(ApiError::bad_request(format!(
            "EndpointSpec: unknown publish mode `{}`: use ingress or host",
            sent.publish_mode
        )));
    }
    if !sent.publish_on.is_empty() {
        return Err(ApiError::bad_request(format!(
            "EndpointSpec: PublishOn is only shown: leave it out, and set the label \
             {BINDINGS_LABEL}"
        )));
    }
    let protocol = match sent.protocol.as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => {
            return Err(ApiError::bad_request(format!(
                "EndpointSpec: unknown protocol `{other}`: use tcp, udp or sctp"
            )));
        }
    };
    let number = |what: &str, value: u32| {
        u16::try_from(value).map_err(|_| {
            ApiError::bad_request(format!(
                "EndpointSpec: {what} port {value} is out of range 1..=65535"
            ))
        })
    };
    Ok(PortSpec {
        protocol,
        target: number("target", sent.target_port)?,
        published: number("published", sent.published_port)?,
    })
}

/// Fills in the number of replicas and the networks' ids, which clients rely on.
fn fill_in(sent: &mut Value, mode: ServiceMode, networks: &[NetworkAttachment]) {
    sent["Mode"] = json!(mode::shown(mode));
    let in_template = sent
        .pointer("/TaskTemplate/Networks")
        .and_then(Value::as_array)
        .is_some_and(|items| !items.is_empty());
    let path = if in_template { "/TaskTemplate/Networks" } else { "/Networks" };
    let targets = sent.pointer_mut(path).and_then(Value::as_array_mut).into_iter().flatten();
    for (target, attachment) in targets.zip(networks) {
        target["Target"] = Value::String(attachment.network.to_string());
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::spec::{ConstraintKey, FailureAction, UpdateOrder};
    use proptest::prelude::*;

    use super::*;
    use crate::convert::{service::raw_spec, task::task_template};

    /// What the stock CLI sends when no flag is given but the label.
    fn stock() -> Value {
        json!({
            "Name": "web", "Labels": {},
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "host", "Labels": {"mesh.runtime": "process"}, "Args": ["sleep", "1d"],
                    "Init": false, "DNSConfig": {}, "Isolation": "default", "Mounts": null,
                    "Privileges": {"CredentialSpec": null, "SELinuxContext": null},
                },
                "Resources": {"Limits": {}, "Reservations": {}},
                "Placement": {"Platforms": [{"Architecture": "amd64", "OS": "linux"}]},
                "ForceUpdate": 0, "Runtime": "container",
            },
            "Mode": {"Replicated": {}},
            "EndpointSpec": {"Mode": "vip"},
        })
    }

    fn with(path: &str, value: Value) -> Value {
        let mut spec = stock();
        let (parent, key) = path.rsplit_once('/').unwrap();
        let mut at = &mut spec;
        for part in parent.split('/').filter(|part| !part.is_empty()) {
            if at[part].is_null() {
                at[part] = json!({});
            }
            at = &mut at[part];
        }
        at[key] = value;
        spec
    }

    #[test]
    fn labels_give_privileges_and_devices() {
        let made = |labels| service_spec(&Store::default(), with("/Labels", labels));
        let spec = made(json!({"mesh.privileged": "true", "mesh.devices": "/dev/a, /dev/b:r"}));
        let access = spec.unwrap().task.container.host_access;
        assert!(access.privileged && access.devices.len() == 2);
        for label in ["mesh.privileged", "mesh.devices"] {
            assert!(made(json!({label: "yes"})).unwrap_err().message.contains(label));
        }
    }

    #[test]
    fn the_stock_clis_defaults_pass() {
        let spec = service_spec(&Store::default(), stock()).unwrap();
        assert_eq!(spec.mode, ServiceMode::Replicated { replicas: 1 });
        assert_eq!(spec.task.args, ["sleep", "1d"]);
        assert_eq!(spec.task.restart, RestartPolicy::default());
        let raw: Value = serde_json::from_str(&spec.raw.unwrap()).unwrap();
        assert_eq!(raw["Mode"]["Replicated"]["Replicas"], 1);
        assert_eq!(raw["TaskTemplate"]["Placement"], stock()["TaskTemplate"]["Placement"]);
    }

    #[test]
    fn each_field_that_is_not_implemented_is_refused_by_name() {
        for (path, flags, defaults) in NOT_IMPLEMENTED {
            let spec = with(path, json!({"something": ["set"]}));
            let err = service_spec(&Store::default(), spec).unwrap_err();
            assert_eq!(err.status, 501, "{path}");
            assert!(err.message.contains(flags), "{path}: {}", err.message);
            for default in *defaults {
                let spec = with(path, serde_json::from_str(default).unwrap());
                assert!(service_spec(&Store::default(), spec).is_ok(), "{path} {default}");
            }
        }
    }

    #[test]
    fn other_refusals_name_their_cause() {
        let cases = [
            (
                "/TaskTemplate/ContainerSpec/Labels",
                json!({"mesh.runtime": "wasm"}),
                400,
                "mesh.runtime=wasm",
            ),
            ("/TaskTemplate/ContainerSpec/Image", json!(""), 400, "image reference"),
            ("/TaskTemplate/ContainerSpec/Args", json!([]), 400, "needs a command"),
            ("/TaskTemplate/ContainerSpec", json!(null), 400, "mismatched Runtime"),
            ("/Mode", json!({"ReplicatedJob": {}, "Global": {}}), 400, "choose one"),
            ("/Mode", json!({"Replicated": {"Replicas": -1}}), 400, "invalid JSON"),
            ("/Labels", json!({"mesh.progress-deadline": "10"}), 400, "like 90s"),
            ("/Labels", json!({"mesh.progress-deadline": "-5s"}), 400, "at least 1s"),
            ("/EndpointSpec/Mode", json!("x"), 400, "--endpoint-mode"),
            (
                "/EndpointSpec/Ports",
                json!([{"TargetPort": 80, "PublishMode": "node"}]),
                400,
                "ingress or host",
            ),
            ("/EndpointSpec/Ports", json!([{"TargetPort": 80, "Protocol": "dccp"}]), 400, "sctp"),
            ("/EndpointSpec/Ports", json!([{"PublishOn": ["lo"]}]), 400, "mesh.publish-on"),
            ("/EndpointSpec/Ports", json!([{"TargetPort": 70000}]), 400, "70000"),
            (
                "/TaskTemplate/Networks",
                json!([{"Target": "nosuch"}]),
                500,
                "network nosuch not found",
            ),
            ("/TaskTemplate/Networks", json!([{"Target": "none"}]), 501, "--network none"),
            ("/TaskTemplate/Networks", json!([{"Target": "host", "Aliases": ["a"]}]), 400, "alias"),
            ("/TaskTemplate/RestartPolicy", json!({"Condition": "x"}), 400, "RestartCondition"),
            (
                "/TaskTemplate/Placement/Constraints",
                json!(["node.hostname==a", "node.mood==good"]),
                400,
                "constraint `node.mood==good`: unknown key",
            ),
            (
                "/TaskTemplate/Placement/Preferences",
                json!([{"Spread": {"SpreadDescriptor": "engine.labels.a"}}]),
                400,
                "cannot be spread over `engine.labels.a`",
            ),
            ("/TaskTemplate/Placement/MaxReplicas", json!(-1), 400, "invalid JSON"),
            ("/TaskTemplate/Resources/Limits/MemoryBytes", json!(1024), 400, "at least 4MiB"),
            ("/UpdateConfig", json!({"Parallelism": -1}), 400, "invalid JSON"),
            ("/UpdateConfig", json!({"Order": "x"}), 400, "--update-order"),
            ("/RollbackConfig", json!({"FailureAction": "x"}), 400, "--rollback-failure-action"),
        ];
        for (path, value, status, words) in cases {
            let err = service_spec(&Store::default(), with(path, value)).unwrap_err();
            assert_eq!(err.status, status, "{path}: {}", err.message);
            assert!(err.message.contains(words), "{path}: {}", err.message);
        }
    }

    #[test]
    fn policies_and_constraints_reach_the_store() {
        let mut spec = with(
            "/UpdateConfig",
            json!({"Parallelism": 0, "Delay": 2_000_000_000, "Order": "start-first"}),
        );
        spec["RollbackConfig"] = json!({"FailureAction": "continue"});
        spec["TaskTemplate"]["Placement"]["Constraints"] =
            json!(["node.role==worker", "node.labels.zone != a"]);
        let spec = service_spec(&Store::default(), spec).unwrap();
        assert_eq!((spec.update.parallelism, spec.update.delay.as_secs()), (0, 2));
        assert_eq!(spec.update.order, UpdateOrder::StartFirst);
        assert_eq!(spec.rollback.on_failure, FailureAction::Continue);
        assert_eq!((spec.rollback.parallelism, spec.rollback.order), (0, UpdateOrder::StopFirst));
        let keys: Vec<_> = spec.task.constraints.iter().map(|c| (&c.key, c.equal)).collect();
        let label = ConstraintKey::Label("zone".into());
        assert_eq!(keys, [(&ConstraintKey::Role, true), (&label, false)]);
        assert!(service_spec(&Store::default(), stock()).unwrap().task.constraints.is_empty());
    }

    #[test]
    fn platforms_are_those_of_an_image_that_runs() {
        let mut sent = stock();
        let platforms = json!([{"Architecture": "arm64", "OS": "linux"}, {"OS": "linux"}]);
        sent["TaskTemplate"]["Placement"]["Platforms"] = platforms.clone();
        assert_eq!(service_spec(&Store::default(), sent.clone()).unwrap().task.platforms, []);
        sent["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({});
        let spec = service_spec(&Store::default(), sent).unwrap();
        let of =
            |architecture: &str| Platform { architecture: architecture.into(), os: "linux".into() };
        assert_eq!(spec.task.platforms, [of("arm64"), of("")]);
        assert_eq!(raw_spec(&spec)["TaskTemplate"]["Placement"]["Platforms"], platforms);
        let of_task = serde_json::to_value(task_template(&spec.task, &[])).unwrap();
        assert_eq!(of_task["Placement"]["Platforms"], platforms);
    }

    #[test]
    fn without_a_runtime_it_is_a_container_of_the_image() {
        let path = "/TaskTemplate/ContainerSpec";
        let made = |container| service_spec(&Store::default(), with(path, container));
        let spec = made(json!({"Image": "nginx"})).unwrap();
        assert_eq!((spec.task.runtime, spec.task.image.as_str()), (Runtime::Oci, "nginx"));
        let error = made(json!({"Image": "Nginx"})).unwrap_err();
        assert_eq!(error.status, 400);
        assert!(error.message.contains("lower case"), "{error}");
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<bool>().prop_map(Value::from),
            any::<i64>().prop_map(Value::from),
            "[a-z]{0,6}".prop_map(Value::from),
        ];
        leaf.prop_recursive(3, 12, 3, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                prop::collection::btree_map("(Name|Mode|Ports|Replicated|[A-Z]{1,3})", inner, 0..3)
                    .prop_map(|map| Value::Object(map.into_iter().collect())),
            ]
        })
    }

    proptest! {
        #[test]
        fn no_spec_panics(
            index in 0..NOT_IMPLEMENTED.len(),
            value in any_json(),
            key in "/(Mode|Networks|EndpointSpec|TaskTemplate|Labels|UpdateConfig)",
        ) {
            let _ = service_spec(&Store::default(), with(&key, value.clone()));
            let _ = service_spec(&Store::default(), with(NOT_IMPLEMENTED[index].0, value));
        }
    }
}
