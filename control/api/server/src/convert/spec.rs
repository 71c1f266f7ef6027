//! Converts a service spec from the client's JSON to the store's form. An unimplemented feature is
//! never ignored: it is refused with an error that names it. Zero values and explicit defaults are
//! accepted, since clients always send them.

use std::time::Duration;

use axum::http::StatusCode;
use mesh_api as api;
use mesh_control::{labels, store::Store};
use mesh_image::{Reference, ReferenceError};
use mesh_types::{
    Protocol,
    binding::BINDINGS_LABEL,
    container::Container,
    label_keys::RUNTIME_LABEL,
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
use crate::{error::ApiError, find, json_case, request::typed, shared_images::names::pin};

/// The JSON paths of features that are not implemented, and the flags that set them. A value at
/// such a path is refused unless it is null, zero, empty, or listed in the third column.
const NOT_IMPLEMENTED: &[(&str, &str, &[&str])] = &[
    ("/TaskTemplate/ContainerSpec/Privileges/CredentialSpec", "--credential-spec", &[]),
    (
        "/TaskTemplate/ContainerSpec/Privileges/SELinuxContext",
        "an SELinux context",
        &[r#"{"Disable":true}"#],
    ),
    ("/TaskTemplate/ContainerSpec/Isolation", "--isolation", &[r#""default""#]),
    ("/TaskTemplate/PluginSpec", "a plugin service", &[]),
    ("/TaskTemplate/NetworkAttachmentSpec", "a network attachment service", &[]),
    ("/TaskTemplate/Runtime", "a task runtime other than container", &[r#""container""#]),
];

/// Converts a service spec to the store's form. `raw` in the result is the same JSON with the
/// number of replicas and the networks' ids filled in, as Docker does.
pub(crate) fn service_spec(store: &Store, mut input: Value) -> Result<ServiceSpec, ApiError> {
    json_case::normalize_case::<api::ServiceSpec>(&mut input);
    refuse_not_implemented(&input)?;
    let spec: api::ServiceSpec = typed(input.clone())?;
    let Some(container) = spec.task_template.container_spec.clone() else {
        return Err(ApiError::bad_request(
            "mismatched Runtime and *Spec fields: ContainerSpec is missing",
        ));
    };
    let mut task = task_spec(container, &spec.task_template)?;
    task.container.host_access = host_access::from_labels(store, &spec)?;
    task.container.reads_api = host_access::reads_api(store, &spec)?;
    pin(store, &mut task);
    let image = input.pointer_mut("/TaskTemplate/ContainerSpec/Image");
    if let Some(image) = image.filter(|_| task.container.shared_image) {
        *image = task.image.clone().into();
    }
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
                "EndpointSpec: unknown mode `{other}`: --endpoint-mode must be vip or dnsrr"
            )));
        }
    };
    let deadline = update::deadline(&spec.labels, mode)?;
    let update = update::policy("update", spec.update_config.as_ref())?;
    let rollback = update::policy("rollback", spec.rollback_config.as_ref())?;
    let ports = endpoint.ports.iter().map(port).collect::<Result<Vec<_>, _>>()?;
    fill_in(&mut input, mode, &networks);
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
        raw: Some(input.to_string()),
    })
}

/// Warnings about the parts of a spec that are stored and shown, but have no effect.
pub(crate) fn without_effect(spec: &ServiceSpec) -> Vec<String> {
    let input = typed::<api::ServiceSpec>(super::service::raw_spec(spec)).ok();
    let placement = input.and_then(|input| input.task_template.placement).unwrap_or_default();
    let mut warnings = resources::skipped(&placement.preferences);
    warnings.extend(labels::misplaced(&spec.task.labels));
    warnings
}

