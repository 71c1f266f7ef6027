//! Warns of a host name with a dot that the cluster's DNS will not know.

use crate::model::Service;

/// The warning for whoever gives a service such a name. `status` omits it, because a service from
/// below level 5 works as it always did.
#[must_use]
pub fn of_service(service: &Service) -> Option<String> {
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
    Some(format!(
        "other tasks cannot resolve the host name {name} of service {}, because it has a dot and \
         the service was created below level 5: {alias}remove the service and \
         create it again. See /usr/share/doc/mesh/docs/names.md#host-names",
        spec.name
    ))
}
