//! Takes out of requests and responses what Docker has dropped since API version 1.51, which the
//! types of `mesh_api` describe.

use mesh_api as api;
use serde_json::Value;

/// These repeat the container's entry for the network `bridge`.
const BRIDGE_FIELDS: &str = "Bridge EndpointID Gateway GlobalIPv6Address GlobalIPv6PrefixLen \
    HairpinMode IPAddress IPPrefixLen IPv6Gateway LinkLocalIPv6Address LinkLocalIPv6PrefixLen \
    MacAddress SecondaryIPAddresses SecondaryIPv6Addresses";

/// Adapts an inspected container to version 1.52.
pub(crate) fn container(container: &mut Value) {
    remove(container, "/NetworkSettings", BRIDGE_FIELDS, |_| true);
    remove(container, "/Config", "MacAddress", |_| true);
    remove(container, "/Config", "OnBuild", is_unset);
    remove(container, "/HostConfig", "KernelMemoryTCP", |_| true);
}

/// Adapts an inspected image to version 1.52.
pub(crate) fn image(image: &mut Value) {
    remove(image, "", "Author Comment DockerVersion Parent", is_unset);
    remove(image, "/Config", "Cmd Entrypoint Env Labels OnBuild User Volumes WorkingDir", is_unset);
}

/// Adapts an event to version 1.52. Empty fields are not sent.
pub(crate) fn event(event: &mut api::Event) {
    event.status.clear();
    event.id.clear();
    event.from.clear();
}

/// Handles the ports with an empty list of bindings, and returns a warning if there are any. Up to
/// version 1.52, such a port is published on any free port of the host.
pub(crate) fn empty_bindings(input: &mut api::ContainerCreate, minor: u32) -> Option<String> {
    let bindings = &mut input.host_config.port_bindings;
    let empty = bindings.iter().filter(|(_, list)| list.is_empty());
    let ports = Vec::from_iter(empty.map(|(port, _)| port.as_str())).join(", ");
    if minor < 52 || ports.is_empty() {
        return None;
    }

    if minor >= 53 {
        bindings.retain(|_, list| !list.is_empty());
    }
    Some(format!(
        "{ports}: from API version 1.53, an empty list in PortBindings publishes nothing. To get \
         any free port, give a binding with an empty HostPort"
    ))
}

fn remove(root: &mut Value, pointer: &str, names: &str, condition: fn(&Value) -> bool) {
    let Some(Value::Object(fields)) = root.pointer_mut(pointer) else { return };

    for name in names.split(' ') {
        if fields.get(name).is_some_and(condition) {
            fields.remove(name);
        }
    }
}

fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}
