//! Reports the host addresses and interfaces to which the label `mesh.publish-on` restricts a
//! service's published ports.

use std::collections::BTreeSet;

use mesh_control::{model::Service, warnings::listed};
use mesh_types::{
    binding::{BINDINGS_LABEL, Bindings},
    floating::ADDRESS_LABEL,
    spec::PortSpec,
};

/// The addresses and interfaces that a published port is restricted to, without duplicates. Empty
/// if the port is not restricted.
pub(super) fn for_port(bindings: &Bindings, port: PortSpec) -> Vec<String> {
    let mut places: Vec<_> = bindings.of(port).collect();
    places.sort_unstable();
    places.dedup();
    places.iter().map(ToString::to_string).collect()
}

/// The ports of a service that are published only on certain addresses or interfaces.
fn restricted(service: &Service) -> Vec<PortSpec> {
    let bindings = service.bindings();
    ports(service).filter(|port| bindings.of(*port).next().is_some()).collect()
}

fn ports(service: &Service) -> impl Iterator<Item = PortSpec> {
    service.ports.iter().chain(&service.spec.task.host_ports).copied()
}

/// Warns about ports that were [`restricted`] to some addresses before an update and are now
/// published on all. This can happen by accident: Docker's CLI silently drops the label
/// `mesh.publish-on` when it deploys a stack file that has addresses in `ports`.
pub(crate) fn widened(former: &Service, service: &Service) -> Option<String> {
    let before = restricted(former);
    let bindings = service.bindings();

    // Match old and new ports by their published number, which is what clients connect to, even if
    // the target port has changed.
    let key = |port: &PortSpec| match port.published {
        0 => (port.protocol, 0, port.target),
        published => (port.protocol, published, 0),
    };
    let current: BTreeSet<_> = ports(service).map(|port| key(&port)).collect();
    // A port also loses its restriction if its published number changes, because its entry in
    // `mesh.publish-on` no longer matches.
    let is_renumbered = |old: &PortSpec, port: &PortSpec| {
        (old.protocol, old.target) == (port.protocol, port.target) && !current.contains(&key(old))
    };
    let is_widened = |port: &PortSpec| {
        bindings.of(*port).next().is_none()
            && before.iter().any(|old| key(old) == key(port) || is_renumbered(old, port))
    };

    let name = |port: PortSpec| match port.published {
        0 => format!("{}/{}", port.target, port.protocol),
        published => format!("{published}:{}/{}", port.target, port.protocol),
    };
    let widened: Vec<String> = ports(service).filter(is_widened).map(name).collect();
    if widened.is_empty() {
        return None;
    }

    // A floating address restricts all of a service's ports.
    let label = if former.floating.is_empty() { BINDINGS_LABEL } else { ADDRESS_LABEL };
    Some(format!(
        "service {} now publishes {} on all addresses: if that is not intended, set the label \
         {label} again",
        service.spec.name,
        listed(&widened)
    ))
}
