//! Restricts a reconciliation to the part of the desired state that a change affects.
//!
//! A *group* is a service on one network. Its BPF map entries depend only on the records of that
//! service and of its endpoints. So `desired` runs on only the changed groups, once with the old
//! input and once with the new. Both results also contain all objects of the node and of its tasks.
//!
//! Some differences, such as a change of this node or of the ingress network, may affect every
//! group. They yield no [`Change`], and the caller recomputes the full state.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use mesh_net_types::{
    EndpointId, NetworkId, NodeNumber, ServiceId,
    record::{EndpointRecord, NodeRecord, RecordKey, RecordSet},
    traffic::Identity,
};

use crate::{
    desired::{Desired, without_nodes},
    egress::link_of,
    index::{EndpointKey, Group},
    input::Input,
    object::{AddressUse, Key, MapId, Value},
    peers::Peers,
    plan::{self, Observed, Op, Plan},
    service::Service,
    table_alloc,
    table_budget::{self, Demand},
    tables::{Form, TableCache, Tables},
    underlay::Underlay,
};

/// The number of changed services above which the full desired state is recomputed, provided that
/// over a third of all services changed. A service counts once for each of its networks.
///
/// With so many changes, recomputing is faster than an incremental [`Change`], which computes each
/// changed service twice: before and after.
const GROUPS_THRESHOLD: usize = 100;

/// The part of the desired state that a change concerns.
#[derive(Debug, Clone)]
pub struct Change {
    /// The affected part of the desired state before the change.
    pub before: Desired,
    /// The affected part of the desired state after the change.
    pub after: Desired,
    /// The kind and size of the backend table of each service in `after`.
    forms: Vec<Form>,
}

impl Change {
    /// The BPF maps from which an incremental update reads only the [affected
    /// entries](Self::entries), instead of all.
    pub const MAPS: [MapId; 6] = [
        MapId::Addresses,
        MapId::Endpoints,
        MapId::Services,
        MapId::Published,
        MapId::Bindings,
        MapId::SharedPorts,
    ];

    /// Further maps of which [`Self::entries`] reads all that a plan needs.
    pub const NODE_MAPS: [MapId; 2] = [MapId::Nodes, MapId::Vteps];

    /// Finds what differs between two inputs. Returns `None` if the caller must recompute the full
    /// state, for example because the difference is not limited to certain services.
    ///
    /// `full` is the desired state of `old`. If `changed` is given, it must include the key of
    /// every service and endpoint that differs. Otherwise all records are compared.
    #[must_use]
    pub fn between(
        old: &Input,
        new: &Input,
        full: &Desired,
        changed: Option<&BTreeSet<RecordKey>>,
    ) -> Option<Self> {
        if full.contested || !differ_only_incrementally(old, new) {
            return None;
        }
        let (old_records, new_records) = (old.records, new.records);
        let (mut endpoints, mut groups) = differing_records(old_records, new_records, changed);
        endpoints.extend(old.ejected ^ new.ejected);
        endpoints.extend(old.last_resorts ^ new.last_resorts);
        let peers = changed_peers(old, new)?;
        if !peers.is_empty() {
            let on_peers = new_records.endpoints.iter().filter(|(_, it)| peers.contains(&it.node));
            endpoints.extend(on_peers.map(|(key, _)| *key));
        }
        let networks = changed_networks(old_records, new_records)?;
        for &network in &networks {
            let services = new_records.services.range((network, ServiceId::from_bits(0))..);
            groups.extend(services.map(|(key, _)| *key).take_while(|key| key.0 == network));
            let members = new_records.endpoints.range((network, EndpointId::MIN)..);
            endpoints.extend(members.map(|(key, _)| *key).take_while(|key| key.0 == network));
            // Whether a service has routes decides which tasks get the flows of its ports.
            let versions = [old_records, new_records].map(|it| it.networks.get(&network));
            let gateways = versions.into_iter().flatten().flat_map(|it| it.routes.values());
            groups.extend(gateways.filter_map(|id| Some((new_records.ingress()?.id, *id))));
        }
        groups.extend(groups_with_changed_reachability(old, new));
        for key in endpoints.iter().copied().chain(changed_interfaces(old, new)) {
            groups.extend(
                [old_records, new_records]
                    .iter()
                    .filter_map(|it| it.endpoints.get(&key))
                    .map(group),
            );
        }
        // `ROUTES` cannot be read entry by entry, so each change has all that decides its entries.
        for network in new_records.networks.values() {
            groups.extend(network.routes.values().map(|service| (network.id, *service)));
        }
        // Nor can the host's routes by egress links. Their services count as no change.
        let changed_groups = groups.len();
        groups.extend(groups_with_egress_links(new_records, full));
        let unchanged_groups = groups.len() - changed_groups;

        let ports = [old.ports.known(), new.ports.known()];
        for port in differing(ports[0], ports[1]) {
            for known in ports.iter().filter_map(|known| known.get(&port)) {
                groups.insert((new_records.ingress()?.id, known.service));
            }
        }
        // The entries of a shared port depend on all its services.
        let is_changed = |service: &Service| groups.contains(&(service.network, service.id));
        if full.services.iter().filter(|it| it.shares_a_port()).any(is_changed)
            || groups.len() - unchanged_groups > GROUPS_THRESHOLD.max(full.services.len() / 3)
        {
            return None;
        }

        let mut records = excerpt(new, &groups, &endpoints, full);
        copy_local_policies(&mut records, new);
        let after = without_nodes(&Input { records: &records, ..*new });
        copy(&mut records.services, &old_records.services, &groups);
        copy(&mut records.endpoints, &old_records.endpoints, &endpoints);
        copy_local_policies(&mut records, old);
        copy(&mut records.nodes, &old_records.nodes, &peers);
        copy(&mut records.networks, &old_records.networks, &networks);
        let before = without_nodes(&Input { records: &records, ..*old });

        let mut change = Self { before, after, forms: Vec::new() };
        if !peers.is_empty() {
            change.add_nodes(old, new);
        }
        change.is_independent_of(full).then_some(change)
    }

