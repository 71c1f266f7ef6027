//! Fills the name tables from a snapshot. If a table gets the same name twice, the first entry
//! wins.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    net::IpAddr,
};

use mesh_types::{
    NetworkId, Protocol, ServiceId,
    record::{EndpointRecord, EndpointState, ServiceRecord},
    spec::EndpointMode,
};

use super::{SrvEntry, Table, Zone, ZoneIndex};
use crate::{
    names::{NameIndex, Names, Origin, TableIndex},
    snapshot::{Snapshot, TaskView},
    wire::{Key, labels},
};

/// A value for each service on each network.
type PerService<T> = HashMap<(NetworkId, ServiceId), T>;

/// One stack's service names and host names on one network. Only that stack's tasks search these
/// tables.
#[derive(Clone, Copy)]
struct StackTables {
    services: Option<Table>,
    hosts: Option<Table>,
}

/// Builds the name tables. The networks' tables are built at the start, and a stack's tables only
/// when a task on this node needs them.
pub(super) struct Builder<'a> {
    names: Names,
    zones: &'a mut [Zone],
    numbers: &'a HashMap<NetworkId, ZoneIndex>,
    srv_entries: HashMap<NameIndex, SrvEntry>,
    /// The next free table number. The lowest numbers are taken by the networks' main tables.
    next_table: TableIndex,
    /// The addresses of the ready tasks.
    backends: PerService<Vec<IpAddr>>,
    /// The names of the ready tasks.
    targets: PerService<Vec<NameIndex>>,
    /// The endpoints that have a host name.
    hosts: PerService<Vec<&'a EndpointRecord>>,
    ports: HashMap<ServiceId, Vec<(Protocol, u16)>>,
    /// The full names of all services, in lower case.
    service_names: HashSet<String>,
    stack_services: HashMap<(ZoneIndex, &'a str), Vec<&'a ServiceRecord>>,
    /// The services of other stacks that have private aliases for a stack.
    lenders: HashMap<(ZoneIndex, &'a str), Vec<&'a ServiceRecord>>,
    stack_tables: HashMap<(ZoneIndex, &'a str), StackTables>,
}

impl<'a> Builder<'a> {
    /// Creates the builder, and fills the DNS name tables that all tasks of a network share.
    pub(super) fn new(
        snapshot: &'a Snapshot,
        zones: &'a mut [Zone],
        numbers: &'a HashMap<NetworkId, ZoneIndex>,
    ) -> Self {
        let mut builder = Self {
            names: Names::new(snapshot.policy.ttl),
            next_table: zones.len() as TableIndex,
            zones,
            numbers,
            srv_entries: HashMap::new(),
            backends: HashMap::new(),
            targets: HashMap::new(),
            hosts: HashMap::new(),
            ports: snapshot.target_ports(),
            service_names: snapshot
                .services
                .iter()
                .map(|it| it.name.to_ascii_lowercase())
                .collect(),
            stack_services: HashMap::new(),
            lenders: HashMap::new(),
            stack_tables: HashMap::new(),
        };
        builder.add_networks(snapshot);
        builder
    }

    /// Returns a stack's own name tables on these networks, in search order: all tables of service
    /// names, then all tables of host names.
    pub(super) fn stack(&mut self, stack: &'a str, zones: &[ZoneIndex]) -> Vec<Table> {
        let tables: Vec<_> = zones.iter().map(|zone| self.stack_on(*zone, stack)).collect();
        let services = tables.iter().filter_map(|tables| tables.services);
        services.chain(tables.iter().filter_map(|tables| tables.hosts)).collect()
    }

    /// Builds the name tables for a container's `--link` aliases, one for each network that has
    /// any.
    pub(super) fn links(&mut self, view: &TaskView, endpoints: &[EndpointRecord]) -> Vec<Table> {
        let mut tables = Vec::new();
        for network in &view.networks {
            let mut names: BTreeMap<String, Vec<&EndpointRecord>> = BTreeMap::new();
            for (_, link) in view.links.iter().filter(|(on, _)| on == network) {
                let peers = endpoints.iter().filter(|it| it.network == *network);
                for peer in peers.filter(|it| has_name(it, &link.container)) {
                    // `--link` makes both the alias and the linked container's own name resolve. On
                    // the default bridge network, container names do not resolve otherwise.
                    for name in [&link.alias, &peer.task_name] {
                        names.entry(name.to_ascii_lowercase()).or_default().push(peer);
                    }
                }
            }
            let zone = self.numbers.get(network).copied().filter(|_| !names.is_empty());
            let Some(table) = zone.map(|zone| self.new_table(zone)) else { continue };
            for (name, peers) in names {
                if let Some(set) = self.add_set_of(&peers) {
                    self.name(table.number, &name, set);
                }
            }
            tables.push(table);
        }
        tables
    }

    pub(super) fn finish(mut self) -> (Names, HashMap<NameIndex, SrvEntry>) {
        self.names.shrink();
        (self.names, self.srv_entries)
    }

    fn add_networks(&mut self, snapshot: &'a Snapshot) {
        let mut hosts: BTreeMap<ZoneIndex, Vec<&EndpointRecord>> = BTreeMap::new();
        for endpoint in &snapshot.endpoints {
            let service = (endpoint.network, endpoint.service);
            if endpoint.state == EndpointState::Ready {
                self.backends.entry(service).or_default().extend(endpoint.addresses());
            }
            if endpoint.hostname.is_some()
                && let Some(&zone) = self.numbers.get(&endpoint.network)
            {
                self.hosts.entry(service).or_default().push(endpoint);
                hosts.entry(zone).or_default().push(endpoint);
            }
        }
        let mut services: BTreeMap<ZoneIndex, Vec<&ServiceRecord>> = BTreeMap::new();
        for service in &snapshot.services {
            let Some(&zone) = self.numbers.get(&service.network) else { continue };
            services.entry(zone).or_default().push(service);
            if let Some(stack) = service.stack.as_deref() {
                self.stack_services.entry((zone, stack)).or_default().push(service);
            }
            let stacks = service.private_aliases.iter().flat_map(|private| &private.stacks);
            for stack in stacks.filter(|stack| service.stack.as_ref() != Some(stack)) {
                self.lenders.entry((zone, stack)).or_default().push(service);
            }
        }
        for (&zone, services) in &services {
            self.add_services(Table { zone, number: zone }, services, None);
        }
        self.add_endpoints(&snapshot.endpoints);
        for (&zone, services) in &services {
            self.add_srv_entries(zone, services);
        }
        for (zone, endpoints) in hosts {
            let table = self.add_hosts(zone, &endpoints);
            if let Some(zone) = self.zones.get_mut(zone as usize) {
                zone.hosts = table;
            }
        }
    }

    fn stack_on(&mut self, zone: ZoneIndex, stack: &'a str) -> StackTables {
        if let Some(tables) = self.stack_tables.get(&(zone, stack)) {
            return *tables;
        }
        let services = self.stack_services.remove(&(zone, stack)).unwrap_or_default();
        let table = (!services.is_empty()).then(|| self.new_table(zone));
        if let Some(table) = table {
            self.add_services(table, &services, Some(stack));
            self.add_srv_entries(table.number, &services);
        }
        let hosts = services.iter().filter_map(|it| self.hosts.get(&(it.network, it.id)));
        let mut hosts: Vec<_> = hosts.flatten().copied().collect();
        // Leave out host names that equal a service's full name. A stack's table is searched first,
        // so they would hide that service.
        hosts.retain(|endpoint| {
            let name = endpoint.hostname.as_deref().unwrap_or_default();
            !self.service_names.contains(&name.to_ascii_lowercase())
        });
        let tables = StackTables { services: table, hosts: self.add_hosts(zone, &hosts) };
        self.stack_tables.insert((zone, stack), tables);
        tables
    }

    fn new_table(&mut self, zone: ZoneIndex) -> Table {
        let number = self.next_table;
        self.next_table += 1;
        Table { zone, number }
    }

    /// Adds these services' names and aliases to a table. All names are added first, so that an
    /// alias cannot hide another service's name. `stack` is the stack whose tasks search the table,
    /// or `None` if all tasks do.
    fn add_services(
        &mut self,
        table: Table,
        services: &[&'a ServiceRecord],
        stack: Option<&'a str>,
    ) {
        let mut aliases: BTreeMap<String, Vec<&ServiceRecord>> = BTreeMap::new();
        for service in services {
            self.add_service(table, service);
            for alias in service.aliases.iter().filter(|it| service.shows_alias(it, stack)) {
                aliases.entry(alias.to_ascii_lowercase()).or_default().push(service);
            }
        }
        for service in
            stack.and_then(|it| self.lenders.remove(&(table.zone, it))).unwrap_or_default()
        {
            for alias in service.aliases.iter().filter(|it| !service.shows_alias(it, None)) {
                aliases.entry(alias.to_ascii_lowercase()).or_default().push(service);
            }
        }
        for (alias, services) in aliases {
            self.add_alias(table, &alias, &services);
        }
    }

    fn add_service(&mut self, table: Table, service: &ServiceRecord) {
        let tasks = tasks_of(service, &self.backends);
        let owner = [service.id.bits()];
        let Some(set) = self.names.add_set(owner, tasks.iter().copied()) else { return };
        self.name_from(Origin::Service, table.number, &format!("tasks.{}", service.name), set);
        let set = match service.mode {
            EndpointMode::Vip => self.names.add_set(owner, service.vips()),
            EndpointMode::Dnsrr => Some(set),
        };
        let add = |set| self.name_from(Origin::Service, table.number, &service.name, set);
        if let Some(name) = set.and_then(add) {
            self.add_pointers(table.zone, service.vips(), name);
        }
    }

    fn add_alias(&mut self, table: Table, alias: &str, services: &[&ServiceRecord]) {
        let tasks = |service: &&ServiceRecord| tasks_of(service, &self.backends).to_vec();
        let addresses = |service: &&ServiceRecord| match service.mode {
            EndpointMode::Vip => service.vips().collect(),
            EndpointMode::Dnsrr => tasks(service),
        };
        let all = [
            (format!("tasks.{alias}"), merged(services.iter().flat_map(tasks))),
            (alias.to_owned(), merged(services.iter().flat_map(addresses))),
        ];
        for (name, addresses) in all {
            let owners = services.iter().map(|service| service.id.bits());
            if let Some(set) = self.names.add_set(owners, addresses) {
                self.name_from(Origin::Alias, table.number, &name, set);
            }
        }
        if let Some(zone) = self.zones.get_mut(table.zone as usize) {
            zone.has_wildcards |= alias.starts_with("*.");
        }
        self.add_parents(table.zone, alias);
    }

    /// Records the parent domains of `name` in the zone: `b.c` and `c` for `a.b.c`.
    fn add_parents(&mut self, zone: ZoneIndex, name: &str) {
        if let (Some(zone), Some(key)) = (self.zones.get_mut(zone as usize), Key::from_text(name)) {
            let key = key.as_bytes();
            zone.parents.extend(labels(key).skip(1).map(|(at, _)| key[at..].into()));
        }
    }

    fn add_srv_entries(&mut self, table: TableIndex, services: &[&ServiceRecord]) {
        for service in services {
            let Some(ports) = self.ports.get(&service.id) else { continue };
            let own = [service.name.clone(), format!("tasks.{}", service.name)];
            for name in own.iter().chain(&service.aliases) {
                let name = Key::from_text(name);
                let name = name.and_then(|name| self.names.find(table, name.as_bytes()));
                let ports = ports.as_slice().into();
                let tasks = self.targets.get(&(service.network, service.id));
                let tasks = tasks.map_or(&[][..], Vec::as_slice).into();
                // If several services share an alias, the first service's SRV records are used.
                if let Some(name) = name {
                    self.srv_entries.entry(name).or_insert(SrvEntry { ports, tasks });
                }
            }
        }
    }

    /// Builds a table of these tasks' host names, unless there are none.
    fn add_hosts(&mut self, zone: ZoneIndex, endpoints: &[&EndpointRecord]) -> Option<Table> {
        let mut hosts: BTreeMap<String, Vec<&EndpointRecord>> = BTreeMap::new();
        for endpoint in endpoints {
            // Skip host names with a dot. A name like `git.example.com` should resolve to the proxy
            // in front of the task, not to the task itself.
            if let Some(name) = endpoint.hostname.as_ref().filter(|name| !name.contains('.')) {
                hosts.entry(name.to_ascii_lowercase()).or_default().push(endpoint);
            }
        }
        let table = (!hosts.is_empty()).then(|| self.new_table(zone))?;
        // Replicas must find each other before they are healthy, so a starting task's host name
        // resolves too. If tasks share a name, as during a replacement, ready tasks win over
        // starting ones, and starting tasks over draining ones.
        let rank = |endpoint: &EndpointRecord| match endpoint.state {
            EndpointState::Ready => 0,
            EndpointState::Starting => 1,
            EndpointState::Draining => 2,
        };
        for (name, mut endpoints) in hosts {
            let best = endpoints.iter().map(|endpoint| rank(endpoint)).min();
            endpoints.retain(|endpoint| Some(rank(endpoint)) == best);
            if let Some(set) = self.add_set_of(&endpoints) {
                self.name(table.number, &name, set);
            }
        }
        Some(table)
    }

    fn add_endpoints(&mut self, endpoints: &[EndpointRecord]) {
        // The first entry for a name wins. Add tasks first, so that an attached container, which
        // chooses its own names, cannot take a task's name.
        //
        // A task's endpoint is recognised by having no aliases. A standalone container on the
        // default bridge network has none either, so endpoints on local networks are never treated
        // as tasks. They resolve only by their aliases.
        let (tasks, attached): (Vec<_>, Vec<_>) =
            endpoints.iter().partition(|it| it.aliases.is_empty() && !it.id.is_local());
        let mut named: Vec<_> = tasks.into_iter().map(|it| (it, self.add_task(it))).collect();
        named.extend(self.add_attached(&attached));
        for (endpoint, name) in named {
            if endpoint.state == EndpointState::Ready {
                self.targets.entry((endpoint.network, endpoint.service)).or_default().extend(name);
            }
        }
    }

    fn add_task(&mut self, endpoint: &EndpointRecord) -> Option<NameIndex> {
        let &zone = self.numbers.get(&endpoint.network)?;
        let set = self.names.add_set([endpoint.task.bits()], endpoint.addresses())?;
        let name = self.name(zone, &endpoint.task_name, set);
        if let Some(name) = name {
            self.add_pointers(zone, endpoint.addresses(), name);
        }
        let task = endpoint.task;
        for other in [task.to_string(), task.short(), task.hostname()] {
            self.name(zone, &other, set);
        }
        name
    }

    /// Adds the names of attached containers that are not tasks. A name that several containers
    /// share resolves to all of them. Returns each endpoint with its primary name.
    fn add_attached<'e>(
        &mut self,
        attached: &[&'e EndpointRecord],
    ) -> Vec<(&'e EndpointRecord, Option<NameIndex>)> {
        let mut holders: BTreeMap<(ZoneIndex, String), Vec<&EndpointRecord>> = BTreeMap::new();
        for endpoint in attached.iter().filter(|it| it.state != EndpointState::Draining) {
            let Some(&zone) = self.numbers.get(&endpoint.network) else { continue };
            for alias in &endpoint.aliases {
                let alias = (zone, alias.to_ascii_lowercase());
                holders.entry(alias).or_default().push(*endpoint);
            }
        }
        let mut indexes = BTreeMap::new();
        for (alias, endpoints) in holders {
            let set = self.add_set_of(&endpoints);
            indexes
                .extend(set.and_then(|set| self.name(alias.0, &alias.1, set)).map(|n| (alias, n)));
        }
        let mut first = |endpoint: &EndpointRecord| {
            let &zone = self.numbers.get(&endpoint.network)?;
            let &name = indexes.get(&(zone, endpoint.task_name.to_ascii_lowercase()))?;
            self.add_pointers(zone, endpoint.addresses(), name);
            Some(name)
        };
        attached.iter().map(|endpoint| (*endpoint, first(endpoint))).collect()
    }

    /// Stores the addresses of these endpoints as one set that names can resolve to, and returns
    /// the set's number.
    fn add_set_of(&mut self, endpoints: &[&EndpointRecord]) -> Option<u32> {
        let owners = endpoints.iter().map(|endpoint| endpoint.task.bits());
        self.names.add_set(owners, merged(endpoints.iter().flat_map(|it| it.addresses())))
    }

    fn name(&mut self, table: TableIndex, name: &str, set: u32) -> Option<NameIndex> {
        self.name_from(Origin::Task, table, name, set)
    }

    fn name_from(
        &mut self,
        origin: Origin,
        table: TableIndex,
        name: &str,
        set: u32,
    ) -> Option<NameIndex> {
        // An invalid DNS name is skipped, because no query can contain it.
        self.names.add(table, Key::from_text(name)?.as_bytes(), set, origin)
    }

    /// Makes a name the answer to reverse lookups of these addresses.
    fn add_pointers(
        &mut self,
        zone: ZoneIndex,
        addresses: impl Iterator<Item = IpAddr>,
        name: NameIndex,
    ) {
        let Some(zone) = self.zones.get_mut(zone as usize) else { return };
        for address in addresses {
            zone.addresses.entry(address).or_insert(name);
        }
    }
}

/// Whether this is a container's name, one of its aliases, or its short or whole id.
fn has_name(endpoint: &EndpointRecord, name: &str) -> bool {
    endpoint.aliases.iter().chain([&endpoint.task_name]).any(|it| it.eq_ignore_ascii_case(name))
        || endpoint.task.hostname() == name
        || endpoint.task.container_id() == name
}

fn tasks_of<'a>(service: &ServiceRecord, backends: &'a PerService<Vec<IpAddr>>) -> &'a [IpAddr] {
    backends.get(&(service.network, service.id)).map_or(&[], Vec::as_slice)
}

fn merged(addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
    let mut all: Vec<_> = addresses.collect();
    all.sort_unstable();
    all.dedup();
    all
}
