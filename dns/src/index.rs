//! Maps names to addresses. A query costs a few lookups, and a change the names of its records.
//!
//! These names are internal, and are never forwarded. Names are compared case-insensitively.
//!
//! | name | on a network that the task is attached to | otherwise |
//! |---|---|---|
//! | `service`, `alias` | the VIP, or the ready tasks' addresses with dnsrr | does not exist |
//! | `tasks.service`, `tasks.alias` | the ready tasks' addresses | does not exist |
//! | `service.slot.task`, the task's id, its first 12 characters | that task's address, ready or not | does not exist |
//! | an attachment's name or alias | the addresses of all that have it | does not exist |
//! | a task's host name | the addresses of the tasks that have it | does not exist |
//! | any of these + `.network` | the same, on that network | does not exist |
//! | another label, `tasks.x` or `….TASK_ID` + `.network` | does not exist | forwarded |
//! | `_…` labels before a name of these forms | does not exist | does not exist |
//! | another name without a dot | does not exist | does not exist |
//! | a mere suffix of other names, such as `network` | has no address | does not exist |
//!
//! `_PORT._tcp`, `_PORT._udp` or `_PORT._sctp` before a service's name gives SRV records for its
//! ready tasks, if the service publishes that target port. Some ports also have names (`_http`). An
//! alias `*.x` matches all names below `x` that are not otherwise defined.
//!
//! A missing name without a dot is then tried with the task's search list (`answer::search`).
//!
//! Everything else is forwarded. That includes an alias with a dot, such as `auth.example.com`,
//! for tasks that are not on its network. `outside` has the exceptions to the table.
//!
//! A name is searched in this order, and within each step in the order of the task's networks:
//!
//! 1. the services and aliases of the task's own stack, or a container's links;
//! 2. the host names of that stack, unless one is a service's full name;
//! 3. all services, aliases, tasks and attachments;
//! 4. all host names without a dot;
//! 5. if the name is no `NAME.NETWORK` either, the host names with a dot, the own stack's first.
//!
//! Each step has one table per network. Within a table, an alias that several services share
//! resolves to all their addresses. In step 3, a service's name on any of the networks takes
//! precedence over another service's alias.
//!
//! The first match decides what a name stands for. If its network lacks an address family, that
//! family comes from the first other network of the task on which the name stands for the same
//! services or tasks.

mod endpoint;
mod name_table;
mod outside;
mod roles;
mod saved;
mod service;
mod slab;
#[cfg(test)]
mod tests;
mod update;
mod zone;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    NetworkId, Protocol, Revision, ServiceId, TaskId, record::wide, traffic::Identity,
};

use self::{
    endpoint::Endpoint,
    roles::{Audience, Origin, Table},
    zone::{Answer, Zone},
};
use crate::{
    inline::Bytes,
    names::{Addresses, Records},
    snapshot::{Snapshot, TaskView},
    wire::{Key, labels, text},
};

/// The maximum number of search domains of a task: the traditional limit of resolv.conf(5).
const SEARCH_MAX: usize = 6;

/// The result of looking up a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup<'a> {
    /// The name exists and has these addresses. The list may be empty.
    Addresses(Records<'a>),
    /// An internal name that does not exist for this task.
    NoSuchName,
    /// The name is external to the cluster.
    Outside,
}

/// The result of looking up an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reverse {
    /// The address has this name.
    Name(String),
    /// The address is in the cluster, but has no name that this task can see.
    NoSuchName,
    /// The address is outside the cluster's subnets.
    Outside,
}

/// The target of one SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// The task's name, qualified with its network: `TASK.NETWORK`.
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) addresses: Vec<IpAddr>,
}

/// A name's meaning, and the network that has it.
type Found<'a> = (&'a Zone, &'a Answer);

/// The result of searching a task's networks for a name.
enum Match<'a> {
    Name(Found<'a>),
    /// The name is qualified with one of the task's networks, but does not exist there.
    Missing,
    Unknown,
}

/// The names that one task can see.
#[derive(Debug, Clone, Default)]
pub(crate) struct Client {
    networks: Vec<NetworkId>,
    /// The task's stack, whose names are searched first.
    stack: Audience,
    /// The `--link` aliases of a container without a stack, which are searched first.
    links: HashMap<NetworkId, HashMap<Box<[u8]>, Answer>>,
    /// Whether the task may resolve external names.
    pub(crate) forward: bool,
    /// The task's DNS search domains. Empty if the task may not resolve external names.
    pub(crate) search: Vec<Box<[u8]>>,
    /// The name of the task's service, if the records contain it.
    service: Option<String>,
}