    /// Adds the nodes' entries that differ. One node can change another's, by claiming its address.
    fn add_nodes(&mut self, old: &Input, new: &Input) {
        let mut before = Peers::new(old).objects();
        let mut after = Peers::new(new).objects();

        for key in differing(&before, &after) {
            self.before.objects.extend(before.remove_entry(&key));
            self.after.objects.extend(after.remove_entry(&key));
        }
    }

    /// Whether the change can be applied without recomputing the full desired state, `full`.
    ///
    /// The change was computed from a subset of the records, so the other records must not
    /// interfere with it. Each object in `before` must have the same value in `full`, and each key
    /// that the change adds must still be free in `full`.
    fn is_independent_of(&self, full: &Desired) -> bool {
        let old_keys: BTreeSet<Key> = keys(&self.before).collect();
        let is_taken =
            |key: Key| full.objects.contains_key(&key) || full.index.is_destination(&key);
        !self.after.contested
            && self.before.objects.iter().all(|(key, value)| full.objects.get(key) == Some(value))
            && !keys(&self.after).filter(|key| !old_keys.contains(key)).any(is_taken)
    }

    /// Whether the desired state stays as it is.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.before == self.after
    }

    /// Applies the change to the full desired state. Also updates `tables`, which tracks each
    /// service's backend table between plans.
    pub fn apply(&self, full: &mut Desired, tables: &mut Tables) {
        for key in self.before.objects.keys().filter(|key| !self.after.objects.contains_key(key)) {
            full.objects.remove(key);
        }
        let differs = |(key, value): &(&Key, &Value)| self.before.objects.get(key) != Some(value);
        for (key, value) in self.after.objects.iter().filter(differs) {
            full.objects.insert(key.clone(), value.clone());
        }
        full.index.replace(&self.before.index, &self.after.index);
        let both = self.before.services.iter().chain(&self.after.services);
        for sort_key in both.map(position).collect::<BTreeSet<_>>() {
            let old = span(&full.services, sort_key);
            let new = &self.after.services[span(&self.after.services, sort_key)];
            tables.demands.splice(old.clone(), new.iter().map(Demand::new));
            tables.granted.splice(old.clone(), new.iter().map(|_| Form::List));
            full.services.splice(old, new.iter().cloned());
        }
    }

    /// Redistributes the slots of the `MAGLEV` map among the services of `full`, the state after
    /// the change.
    ///
    /// If that changes the kind or size of a service's backend table, the service is added to this
    /// change. Call this before [`Self::entries`] and [`Self::plan`].
    pub fn reassign_forms(&mut self, full: &Desired, tables: &mut Tables) {
        let changed = std::mem::take(&mut self.after.services);
        let changed: BTreeSet<usize> =
            changed.iter().flat_map(|it| span(&full.services, position(it))).collect();
        self.forms.clear();
        let forms = table_budget::share(&tables.demands, tables.capacity);
        let former = std::mem::replace(&mut tables.granted, forms);
        for (index, (service, &form)) in full.services.iter().zip(&tables.granted).enumerate() {
            if !changed.contains(&index) {
                // An unchanged service joins the change if its backend table gets a new kind or
                // size. When the `MAGLEV` map is short of space, the installed table may be smaller
                // than the size granted in `former`, so compare with the installed table.
                let current =
                    if tables.cramped { tables.form_of(service) } else { Some(former[index]) };
                if current == Some(form) {
                    continue;
                }
                self.before.services.push(service.clone());
            }
            self.after.services.push(service.clone());
            self.forms.push(form);
        }
        self.before.services.sort_by_key(position);
    }

    /// Reads the entries of [`Self::MAPS`] and [`Self::NODE_MAPS`] that the change concerns.
    ///
    /// # Errors
    /// Returns the first error of `read`.
    pub fn entries<E>(
        &self,
        mut read: impl FnMut(&Key) -> Result<Option<Value>, E>,
    ) -> Result<BTreeMap<Key, Value>, E> {
        let is_entry = |key: &Key| {
            matches!(key, Key::MapAddress(..) | Key::Endpoint(_) | Key::Node(_) | Key::Vtep(_))
                || matches!(key, Key::Published(..) | Key::Binding(..) | Key::SharedPort(..))
        };
        let mut pending: BTreeSet<Key> =
            keys(&self.before).chain(keys(&self.after)).filter(is_entry).collect();
        let mut entries = BTreeMap::new();
        while let Some(key) = pending.pop_first() {
            let Some(value) = read(&key)? else { continue };
            if let Value::MapAddress(AddressUse::Vip(index))
            | Value::Published { service: index, .. } = &value
            {
                pending.insert(Key::Service(*index));
            }
            entries.insert(key, value);
        }
        Ok(entries)
    }

    /// Like [`plan`](fn@plan::plan), for only the changed part of the desired state.
    ///
    /// The previous plan that was made with `tables` must have been applied completely. For the
    /// maps in [`Self::MAPS`], `observed` contains only the result of [`Self::entries`]. `slot`
    /// reads one slot of the `MAGLEV` map, and is used in place of [`Observed::maglev`].
    #[must_use]
    pub fn plan(
        &self,
        tables: &mut Tables,
        observed: &Observed,
        slot: impl Fn(usize) -> Option<u64>,
    ) -> Plan {
        let keys = self.before.services.iter().map(Service::first_key);
        let before: TableCache = keys.filter_map(|key| tables.cache.remove_entry(&key)).collect();
        let (placed, refusals) =
            table_alloc::place(&self.after, &self.forms, (tables, &before), observed);
        let mut ops = plan::ops(&self.after, &placed, observed);
        ops.retain(|op| match op {
            Op::Put { key: Key::Table(offset), value: Value::Table(table), .. } => table
                .iter()
                .zip(*offset as usize..)
                .any(|(it, index)| slot(index) != Some(it.bits())),
            // The caller may have listed the nodes that the change does not concern.
            Op::Delete { key: key @ (Key::Node(_) | Key::Vtep(_)), .. } => {
                self.before.objects.contains_key(key)
            }
            _ => true,
        });
        Plan { ops, refusals }
    }
}

