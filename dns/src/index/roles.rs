//! Which names a record has, and in which tables of its network.

use std::sync::Arc;

use mesh_types::record::{EndpointState, ServiceRecord};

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

pub(super) fn of_service(service: &ServiceRecord) -> Vec<Role> {
    let mut roles = Vec::new();
    let mut add = |name: &str, origin, stack: Option<&str>| {
        let audience: Audience = stack.map(Arc::from);
        let table = || Table::Names(audience.clone());
        roles.extend(role(name, table(), origin));
        let tasks = role(&format!("tasks.{name}"), table(), origin);
        roles.extend(tasks.map(|it| Role { lists_tasks: true, ..it }));
        let Some(key) = Key::from_text(name) else { return };
        for (at, _) in labels(key.as_bytes()).skip(1) {
            let parent = Key::from_labels(labels(&key.as_bytes()[at..]).map(|(_, label)| label));
            let (table, origin) = (Table::Parents(audience.clone()), Origin::Parent);
            roles.extend(parent.map(|key| Role { key, table, origin, lists_tasks: false }));
        }
    };
    let own = service.stack.as_deref();
    for stack in std::iter::once(None).chain(own.map(Some)) {
        add(&service.name, Origin::Service, stack);
        for alias in service.aliases.iter().filter(|alias| service.shows_alias(alias, stack)) {
            add(alias, Origin::Alias, stack);
        }
    }
    let others = service.private_aliases.iter().flat_map(|private| &private.stacks);
    for stack in others.filter(|stack| own != Some(stack.as_str())) {
        for alias in service.aliases.iter().filter(|alias| !service.shows_alias(alias, None)) {
            add(alias, Origin::Alias, Some(stack));
        }
    }
    roles
}

/// `stack` is that of the endpoint's service. It adds a table, but no name.
pub(super) fn of_endpoint(endpoint: &Endpoint, stack: Audience) -> Vec<Role> {
    let (task, all) = (endpoint.task, || Table::Names(None));
    let mut roles = Vec::new();
    if is_task(endpoint) {
        let names: [&str; 4] =
            [&endpoint.task_name, &task.to_string(), &task.short(), &task.hostname()];
        roles.extend(names.into_iter().filter_map(|name| role(name, all(), Origin::Task)));
    } else {
        let aliases =
            endpoint.aliases().iter().filter(|_| endpoint.state != EndpointState::Draining);
        roles.extend(aliases.filter_map(|name| role(name, all(), Origin::Container)));
        roles.extend(role(&task.to_string(), Table::Ids, Origin::Container));
    }

    let origin = match endpoint.state {
        EndpointState::Ready => Origin::ReadyHost,
        EndpointState::Starting => Origin::StartingHost,
        EndpointState::Draining => Origin::DrainingHost,
    };
    let everyone = || std::iter::once(None).chain(stack.clone().map(Some));
    if let Some(name) = endpoint.hostname().filter(|name| !name.contains('.')) {
        roles.extend(everyone().filter_map(|audience| role(name, Table::Hosts(audience), origin)));
    }

    // A container on a lost node loses all its names.
    let has_names = is_task(endpoint) || endpoint.state != EndpointState::Draining;
    if has_names && let Some(host) = endpoint.dotted_hostname() {
        let audiences: Vec<Audience> = match &host.stacks {
            Some(stacks) => stacks.iter().map(|name| Some(Arc::from(name.as_str()))).collect(),
            None => everyone().collect(),
        };
        let origin = if is_task(endpoint) { origin } else { Origin::ContainerHost };
        let tables = audiences.into_iter().map(Table::DottedHosts);
        roles.extend(tables.filter_map(|table| role(&host.name, table, origin)));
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
