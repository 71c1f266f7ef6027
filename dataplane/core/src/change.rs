//! Narrows a round to the part of the desired state that a change concerns.
//!
//! A service's record and its endpoints' records on one network determine map entries that no other
//! records affect. So [`desired`] is run on only the changed services, before and after.
//! Both results also have all objects of the node and of its tasks. Whatever does not fit this
//! pattern gets no [`Change`], and the caller computes everything.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use mesh_types::record::{EndpointRecord, RecordSet};

use crate::{
    desired::{Desired, Input, desired},
    index::{EndpointKey, Group},
    object::{AddressUse, Key, MapId, Value},
    plan::{self, Observed, Op, Plan},
    room,
    service::Service,
    slots,
    tables::{Form, Made, Tables},
};

/// The part of the desired state that a change concerns.
#[derive(Debug, Clone)]
pub struct Change {
    /// That part before the change.
    pub before: Desired,
    /// That part after the change.
    pub after: Desired,
    /// The forms of the tables of `after`.
    forms: Vec<Form>,
}

impl Change {
    /// The maps of which a change concerns only [some entries](Self::entries).
    pub const MAPS: [MapId; 5] =
        [MapId::Addresses, MapId::Endpoints, MapId::Services, MapId::Published, MapId::Bindings];

    /// Finds what differs between two inputs. `whole` is the desired state of `old`. Returns `None`
    /// if the difference may concern any service.
    #[must_use]
    pub fn between(old: &Input, new: &Input, whole: &Desired) -> Option<Self> {
        if whole.contested || !have_same_surroundings(old, new) {
            return None;
        }
        let (was, is) = (old.records, new.records);
        let (endpoints, mut groups) = if std::ptr::eq(was, is) {
            (Vec::new(), BTreeSet::new())
        } else {
            let services = differing(&was.services, &is.services);
            (differing(&was.endpoints, &is.endpoints), services.into_iter().collect())
        };
        for key in endpoints.iter().copied().chain(replugged(old, new)) {
            groups.extend([was, is].iter().filter_map(|it| it.endpoints.get(&key)).map(group));
        }
        let ports = [old.ports.known(), new.ports.known()];
        for port in differing(ports[0], ports[1]) {
            for known in ports.iter().filter_map(|known| known.get(&port)) {
                groups.insert((is.ingress()?.id, known.service));
            }
        }

        let mut records = excerpt(new, &groups, &endpoints, whole);
        let after = desired(&Input { records: &records, ..*new });
        copy(&mut records.services, &was.services, &groups);
        copy(&mut records.endpoints, &was.endpoints, &endpoints);
        let before = desired(&Input { records: &records, ..*old });
        let change = Self { before, after, forms: Vec::new() };
        change.is_apart_in(whole).then_some(change)
    }

    /// Whether the rest of `whole` neither affects this part nor has a key that it is to take.
    fn is_apart_in(&self, whole: &Desired) -> bool {
        let had: BTreeSet<Key> = keys(&self.before).collect();
        let new: BTreeSet<Key> = keys(&self.after).filter(|key| !had.contains(key)).collect();
        let is_taken = || {
            new.iter().any(|key| whole.objects.contains_key(key))
                || whole.services.iter().flat_map(service_keys).any(|key| new.contains(&key))
        };
        !self.after.contested
            && self.before.objects.iter().all(|(key, value)| whole.objects.get(key) == Some(value))
            && (new.is_empty() || !is_taken())
    }

