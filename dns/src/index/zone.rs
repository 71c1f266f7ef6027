//! The names of one network.
//!
//! A change only notes which records claim which names. The answers for a name are encoded at its
//! first query, and kept until one of those records changes.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use mesh_net_types::{
    EndpointId, ServiceId, TaskId,
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord, wide},
    spec::EndpointMode,
};

use super::{
    endpoint::Endpoint,
    name_table::{Claims, NameTable},
    roles::{self, Origin, Role, Table},
    service::Service,
    slab::{Slab, Slot},
};
use crate::{inline::Bytes, names::Addresses, wire::Key};

/// A record that has a name or an address.
#[derive(Clone, Copy)]
enum Owner<'a> {
    Service(&'a Service),
    Endpoint(&'a Endpoint),
}

/// The slot of an [`Owner`], with its kind in the lowest bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Claim(u32);

impl Claim {
    fn of_service(slot: Slot) -> Self {
        Self(slot << 1)
    }

    fn of_endpoint(slot: Slot) -> Self {
        Self((slot << 1) | 1)
    }

    fn owner(self, zone: &Zone) -> Option<Owner<'_>> {
        let slot = self.0 >> 1;
        if self == Self::of_service(slot) {
            zone.services.at(slot).map(Owner::Service)
        } else {
            zone.endpoints.at(slot).map(Owner::Endpoint)
        }
    }
}

/// What a name stands for in one table.
#[derive(Debug, Clone)]
pub(super) struct Answer {
    pub(super) origin: Origin,
    owners: Bytes,
    pub(super) addresses: Addresses,
}

impl Answer {
    pub(super) fn new(origin: Origin, mut owners: Vec<u128>, addresses: Addresses) -> Self {
        owners.sort_unstable();
        owners.dedup();

        let owners: Vec<u8> = owners.into_iter().flat_map(u128::to_ne_bytes).collect();
        Self { origin, owners: Bytes::new(&owners), addresses }
    }

    /// The ids of the services or the tasks that have the name, in ascending order.
    pub(super) fn owners(&self) -> impl Iterator<Item = u128> {
        let (ids, _) = self.owners.as_chunks::<16>();
        ids.iter().copied().map(u128::from_ne_bytes)
    }
}

/// One network's records, and their names. Services and endpoints may arrive before the network.
#[derive(Debug, Default)]
pub(super) struct Zone {
    pub(super) network: Option<NetworkRecord>,
    /// The network's name as a [`Key`], or empty if it is not a valid DNS name.
    pub(super) name: Box<[u8]>,
    pub(super) services: Slab<Service>,
    pub(super) endpoints: Slab<Endpoint>,
    /// The endpoints of each service, by its id.
    members: Claims<Slot>,
    /// A name's answers are sorted by table.
    names: NameTable<Claim, (Table, Answer)>,
    /// The claims on each address, in its [`wide`] form.
    addresses: Claims<Claim>,
    /// How many roles have a name that begins with `*`.
    wildcards: usize,
}

impl Zone {
    pub(super) fn set_network(&mut self, network: Option<NetworkRecord>) {
        let name = network.as_ref().and_then(|network| Key::from_text(&network.name));
        self.name = name.as_ref().map_or(&[][..], Key::as_bytes).into();
        self.network = network;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.network.is_none() && self.services.is_empty() && self.endpoints.is_empty()
    }

    /// Replaces or removes a service, and returns its earlier record.
    pub(super) fn set_service(
        &mut self,
        id: ServiceId,
        new: Option<ServiceRecord>,
    ) -> Option<Service> {
        let old = self.services.remove(id);
        if let Some((slot, service)) = &old {
            let roles = roles::of_service(&service.record());
            self.claim(Claim::of_service(*slot), roles, service.vips(), false);
        }

        if let Some(record) = new {
            let roles = roles::of_service(&record);
            let service = Service::new(record);
            let vips = service.vips();
            let slot = self.services.insert(service);
            self.claim(Claim::of_service(slot), roles, vips, true);
        }

        // A host name is also in the table of its service's stack.
        let hostnames = self.members(id).flat_map(|member| {
            let dotted = member.dotted_hostname().map(|host| host.name.as_str());
            dotted.into_iter().chain(member.hostname()).filter_map(Key::from_text)
        });
        self.forget(hostnames.collect());
        old.map(|(_, service)| service)
    }