fn refuse_not_implemented(input: &Value) -> Result<(), ApiError> {
    for (path, flags, defaults) in NOT_IMPLEMENTED {
        let Some(value) = json_case::find(input, path) else { continue };
        let is_default = defaults
            .iter()
            .any(|default| serde_json::from_str::<Value>(default).is_ok_and(|d| d == *value));
        if !is_default && !is_empty(value) {
            let field = path.trim_start_matches('/').replace('/', ".");
            return Err(ApiError::not_implemented(format!("{flags} ({field})")));
        }
    }
    for networks in ["/TaskTemplate/Networks", "/Networks"] {
        let items = input.pointer(networks).and_then(Value::as_array).into_iter().flatten();
        if items
            .into_iter()
            .any(|item| json_case::find(item, "/DriverOpts").is_some_and(|opts| !is_empty(opts)))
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
    task_template: &api::TaskTemplate,
) -> Result<TaskSpec, ApiError> {
    let runtime = match container.labels.get(RUNTIME_LABEL).map(String::as_str) {
        Some("process") => Runtime::Process,
        Some("oci") | None => Runtime::Oci,
        Some(other) => {
            return Err(ApiError::bad_request(format!(
                "ContainerSpec: unknown runtime {RUNTIME_LABEL}={other}: use oci to run the image \
                 in a container, or process to run a host program"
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
    let settings = container::container(&container, task_template.resources.as_ref())?;
    let health = health::health(container.healthcheck.as_ref())?;
    let text = |text: String| (!text.is_empty()).then_some(text);
    let placement = task_template.placement.clone().unwrap_or_default();
    let mut spec = TaskSpec {
        image: match runtime {
            // A task that runs as a host process uses the image name only for display. Drop the
            // digest, which clients append if a registry happens to have an image of that name.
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
        restart: restart_policy(task_template.restart_policy.as_ref())?,
        constraints: constraints(&placement.constraints)?,
        force_update: task_template.force_update,
        dns: dns::config(container.dns_config)?,
        resources: resources::resources(task_template.resources.as_ref())?,
        spread: resources::spread(&placement.preferences)?,
        max_per_node: placement.max_replicas,
        platforms: match runtime {
            // Clients fill in the platforms from the image in the registry. A host process does not
            // run that image, so they must not limit its placement.
            Runtime::Process => Vec::new(),
            Runtime::Oci => placement.platforms.into_iter().map(platform).collect(),
        },
        container: Container {
            // Drop the health check `NONE` for a host process. It only disables an image's health
            // check, and a host process has no image.
            health: health.filter(|health| runtime == Runtime::Oci || health.test != ["NONE"]),
            log: log_driver::log_driver(
                "TaskTemplate: LogDriver",
                task_template.log_driver.as_ref(),
            )?,
            ..settings
        },
        host_ports: Vec::new(),
        host_network: false,
    };
    spec.container.templates = template::has_any(&spec);
    Ok(spec)
}

fn platform(input: api::Platform) -> Platform {
    let api::Platform { architecture, os } = input;
    Platform { architecture, os }
}

pub(super) fn constraints(input: &[String]) -> Result<Vec<Constraint>, ApiError> {
    let parse = |text: &String| {
        text.parse::<Constraint>()
            .map_err(|err| ApiError::bad_request(format!("invalid Placement: {err}")))
    };
    input.iter().map(parse).collect()
}

fn restart_policy(input: Option<&api::RestartPolicy>) -> Result<RestartPolicy, ApiError> {
    let default = RestartPolicy::default();
    let Some(input) = input else { return Ok(default) };
    let condition = match input.condition.as_str() {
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
        delay: input.delay.map_or(default.delay, Duration::from_nanos),
        max_attempts: input.max_attempts.filter(|attempts| *attempts > 0),
        window: input.window.map_or(default.window, Duration::from_nanos),
    })
}

fn attachment(store: &Store, target: api::NetworkTarget) -> Result<NetworkAttachment, ApiError> {
    let name = &target.target;
    for alias in &target.aliases {
        dns::check_alias(alias)?;
    }
    match find::network(store, name) {
        Ok(network) => Ok(NetworkAttachment { network: network.id, aliases: target.aliases }),
        // Match Docker, which returns 500 for an unknown network in a service spec, although `GET
        // /networks/{id}` returns 404.
        Err(err) if err.status == StatusCode::NOT_FOUND => {
            Err(network::predefined_error(name).unwrap_or_else(|| ApiError::internal(err.message)))
        }
        Err(err) => Err(err),
    }
}

pub(super) fn port(input: &api::Port) -> Result<PortSpec, ApiError> {
    if !["", "ingress", "host"].contains(&input.publish_mode.as_str()) {
        return Err(ApiError::bad_request(format!(
            "EndpointSpec: unknown publish mode `{}`: use ingress or host",
            input.publish_mode
        )));
    }
    if !input.publish_on.is_empty() {
        return Err(ApiError::bad_request(format!(
            "EndpointSpec: PublishOn is read-only: leave it out, and set the label \
             {BINDINGS_LABEL}"
        )));
    }
    let protocol = match input.protocol.as_str() {
        "" | "tcp" => Protocol::Tcp,
        "udp" => Protocol::Udp,
        "sctp" => Protocol::Sctp,
        other => {
            return Err(ApiError::bad_request(format!(
                "EndpointSpec: unknown protocol `{other}`: use tcp, udp or sctp"
            )));
        }
    };
    let number = |field: &str, value: u32| {
        u16::try_from(value).map_err(|_| {
            ApiError::bad_request(format!(
                "EndpointSpec: {field} port {value} is out of range 1..=65535"
            ))
        })
    };
    Ok(PortSpec {
        protocol,
        target: number("target", input.target_port)?,
        published: number("published", input.published_port)?,
    })
}

/// Fills in the number of replicas and the networks' ids, which clients rely on.
fn fill_in(input: &mut Value, mode: ServiceMode, networks: &[NetworkAttachment]) {
    input["Mode"] = json!(mode::to_api(mode));
    let in_template = input
        .pointer("/TaskTemplate/Networks")
        .and_then(Value::as_array)
        .is_some_and(|items| !items.is_empty());
    let path = if in_template { "/TaskTemplate/Networks" } else { "/Networks" };
    let targets = input.pointer_mut(path).and_then(Value::as_array_mut).into_iter().flatten();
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

    /// The spec that Docker's CLI sends if the only option is the container label
    /// `mesh.runtime=process`.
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

    fn stock_with(path: &str, value: Value) -> Value {
        let mut spec = stock();
        let (parent, key) = path.rsplit_once('/').unwrap();
        let mut cursor = &mut spec;
        for part in parent.split('/').filter(|part| !part.is_empty()) {
            if cursor[part].is_null() {
                cursor[part] = json!({});
            }
            cursor = &mut cursor[part];
        }
        cursor[key] = value;
        spec
    }

    #[test]
    fn labels_give_privileges_and_devices() {
        let convert = |labels| service_spec(&Store::default(), stock_with("/Labels", labels));
        let spec = convert(json!({"mesh.privileged": "true", "mesh.devices": "/dev/a, /dev/b:r"}));
        let access = spec.unwrap().task.container.host_access;
        assert!(access.privileged && access.devices.len() == 2);
        for label in ["mesh.privileged", "mesh.devices"] {
            assert!(convert(json!({label: "yes"})).unwrap_err().message.contains(label));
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
            let spec = stock_with(path, json!({"something": ["set"]}));
            let err = service_spec(&Store::default(), spec).unwrap_err();
            assert_eq!(err.status, 501, "{path}");
            assert!(err.message.contains(flags), "{path}: {}", err.message);
            for default in *defaults {
                let spec = stock_with(path, serde_json::from_str(default).unwrap());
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
        for (path, value, status, expected) in cases {
            let err = service_spec(&Store::default(), stock_with(path, value)).unwrap_err();
            assert_eq!(err.status, status, "{path}: {}", err.message);
            assert!(err.message.contains(expected), "{path}: {}", err.message);
        }
    }

    #[test]
    fn policies_and_constraints_reach_the_store() {
        let mut spec = stock_with(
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
    fn platforms_apply_only_to_containers() {
        let mut input = stock();
        let platforms = json!([{"Architecture": "arm64", "OS": "linux"}, {"OS": "linux"}]);
        input["TaskTemplate"]["Placement"]["Platforms"] = platforms.clone();
        assert_eq!(service_spec(&Store::default(), input.clone()).unwrap().task.platforms, []);
        input["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({});
        let spec = service_spec(&Store::default(), input).unwrap();
        let linux =
            |architecture: &str| Platform { architecture: architecture.into(), os: "linux".into() };
        assert_eq!(spec.task.platforms, [linux("arm64"), linux("")]);
        assert_eq!(raw_spec(&spec)["TaskTemplate"]["Placement"]["Platforms"], platforms);
        let task_json = serde_json::to_value(task_template(&spec.task, &[])).unwrap();
        assert_eq!(task_json["Placement"]["Platforms"], platforms);
    }

    #[test]
    fn the_default_runtime_is_oci() {
        let path = "/TaskTemplate/ContainerSpec";
        let convert = |container| service_spec(&Store::default(), stock_with(path, container));
        let spec = convert(json!({"Image": "nginx"})).unwrap();
        assert_eq!((spec.task.runtime, spec.task.image.as_str()), (Runtime::Oci, "nginx"));
        let error = convert(json!({"Image": "Nginx"})).unwrap_err();
        assert_eq!(error.status, 400);
        assert!(error.message.contains("lowercase"), "{error}");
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
            let _ = service_spec(&Store::default(), stock_with(&key, value.clone()));
            let _ = service_spec(&Store::default(), stock_with(NOT_IMPLEMENTED[index].0, value));
        }
    }
}