    /// Whether the desired state stays as it is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.before == self.after
    }

    /// Turns the desired state before the change into that after it.
    pub fn apply(&self, whole: &mut Desired) {
        for key in self.before.objects.keys() {
            whole.objects.remove(key);
        }
        whole.objects.extend(self.after.objects.clone());
        whole.index.replace(&self.before.index, &self.after.index);
        let gone: BTreeSet<_> = self.before.services.iter().map(position).collect();
        whole.services.retain(|service| !gone.contains(&position(service)));
        whole.services.extend(self.after.services.iter().cloned());
        whole.services.sort_by_key(position);
    }

    /// Adds the services whose tables must take another form in `whole`, the state after the
    /// change. This must come before [`Self::entries`] and [`Self::plan`].
    pub fn share_room(&mut self, whole: &Desired, tables: &Tables) {
        let changed = std::mem::take(&mut self.after.services);
        let changed: BTreeSet<_> = changed.iter().map(position).collect();
        self.forms.clear();
        let forms = room::forms(&whole.services, tables.capacity);
        for (service, form) in whole.services.iter().zip(forms) {
            if !changed.contains(&position(service)) {
                if tables.form_of(service) == Some(form) {
                    continue;
                }
                self.before.services.push(service.clone());
            }
            self.after.services.push(service.clone());
            self.forms.push(form);
        }
        self.before.services.sort_by_key(position);
    }

    /// Reads the entries of [`Self::MAPS`] that the change concerns.
    ///
    /// # Errors
    /// Returns the first error of `read`.
    pub fn entries<E>(
        &self,
        mut read: impl FnMut(&Key) -> Result<Option<Value>, E>,
    ) -> Result<BTreeMap<Key, Value>, E> {
        let is_entry = |key: &Key| {
            matches!(
                key,
                Key::MapAddress(..) | Key::Endpoint(_) | Key::Published(..) | Key::Binding(..)
            )
        };
        let mut waiting: BTreeSet<Key> =
            keys(&self.before).chain(keys(&self.after)).filter(is_entry).collect();
        let mut entries = BTreeMap::new();
        while let Some(key) = waiting.pop_first() {
            let Some(value) = read(&key)? else { continue };
            if let Value::MapAddress(AddressUse::Vip(index))
            | Value::Published { service: index, .. } = &value
            {
                waiting.insert(Key::Service(*index));
            }
            entries.insert(key, value);
        }
        Ok(entries)
    }

    /// Like [`plan`](fn@plan::plan), for this part. The last plan with these `tables` must have
    /// been applied completely. Of [`Self::MAPS`], `observed` has only [`Self::entries`]. `slot`
    /// reads `MAGLEV`, in place of [`Observed::maglev`].
    #[must_use]
    pub fn plan(
        &self,
        tables: &mut Tables,
        observed: &Observed,
        slot: impl Fn(usize) -> Option<u64>,
    ) -> Plan {
        let keys = self.before.services.iter().map(Service::first_key);
        let before: Made = keys.filter_map(|key| tables.made.remove_entry(&key)).collect();
        let (placed, refusals) =
            slots::place(&self.after, &self.forms, (tables, &before), observed);
        let mut ops = plan::ops(&self.after, &placed, observed);
        ops.retain(|op| match op {
            Op::Put { key: Key::Table(offset), value: Value::Table(table), .. } => {
                table.iter().zip(*offset as usize..).any(|(it, at)| slot(at) != Some(it.bits()))
            }
            _ => true,
        });
        Plan { ops, refusals }
    }
}

/// Whether the inputs differ only in services, endpoints, attachments and published ports.
fn have_same_surroundings(old: &Input, new: &Input) -> bool {
    // The patterns name every field, so that a new one cannot be forgotten here.
    let Input {
        node,
        records,
        underlay,
        withdrawn,
        withdrawn_sealed,
        sealed,
        path_mtu,
        clear_path_mtu,
        options,
        ipvs,
        attachments: _,
        ports: _,
    } = *old;
    let RecordSet {
        nodes,
        networks,
        neighbours,
        revision: _,
        scopes: _,
        services: _,
        endpoints: _,
    } = records;
    (node, underlay, options, ipvs) == (new.node, new.underlay, new.options, new.ipvs)
        && (withdrawn, withdrawn_sealed) == (new.withdrawn, new.withdrawn_sealed)
        && (sealed, path_mtu, clear_path_mtu) == (new.sealed, new.path_mtu, new.clear_path_mtu)
        && (nodes, networks) == (&new.records.nodes, &new.records.networks)
        && *neighbours == new.records.neighbours
}

