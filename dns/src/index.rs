//! Maps names to addresses. The index is built once per snapshot, so a query costs a few lookups.
//!
//! These names are internal, and are never forwarded. Names are compared case-insensitively.
//!
//! | name | on a network that the task is attached to | otherwise |
//! |---|---|---|
//! | `service`, `alias` | the VIP, or the ready tasks' addresses with dnsrr | does not exist |
//! | `tasks.service`, `tasks.alias` | the ready tasks' addresses | does not exist |
//! | `service.slot.task`, the task's id, its first 12 characters | that task's address, ready or not | does not exist |
//! | an attachment's name or alias | the addresses of all that have it | does not exist |
//! | a task's host name without a dot | the addresses of the tasks that have it | does not exist |
//! | any of these + `.network` | the same, on that network | does not exist |
//! | another label, `tasks.x` or `….TASK_ID` + `.network` | does not exist | forwarded |
//! | `_…` labels before an internal name | does not exist | does not exist |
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
//! for tasks that are not on its network.
//!
//! A name is searched in this order, and within each step in the order of the task's networks:
//!
//! 1. the services and aliases of the task's own stack, or a container's links;
//! 2. the host names of that stack, unless one is a service's full name;
//! 3. all services, aliases, tasks and attachments;
//! 4. all host names.
//!
//! Each step has one table per network. Within a table, an alias that several services share
//! resolves to all their addresses. In step 3, a service's name on any of the networks takes
//! precedence over another service's alias.
//!
//! The first match decides what a name stands for. If its network lacks an address family, that
//! family comes from the first other network of the task on which the name stands for the same
//! services or tasks.

mod build;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_types::{
    NetworkId, Protocol, Revision, TaskId,
    record::{NetworkRecord, wide},
};

use self::build::Builder;
use crate::{
    names::{NameIndex, Names, Origin, Records, TableIndex},
    reverse::ReverseName,
    snapshot::Snapshot,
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

/// A network's index in `Index::zones`. The same number identifies the table of the names that all
/// tasks on that network can resolve.
type ZoneIndex = TableIndex;

/// Identifies one of the name tables in `Names`, and the network that it belongs to.
#[derive(Debug, Clone, Copy)]
struct Table {
    zone: ZoneIndex,
    number: TableIndex,
}

/// The DNS data of one network.
#[derive(Debug)]
struct Zone {
    /// The network's name as a [`Key`], or empty if it is not a valid DNS name.
    name: Box<[u8]>,
    has_ipv4: bool,
    has_ipv6: bool,
    encrypted: bool,
    addresses: HashMap<IpAddr, NameIndex>,
    /// Whether there are aliases that begin with `*`.
    has_wildcards: bool,
    /// The parent names of all aliases: `b.c` and `c` for the alias `a.b.c`.
    parents: HashSet<Box<[u8]>>,
    /// The host names of the network's tasks, if there are any.
    hosts: Option<Table>,
}

impl Zone {
    /// A zone that has no names yet.
    fn new(network: &NetworkRecord) -> Self {
        let name = Key::from_text(&network.name);
        Self {
            name: name.as_ref().map_or(&[][..], Key::as_bytes).into(),
            has_ipv4: network.subnets().any(|subnet| subnet.range.is_ipv4()),
            has_ipv6: network.subnets().any(|subnet| subnet.range.is_ipv6()),
            encrypted: network.encrypted,
            addresses: HashMap::new(),
            has_wildcards: false,
            parents: HashSet::new(),
            hosts: None,
        }
    }

    /// Whether an answer may add this network's addresses for a name that was already found on the
    /// network `first`.
    ///
    /// This network must have an address family that `first` lacks. It must also be encrypted if
    /// `first` is, so that a client's choice of family cannot bypass encryption.
    fn complements(&self, first: &Self) -> bool {
        let adds_family = (self.has_ipv4 && !first.has_ipv4) || (self.has_ipv6 && !first.has_ipv6);
        adds_family && (self.encrypted || !first.encrypted)
    }

    /// Removes this network's name from the end of a name. Returns `None` if it is not there.
    fn strip<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        key.strip_suffix(&*self.name).filter(|_| !self.name.is_empty())
    }
}

/// The data for the SRV records of one service on one network.
#[derive(Debug)]
struct SrvEntry {
    ports: Box<[(Protocol, u16)]>,
    /// The names of the service's ready tasks.
    tasks: Box<[NameIndex]>,
}

/// The target of one SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// The task's name, qualified with its network: `TASK.NETWORK`.
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) addresses: Vec<IpAddr>,
}

/// The result of searching a task's networks for a name.
enum Match {
    Name(ZoneIndex, NameIndex),
    /// The name is qualified with one of the task's networks, but does not exist there.
    Missing,
    Unknown,
}

