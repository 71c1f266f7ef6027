//! Computes the difference between desired and observed state, as operations in a safe order.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use mesh_ebpf_abi::list;
use mesh_net_types::ids::EndpointId;

use crate::{
    desired::Desired,
    family::Family,
    object::{Hook, Key, LinkRef, NetnsId, Program, RouteTable, Tunnel, Value, Veth},
    reach::ANY_LINK,
    table_alloc::{self, Allocations},
    table_budget,
    tables::Tables,
};

/// The kernel state that a plan starts from: mesh's own objects, and the current values of settings
/// that mesh wants to control, such as sysctls.
///
/// Other software's objects never appear here, so no operation can affect them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Observed {
    /// The objects by key, except for [`Key::Table`]s.
    pub objects: BTreeMap<Key, Value>,
    /// The contents of the array map `MAGLEV`, which holds the backend tables. It starts at index 0
    /// and covers at least every table that an entry of `SERVICES` points to.
    pub maglev: Vec<u64>,
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Creates or updates an object.
    Put {
        /// The object.
        key: Key,
        /// The desired value.
        value: Value,
        /// The observed value, if the object exists.
        old: Option<Value>,
    },
    /// Removes an object.
    Delete {
        /// The object.
        key: Key,
        /// The observed value.
        old: Value,
    },
}

impl Op {
    /// The key of the object that the operation changes.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => key,
        }
    }

    /// Whether the operation corrects the value of an existing object.
    #[must_use]
    pub fn repairs(&self) -> bool {
        matches!(self, Self::Put { old: Some(_), .. })
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { key, old: None, .. } => write!(f, "create {key}"),
            Self::Put { key, old: Some(_), .. } => write!(f, "change {key}"),
            Self::Delete { key, .. } => write!(f, "delete {key}"),
        }
    }
}

/// A part of the desired state that cannot be planned, because it exceeds a fixed limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The map `MAGLEV` has no room even for a service's smallest backend table, which lists each
    /// backend once. A service that already has a range of the map keeps that range, which then
    /// holds only some of its backends.
    #[error(
        "service {service}: MAGLEV has no free slice of {needed} of its {capacity} entries, \
         which is a fixed limit: run fewer services, or give large ones fewer replicas"
    )]
    MaglevFull {
        /// The service's name.
        service: String,
        /// The number of entries that the table needs.
        needed: u32,
        /// The total number of entries in `MAGLEV`.
        capacity: u32,
    },
}

/// The operations to apply, in order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The operations.
    pub ops: Vec<Op>,
    /// The parts of the desired state that no operation can achieve.
    pub refusals: Vec<Refusal>,
}

/// Plans the operations that turn `observed` into `desired`, in an order that is safe under
/// traffic:
///
/// 1. Clear the way. Remove stray copies of our objects, which may occupy a needed name or port.
///    Remove map entries that refer to a deleted link, before a new link can get its index. Remove
///    a veth pair and its map entries if the pair must be recreated, or if another interface needs
///    its name inside the task. Close published ports at the addresses that they are losing.
/// 2. Create and update objects, each after the objects that it refers to: endpoints, then backend
///    tables, services and addresses, and BPF programs last.
/// 3. Remove the objects that are no longer desired, in reverse order.
#[must_use]
pub fn plan(desired: &Desired, tables: &mut Tables, observed: &Observed) -> Plan {
    tables.demands = desired.services.iter().map(table_budget::Demand::new).collect();
    let forms = table_budget::share(&tables.demands, tables.capacity);
    tables.granted.clone_from(&forms);
    let before = std::mem::take(&mut tables.cache);
    tables.allocations = Allocations::default();
    let (placed, refusals) = table_alloc::place(desired, &forms, (tables, &before), observed);
    Plan { ops: ops(desired, &placed, observed), refusals }
}