/// The keys at which two maps differ.
fn differing<K: Ord + Copy, V: PartialEq>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<K> {
    let (mut old, mut new) = (old.iter().peekable(), new.iter().peekable());
    let mut keys = Vec::new();
    loop {
        let order = match (old.peek(), new.peek()) {
            (Some((was, _)), Some((is, _))) => K::cmp(was, is),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return keys,
        };
        let (was, is) = (old.next_if(|_| order.is_le()), new.next_if(|_| order.is_ge()));
        if was != is {
            keys.extend(was.or(is).map(|(key, _)| *key));
        }
    }
}

/// The keys that the records of attached, detached and closed interfaces can have.
fn replugged(old: &Input, new: &Input) -> Vec<EndpointKey> {
    let mut keys = Vec::new();
    for (one, other) in [(old.attachments, new.attachments), (new.attachments, old.attachments)] {
        let other: BTreeMap<_, _> = other.iter().map(|it| (it.netns, it)).collect();
        let changed = one.iter().filter(|it| other.get(&it.netns) != Some(it));
        for spec in changed.flat_map(|attachment| &attachment.interfaces) {
            keys.extend(new.records.networks.keys().map(|network| (*network, spec.endpoint)));
        }
    }
    keys
}

/// The records of these groups, and those that the node's own objects depend on: nodes, networks,
/// local endpoints, and one endpoint with a routed address. `whole` has the index of all endpoints
/// but the `changed` ones, which all belong to these groups.
fn excerpt(
    input: &Input,
    groups: &BTreeSet<Group>,
    changed: &[EndpointKey],
    whole: &Desired,
) -> RecordSet {
    let all = input.records;
    let mut records = RecordSet {
        nodes: all.nodes.clone(),
        networks: all.networks.clone(),
        neighbours: all.neighbours.clone(),
        ..RecordSet::default()
    };
    copy(&mut records.services, &all.services, groups);
    let stays_routed = |endpoint: &EndpointRecord| {
        !groups.contains(&group(endpoint))
            && matches!(
                whole.objects.get(&Key::Endpoint(endpoint.id)),
                Some(Value::Endpoint(entry)) if entry.link.is_none()
            )
    };
    let index = &whole.index;
    let routed = index.routed.iter().find(|key| all.endpoints.get(*key).is_some_and(stays_routed));
    let members: Vec<_> = groups.iter().flat_map(|group| index.members(*group)).collect();
    let keys = members.iter().chain(changed).chain(&index.local).chain(routed);
    copy(&mut records.endpoints, &all.endpoints, keys);
    records
}

/// Makes `to` equal to `from` at these keys.
fn copy<'a, K: Ord + Copy + 'a, V: Clone>(
    to: &mut BTreeMap<K, V>,
    from: &BTreeMap<K, V>,
    keys: impl IntoIterator<Item = &'a K>,
) {
    for key in keys {
        to.remove(key);
        to.extend(from.get(key).map(|value| (*key, value.clone())));
    }
}

fn group(endpoint: &EndpointRecord) -> Group {
    (endpoint.network, endpoint.service)
}

/// The order of [`Desired::services`]. Host ports come last, and every change has all of them.
fn position(service: &Service) -> (bool, Option<Group>) {
    (service.host_mode, (!service.host_mode).then_some((service.network, service.id)))
}

/// The keys of all objects, VIPs and published ports.
fn keys(part: &Desired) -> impl Iterator<Item = Key> {
    part.objects.keys().cloned().chain(part.services.iter().flat_map(service_keys))
}

fn service_keys(service: &Service) -> impl Iterator<Item = Key> {
    service.keys.keys().map(|key| key.entry())
}
