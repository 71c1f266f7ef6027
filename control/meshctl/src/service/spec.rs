//! Helpers for a service's spec. The client keeps the spec as JSON, so that fields that meshctl
//! does not know are preserved.

use anyhow::{Context, Result, bail};
use mesh_api::{Network, Service, ServiceSpec, UpdateConfig, strip_nulls};
pub(super) use mesh_types::label_keys::RUNTIME_LABEL;
use serde_json::{Map, Value, json};

/// Deserializes the fields of a service's spec that meshctl knows.
pub(crate) fn spec_of(service: &Service) -> Result<ServiceSpec> {
    typed(&service.spec).with_context(|| format!("cannot parse the spec of service {}", service.id))
}

pub(super) fn typed(spec: &Value) -> serde_json::Result<ServiceSpec> {
    // The daemon returns a spec as the client sent it, which may include nulls.
    let mut spec = spec.clone();
    strip_nulls(&mut spec);
    serde_json::from_value(spec)
}

/// Returns a service's mode as Docker lists it.
pub(crate) fn mode_name(service: &Service) -> &'static str {
    let names =
        [("Global", "global"), ("ReplicatedJob", "replicated job"), ("GlobalJob", "global job")];
    let set = names.into_iter().find(|(key, _)| !service.spec["Mode"][key].is_null());
    set.map_or("replicated", |(_, name)| name)
}

/// Returns an image's name without the digest, as Docker prints it.
pub(crate) fn image_name(image: &str) -> String {
    image.split_once('@').map_or(image, |(name, _)| name).to_owned()
}

/// Sets the number of replicas in a spec. For a replicated job, sets the total completions.
pub(super) fn set_replicas(spec: &mut Value, name: &str, replicas: u64) -> Result<()> {
    if let Some(Value::Object(job)) = spec.pointer_mut("/Mode/ReplicatedJob") {
        job.insert("TotalCompletions".into(), json!(replicas));
        return Ok(());
    }
    match spec.pointer_mut("/Mode/Replicated").and_then(Value::as_object_mut) {
        Some(mode) => {
            mode.insert("Replicas".into(), json!(replicas));
            Ok(())
        }
        None => bail!("service {name} is not replicated, so its replicas cannot be set"),
    }
}

/// Returns the object at `path`, and creates it if it is missing.
pub(super) fn object<'a>(spec: &'a mut Value, path: &[&str]) -> Result<&'a mut Map<String, Value>> {
    let mut value = spec;
    for key in path {
        let Value::Object(fields) = value else {
            bail!("the service's spec has no object at {key}")
        };
        value = fields.entry(*key).or_insert(Value::Null);
        if value.is_null() {
            *value = json!({});
        }
    }
    value.as_object_mut().with_context(|| format!("the service's spec has no object at {path:?}"))
}

/// Returns the list at `key`, and creates it if it is missing.
pub(super) fn list<'a>(
    fields: &'a mut Map<String, Value>,
    key: &str,
) -> Result<&'a mut Vec<Value>> {
    let value = fields.entry(key).or_insert(Value::Null);
    if value.is_null() {
        *value = json!([]);
    }
    value.as_array_mut().with_context(|| format!("the service's spec has no list at {key}"))
}

/// Normalizes a spec for comparison. Defaults are either filled in or removed, and the daemon's
/// network ids are replaced with names.
pub(crate) fn normalized(spec: &ServiceSpec, networks: &[Network]) -> Result<Value> {
    let mut spec = spec.clone();
    if let Some(mode) = &mut spec.mode.replicated {
        mode.replicas.get_or_insert(1);
    }
    let fill_in = |text: &mut String, default: &str| {
        if text.is_empty() {
            default.clone_into(text);
        }
    };
    let endpoint = spec.endpoint_spec.get_or_insert_default();
    fill_in(&mut endpoint.mode, "vip");
    for port in &mut endpoint.ports {
        fill_in(&mut port.protocol, "tcp");
        fill_in(&mut port.publish_mode, "ingress");
    }
    endpoint
        .ports
        .sort_by_key(|port| (port.published_port, port.target_port, port.protocol.clone()));
    for policy in [&mut spec.update_config, &mut spec.rollback_config].into_iter().flatten() {
        let UpdateConfig { parallelism, delay, monitor, max_failure_ratio, .. } = policy;
        parallelism.get_or_insert(0);
        max_failure_ratio.get_or_insert(0.0);
        for time in [delay, monitor] {
            *time = time.filter(|time| *time != 0);
        }
        fill_in(&mut policy.failure_action, "pause");
        fill_in(&mut policy.order, "stop-first");
    }
    let task = &mut spec.task_template;
    task.runtime = String::new();
    for attached in &mut task.networks {
        if let Some(network) = networks.iter().find(|network| network.id == attached.target) {
            attached.target.clone_from(&network.name);
        }
    }
    task.networks.sort_by(|a, b| a.target.cmp(&b.target));
    if let Some(resources) = &mut task.resources {
        drop_if_default(&mut resources.limits);
        drop_if_default(&mut resources.reservations);
    }
    drop_if_default(&mut task.resources);
    drop_if_default(&mut task.placement);
    if let Some(policy) = task.restart_policy.as_mut().filter(|it| it.condition == "any") {
        policy.condition.clear();
    }
    drop_if_default(&mut task.restart_policy);
    drop_if_default(&mut task.log_driver);
    if let Some(container) = &mut task.container_spec {
        drop_if_default(&mut container.privileges);
        drop_if_default(&mut container.healthcheck);
        drop_if_default(&mut container.dns_config);
        for mount in &mut container.mounts {
            drop_if_default(&mut mount.bind_options);
            drop_if_default(&mut mount.volume_options);
            drop_if_default(&mut mount.tmpfs_options);
        }
    }
    serde_json::to_value(spec).context("cannot encode a service's spec")
}

/// Replaces an object that has only default values with `None`.
fn drop_if_default<T: Default + PartialEq>(object: &mut Option<T>) {
    if object.as_ref().is_some_and(|object| *object == T::default()) {
        *object = None;
    }
}
