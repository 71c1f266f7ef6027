//! Allocates each service's index in `SERVICES` and its slice of `MAGLEV`.
//!
//! The kernel's maps are the only persistent record of the allocation. A service keeps the index
//! and slice that the maps already have for its VIP or ports, so neither a reconciliation round nor
//! a daemon restart moves a table that is in use. A slice that the maps refer to is never given to
//! another service in the same plan, because the programs are still reading it.
//!
//! `MAGLEV` can become so fragmented that a long list of backends fits in no gap. Defragmenting
//! takes three plans: the first refuses the service, the second moves other tables to clear a
//! range, and the third places the list there.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_net_types::balance::Algorithm;

use crate::{
    desired::Desired,
    object::{AddressUse, Choice, Key, ServiceEntry, Value},
    plan::{Observed, Refusal},
    service::{Service, SlotKey, Target},
    slot::Slot,
    tables::{Form, TableCache, Tables},
};

/// The allocated indexes of `SERVICES` and slices of `MAGLEV` (offset -> end). An incremental plan
/// does not read the entries of unchanged services, so it finds their allocations here.
#[derive(Debug, Clone, Default)]
pub(crate) struct Allocations {
    indexes: BTreeSet<u32>,
    slices: BTreeMap<u32, u32>,
    /// The contents of the slices, by offset.
    pub(crate) tables: BTreeMap<u32, Arc<[Slot]>>,
}

impl Allocations {
    fn release(&mut self, objects: &BTreeMap<Key, Value>) {
        for (index, slice) in allocations(objects) {
            self.indexes.remove(&index);
            if let Some((offset, _)) = slice {
                self.slices.remove(&offset);
                self.tables.remove(&offset);
            }
        }
    }

    fn occupy(&mut self, objects: &BTreeMap<Key, Value>) {
        for (index, slice) in allocations(objects) {
            self.indexes.insert(index);
            self.slices.extend(slice);
            if let Some((offset, _)) = slice
                && let Some(Value::Table(table)) = objects.get(&Key::Table(offset))
            {
                self.tables.insert(offset, Arc::clone(table));
            }
        }
    }
}

/// Lists the `SERVICES` entries in `objects`. Each item is the entry's index, and the start and end
/// of its `MAGLEV` slice if it has one.
fn allocations(objects: &BTreeMap<Key, Value>) -> impl Iterator<Item = (u32, Option<(u32, u32)>)> {
    objects.range(Key::Service(0)..=Key::Service(u32::MAX)).filter_map(|object| match object {
        (Key::Service(index), Value::Service(entry)) if entry.len > 0 => {
            Some((*index, Some((entry.offset, entry.offset.saturating_add(entry.len)))))
        }
        (Key::Service(index), _) => Some((*index, None)),
        _ => None,
    })
}

/// Allocates a `SERVICES` index and a `MAGLEV` slice for each service, and returns the resulting
/// map entries. `forms` gives the layout of each service's backend table. A table that does not fit
/// gets a smaller layout. `before` caches the last plan's tables.
pub(crate) fn place(
    desired: &Desired,
    forms: &[Form],
    (tables, before): (&mut Tables, &TableCache),
    observed: &Observed,
) -> (BTreeMap<Key, Value>, Vec<Refusal>) {
    tables.allocations.release(&observed.objects);
    tables.cramped = false;
    let mut allocator = Allocator::read(observed, tables.capacity, &tables.allocations);
    let ipvs = desired.objects.contains_key(&Key::IpvsLink);
    let mut objects = BTreeMap::new();
    let mut refusals = Vec::new();
    // Claim the indexes that services already have first, so that none of them is given to a new
    // service.
    let existing: Vec<Option<u32>> = desired
        .services
        .iter()
        .map(|service| allocator.claim_existing(service, observed))
        .collect();
    let mut queue = Vec::new();
    for ((service, form), existing) in desired.services.iter().zip(forms).zip(existing) {
        let index = existing.unwrap_or_else(|| allocator.allocate_index());
        queue.push((service, index, *form, Form::lens(service).map(|len| len as u32)));
    }
    let refused = std::mem::take(&mut tables.refused);
    let was_refused = |service: &Service| refused.contains(&service.first_key());
    // First allocate the services for which the last plan found no room in `MAGLEV`, so that no
    // other service takes the range that was cleared for them. Then go from short backend tables to
    // long ones, because short tables have no smaller layout to fall back to.
    queue.sort_by_cached_key(|(it, _, form, lens)| (!was_refused(it), lens[*form as usize]));
    if !refused.is_empty() {
        let others = queue.iter().filter(|(service, ..)| !was_refused(service));
        allocator
            .find_movable(others.map(|(_, index, _, lens)| (*index, lens[Form::List as usize])));
    }
    for (service, index, granted, lens) in queue {
        let found = allocator.largest_form(index, granted, lens);
        tables.cramped |= found.is_none_or(|(form, _)| form < granted);
        let (offset, table) = if let Some((form, offset)) = found {
            (offset, tables.get_or_build(service, form, before))
        } else {
            refusals.push(Refusal::MaglevFull {
                service: service.name.clone(),
                needed: lens[Form::List as usize],
                capacity: tables.capacity,
            });
            tables.refused.insert(service.first_key());
            if was_refused(service) {
                allocator.clear_range(lens[Form::List as usize]);
            }
            // There is no room for the service's table, and slices that this plan vacates become
            // free only in the next plan. Meanwhile the service keeps its old slice, with as many
            // backends as fit in it.
            let Some(&(offset, old_len)) = allocator.slice_of.get(&index) else { continue };
            let list = tables.get_or_build(service, Form::List, before);
            (offset, Arc::from(&list[..list.len().min(old_len as usize)]))
        };
        // Do not use IPVS for a service without an active backend. IPVS may have forgotten flows
        // that the BPF programs still track, and would drop their packets.
        let by_ipvs = ipvs && !table.is_empty();
        write(&mut objects, service, index, (offset, table), by_ipvs);
    }
    watch_shared_ports(&mut objects);
    tables.allocations.occupy(&objects);
    (objects, refusals)
}

