//! The names of one network.
//!
//! A change only notes which records claim which names. The answers for a name are encoded at its
//! first query, and kept until one of those records changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use mesh_types::{
    EndpointId, ServiceId, TaskId,
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord, wide},
    spec::EndpointMode,
};

use super::{
    name_table::NameTable,
    roles::{self, Origin, Role, Table},
    service::Service,
};
use crate::{inline::Bytes, names::Addresses, wire::Key};

/// A record that has a name or an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Service(Packed<ServiceId>),
    Endpoint(Packed<EndpointId>),
}

/// An id without its alignment, which would nearly double the size of a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed)]
struct Packed<T: Copy>(T);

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
    pub(super) services: BTreeMap<ServiceId, Arc<Service>>,
    pub(super) endpoints: BTreeMap<EndpointId, Arc<EndpointRecord>>,
    members: BTreeSet<(ServiceId, EndpointId)>,
    /// A name's answers are sorted by table.
    names: NameTable<Claim, (Table, Answer)>,
    /// The claims on each address, in its [`wide`] form.
    addresses: NameTable<Claim, ()>,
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
    ) -> Option<Arc<Service>> {
        let old = self.services.remove(&id);
        let new = new.map(Service::new).map(Arc::new);
        let claim = Claim::Service(Packed(id));
        for (record, is_added) in [(&old, false), (&new, true)] {
            if let Some(it) = record {
                self.claim(claim, roles::of_service(&it.record()), it.vips(), is_added);
            }
        }
        self.services.extend(new.map(|record| (id, record)));
        // A host name is also in the table of its service's stack.
        let hostnames = self.members(id).flat_map(|member| {
            let dotted = member.dotted_hostname.iter().map(|host| &host.name);
            dotted.chain(&member.hostname).filter_map(|name| Key::from_text(name))
        });
        self.forget(hostnames.collect());
        old
    }

    /// Replaces or removes an endpoint.
    pub(super) fn set_endpoint(&mut self, id: EndpointId, new: Option<EndpointRecord>) {
        let (old, new) = (self.endpoints.remove(&id), new.map(Arc::new));
        for (record, is_added) in [(&old, false), (&new, true)] {
            let Some(it) = record else { continue };
            self.claim(
                Claim::Endpoint(Packed(id)),
                roles::of_endpoint(it, None),
                it.addresses(),
                is_added,
            );
            set(&mut self.members, (it.service, id), is_added);
            let roles = self
                .services
                .get(&it.service)
                .into_iter()
                .flat_map(|it| roles::of_service(&it.record()));
            self.forget(roles.filter(|it| !it.table.is_of_parents()).map(|it| it.key).collect());
        }
        self.endpoints.extend(new.map(|record| (id, record)));
    }

    /// Adds or removes a record's claims on these names and addresses.
    fn claim(
        &mut self,
        claim: Claim,
        roles: Vec<Role>,
        addresses: impl Iterator<Item = IpAddr>,
        is_added: bool,
    ) {
        addresses.for_each(|address| self.addresses.set(&wide(address), claim, is_added));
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
        let answers = self.names.answers(key, |claims| self.answers(key, claims, ttl));
        let at = answers.binary_search_by(|(other, _)| other.cmp(table)).ok()?;
        answers.get(at).map(|(_, answer)| answer)
    }

    /// Decides what a name stands for in each table that has it. The claims of the best origin win.
    fn answers(&self, key: &[u8], claims: &[Claim], ttl: u32) -> Vec<(Table, Answer)> {
        let mut tables: BTreeMap<Table, Vec<(Origin, bool, Claim)>> = BTreeMap::new();
        for &claim in claims {
            for role in self.roles(claim).into_iter().filter(|role| role.key.as_bytes() == key) {
                tables.entry(role.table).or_default().push((role.origin, role.lists_tasks, claim));
            }
        }
        let answer = |(table, mut rivals): (Table, Vec<(Origin, bool, Claim)>)| {
            rivals.sort_unstable();
            let &(origin, lists_tasks, _) = rivals.first()?;
            rivals.retain(|it| (it.0, it.1) == (origin, lists_tasks));
            rivals.truncate(if origin.is_shared() { usize::MAX } else { 1 });
            let (mut owners, mut addresses) = (Vec::new(), Vec::new());
            for (.., claim) in rivals {
                owners.extend(self.resolve(claim, lists_tasks, &mut addresses));
            }
            Some((table, Answer::new(origin, owners, Addresses::new(addresses, ttl))))
        };

        // Shrinking a larger block would leave a gap in the heap after each name.
        let mut answers = Vec::with_capacity(tables.len());
        answers.extend(tables.into_iter().filter_map(answer));
        answers
    }

    fn roles(&self, claim: Claim) -> Vec<Role> {
        match claim {
            Claim::Service(Packed(id)) => {
                self.services.get(&id).map(|it| roles::of_service(&it.record()))
            }
            Claim::Endpoint(Packed(id)) => self.endpoints.get(&id).map(|endpoint| {
                let stack = self.services.get(&endpoint.service).and_then(|it| it.stack.as_deref());
                roles::of_endpoint(endpoint, stack.map(Arc::from))
            }),
        }
        .unwrap_or_default()
    }

    /// Adds the addresses of a record to `addresses`, and returns the id of its service or task.
    fn resolve(
        &self,
        claim: Claim,
        lists_tasks: bool,
        addresses: &mut Vec<IpAddr>,
    ) -> Option<u128> {
        match claim {
            Claim::Service(Packed(id)) => {
                let service = self.services.get(&id)?;
                if lists_tasks || service.mode == EndpointMode::Dnsrr {
                    addresses.extend(self.ready(id).flat_map(EndpointRecord::addresses));
                } else {
                    addresses.extend(service.vips());
                }
                Some(id.bits())
            }
            Claim::Endpoint(Packed(id)) => {
                let endpoint = self.endpoints.get(&id)?;
                addresses.extend(endpoint.addresses());
                Some(endpoint.task.bits())
            }
        }
    }

    fn members(&self, service: ServiceId) -> impl Iterator<Item = &EndpointRecord> {
        let members = self.members.range((service, EndpointId::MIN)..=(service, EndpointId::MAX));
        members.filter_map(|(_, id)| self.endpoints.get(id).map(Arc::as_ref))
    }

    /// The endpoints of a service that get new connections.
    pub(super) fn ready(&self, service: ServiceId) -> impl Iterator<Item = &EndpointRecord> {
        let is_ready = |endpoint: &EndpointRecord| endpoint.state == EndpointState::Ready;
        let has_ready = self.members(service).any(is_ready);
        self.members(service).filter(move |endpoint| {
            if has_ready { is_ready(endpoint) } else { endpoint.last_resort }
        })
    }

    /// The service of a task or a container that has an endpoint here.
    pub(super) fn service_of(&self, task: TaskId) -> Option<&Service> {
        let claims = self.names.claims(Key::from_text(&task.to_string())?.as_bytes());
        claims.into_iter().find_map(|claim| {
            let Claim::Endpoint(Packed(id)) = claim else { return None };
            let endpoint = self.endpoints.get(&id).filter(|it| it.task == task)?;
            self.services.get(&endpoint.service).map(Arc::as_ref)
        })
    }

    /// The name for a reverse lookup of an address.
    pub(super) fn name_of(&self, address: IpAddr, ttl: u32) -> Option<Key> {
        // A claim may be on another address with the same hash.
        self.addresses.claims(&wide(address)).into_iter().find_map(|claim| match claim {
            Claim::Service(Packed(id)) => {
                let service = self.services.get(&id)?;
                let is_owner = service.vips().any(|vip| vip == address);
                if is_owner { Key::from_text(&service.name) } else { None }
            }
            Claim::Endpoint(Packed(id)) => {
                let endpoint = self.endpoints.get(&id)?;
                let is_owner = endpoint.addresses().any(|own| own == address);
                if is_owner { self.primary_name(endpoint, ttl) } else { None }
            }
        })
    }

    /// The name that SRV records and reverse lookups give for an endpoint, if it resolves to it.
    pub(super) fn primary_name(&self, endpoint: &EndpointRecord, ttl: u32) -> Option<Key> {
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

pub(super) fn set<T: Ord>(all: &mut BTreeSet<T>, item: T, is_member: bool) {
    let _ = if is_member { all.insert(item) } else { all.remove(&item) };
}