/// Computes a plan's operations, in order.
///
/// The target state is `desired` plus `placed`. `placed` holds the services' map entries and
/// backend tables, at the positions that were allocated for them.
pub(crate) fn ops(
    desired: &Desired,
    placed: &BTreeMap<Key, Value>,
    observed: &Observed,
) -> Vec<Op> {
    let want: BTreeMap<&Key, &Value> = desired.objects.iter().chain(placed).collect();
    let mut seen: BTreeMap<&Key, &Value> = observed.objects.iter().collect();

    let mut ops = Vec::new();
    let doomed = doomed_links(&want, &seen);
    let mut early: Vec<&Key> = seen
        .iter()
        .filter(|(key, value)| {
            is_dangling(key) || is_doomed(key, value, &doomed) || is_unpublished(key, &want)
        })
        .map(|(key, _)| *key)
        // Entries of `ENDPOINTS` and `CONFIG` that refer to a removed link are not deleted early.
        // They are rewritten if they are still desired, and otherwise deleted at the end of the
        // plan.
        .filter(|key| !matches!(key, Key::Endpoint(_) | Key::Config) || want.contains_key(*key))
        .collect();
    early.sort_by_key(|key| (key.delete_rank(), (*key).clone()));
    for key in early {
        let Some(old) = seen.remove(key) else { continue };
        if !is_removed_with_link(key) && !matches!(key, Key::Endpoint(_) | Key::Config) {
            ops.push(Op::Delete { key: key.clone(), old: old.clone() });
        }
    }
    for (key, value) in &want {
        restrict_port(key, value, &want, &mut seen, &mut ops);
    }

    let mut puts: Vec<Op> =
        want.iter().filter_map(|(key, value)| put(key, value, &seen, &observed.maglev)).collect();
    puts.retain(|op| !overrules_task(op, &seen));
    puts.sort_by_key(|op| (creation_rank(op.key(), &want, &seen), list_rank(op.key())));
    ops.append(&mut puts);

    let leaving = Doomed {
        veths: seen
            .keys()
            .filter(|key| !want.contains_key(*key))
            .filter_map(|k| k.pair())
            .collect(),
        vxlan: BTreeSet::new(),
    };
    let mut deletes: Vec<Op> = seen
        .iter()
        .filter(|(key, _)| !want.contains_key(*key) && !key.is_setting())
        .filter(|(key, value)| !(is_removed_with_link(key) && is_doomed(key, value, &leaving)))
        .map(|(key, old)| Op::Delete { key: (*key).clone(), old: (*old).clone() })
        .collect();
    deletes.sort_by_key(|op| op.key().delete_rank());
    ops.append(&mut deletes);
    ops
}

/// Whether the operation would restore a route that the task was allowed to remove, and has
/// removed. Such a route must stay removed: the task may be a VPN client, whose traffic would
/// otherwise bypass the VPN.
fn overrules_task(op: &Op, seen: &BTreeMap<&Key, &Value>) -> bool {
    let Op::Put { key, value: Value::Route(route), old: None } = op else { return false };
    let Key::Route(netns, RouteTable::Main, to) = *key else { return false };
    let receipt = seen.get(&Key::Route(netns, RouteTable::Receipt, to)).copied();
    matches!(receipt, Some(Value::Route(recorded)) if recorded.endpoint == route.endpoint)
}

/// An object's position in the order of creation. This is normally [`Key::rank`], which attaches
/// BPF programs last.
///
/// The exception is a veth that has policy rules or an outgoing address, and no programs yet. They
/// are attached right after the veth is created, because a process in its namespace could otherwise
/// send unfiltered packets. They drop all packets until `PORTS` has an entry for the veth.
fn creation_rank(key: &Key, want: &BTreeMap<&Key, &Value>, seen: &BTreeMap<&Key, &Value>) -> u8 {
    let Key::Hook(Hook::FromTask(id) | Hook::ToTask(id)) = *key else { return key.rank() };
    let (veth, port) = (Key::Veth(id), Key::Port(LinkRef::Veth(id)));
    let is_restricted =
        matches!(want.get(&port), Some(Value::Port(port)) if port.filtered || port.egress);
    let is_first = !seen.contains_key(key) || !seen.contains_key(&veth);
    if is_restricted && is_first { veth.rank() + 1 } else { key.rank() }
}