/// The names that one task can see.
#[derive(Debug, Clone, Default)]
pub(crate) struct Client {
    zones: Vec<ZoneIndex>,
    /// The name tables that are searched first, in this order. For a task in a stack, they hold the
    /// stack's names. For a standalone container, they hold its `--link` aliases.
    own: Vec<Table>,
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
#[derive(Debug)]
pub struct Index {
    revision: Revision,
    names: Names,
    zones: Vec<Zone>,
    clients: HashMap<TaskId, Client>,
    /// Stands in for any task that is not in the snapshot. It is on no network.
    unknown_client: Client,
    /// The subnets, keyed by their first address. They do not overlap.
    subnets: BTreeMap<[u8; 16], (IpNetwork, ZoneIndex)>,
    srv_entries: HashMap<NameIndex, SrvEntry>,
    /// The names of all services of the cluster, as [`Key`]s.
    services: HashSet<Box<[u8]>>,
    ttl: u32,
}

impl Default for Index {
    fn default() -> Self {
        Self::new(&Snapshot::default())
    }
}

impl Index {
    /// Builds the index.
    #[must_use]
    pub fn new(snapshot: &Snapshot) -> Self {
        let mut zones = Vec::new();
        let mut numbers: HashMap<NetworkId, ZoneIndex> = HashMap::new();
        let mut subnets = BTreeMap::new();
        for (network, number) in snapshot.networks.iter().zip(0..) {
            zones.push(Zone::new(network));
            numbers.insert(network.id, number);
            for subnet in network.subnets() {
                subnets.insert(wide(subnet.range.network()), (subnet.range, number));
            }
        }
        let ttl = snapshot.policy.ttl;
        let mut builder = Builder::new(snapshot, &mut zones, &numbers);
        let own: HashSet<TaskId> = snapshot.tasks.iter().map(|view| view.task).collect();
        let local_endpoints =
            snapshot.endpoints.iter().filter(|endpoint| own.contains(&endpoint.task));
        let service_of: HashMap<_, _> = local_endpoints.map(|it| (it.task, it.service)).collect();
        let records: HashMap<_, _> = snapshot.services.iter().map(|it| (it.id, it)).collect();
        let services = snapshot.all_services.iter().filter_map(|name| Key::from_text(name));
        let services = services.map(|key| key.as_bytes().into()).collect();
        let mut clients = HashMap::new();
        for view in &snapshot.tasks {
            let service = service_of.get(&view.task).and_then(|id| records.get(id).copied());
            let zones: Vec<_> =
                view.networks.iter().filter_map(|network| numbers.get(network)).copied().collect();
            let stack = service.and_then(|service| service.stack.as_deref());
            // A task with its own DNS servers (`--dns`) may always resolve external names. Those
            // servers are queried from the task's namespace, so the queries reach only what the
            // task could reach itself.
            let forward = view.forward || !view.servers.is_empty();
            let domains = view.search.iter().filter(|_| forward).take(SEARCH_MAX);
            let domains = domains.filter_map(|it| Key::from_text(it.trim_end_matches('.')));
            let client = Client {
                service: service.map(|service| service.name.clone()),
                own: match stack {
                    Some(stack) => builder.stack(stack, &zones),
                    None => builder.links(view, &snapshot.endpoints),
                },
                zones,
                forward,
                search: domains.map(|key| key.as_bytes().into()).collect(),
            };
            clients.insert(view.task, client);
        }
        let (names, srv_entries) = builder.finish();
        let (revision, unknown_client) = (snapshot.revision, Client::default());
        Self {
            revision,
            names,
            zones,
            clients,
            unknown_client,
            subnets,
            srv_entries,
            services,
            ttl,
        }
    }

    /// The revision of the indexed records.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether the snapshot lists this task as running on this node.
    pub(crate) fn has_task(&self, task: TaskId) -> bool {
        self.clients.contains_key(&task)
    }

    /// How long a client may cache an answer, in seconds.
    pub(crate) fn ttl(&self) -> u32 {
        self.ttl
    }

    /// Returns a task's view of the names. An unknown task is on no network.
    pub(crate) fn client(&self, task: TaskId) -> &Client {
        self.clients.get(&task).unwrap_or(&self.unknown_client)
    }