impl Client {
    /// Whether to try the task's search domains for a name that does not exist in the cluster. They
    /// apply only to a single label that is not a task id.
    pub(crate) fn searches(&self, key: &[u8]) -> bool {
        !self.search.is_empty() && labels(key).count() == 1 && !has_task_id(key)
    }
}

/// A snapshot, indexed for lookups.
#[derive(Debug, Default)]
pub struct Index {
    revision: Revision,
    /// This node's tasks and settings, without records.
    node: Snapshot,
    zones: BTreeMap<NetworkId, Zone>,
    /// Each task's place in `node.tasks`, and its view, which its first query after a change makes.
    clients: HashMap<TaskId, (usize, OnceLock<Client>)>,
    /// Stands in for any task that is not in the snapshot. It is on no network.
    unknown_client: Client,
    /// The subnets, by their first address and their network. They do not overlap.
    subnets: BTreeMap<([u8; 16], NetworkId), IpNetwork>,
    /// The records of services that list published ports. They are those for the ingress network.
    published: BTreeSet<(ServiceId, NetworkId)>,
    /// The names of the services in `zones`, as [`Key`]s, each with its number of records.
    service_names: HashMap<Bytes, usize>,
    /// The names of all services of the cluster, as [`Key`]s, sorted.
    all_services: Arc<[Bytes]>,
    /// [`Snapshot::forward_domains`], as [`Key`]s.
    forward_domains: Vec<Box<[u8]>>,
}

impl Index {
    /// The revision of the indexed records.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether the snapshot lists this task as running on this node.
    pub(crate) fn has_task(&self, task: TaskId) -> bool {
        self.clients.contains_key(&task)
    }

    /// The service or container that a task's use of the resolver counts for.
    pub(crate) fn workload(&self, task: TaskId) -> Identity {
        let view = self.clients.get(&task).and_then(|(at, _)| self.node.tasks.get(*at));
        view.map_or(Identity::UNKNOWN, |view| view.workload)
    }

    /// How long a client may cache an answer, in seconds.
    pub(crate) fn ttl(&self) -> u32 {
        self.node.policy.ttl
    }

    /// Returns a task's view of the names. An unknown task is on no network.
    pub(crate) fn client(&self, task: TaskId) -> &Client {
        let known = self.clients.get(&task).and_then(|(at, client)| {
            let view = self.node.tasks.get(*at)?;
            Some(client.get_or_init(|| self.new_client(view)))
        });
        known.unwrap_or(&self.unknown_client)
    }

    fn new_client(&self, view: &TaskView) -> Client {
        let own = view.networks.iter().filter_map(|id| self.zones.get(id));
        let service = own.chain(self.zones.values()).find_map(|zone| zone.service_of(view.task));
        let stack = service.and_then(|service| service.stack.as_deref()).map(Arc::from);

        // A task with its own DNS servers (`--dns`) may always resolve external names. Those
        // servers are queried from the task's namespace, so the queries reach only what the task
        // could reach itself.
        let forward = view.forward || !view.servers.is_empty();
        let mut search: Vec<Box<[u8]>> = Vec::new();
        if forward {
            let domains = view.search.iter().take(SEARCH_MAX);
            let keys = domains.filter_map(|domain| Key::from_text(domain.trim_end_matches('.')));
            search = keys.map(|key| key.as_bytes().into()).collect();
        }

        let mut links = HashMap::new();
        if stack.is_none() {
            for (network, _) in &view.links {
                links.insert(*network, self.links(view, *network));
            }
        }

        Client {
            networks: view.networks.iter().copied().filter(|id| self.zone(*id).is_some()).collect(),
            links,
            stack,
            forward,
            search,
            service: service.map(|service| service.name.to_string()),
        }
    }