    /// Replaces or removes an endpoint.
    pub(super) fn set_endpoint(&mut self, id: EndpointId, new: Option<EndpointRecord>) {
        if let Some((slot, old)) = self.endpoints.remove(id) {
            self.index_endpoint(slot, &old, false);
        }

        if let Some(new) = new.map(Endpoint::new) {
            let slot = self.endpoints.insert(new.clone());
            self.index_endpoint(slot, &new, true);
        }
    }

    fn index_endpoint(&mut self, slot: Slot, endpoint: &Endpoint, is_added: bool) {
        let roles = roles::of_endpoint(endpoint, None);
        self.claim(Claim::of_endpoint(slot), roles, endpoint.addresses(), is_added);
        self.members.set(endpoint.service, slot, is_added);

        let Some(service) = self.services.get(endpoint.service) else { return };
        let roles = roles::of_service(&service.record()).into_iter();
        self.forget(roles.filter(|it| !it.table.is_of_parents()).map(|it| it.key).collect());
    }

    /// Adds or removes a record's claims on these names and addresses.
    fn claim(
        &mut self,
        claim: Claim,
        roles: Vec<Role>,
        addresses: impl Iterator<Item = IpAddr>,
        is_added: bool,
    ) {
        addresses.for_each(|address| self.addresses.set(wide(address), claim, is_added));
        for key in roles.iter().map(|role| role.key.as_bytes()) {
            self.names.set(key, claim, is_added);
            if key.starts_with(roles::WILDCARD) {
                self.wildcards = if is_added { self.wildcards + 1 } else { self.wildcards - 1 };
            }
        }
    }

    fn forget(&mut self, keys: Vec<Key>) {
        for key in keys {
            self.names.forget(key.as_bytes());
        }
    }

    /// Finds a name in a table. Answers get this TTL, which must be the same in every call.
    pub(super) fn find(&self, table: &Table, key: &[u8], ttl: u32) -> Option<&Answer> {
        let answers = self.names.answers(key, || self.answers(key, ttl));
        let at = answers.binary_search_by(|(other, _)| other.cmp(table)).ok()?;
        answers.get(at).map(|(_, answer)| answer)
    }