/// Whether the inputs differ only in records, attachments, published ports and the paths to peers.
fn differ_only_incrementally(old: &Input, new: &Input) -> bool {
    // Destructure without `..`, so that a new field does not compile until it is handled here.
    let Input {
        node,
        records,
        underlay,
        encrypted_link,
        options,
        ipvs,
        path_mtu: _,
        clear_path_mtu: _,
        attachments: _,
        ports,
        layer2: _,
        holders: _,
        withdrawn: _,
        ejected: _,
        last_resorts: _,
        withdrawn_encrypted: _,
    } = *old;
    let RecordSet {
        neighbours,
        nodes: _,
        networks: _,
        revision: _,
        scopes: _,
        services: _,
        endpoints: _,
        policies: _,
    } = records;
    let without_peers = |it: &Underlay| Underlay {
        next_hops: BTreeMap::new(),
        detours: BTreeMap::new(),
        ..it.clone()
    };
    (node, options, ipvs, encrypted_link) == (new.node, new.options, new.ipvs, new.encrypted_link)
        && (underlay == new.underlay || without_peers(underlay) == without_peers(new.underlay))
        && *neighbours == new.records.neighbours
        && ports.cuts() == new.ports.cuts()
}

/// The peers whose records or paths differ. `None` if this node's own record does.
fn changed_peers(old: &Input, new: &Input) -> Option<BTreeSet<NodeNumber>> {
    let mut peers = BTreeSet::from_iter(differing(&old.records.nodes, &new.records.nodes));
    if peers.contains(&new.node) {
        return None;
    }
    let has_same_paths = (old.underlay, old.path_mtu, old.clear_path_mtu)
        == (new.underlay, new.path_mtu, new.clear_path_mtu);
    if !(peers.is_empty() && has_same_paths) {
        let [before, after] = [old, new].map(Peers::new);
        let differs = |node: &&NodeRecord| {
            let path = |it: &Peers| (it.clear(node), [false, true].map(|e| it.path_mtu(node, e)));
            path(&before) != path(&after)
        };
        peers.extend(new.records.nodes.values().filter(differs).map(|node| node.number));
    }
    Some(peers)
}