    /// The names that a container's `--link` options give on one network.
    fn links(&self, view: &TaskView, network: NetworkId) -> HashMap<Box<[u8]>, Answer> {
        let mut names: HashMap<Box<[u8]>, Vec<&Endpoint>> = HashMap::new();
        for (_, link) in view.links.iter().filter(|(on, _)| *on == network) {
            let peers =
                self.zone(network).into_iter().flat_map(|zone| zone.endpoints.pages().iter());
            for peer in peers.filter(|peer| roles::is_linked_as(peer, &link.container)) {
                // `--link` makes both the alias and the linked container's own name resolve. On the
                // default bridge network, container names do not resolve otherwise.
                let keys = [link.alias.as_str(), &*peer.task_name].map(Key::from_text);
                for key in keys.iter().flatten() {
                    names.entry(key.as_bytes().into()).or_default().push(peer);
                }
            }
        }

        let answer = |peers: Vec<&Endpoint>| {
            let addresses = peers.iter().flat_map(|peer| peer.addresses()).collect();
            let owners = peers.iter().map(|peer| peer.task.bits()).collect();
            Answer::new(Origin::Container, owners, Addresses::new(addresses, self.ttl()))
        };
        names.into_iter().map(|(key, peers)| (key, answer(peers))).collect()
    }

    fn zone(&self, network: NetworkId) -> Option<&Zone> {
        self.zones.get(&network).filter(|zone| zone.network.is_some())
    }