/// Marks a shared port as watched if any of its services is, since replies look up only the port.
fn watch_shared_ports(objects: &mut BTreeMap<Key, Value>) {
    let ports = Vec::from_iter(objects.iter().filter_map(|entry| match entry {
        (Key::SharedPort(protocol, port, _), Value::Published { watched: true, .. }) => {
            Some(Key::Published(*protocol, *port))
        }
        _ => None,
    }));

    for port in ports {
        if let Some(Value::Published { watched, .. }) = objects.get_mut(&port) {
            *watched = true;
        }
    }
}

fn write(
    objects: &mut BTreeMap<Key, Value>,
    service: &Service,
    index: u32,
    (offset, table): (u32, Arc<[Slot]>),
    ipvs: bool,
) {
    let len = table.len() as u32;
    let mut vip = None;
    for (key, target) in &service.keys {
        match *key {
            SlotKey::Vip(vni, address) => {
                vip = vip.or(Some(address));
                let used = Value::MapAddress(AddressUse::Vip(index));
                objects.insert(Key::MapAddress(vni, address), used);
            }
            SlotKey::Published(protocol, _) | SlotKey::Shared(protocol, ..) => {
                let idle = service.idle && !target.has_rivals();
                let ipvs = ipvs && service.suits_ipvs(protocol) && !target.has_rivals();
                let Target { port: target, answers, exposure, shared, .. } = *target;
                let value = Value::Published {
                    service: index,
                    target,
                    answers,
                    exposure,
                    idle,
                    ipvs,
                    shared,
                    watched: service.is_watched(),
                };
                objects.insert(key.entry(), value);
            }
        }
    }
    let choice = match service.algorithm {
        // Session affinity must hold whichever node a client connects to, but nodes do not share
        // their affinity entries. Hashing only the source address makes all nodes pick the same
        // backend for a client.
        Algorithm::Maglev if service.affinity.is_some() => Choice::BySource,
        Algorithm::Maglev => Choice::ByFlow,
        Algorithm::SourceHash => Choice::BySource,
        Algorithm::RoundRobin | Algorithm::Weighted => Choice::InTurn,
        Algorithm::LeastConnections => Choice::LeastLoaded,
    };
    let (vni, idle) = (service.vni, service.idle);
    let draining = len == 0 && !service.backends.is_empty();
    let (affinity_id, affinity_secs) = service.affinity.map_or((0, 0), |affinity| {
        (affinity_id(service), affinity.timeout.as_secs().try_into().unwrap_or(u32::MAX))
    });
    let entry = ServiceEntry {
        offset,
        len,
        vip,
        vni,
        idle,
        watched: service.is_watched(),
        draining,
        choice,
        affinity_id,
        affinity_secs,
        identity: service.identity,
    };
    objects.insert(Key::Service(index), Value::Service(entry));
    if len > 0 {
        objects.insert(Key::Table(offset), Value::Table(table));
    }
}

