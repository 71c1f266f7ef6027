//! A service's privileges, devices and read-only socket. Docker's API has no fields for them, so
//! they are labels.

use mesh_api as api;
use mesh_control::store::Store;
use mesh_types::{
    container::API_LABEL,
    host_access::{DEVICES_LABEL, HostAccess, PRIVILEGED_LABEL},
    spec::TaskSpec,
    template::quoted,
};

use crate::ApiError;

/// Reads the labels. A new service may wait for a node that grants its access. An update that no
/// node grants is refused, because it would stop running tasks for successors that cannot start.
pub(super) fn from_labels(store: &Store, spec: &api::ServiceSpec) -> Result<HostAccess, ApiError> {
    let requested = HostAccess::from_labels(&spec.labels).map_err(ApiError::bad_request)?;
    let denials =
        store.nodes.values().map(|node| node.description.allowed_access.denies(&requested));
    if let Some([denied, ..]) = denials.collect::<Option<Vec<_>>>().as_deref()
        && let Some(old) = store.services.values().find(|old| old.spec.name == spec.name)
        && old.spec.task.container.host_access != requested
    {
        return Err(ApiError::bad_request(format!(
            "no node allows the privileges and devices of service {} ({denied}): allow them in a \
             node's meshd.toml first, or leave them out. \
             See /usr/share/doc/mesh/docs/devices.md#services",
            spec.name
        )));
    }
    Ok(requested)
}

/// Whether the tasks get the read-only socket. An unchanged label keeps its meaning, so a label
/// that an earlier release stored neither opens the socket nor blocks an update.
pub(super) fn reads_api(store: &Store, spec: &api::ServiceSpec) -> Result<bool, ApiError> {
    let Some(value) = spec.labels.get(API_LABEL) else { return Ok(false) };
    match store.services.named(&spec.name).map(|old| &old.spec) {
        Some(old) if old.labels.get(API_LABEL) == Some(value) => Ok(old.task.container.reads_api),
        _ if value == "read" => Ok(true),
        _ => Err(ApiError::bad_request(format!(
            "invalid value {} of the label {API_LABEL}: use `read`, or leave the label out. \
             See /usr/share/doc/mesh/docs/discovery.md",
            quoted(value)
        ))),
    }
}

/// Warnings about these labels on the container, where they have no effect.
pub(super) fn misplaced(task: &TaskSpec) -> impl Iterator<Item = String> {
    let labels = [PRIVILEGED_LABEL, DEVICES_LABEL, API_LABEL].into_iter();
    labels.filter(|label| task.labels.contains_key(*label)).map(|label| {
        format!("the container label {label} has no effect: set it with --label or deploy.labels")
    })
}
