//! The addresses and links at which a service's published ports answer, as clients see them.

use std::collections::BTreeSet;

use mesh_control::{model::Service, warnings::listed};
use mesh_types::{
    binding::{BINDINGS_LABEL, Bindings},
    spec::PortSpec,
};

/// The places at which a port answers, each once. Empty if the port answers everywhere.
pub(super) fn for_port(bindings: &Bindings, port: PortSpec) -> Vec<String> {
    let mut places: Vec<_> = bindings.of(port).collect();
    places.sort_unstable();
    places.dedup();
    places.iter().map(ToString::to_string).collect()
}

/// The ports of a service that answer only at some places.
pub(crate) fn restricted(service: &Service) -> Vec<PortSpec> {
    let bindings = service.bindings();
    ports(service).filter(|port| bindings.of(*port).next().is_some()).collect()
}

fn ports(service: &Service) -> impl Iterator<Item = PortSpec> {
    service.ports.iter().chain(&service.spec.task.host_ports).copied()
}

/// Warns about the ports that were [`restricted`] before an update and now answer everywhere. The
/// stock CLI silently drops the label when it deploys a file that has addresses in `ports`.
pub(crate) fn widened(before: &[PortSpec], service: &Service) -> Option<String> {
    let bindings = service.bindings();
    // Clients know a port by its published number, so it stays the same port with another target.
    let key = |port: &PortSpec| match port.published {
        0 => (port.protocol, 0, port.target),
        published => (port.protocol, published, 0),
    };
    let current: BTreeSet<_> = ports(service).map(|port| key(&port)).collect();
    // If a port's published number changes, its entry in the label no longer matches.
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
    (!widened.is_empty()).then(|| {
        format!(
            "service {} now publishes {} on all addresses: if that is not intended, set the label \
             {BINDINGS_LABEL} again",
            service.spec.name,
            listed(&widened)
        )
    })
}