/// Orders the entries of a [list](mesh_ebpf_abi::list) from its end to its beginning. An endpoint
/// that was linked before it had a successor would cut off all later ones.
fn list_rank(key: &Key) -> Option<Reverse<IpAddr>> {
    match *key {
        Key::MapAddress(vni, position) if vni & list::VNI != 0 => Some(Reverse(position)),
        _ => None,
    }
}

/// If `key` is a published port, adds the operations that close it at the addresses that it is
/// losing. It stays open at the addresses that it keeps.
///
/// Another service may be taking the port over. So the plan first closes the old addresses, then
/// changes the backends, and only then opens the new addresses. That way neither service ever
/// answers at the other's addresses.
fn restrict_port<'a>(
    key: &Key,
    value: &Value,
    want: &BTreeMap<&'a Key, &'a Value>,
    seen: &mut BTreeMap<&'a Key, &'a Value>,
    ops: &mut Vec<Op>,
) {
    let (Key::Published(protocol, port), Value::Published { exposure: wanted, .. }) = (key, value)
    else {
        return;
    };
    let bindings = Key::bindings_of(*protocol, *port);
    let family_of = |binding: &Key| match binding {
        Key::Binding(_, _, address) => Family::of(*address),
        _ => Family::V4,
    };
    // Delete the port's unwanted `BINDINGS` entries early, with one exception: a family in which
    // the port is changing from specific addresses to all addresses. There, deleting an entry now
    // would close its address until the port's `PUBLISHED` entry is updated.
    let is_lost =
        |binding: &Key| !want.contains_key(binding) && wanted.is_bound(family_of(binding));
    let present = seen.range::<Key, _>(bindings.clone()).map(|(binding, _)| *binding);
    let lost: Vec<&Key> = present.filter(|binding| is_lost(binding)).collect();
    for binding in lost {
        if let Some(old) = seen.remove(binding) {
            ops.push(Op::Delete { key: binding.clone(), old: old.clone() });
        }
    }
    let Some(old) = seen.get(key).copied() else { return };
    let mut restricted = old.clone();
    let Value::Published { exposure, .. } = &mut restricted else { return };
    for (&binding, &link) in want.range::<Key, _>(bindings) {
        let restricts = seen.contains_key(binding) && *link != Value::Binding(ANY_LINK);
        if restricts || !exposure.is_bound(family_of(binding)) {
            ops.extend(put(binding, link, seen, &[]));
            seen.insert(binding, link);
        }
    }
    *exposure = exposure.intersection(*wanted);
    if restricted != *old {
        ops.push(Op::Put { key: key.clone(), value: restricted, old: Some(old.clone()) });
    }
}

fn put(key: &Key, value: &Value, seen: &BTreeMap<&Key, &Value>, maglev: &[u64]) -> Option<Op> {
    if let (Key::Table(offset), Value::Table(table)) = (key, value) {
        let start = *offset as usize;
        let current = maglev.get(start..start + table.len());
        let same = current
            .is_some_and(|current| current.iter().copied().eq(table.iter().map(|it| it.bits())));
        return (!same).then(|| Op::Put { key: key.clone(), value: value.clone(), old: None });
    }
    let old = seen.get(key).copied();
    (old != Some(value)).then(|| Op::Put {
        key: key.clone(),
        value: value.clone(),
        old: old.cloned(),
    })
}

/// Whether the key is a stray copy of one of our objects, or a map entry for a link that is not one
/// of our veths.
fn is_dangling(key: &Key) -> bool {
    match key {
        Key::Port(link) | Key::PolicyNetns(link) => !matches!(link, LinkRef::Veth(_)),
        key => matches!(key, Key::Stray(..)),
    }
}