    /// Looks up a name for a task.
    pub(crate) fn lookup(&self, client: &Client, key: &[u8]) -> Lookup<'_> {
        match self.find_match(client, key) {
            Match::Name(zone, name) => {
                return Lookup::Addresses(self.records(client, key, zone, name));
            }
            // An SRV name such as `_80._tcp.web` exists but has no address, so it must not get
            // NXDOMAIN.
            Match::Missing | Match::Unknown if self.srv_entry(client, key).is_some() => {
                return Lookup::Addresses(Records::default());
            }
            Match::Missing => return Lookup::NoSuchName,
            Match::Unknown => {}
        }
        // A name that begins with underscore labels, such as `_ldap._tcp.NAME`, is forwarded only
        // if `NAME` is external.
        if let Some(host) = host_of_attribute(key) {
            return match self.lookup(client, host) {
                Lookup::Outside => Lookup::Outside,
                Lookup::Addresses(_) | Lookup::NoSuchName => Lookup::NoSuchName,
            };
        }
        if has_internal_form(key) || self.is_qualified(key) {
            return Lookup::NoSuchName;
        }
        Lookup::Outside
    }

    /// Returns the addresses for the queried name `key`, which matched the entry `name` on the
    /// network `zone`.
    ///
    /// If that network lacks IPv4 or IPv6, the task's other networks may supply the missing family.
    /// That does not apply to a qualified name like `web.NETWORK`, which matches on one network
    /// only.
    fn records(
        &self,
        client: &Client,
        key: &[u8],
        zone: ZoneIndex,
        name: NameIndex,
    ) -> Records<'_> {
        let mut records = self.names.records(name);
        let Some(first) = self.zones.get(zone as usize) else { return records };
        for &other in &client.zones {
            if self.zones.get(other as usize).is_some_and(|it| it.complements(first))
                && let Some(Match::Name(_, other_name)) = self.search(client, &[other], key)
                && self.names.have_same_owners(name, other_name)
            {
                records = records.or(self.names.records(other_name));
            }
        }
        records
    }

    fn find_match(&self, client: &Client, key: &[u8]) -> Match {
        if let Some(find_match) = self.search(client, &client.zones, key) {
            return find_match;
        }
        // Try the longest suffix first, because network names may contain dots.
        for (at, _) in labels(key) {
            let (host, suffix) = key.split_at(at);
            let named = |zone: &&ZoneIndex| self.zone_name(**zone) == suffix;
            let Some(&zone) = client.zones.iter().find(named) else { continue };
            if let Some(find_match) = self.search(client, &[zone], host) {
                return find_match;
            }
            // The name ends in a network's name, but was not found on that network. Report it as
            // nonexistent only if it has the form of an internal name, such as `web.NETWORK`.
            // Otherwise a network named `test` would hide the external name `www.example.test`.
            let is_parent =
                self.zones.get(zone as usize).is_some_and(|it| it.parents.contains(host));
            if host.is_empty() || has_internal_form(host) || is_parent {
                return Match::Missing;
            }
        }
        Match::Unknown
    }

    /// Searches the networks `zones` for a name. The names of the task's own stack, or its `--link`
    /// aliases, come first. Next are the names that all tasks on a network can see, and last the
    /// tasks' host names.
    fn search(&self, client: &Client, zones: &[ZoneIndex], key: &[u8]) -> Option<Match> {
        let in_stack = |key: &[u8]| {
            let mut tables = client.own.iter().filter(|table| zones.contains(&table.zone));
            tables.find_map(|it| Some(Match::Name(it.zone, self.names.find(it.number, key)?)))
        };
        if let Some(own) = in_stack(key) {
            return Some(own);
        }
        for (at, &zone) in zones.iter().enumerate() {
            let Some(name) = self.find(zone, key) else { continue };
            // An alias must not hide a service on a later network, since any stack can choose it.
            if self.names.is_from(name, Origin::Alias)
                && let Some(service) = self.find_service(&zones[at + 1..], key)
            {
                return Some(service);
            }
            // Several stacks may define the same wildcard alias on one network. If such an alias
            // matched, prefer its definition in the querying task's own stack.
            let matched = self.names.key(name);
            let own = if matched.starts_with(b"\x01*") { in_stack(matched) } else { None };
            return own.or(Some(Match::Name(zone, name)));
        }
        // A wildcard alias that is private is only in the tables of its stacks.
        let mut own = client.own.iter().filter(|table| zones.contains(&table.zone));
        own.find_map(|it| Some(Match::Name(it.zone, self.find_wildcard(*it, key)?))).or_else(|| {
            zones.iter().find_map(|&zone| Some(Match::Name(zone, self.find_host(zone, key)?)))
        })
    }

    fn find_service(&self, zones: &[ZoneIndex], key: &[u8]) -> Option<Match> {
        zones.iter().find_map(|&zone| {
            let name = self.names.find(zone, key)?;
            self.names.is_from(name, Origin::Service).then_some(Match::Name(zone, name))
        })
    }

    fn find_host(&self, zone: ZoneIndex, key: &[u8]) -> Option<NameIndex> {
        self.names.find(self.zones.get(zone as usize)?.hosts?.number, key)
    }

    /// Whether this name resolves on a network, for the tasks that are attached to it.
    fn has(&self, zone: ZoneIndex, key: &[u8]) -> bool {
        self.find(zone, key).or_else(|| self.find_host(zone, key)).is_some()
    }

    fn any_network_has(&self, key: &[u8]) -> bool {
        (0..self.zones.len() as ZoneIndex).any(|zone| self.has(zone, key))
    }

    /// Finds a name on a network, or else the closest wildcard that matches it (RFC 4592).
    fn find(&self, zone: ZoneIndex, key: &[u8]) -> Option<NameIndex> {
        self.names.find(zone, key).or_else(|| self.find_wildcard(Table { zone, number: zone }, key))
    }

    fn find_wildcard(&self, table: Table, key: &[u8]) -> Option<NameIndex> {
        if !self.zones.get(table.zone as usize)?.has_wildcards {
            return None;
        }
        labels(key).skip(1).find_map(|(at, _)| {
            let parents = labels(&key[at..]).map(|(_, label)| label);
            let wildcard = Key::from_labels(std::iter::once(&b"*"[..]).chain(parents))?;
            self.names.find(table.number, wildcard.as_bytes())
        })
    }

    /// Returns the targets of an SRV name, or `None` if the name does not exist.
    pub(crate) fn targets(&self, client: &Client, key: &[u8]) -> Option<Vec<Target>> {
        let (zone, port, srv_entry) = self.srv_entry(client, key)?;
        let targets = srv_entry.tasks.iter().map(|task| Target {
            name: text(&[self.names.key(*task), self.zone_name(zone)].concat()),
            port,
            addresses: self.names.records(*task).addresses().collect(),
        });
        Some(targets.collect())
    }

    fn srv_entry(&self, client: &Client, key: &[u8]) -> Option<(ZoneIndex, u16, &SrvEntry)> {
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
        let Match::Name(zone, name) = self.find_match(client, &key[host_at..]) else { return None };
        let srv_entry = self.srv_entries.get(&name)?;
        srv_entry.ports.contains(&(protocol, port)).then_some((zone, port, srv_entry))
    }

    /// Whether this name is a suffix of names that the task can see. Such a name exists even if it
    /// has no records (RFC 8020).
    pub(crate) fn is_parent_name(&self, client: &Client, key: &[u8]) -> bool {
        let zones = client.zones.iter().filter_map(|zone| self.zones.get(*zone as usize));
        zones.into_iter().any(|zone| {
            let inside = key.strip_suffix(&*zone.name).unwrap_or(key);
            zone.name.ends_with(key) || zone.parents.contains(inside)
        })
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
            let exists = self.services.contains(host) || self.any_network_has(host);
            (exists && !client.zones.iter().any(|zone| self.has(*zone, host)))
                .then(|| format!("{} exists, but shares no network with {caller}", text(host)))
        };
        let on_network = |(zone, number): (&Zone, ZoneIndex)| {
            let host = zone.strip(key)?;
            if client.zones.contains(&number) {
                return unshared(host);
            }
            self.has(number, host).then(|| {
                format!("{} exists, but {caller} is not on network {}", text(key), text(&zone.name))
            })
        };
        unshared(key).or_else(|| self.zones.iter().zip(0..).find_map(on_network))
    }

    /// Whether `key` has the form `NAME.NETWORK`, where `NAME` exists on that network.
    fn is_qualified(&self, key: &[u8]) -> bool {
        let mut zones = self.zones.iter().zip(0..);
        zones.any(|(zone, number)| zone.strip(key).is_some_and(|host| self.has(number, host)))
    }

    fn zone_name(&self, zone: ZoneIndex) -> &[u8] {
        self.zones.get(zone as usize).map_or(&[], |zone| &zone.name)
    }

    /// Performs a reverse lookup for a task. Only addresses on the task's own networks resolve to a
    /// name.
    pub(crate) fn reverse(&self, client: &Client, address: IpAddr) -> Reverse {
        let Some(number) = self.zone_of(address) else { return Reverse::Outside };
        let name = self
            .zones
            .get(number as usize)
            .filter(|_| client.zones.contains(&number))
            .and_then(|zone| Some((zone, zone.addresses.get(&address)?)));
        let Some((zone, name)) = name else { return Reverse::NoSuchName };
        Reverse::Name(text(&[self.names.key(*name), &zone.name].concat()))
    }

    /// Whether a reverse DNS name covers any address in the cluster's subnets. For example,
    /// `1.0.10.in-addr.arpa` covers 10.0.1.0/24.
    pub(crate) fn has_addresses(&self, range: &ReverseName) -> bool {
        self.subnets.values().any(|(subnet, _)| range.overlaps(subnet))
    }

    fn zone_of(&self, address: IpAddr) -> Option<ZoneIndex> {
        let (_, (subnet, zone)) = self.subnets.range(..=wide(address)).next_back()?;
        subnet.contains(address).then_some(*zone)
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