    fn zones<'a>(&'a self, networks: &[NetworkId]) -> impl Iterator<Item = &'a Zone> + Clone {
        networks.iter().filter_map(|network| self.zones.get(network))
    }

    fn all_zones(&self) -> impl Iterator<Item = (&NetworkId, &Zone)> {
        self.zones.iter().filter(|(_, zone)| zone.network.is_some())
    }

    /// Looks up a name for a task.
    pub(crate) fn lookup<'a>(&'a self, client: &'a Client, key: &[u8]) -> Lookup<'a> {
        match self.lookup_by_form(client, key) {
            Lookup::NoSuchName if self.is_in_forward_domain(client, key) => Lookup::Outside,
            found => found,
        }
    }

    /// Looks up a name as if no domain were forwarded.
    fn lookup_by_form<'a>(&'a self, client: &'a Client, key: &[u8]) -> Lookup<'a> {
        match self.find_match(client, key) {
            Match::Name(found) => return Lookup::Addresses(self.addresses(client, key, found)),
            // An SRV name such as `_80._tcp.web` exists but has no address, so it must not get
            // NXDOMAIN.
            Match::Missing | Match::Unknown if self.srv_entry(client, key).is_some() => {
                return Lookup::Addresses(Records::default());
            }
            Match::Missing => return Lookup::NoSuchName,
            Match::Unknown => {}
        }

        if self.has_cluster_form(client, key) { Lookup::NoSuchName } else { Lookup::Outside }
    }

    /// Returns the addresses of a name that was found on the network `first`.
    ///
    /// If that network lacks IPv4 or IPv6, the task's other networks may supply the missing family.
    /// That does not apply to a qualified name like `web.NETWORK`, which matches on one network
    /// only.
    fn addresses<'a>(&'a self, client: &'a Client, key: &[u8], found: Found<'a>) -> Records<'a> {
        let (first, answer) = found;
        let mut records = answer.addresses.records();
        for &other in &client.networks {
            if self.zone(other).is_some_and(|zone| zone.complements(first))
                && let Some((_, more)) = self.search_all(client, &[other], key)
                && more.owners().eq(answer.owners())
            {
                records = records.or(more.addresses.records());
            }
        }
        records
    }

    fn find_match<'a>(&'a self, client: &'a Client, key: &[u8]) -> Match<'a> {
        if let Some(found) = self.search(client, &client.networks, key) {
            return Match::Name(found);
        }

        // Try the longest suffix first, because network names may contain dots.
        for (at, _) in labels(key) {
            let (host, suffix) = key.split_at(at);
            let Some((network, zone)) = self.network_named(client, suffix) else { continue };
            if let Some(found) = self.search_all(client, &[network], host) {
                return Match::Name(found);
            }

            // The name ends in a network's name, but was not found on that network. Report it as
            // nonexistent only if it has the form of an internal name, such as `web.NETWORK`.
            // Otherwise a network named `test` would hide the external name `www.example.test`.
            if host.is_empty() || has_internal_form(host) || self.is_parent_on(client, zone, host) {
                // Only a member of that network may have such a name as its host name.
                let found = self.search_dotted(client, &[network], key);
                return found.map_or(Match::Missing, Match::Name);
            }
        }

        self.search_dotted(client, &client.networks, key).map_or(Match::Unknown, Match::Name)
    }

    /// The task's network of this name.
    fn network_named(&self, client: &Client, name: &[u8]) -> Option<(NetworkId, &Zone)> {
        let mut zones = client.networks.iter().filter_map(|&id| Some((id, self.zone(id)?)));
        zones.find(|(_, zone)| *zone.name == *name)
    }

    fn search_all<'a>(
        &'a self,
        client: &'a Client,
        networks: &[NetworkId],
        key: &[u8],
    ) -> Option<Found<'a>> {
        self.search(client, networks, key).or_else(|| self.search_dotted(client, networks, key))
    }

    /// Searches the host names with a dot. Any node can give one to a container, so they come last,
    /// and cannot pose as `tasks.web`.
    fn search_dotted(
        &self,
        client: &Client,
        networks: &[NetworkId],
        key: &[u8],
    ) -> Option<Found<'_>> {
        if has_internal_form(key) {
            return None;
        }

        let audiences = roles::audiences(client.stack.clone()).rev();
        audiences.map(Table::DottedHosts).find_map(|table| {
            // A container must not hide a task on a later network.
            let found = self.zones(networks).filter_map(|zone| self.find(zone, &table, key));
            found.min_by_key(|(_, answer)| answer.origin == Origin::ContainerHost)
        })
    }

    /// Searches these networks for a name. The names of the task's own stack, or its `--link`
    /// aliases, come first. Next are the names that all tasks on a network can see, and last the
    /// tasks' host names.
    fn search<'a>(
        &'a self,
        client: &'a Client,
        networks: &[NetworkId],
        key: &[u8],
    ) -> Option<Found<'a>> {
        if let Some(own) = self.search_own(client, networks, key) {
            return Some(own);
        }

        let all = Table::Names(None);
        let mut remaining = self.zones(networks);
        while let Some(zone) = remaining.next() {
            // An alias must not hide a service on a later network: any stack can choose it.
            if let Some(found @ (_, answer)) = self.find(zone, &all, key) {
                if answer.origin != Origin::Alias {
                    return Some(found);
                }
                return self.find_service(remaining, key).or(Some(found));
            }

            if let Some((wildcard, found)) = self.find_wildcard(zone, &all, key) {
                if let Some(service) = self.find_service(remaining, key) {
                    return Some(service);
                }
                // Several stacks may define the same wildcard alias on one network. The querying
                // task's own stack then wins.
                return self.search_own(client, networks, wildcard.as_bytes()).or(Some(found));
            }
        }

        // A wildcard alias that is private is only in the tables of its stacks.
        if client.stack.is_some() {
            let own = Table::Names(client.stack.clone());
            for zone in self.zones(networks) {
                if let Some((_, found)) = self.find_wildcard(zone, &own, key) {
                    return Some(found);
                }
            }
        }

        self.zones(networks).find_map(|zone| self.find(zone, &Table::Hosts(None), key))
    }

    /// Finds a service by its own name, not by an alias.
    fn find_service<'a>(
        &self,
        zones: impl Iterator<Item = &'a Zone>,
        key: &[u8],
    ) -> Option<Found<'a>> {
        let mut found = zones.filter_map(|zone| self.find(zone, &Table::Names(None), key));
        found.find(|(_, answer)| answer.origin == Origin::Service)
    }

    /// Searches the names of the task's stack, or its `--link` aliases.
    fn search_own<'a>(
        &'a self,
        client: &'a Client,
        networks: &[NetworkId],
        key: &[u8],
    ) -> Option<Found<'a>> {
        if client.stack.is_none() {
            let linked = |id| Some((client.links.get(id)?.get(key)?, self.zone(*id)?));
            return networks.iter().find_map(linked).map(|(answer, zone)| (zone, answer));
        }

        let in_table = |table| self.zones(networks).find_map(|zone| self.find(zone, &table, key));
        if let Some(found) = in_table(Table::Names(client.stack.clone())) {
            return Some(found);
        }

        // A host name that equals a service's full name would hide that service.
        let host = in_table(Table::Hosts(client.stack.clone()))?;
        if self.service_names.contains_key(&Bytes::new(key)) { None } else { Some(host) }
    }

    fn find<'a>(&self, zone: &'a Zone, table: &Table, key: &[u8]) -> Option<Found<'a>> {
        Some((zone, zone.find(table, key, self.ttl())?))
    }

    /// Finds the closest wildcard alias that matches a name (RFC 4592).
    fn find_wildcard<'a>(
        &self,
        zone: &'a Zone,
        table: &Table,
        key: &[u8],
    ) -> Option<(Key, Found<'a>)> {
        if !zone.has_wildcards() {
            return None;
        }

        labels(key).skip(1).find_map(|(at, _)| {
            let parents = labels(&key[at..]).map(|(_, label)| label);
            let wildcard = Key::from_labels(std::iter::once(&b"*"[..]).chain(parents))?;

            let found @ (_, answer) = self.find(zone, table, wildcard.as_bytes())?;
            (answer.origin == Origin::Alias).then_some((wildcard, found))
        })
    }

    /// Whether this name resolves on a network, for the tasks that are attached to it.
    fn has(&self, zone: &Zone, key: &[u8]) -> bool {
        let tables = [Table::Names(None), Table::Hosts(None), Table::DottedHosts(None)];
        tables.iter().any(|table| self.find(zone, table, key).is_some())
            || self.find_wildcard(zone, &tables[0], key).is_some()
    }

    fn any_network_has(&self, key: &[u8]) -> bool {
        self.all_zones().any(|(_, zone)| self.has(zone, key))
    }

    /// Returns the targets of an SRV name, or `None` if the name does not exist.
    pub(crate) fn targets(&self, client: &Client, key: &[u8]) -> Option<Vec<Target>> {
        let (zone, service, port) = self.srv_entry(client, key)?;
        let target = |endpoint: &Endpoint| {
            let name = zone.primary_name(endpoint, self.ttl())?;
            let name = text(&[name.as_bytes(), &zone.name].concat());
            Some(Target { name, port, addresses: endpoint.addresses().collect() })
        };

        let mut ready: Vec<_> = zone.ready(service).collect();
        ready.sort_unstable_by_key(|endpoint| endpoint.id);
        Some(ready.into_iter().filter_map(target).collect())
    }

    /// The service and the port that an SRV name stands for. If several services share an alias,
    /// it is the first one that publishes any port.
    fn srv_entry<'a>(
        &'a self,
        client: &'a Client,
        key: &[u8],
    ) -> Option<(&'a Zone, ServiceId, u16)> {
        let mut parts = labels(key);
        let (_, port) = parts.next()?;
        let (_, protocol) = parts.next()?;
        let (host_at, _) = parts.next()?;

        let protocol = match protocol {
            b"_tcp" => Protocol::Tcp,
            b"_udp" => Protocol::Udp,
            b"_sctp" => Protocol::Sctp,
            _ => return None,
        };
        let port = port_of(port.strip_prefix(b"_")?)?;

        let Match::Name((zone, answer)) = self.find_match(client, &key[host_at..]) else {
            return None;
        };
        if answer.origin > Origin::Alias {
            return None;
        }

        let ports = |service| {
            let first = (service, NetworkId::from_bits(0));
            let last = (service, NetworkId::from_bits(u128::MAX));
            let records = self.published.range(first..=last);
            let records = records.filter_map(|(id, on)| self.zones.get(on)?.services.get(*id));
            records.flat_map(|record| &record.ports)
        };
        let mut services = answer.owners().map(ServiceId::from_bits);
        let service = services.find(|id| ports(*id).next().is_some())?;

        let is_published =
            ports(service).any(|spec| spec.protocol == protocol && spec.target == port);
        is_published.then_some((zone, service, port))
    }

    /// Whether this name is a suffix of names that the task can see. Such a name exists even if it
    /// has no records (RFC 8020).
    pub(crate) fn is_parent_name(&self, client: &Client, key: &[u8]) -> bool {
        self.zones(&client.networks).any(|zone| {
            let inside = key.strip_suffix(&*zone.name).unwrap_or(key);
            zone.name.ends_with(key) || self.is_parent_on(client, zone, inside)
        })
    }

    fn is_parent_on(&self, client: &Client, zone: &Zone, key: &[u8]) -> bool {
        let mut audiences = roles::audiences(client.stack.clone());
        audiences.any(|audience| self.find(zone, &Table::Parents(audience), key).is_some())
    }

    /// Whether this may be a top-level domain: a single label that names no service or task.
    pub(crate) fn is_top_level(&self, key: &[u8]) -> bool {
        labels(key).count() == 1 && !has_task_id(key) && !self.any_network_has(key)
    }

    /// Explains why the task cannot see a name that exists elsewhere in the cluster. Returns `None`
    /// if there is no such explanation, as for a typo.
    pub(crate) fn explain_invisible(&self, client: &Client, key: &[u8]) -> Option<String> {
        let caller = client.service.as_deref().unwrap_or("this task");
        let key = key.strip_prefix(b"\x05tasks").filter(|rest| !rest.is_empty()).unwrap_or(key);

        let unshared = |host: &[u8]| {
            let is_service = self.all_services.binary_search(&Bytes::new(host)).is_ok();
            let exists = is_service || self.any_network_has(host);
            if !exists || self.zones(&client.networks).any(|zone| self.has(zone, host)) {
                return None;
            }
            Some(format!("{} exists, but shares no network with {caller}", text(host)))
        };

        let on_network = |(network, zone): (&NetworkId, &Zone)| {
            let host = zone.strip(key)?;
            if client.networks.contains(network) {
                return unshared(host);
            }
            self.has(zone, host).then(|| {
                format!("{} exists, but {caller} is not on network {}", text(key), text(&zone.name))
            })
        };

        unshared(key).or_else(|| self.all_zones().find_map(on_network))
    }

    /// Whether `key` has the form `NAME.NETWORK`, where `NAME` exists on that network.
    fn is_qualified(&self, key: &[u8]) -> bool {
        self.all_zones().any(|(_, zone)| zone.strip(key).is_some_and(|host| self.has(zone, host)))
    }

    /// Performs a reverse lookup for a task. Only addresses on the task's own networks resolve to a
    /// name.
    pub(crate) fn reverse(&self, client: &Client, address: IpAddr) -> Reverse {
        let Some(network) = self.network_of(address) else { return Reverse::Outside };

        if client.networks.contains(&network)
            && let Some(zone) = self.zone(network)
            && let Some(host) = zone.name_of(address, self.ttl())
        {
            return Reverse::Name(text(&[host.as_bytes(), &zone.name].concat()));
        }
        Reverse::NoSuchName
    }

    fn network_of(&self, address: IpAddr) -> Option<NetworkId> {
        let last = (wide(address), NetworkId::from_bits(u128::MAX));
        let ((_, network), subnet) = self.subnets.range(..=last).next_back()?;
        subnet.contains(address).then_some(*network)
    }
}