/// Whether the key belongs to a port that is no longer published. Another port may need its room.
fn is_unpublished(key: &Key, want: &BTreeMap<&Key, &Value>) -> bool {
    match *key {
        Key::Published(protocol, port)
        | Key::Binding(protocol, port, _)
        | Key::SharedPort(protocol, port, _) => !want.contains_key(&Key::Published(protocol, port)),
        _ => false,
    }
}

/// Whether the kernel removes the object together with its link.
fn is_removed_with_link(key: &Key) -> bool {
    matches!(
        key,
        Key::Sysctl { .. }
            | Key::Address(..)
            | Key::AltName(..)
            | Key::Route(..)
            | Key::HostAddress(..)
            | Key::HostRoute(_)
            | Key::Neighbour(..)
    )
}

/// Links that must be removed before anything is created.
#[derive(Default)]
struct Doomed {
    veths: BTreeSet<EndpointId>,
    vxlan: BTreeSet<Tunnel>,
}

fn doomed_links(want: &BTreeMap<&Key, &Value>, seen: &BTreeMap<&Key, &Value>) -> Doomed {
    // The desired interface names in each namespace. An obsolete veth pair that has one of these
    // names must be removed first.
    let names: BTreeSet<(NetnsId, &str)> = want
        .values()
        .filter_map(|value| match value {
            Value::Veth(veth) => Some((veth.netns?, veth.ifname.as_str())),
            _ => None,
        })
        .collect();
    let has_name_conflict = |veth: &Veth| {
        veth.netns.is_some_and(|netns| names.contains(&(netns, veth.ifname.as_str())))
    };
    let mut doomed = Doomed::default();
    for (key, value) in seen {
        match (key, value, want.get(*key)) {
            (Key::Veth(id), Value::Veth(actual), Some(Value::Veth(expected)))
                if !actual.can_become(expected) =>
            {
                doomed.veths.insert(*id);
            }
            (Key::Veth(id), Value::Veth(actual), None) if has_name_conflict(actual) => {
                doomed.veths.insert(*id);
            }
            (Key::Vxlan(tunnel), Value::Vxlan(actual), Some(Value::Vxlan(expected)))
                if actual.port != expected.port
                    || actual.collects_metadata != expected.collects_metadata =>
            {
                doomed.vxlan.insert(*tunnel);
            }
            _ => {}
        }
    }
    doomed
}

fn is_doomed(key: &Key, value: &Value, doomed: &Doomed) -> bool {
    let is_doomed_veth = |endpoint: &EndpointId| doomed.veths.contains(endpoint);
    let device = |tunnel: Tunnel| doomed.vxlan.contains(&tunnel);
    key.veth().as_ref().is_some_and(is_doomed_veth)
        || match (key, value) {
            (Key::Vxlan(tunnel), _) => device(*tunnel),
            (Key::Hook(Hook::FromVxlan), _) => device(Tunnel::Clear),
            (Key::Hook(Hook::ToEncrypted), _) => device(Tunnel::Encrypted),
            (_, Value::Route(route)) => is_doomed_veth(&route.endpoint),
            (_, Value::HostRoute(LinkRef::Veth(endpoint))) => is_doomed_veth(endpoint),
            // An `ENDPOINTS` entry holds its veth's interface index. A recreated veth gets a new
            // index, so the entry must be written again.
            (_, Value::Endpoint(entry)) => {
                matches!(&entry.link, Some(LinkRef::Veth(endpoint)) if is_doomed_veth(endpoint))
            }
            (_, Value::Config(_)) => !doomed.vxlan.is_empty(),
            (_, Value::Hook(Program::Current(LinkRef::Vxlan(tunnel)))) => device(*tunnel),
            (_, Value::Hook(Program::Current(LinkRef::Veth(endpoint)))) => is_doomed_veth(endpoint),
            _ => false,
        }
}