/// The networks whose records differ. `None` if one of them carries published ports, as the ingress
/// network and the local networks do.
fn changed_networks(old: &RecordSet, new: &RecordSet) -> Option<Vec<NetworkId>> {
    let changed = differing(&old.networks, &new.networks);
    let has_ports = changed
        .iter()
        .flat_map(|id| [old, new].map(|records| records.networks.get(id)))
        .any(|network| network.is_some_and(|it| it.ingress || it.is_local()));
    (!has_ports).then_some(changed)
}

/// The endpoints and the services whose records differ.
fn differing_records(
    old: &RecordSet,
    new: &RecordSet,
    changed: Option<&BTreeSet<RecordKey>>,
) -> (Vec<EndpointKey>, BTreeSet<Group>) {
    let Some(changed) = changed else {
        let services = differing(&old.services, &new.services);
        return (differing(&old.endpoints, &new.endpoints), services.into_iter().collect());
    };
    let (mut endpoints, mut services) = (Vec::new(), BTreeSet::new());
    for key in changed {
        match *key {
            RecordKey::Endpoint(network, id) => endpoints.push((network, id)),
            RecordKey::Service(network, id) => _ = services.insert((network, id)),
            RecordKey::Node(_) | RecordKey::Network(_) | RecordKey::Policy(_) => {}
        }
    }
    endpoints.retain(|key| old.endpoints.get(key) != new.endpoints.get(key));
    services.retain(|key| old.services.get(key) != new.services.get(key));
    (endpoints, services)
}

/// Finds the peers that have become unreachable, or reachable again. Returns the network and
/// service of each endpoint on those peers.
///
/// This scans all endpoints. An index by peer would gain little, because recomputing the services
/// costs far more than the scan.
fn groups_with_changed_reachability(old: &Input, new: &Input) -> Vec<Group> {
    let peers =
        &(old.withdrawn ^ new.withdrawn) | &(old.withdrawn_encrypted ^ new.withdrawn_encrypted);
    if peers.is_empty() {
        return Vec::new();
    }
    let differs = |endpoint: &&EndpointRecord| {
        let (node, network) = (&endpoint.node, new.records.networks.get(&endpoint.network));
        network.is_some_and(|network| {
            old.withdrawn_on(network).contains(node) != new.withdrawn_on(network).contains(node)
        })
    };
    let on_peers = new.records.endpoints.values().filter(|endpoint| peers.contains(&endpoint.node));
    on_peers.filter(differs).map(group).collect()
}