/// Strips the leading labels that begin with `_`. Returns `None` if the name has no such labels, or
/// consists only of them.
fn host_of_attribute(key: &[u8]) -> Option<&[u8]> {
    let is_attribute = |(_, label): &(usize, &[u8])| label.starts_with(b"_");
    if !labels(key).next().as_ref().is_some_and(is_attribute) {
        return None;
    }
    labels(key).find(|label| !is_attribute(label)).map(|(at, _)| &key[at..])
}

/// Parses the port label of an SRV name: a number or a well-known service name.
fn port_of(label: &[u8]) -> Option<u16> {
    let port = match label {
        b"http" => 80,
        b"https" => 443,
        b"domain" => 53,
        b"ldap" => 389,
        b"mqtt" => 1883,
        b"mysql" => 3306,
        b"postgresql" => 5432,
        b"amqp" => 5672,
        b"redis" => 6379,
        _ => return std::str::from_utf8(label).ok()?.parse().ok(),
    };
    Some(port)
}

/// Whether a name has a form that is reserved for cluster names: a single label, `tasks.x`, or a
/// name that ends in a task id. `tasks.x` must have exactly two labels, so `tasks.example.com` is
/// external.
fn has_internal_form(key: &[u8]) -> bool {
    let count = labels(key).count();
    let tasks = count == 2 && labels(key).next().is_some_and(|(_, label)| label == b"tasks");
    count == 1 || tasks || has_task_id(key)
}

/// Whether a name ends in a task's id.
fn has_task_id(key: &[u8]) -> bool {
    let is_id =
        |label: &[u8]| std::str::from_utf8(label).is_ok_and(|l| l.parse::<TaskId>().is_ok());
    labels(key).last().is_some_and(|(_, label)| is_id(label))
}