/// The id under which a service's client affinities are stored: never 0, and different for each
/// service and network. It does not depend on the service's index, so a later service that reuses
/// the index inherits no affinities.
fn affinity_id(service: &Service) -> u64 {
    // Without the multiplication, service id `n` on VNI `v + 1` would collide with id `n + 1` on
    // VNI `v`.
    service.seed().wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(service.vni.into()).max(1)
}

struct Allocator {
    capacity: u32,
    /// The `SERVICES` index that each VIP or port currently points to in the kernel's maps.
    index_of: BTreeMap<SlotKey, u32>,
    slice_of: BTreeMap<u32, (u32, u32)>,
    /// The used parts of two BPF maps: `indexes` has the indexes in `SERVICES`, and `slices` has
    /// the ranges in `MAGLEV` (offset -> end). Both cover what the kernel uses now and what this
    /// plan allocates.
    indexes: BTreeSet<u32>,
    slices: BTreeMap<u32, u32>,
    /// Indexes that this plan has given to a service.
    claimed: BTreeSet<u32>,
    /// No index below this one is free.
    next_index: u32,
    /// For each slice length, the offset in `MAGLEV` at which the last search for a gap ended. The
    /// next search resumes there.
    next_slice: BTreeMap<u32, u32>,
    /// The offsets of the backend tables that may be moved in order to defragment `MAGLEV`.
    movable: BTreeSet<u32>,
    /// The offsets of the tables that must move to make room for another service's table.
    evicted: BTreeSet<u32>,
}

impl Allocator {
    fn read(observed: &Observed, capacity: u32, others: &Allocations) -> Self {
        let mut allocator = Self {
            capacity,
            index_of: BTreeMap::new(),
            slice_of: BTreeMap::new(),
            indexes: others.indexes.clone(),
            slices: others.slices.clone(),
            claimed: BTreeSet::new(),
            next_index: 0,
            next_slice: BTreeMap::new(),
            movable: BTreeSet::new(),
            evicted: BTreeSet::new(),
        };
        for (key, value) in &observed.objects {
            match (key, value) {
                (Key::MapAddress(vni, address), Value::MapAddress(AddressUse::Vip(index))) => {
                    allocator.index_of.insert(SlotKey::Vip(*vni, *address), *index);
                }
                (Key::Published(protocol, port), Value::Published { service, .. }) => {
                    allocator.index_of.insert(SlotKey::Published(*protocol, *port), *service);
                }
                (Key::SharedPort(protocol, port, at), Value::Published { service, .. }) => {
                    allocator.index_of.insert(SlotKey::Shared(*protocol, *port, *at), *service);
                }
                (Key::Service(index), value) => {
                    allocator.indexes.insert(*index);
                    if let Value::Service(entry) = value {
                        allocator.read_slice(*index, entry);
                    }
                }
                _ => {}
            }
        }
        allocator
    }

    fn read_slice(&mut self, index: u32, entry: &ServiceEntry) {
        let Some(end) = entry.offset.checked_add(entry.len) else { return };
        // The slice of a corrupted `SERVICES` entry may overlap another entry's slice. The entry
        // that was read first keeps the space.
        if entry.len > 0 && end <= self.capacity && self.is_free(entry.offset, end) {
            self.slices.insert(entry.offset, end);
            self.slice_of.insert(index, (entry.offset, entry.len));
        }
    }

    fn is_free(&self, start: u32, end: u32) -> bool {
        self.slices.range(..end).next_back().is_none_or(|(_, used_to)| *used_to <= start)
    }

    /// Claims the `SERVICES` index that the service's VIPs or ports already point to, if any.
    ///
    /// The exception is a port that the service takes over from a standalone container. Its
    /// `PUBLISHED` entry still points to the container's index, and reusing that index would
    /// briefly send the container's clients to the service.
    fn claim_existing(&mut self, service: &Service, observed: &Observed) -> Option<u32> {
        let is_own = |index: u32| match observed.objects.get(&Key::Service(index)) {
            Some(Value::Service(entry)) => entry.identity == service.identity,
            _ => true,
        };
        let indexes = service.keys.iter().filter_map(|(key, target)| {
            self.index_of.get(key).copied().filter(|index| !target.has_rivals() || is_own(*index))
        });
        let index = { indexes }.find(|index| !self.claimed.contains(index))?;
        self.claimed.insert(index);
        self.indexes.insert(index);
        Some(index)
    }