    /// Decides what a name stands for in each table that has it. The claims of the best origin win.
    fn answers(&self, key: &[u8], ttl: u32) -> Vec<(Table, Answer)> {
        let mut tables: BTreeMap<Table, Vec<(Origin, bool, Owner<'_>)>> = BTreeMap::new();
        for owner in self.owners(self.names.claims(key)) {
            for role in self.roles(owner).into_iter().filter(|role| role.key.as_bytes() == key) {
                tables.entry(role.table).or_default().push((role.origin, role.lists_tasks, owner));
            }
        }
        let answer = |(table, mut rivals): (Table, Vec<(Origin, bool, Owner<'_>)>)| {
            rivals.sort_by_key(|&(origin, lists_tasks, _)| (origin, lists_tasks));
            let &(origin, lists_tasks, _) = rivals.first()?;
            rivals.retain(|it| (it.0, it.1) == (origin, lists_tasks));
            rivals.truncate(if origin.is_shared() { usize::MAX } else { 1 });
            let (mut owners, mut addresses) = (Vec::new(), Vec::new());
            for (.., owner) in rivals {
                owners.push(self.resolve(owner, lists_tasks, &mut addresses));
            }
            Some((table, Answer::new(origin, owners, Addresses::new(addresses, ttl))))
        };

        // Shrinking a larger block would leave a gap in the heap after each name.
        let mut answers = Vec::with_capacity(tables.len());
        answers.extend(tables.into_iter().filter_map(answer));
        answers
    }

    /// The records behind claims: services first, and then by id. Slots differ between nodes, so
    /// they must not decide which record gets a name.
    fn owners(&self, claims: impl Iterator<Item = Claim>) -> Vec<Owner<'_>> {
        let mut owners: Vec<_> = claims.filter_map(|claim| claim.owner(self)).collect();
        owners.sort_unstable_by_key(|owner| match owner {
            Owner::Service(service) => (0, service.id.bits()),
            Owner::Endpoint(endpoint) => (1, u128::from(endpoint.id.get())),
        });
        owners
    }

    fn roles(&self, owner: Owner<'_>) -> Vec<Role> {
        match owner {
            Owner::Service(service) => roles::of_service(&service.record()),
            Owner::Endpoint(endpoint) => {
                let stack = self.services.get(endpoint.service).and_then(|it| it.stack.as_deref());
                roles::of_endpoint(endpoint, stack.map(Arc::from))
            }
        }
    }

    /// Adds the addresses of a record to `addresses`, and returns the id of its service or task.
    fn resolve(&self, owner: Owner<'_>, lists_tasks: bool, addresses: &mut Vec<IpAddr>) -> u128 {
        match owner {
            Owner::Service(service) => {
                if lists_tasks || service.mode == EndpointMode::Dnsrr {
                    addresses.extend(self.ready(service.id).flat_map(Endpoint::addresses));
                } else {
                    addresses.extend(service.vips());
                }
                service.id.bits()
            }
            Owner::Endpoint(endpoint) => {
                addresses.extend(endpoint.addresses());
                endpoint.task.bits()
            }
        }
    }

    fn members(&self, service: ServiceId) -> impl Iterator<Item = &Endpoint> {
        let endpoints = self.members.claims(service).filter_map(|slot| self.endpoints.at(slot));
        endpoints.filter(move |endpoint| endpoint.service == service)
    }

    /// The endpoints of a service that get new connections, in no fixed order.
    pub(super) fn ready(&self, service: ServiceId) -> impl Iterator<Item = &Endpoint> {
        let is_ready = |endpoint: &Endpoint| endpoint.state == EndpointState::Ready;
        let has_ready = self.members(service).any(is_ready);
        self.members(service).filter(move |endpoint| {
            if has_ready { is_ready(endpoint) } else { endpoint.last_resort }
        })
    }

    /// The service of a task or a container that has an endpoint here.
    pub(super) fn service_of(&self, task: TaskId) -> Option<&Service> {
        let key = Key::from_text(&task.to_string())?;
        let owners = self.owners(self.names.claims(key.as_bytes()));
        owners.into_iter().find_map(|owner| match owner {
            Owner::Endpoint(endpoint) if endpoint.task == task => {
                self.services.get(endpoint.service)
            }
            Owner::Endpoint(_) | Owner::Service(_) => None,
        })
    }

    /// The name for a reverse lookup of an address.
    pub(super) fn name_of(&self, address: IpAddr, ttl: u32) -> Option<Key> {
        // A claim may be on another address with the same hash.
        let owners = self.owners(self.addresses.claims(wide(address)));
        owners.into_iter().find_map(|owner| match owner {
            Owner::Service(service) => {
                let is_owner = service.vips().any(|vip| vip == address);
                if is_owner { Key::from_text(&service.name) } else { None }
            }
            Owner::Endpoint(endpoint) => {
                let is_owner = endpoint.addresses().any(|own| own == address);
                if is_owner { self.primary_name(endpoint, ttl) } else { None }
            }
        })
    }

    /// The name that SRV records and reverse lookups give for an endpoint, if it resolves to it.
    pub(super) fn primary_name(&self, endpoint: &Endpoint, ttl: u32) -> Option<Key> {
        let key = Key::from_text(&endpoint.task_name)?;
        let answer = self.find(&Table::Names(None), key.as_bytes(), ttl)?;
        (answer.origin > Origin::Alias && answer.owners().any(|id| id == endpoint.task.bits()))
            .then_some(key)
    }

    pub(super) fn has_wildcards(&self) -> bool {
        self.wildcards > 0
    }

    /// Whether an answer may add this network's addresses for a name that was already found on the
    /// network `first`.
    ///
    /// This network must have an address family that `first` lacks. It must also be encrypted if
    /// `first` is, so that a client's choice of family cannot bypass encryption.
    pub(super) fn complements(&self, first: &Self) -> bool {
        let (Some(own), Some(first)) = (&self.network, &first.network) else { return false };
        let lacks = |v6| !first.subnets().any(|subnet| subnet.range.is_ipv6() == v6);
        own.subnets().any(|it| lacks(it.range.is_ipv6())) && (own.encrypted || !first.encrypted)
    }

    /// Removes this network's name from the end of a name. Returns `None` if it is not there.
    pub(super) fn strip<'k>(&self, key: &'k [u8]) -> Option<&'k [u8]> {
        key.strip_suffix(&*self.name).filter(|_| !self.name.is_empty())
    }
}
