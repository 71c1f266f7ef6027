//! A service's privileged mode, devices and read-only API socket. Docker's API has no fields for
//! them, so service labels set them.

use mesh_api as api;
use mesh_control::store::Store;
use mesh_types::{container::API_LABEL, host_access::HostAccess, template::quoted};

use crate::error::ApiError;

/// Reads the privileged mode and the devices that a service's labels request.
///
/// If no node allows them, a new service is still accepted, and waits for a node that does. But an
/// update that newly requests them is refused, because it would replace running tasks with tasks
/// that cannot start.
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

/// Whether the service's tasks get the read-only API socket, which the label `API_LABEL` requests.
///
/// If an update leaves that label unchanged, the service keeps its current setting. A stored
/// service may have the label without its effect, and such a label must neither enable the socket
/// nor fail validation.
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
