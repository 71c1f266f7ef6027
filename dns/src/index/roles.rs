//! Which names a record has, and in which tables of its network.

use std::sync::Arc;

use mesh_net_types::record::{EndpointState, ServiceRecord};

use super::endpoint::Endpoint;
use crate::wire::{Key, labels};

/// The first label of a wildcard, in the form of a [`Key`].
pub(super) const WILDCARD: &[u8] = b"\x01*";

/// A stack's name, or `None` for all tasks.
pub(super) type Audience = Option<Arc<str>>;

/// A group of names, with the tasks that search it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Table {
    /// Services and their aliases. The table of all tasks also has tasks and containers.
    Names(Audience),
    /// The host names of tasks.
    Hosts(Audience),
    /// Host names with a dot.
    DottedHosts(Audience),
    /// The parent names of aliases: `b.c` and `c` for `a.b.c`. They have no addresses.
    Parents(Audience),
    /// The ids of endpoints that do not resolve by them. No query searches this table.
    Ids,
}

impl Table {
    pub(super) fn is_of_parents(&self) -> bool {
        matches!(self, Self::Parents(_))
    }
}

/// Why a record has a name. If records of several origins claim a name, the first origin wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    /// A service's own name, which no other service can have.
    Service,
    /// An alias, which any service may choose.
    Alias,
    Task,
    /// An attached container chooses its own names, so it must not take a task's.
    Container,
    /// The host name of a ready task. Replicas must find each other before they are healthy, so the
    /// next two resolve too, unless a better task has the name, as during a replacement.
    ReadyHost,
    StartingHost,
    DrainingHost,
    /// The host name of an attached container, which must not take a task's either.
    ContainerHost,
    Parent,
}

impl Origin {
    /// Whether a name that several records claim resolves to the addresses of all.
    pub(super) fn is_shared(self) -> bool {
        !matches!(self, Self::Service | Self::Task | Self::Parent)
    }
}

/// One name of a record, in one table.
pub(super) struct Role {
    pub(super) key: Key,
    pub(super) table: Table,
    pub(super) origin: Origin,
    /// Whether the name is `tasks.NAME`, which resolves to a service's tasks even if it has a VIP.
    pub(super) lists_tasks: bool,
}

/// An invalid DNS name has no role, because no query can contain it.
fn role(name: &str, table: Table, origin: Origin) -> Option<Role> {
    Some(Role { key: Key::from_text(name)?, table, origin, lists_tasks: false })
}

/// All tasks, and then those of the stack if there is one.
pub(super) fn audiences(stack: Audience) -> impl DoubleEndedIterator<Item = Audience> {
    std::iter::once(None).chain(stack.map(Some))
}

pub(super) fn of_service(service: &ServiceRecord) -> Vec<Role> {
    let own = service.stack.as_deref();
    let mut roles = Vec::new();

    for audience in audiences(own.map(Arc::from)) {
        add_service_name(&mut roles, &service.name, Origin::Service, audience.clone());

        for alias in &service.aliases {
            if service.shows_alias(alias, audience.as_deref()) {
                add_service_name(&mut roles, alias, Origin::Alias, audience.clone());
            }
        }
    }

    let others = service.private_aliases.iter().flat_map(|private| &private.stacks);
    for stack in others.filter(|stack| own != Some(stack.as_str())) {
        for alias in service.aliases.iter().filter(|alias| !service.shows_alias(alias, None)) {
            add_service_name(&mut roles, alias, Origin::Alias, Some(Arc::from(stack.as_str())));
        }
    }
    roles
}

/// Adds a service's name or alias, with `tasks.NAME` and its parent names.
fn add_service_name(roles: &mut Vec<Role>, name: &str, origin: Origin, audience: Audience) {
    let parents = Table::Parents(audience.clone());
    let names = Table::Names(audience);

    roles.extend(role(name, names.clone(), origin));
    if let Some(tasks) = role(&format!("tasks.{name}"), names, origin) {
        roles.push(Role { lists_tasks: true, ..tasks });
    }

    let Some(whole) = Key::from_text(name) else { return };
    for (at, _) in labels(whole.as_bytes()).skip(1) {
        let suffix = labels(&whole.as_bytes()[at..]).map(|(_, label)| label);

        if let Some(key) = Key::from_labels(suffix) {
            let table = parents.clone();
            roles.push(Role { key, table, origin: Origin::Parent, lists_tasks: false });
        }
    }
}

/// `stack` is that of the endpoint's service. It adds a table, but no name.
pub(super) fn of_endpoint(endpoint: &Endpoint, stack: Audience) -> Vec<Role> {
    let task = endpoint.task;
    // A container on a lost node loses all its names.
    let has_names = is_task(endpoint) || endpoint.state != EndpointState::Draining;
    let mut roles = Vec::new();

    if is_task(endpoint) {
        let names: [&str; 4] =
            [&endpoint.task_name, &task.to_string(), &task.short(), &task.hostname()];
        for name in names {
            roles.extend(role(name, Table::Names(None), Origin::Task));
        }
    } else {
        if has_names {
            for alias in endpoint.aliases() {
                roles.extend(role(alias, Table::Names(None), Origin::Container));
            }
        }
        roles.extend(role(&task.to_string(), Table::Ids, Origin::Container));
    }

    let origin = match endpoint.state {
        EndpointState::Ready => Origin::ReadyHost,
        EndpointState::Starting => Origin::StartingHost,
        EndpointState::Draining => Origin::DrainingHost,
    };
    if let Some(name) = endpoint.hostname().filter(|name| !name.contains('.')) {
        for audience in audiences(stack.clone()) {
            roles.extend(role(name, Table::Hosts(audience), origin));
        }
    }

    if has_names && let Some(host) = endpoint.dotted_hostname() {
        let allowed: Vec<Audience> = match &host.stacks {
            Some(stacks) => stacks.iter().map(|name| Some(Arc::from(name.as_str()))).collect(),
            None => audiences(stack).collect(),
        };
        let origin = if is_task(endpoint) { origin } else { Origin::ContainerHost };

        for audience in allowed {
            roles.extend(role(&host.name, Table::DottedHosts(audience), origin));
        }
    }
    roles
}

/// A task's endpoint has no aliases. A standalone container on the default bridge network has none
/// either, so endpoints on local networks never count as tasks.
fn is_task(endpoint: &Endpoint) -> bool {
    endpoint.aliases().is_empty() && !endpoint.id.is_local()
}

/// Whether `--link` may give this name for a container: its name, an alias, or its id.
pub(super) fn is_linked_as(endpoint: &Endpoint, name: &str) -> bool {
    endpoint.task_name.eq_ignore_ascii_case(name)
        || endpoint.aliases().iter().any(|alias| alias.eq_ignore_ascii_case(name))
        || endpoint.task.hostname() == name
        || endpoint.task.container_id() == name
}
