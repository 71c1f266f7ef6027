//! Warns of a host name with a dot that the cluster's DNS will not know.

use crate::{model::Service, store::Store};

/// The warning for whoever gives a service such a name. `status` omits it, because the services of
/// release 0.4 work as they always did.
#[must_use]
pub fn of_service(store: &Store, service: &Service) -> Option<String> {
    let spec = &service.spec;
    let name = spec.task.hostname.as_ref()?.trim_end_matches('.');
    let mut literals = name.split("}}").filter_map(|part| part.split("{{").next());
    let has_dot = literals.any(|literal| literal.contains('.'));

    let lacks_alias =
        spec.networks.iter().any(|joined| joined.aliases.iter().all(|alias| alias != name));
    if service.hostname_scope.is_some() || !has_dot || !lacks_alias {
        return None;
    }

    // No alias can give each replica its own name.
    let alias = if name.contains("{{") { "" } else { "add a network alias, or " };
    let when = if store.level.has_dotted_hostnames() {
        ""
    } else {
        " once all managers are upgraded and the level is not held"
    };
    Some(format!(
        "other tasks cannot resolve the host name {name} of service {}, because it has a dot and \
         the service was created below level 5: {alias}remove the service and \
         create it again{when}. See /usr/share/doc/mesh/docs/names.md#host-names",
        spec.name
    ))
}