    /// Finds the backend tables that may be moved to defragment `MAGLEV`.
    ///
    /// A table can fall back to a compact layout, a plain list of its backends. It is movable if
    /// that list fits in a free gap of average length. `lists` has each service's index and list
    /// length.
    fn find_movable(&mut self, lists: impl Iterator<Item = (u32, u32)>) {
        let (mut gaps, mut free, mut start) = (0, 0, 0);
        for (from, to) in self.slices.iter().chain([(&self.capacity, &self.capacity)]) {
            gaps += u32::from(*from > start);
            free += from.saturating_sub(start);
            start = *to;
        }
        let short = lists.filter(|(_, len)| *len <= free / gaps.max(1));
        self.movable = short.filter_map(|(index, _)| Some(self.slice_of.get(&index)?.0)).collect();
    }

    /// Makes room in `MAGLEV`: finds the first range of `len` slots that contains only movable
    /// backend tables, and evicts them. The range is reserved for the rest of this plan, so that
    /// the next plan finds it empty.
    fn clear_range(&mut self, len: u32) {
        let mut start = 0;
        for (from, to) in self.slices.iter().filter(|(from, _)| !self.movable.contains(from)) {
            if from.saturating_sub(start) >= len {
                break;
            }
            start = *to;
        }
        let Some(mut end) = start.checked_add(len).filter(|end| *end <= self.capacity) else {
            return;
        };
        let inside: Vec<u32> = self.slices.range(start..end).map(|(from, _)| *from).collect();
        for offset in inside {
            end = end.max(self.slices.remove(&offset).unwrap_or(end));
            self.movable.remove(&offset);
            self.evicted.insert(offset);
        }
        self.slices.insert(start, end);
    }

    /// Allocates a slice of `MAGLEV` for a service's backend table, and returns the table's layout
    /// and offset.
    ///
    /// It picks the largest layout that fits, but none larger than `granted`. A table that
    /// defragmentation has evicted moves to a new offset if it can, even if that takes a smaller
    /// layout.
    fn largest_form(&mut self, index: u32, granted: Form, lens: [u32; 3]) -> Option<(Form, u32)> {
        let forms = || Form::ALL.into_iter().rev().filter(|form| *form <= granted);
        let is_evicted =
            self.slice_of.get(&index).is_some_and(|current| self.evicted.contains(&current.0));
        forms()
            .filter(|_| is_evicted)
            .find_map(|form| Some((form, self.allocate_slice(lens[form as usize])?)))
            .or_else(|| forms().find_map(|it| Some((it, self.slice(index, lens[it as usize])?))))
    }

    /// Allocates `len` slots of `MAGLEV` for the service at `index`, and returns their offset. A
    /// table whose length changes moves to a new slice, so that the BPF programs never read it
    /// half-written. If no slice is free, the table is resized in place. During that update, every
    /// slot holds a backend of either the old table or the new one.
    fn slice(&mut self, index: u32, len: u32) -> Option<u32> {
        let current = self.slice_of.get(&index).copied();
        match current {
            Some((offset, old_len)) if old_len == len => Some(offset),
            _ => self.allocate_slice(len).or_else(|| self.resize(current?, len)),
        }
    }

    /// Resizes a slice in place and returns its offset, or `None` if it cannot grow. If it shrinks,
    /// the vacated slots stay reserved for the rest of this plan.
    fn resize(&mut self, (offset, old_len): (u32, u32), len: u32) -> Option<u32> {
        if len > old_len {
            let fits = |end: &u32| *end <= self.capacity && self.is_free(offset + old_len, *end);
            let end = offset.checked_add(len).filter(fits)?;
            self.slices.insert(offset, end);
        }
        Some(offset)
    }

    fn allocate_index(&mut self) -> u32 {
        // Each service takes at most one index, so a free index always exists.
        let index = (self.next_index..).find(|it| !self.indexes.contains(it)).unwrap_or(u32::MAX);
        self.next_index = index;
        self.indexes.insert(index);
        self.claimed.insert(index);
        index
    }

    /// Allocates a slice by first fit.
    fn allocate_slice(&mut self, len: u32) -> Option<u32> {
        if len == 0 {
            return Some(0);
        }
        let mut start = self.next_slice.get(&len).copied().unwrap_or(0);
        // `start` is where the previous search ended. A slice may have been allocated over it
        // since, so begin the scan with the last slice that starts at or before it.
        let first = self.slices.range(..=start).next_back().map_or(0, |(from, _)| *from);
        for (used_from, used_to) in self.slices.range(first..) {
            if used_from.checked_sub(start).is_some_and(|gap| gap >= len) {
                break;
            }
            start = start.max(*used_to);
        }
        self.next_slice.insert(len, start);
        let end = start.checked_add(len).filter(|end| *end <= self.capacity)?;
        self.slices.insert(start, end);
        Some(start)
    }
}