/// The services whose outgoing address this node could hold.
fn groups_with_egress_links(records: &RecordSet, full: &Desired) -> Vec<Group> {
    let Some(ingress) = records.ingress() else { return Vec::new() };
    let has_link = |service: &&ServiceId| {
        let link = link_of(Identity::of_service(**service));
        link.is_some_and(|link| full.objects.contains_key(&Key::Veth(link)))
    };
    ingress.egress.keys().filter(has_link).map(|service| (ingress.id, *service)).collect()
}

/// The keys at which two maps differ.
fn differing<K: Ord + Clone, V: PartialEq>(old: &BTreeMap<K, V>, new: &BTreeMap<K, V>) -> Vec<K> {
    if std::ptr::eq(old, new) {
        return Vec::new();
    }
    let (mut old, mut new) = (old.iter().peekable(), new.iter().peekable());
    let mut keys = Vec::new();
    loop {
        let order = match (old.peek(), new.peek()) {
            (Some((left, _)), Some((right, _))) => K::cmp(left, right),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return keys,
        };
        let (left, right) = (old.next_if(|_| order.is_le()), new.next_if(|_| order.is_ge()));
        if left != right {
            keys.extend(left.or(right).map(|(key, _)| key.clone()));
        }
    }
}

/// Finds the task interfaces that were attached, detached or closed to new flows, and returns the
/// possible keys of their endpoint records.
///
/// A key is a network id and an endpoint id. Only the endpoint id is taken from the interface, and
/// it is paired with every network.
fn changed_interfaces(old: &Input, new: &Input) -> Vec<EndpointKey> {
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

/// Copies the subset of the records that is needed to compute the desired state of `groups`. A
/// group is a service on one network.
///
/// `desired` always computes this node's own kernel objects too, so the subset includes all nodes,
/// all networks and the local endpoints. Those objects also depend on whether any endpoint has an
/// IPv6 address that is routed from outside the cluster, so one such endpoint is copied as well.
///
/// Endpoints are looked up in `full.index`. That index is out of date only for the `changed`
/// endpoints, which all belong to `groups`.
fn excerpt(
    input: &Input,
    groups: &BTreeSet<Group>,
    changed: &[EndpointKey],
    full: &Desired,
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
                full.objects.get(&Key::Endpoint(endpoint.id)),
                Some(Value::Endpoint(entry)) if entry.link.is_none()
            )
    };
    let index = &full.index;
    let routed = index.routed.iter().find(|key| all.endpoints.get(*key).is_some_and(stays_routed));
    let members: Vec<_> = groups.iter().flat_map(|group| index.members(*group)).collect();
    let keys = members.iter().chain(changed).chain(&index.local).chain(routed);
    copy(&mut records.endpoints, &all.endpoints, keys);
    records
}

/// Copies into `excerpt` the network policies that can apply to this node's interfaces. Other
/// policies do not affect this node's desired state.
fn copy_local_policies(excerpt: &mut RecordSet, input: &Input) {
    let leased = input.attachments.iter().flat_map(|it| &it.interfaces).map(|spec| spec.identity);
    let local = excerpt.endpoints.values().filter(|endpoint| endpoint.node == input.node);
    let identities: Vec<_> = leased.chain(local.map(Identity::of_endpoint)).collect();
    copy(&mut excerpt.policies, &input.records.policies, &identities);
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

/// The sort key of [`Desired::services`]. All `mode=host` entries share the last key, because a
/// [`Change`] always replaces them together.
fn position(service: &Service) -> (bool, Option<Group>) {
    (service.host_mode, (!service.host_mode).then_some((service.network, service.id)))
}

/// The index range of the services with this sort key in a sorted list. An empty range marks the
/// insertion point.
fn span(services: &[Service], sort_key: (bool, Option<Group>)) -> Range<usize> {
    services.partition_point(|it| position(it) < sort_key)
        ..services.partition_point(|it| position(it) <= sort_key)
}

/// The keys of all objects, VIPs and published ports.
fn keys(part: &Desired) -> impl Iterator<Item = Key> {
    part.objects.keys().cloned().chain(part.services.iter().flat_map(service_keys))
}

fn service_keys(service: &Service) -> impl Iterator<Item = Key> {
    service.keys.keys().map(|key| key.entry())
}
