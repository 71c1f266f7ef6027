//! Helpers for a service's spec. The client keeps the spec as JSON, so that fields that meshctl
//! does not know are preserved.

use anyhow::{Context, Result, bail};
use mesh_api::{Service, ServiceSpec, strip_nulls};
use serde_json::{Map, Value, json};

/// The container label that decides whether tasks run as containers or as host programs.
pub(super) const RUNTIME_LABEL: &str = "mesh.runtime";

/// Deserializes the fields of a service's spec that meshctl knows.
pub(crate) fn spec_of(service: &Service) -> Result<ServiceSpec> {
    // The daemon returns a spec as the client sent it, which may include nulls.
    let mut spec = service.spec.clone();
    strip_nulls(&mut spec);
    serde_json::from_value(spec)
        .with_context(|| format!("cannot parse the spec of service {}", service.id))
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
