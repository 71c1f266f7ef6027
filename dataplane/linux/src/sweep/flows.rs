//! Removes stale UDP flows of published ports from our own flow tables.
//!
//! The programs notice by themselves that a flow's endpoint is gone. To notice the other reasons,
//! they would need more look-ups for every packet. They make those only for a packet that opens
//! a TCP connection or an SCTP association.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    ptr,
    sync::Arc,
};

use mesh_dataplane::{Desired, Family, Key, LinkRef, Service, SlotKey, Value};
use mesh_ebpf_abi::{FLOW_HOST, FLOW_MESH, FLOW_STATE_ALONE, Flow, FlowKey, map};
use mesh_ebpf_core::{balance, flow, wire::PROTOCOL_UDP};
use mesh_net_types::{
    net::Protocol,
    record::{from_wide, wide},
};

use crate::{
    bpf::pin_path,
    bpf_sys::{Cursor, RawMap},
    clock::monotonic_ns,
    codec,
    conntrack::{Conntrack, Entry, Scope, Tuple},
    error::OpError,
    sockets,
};

/// How long the kernel keeps a task off a client's ports: as long as the client's flow may idle.
const OCCUPIED_SECONDS: u32 = (flow::UDP_ESTABLISHED_NS / 1_000_000_000) as u32;

/// Where the published UDP ports led at one moment.
#[derive(Debug)]
pub(crate) struct Owners {
    ports: BTreeMap<u16, Vec<Owner>>,
    /// The nodes through which replies can leave.
    nodes: BTreeSet<u64>,
    now_ns: u64,
}

#[derive(Debug)]
struct Owner {
    /// The owner's address, if the port has several owners.
    address: Option<IpAddr>,
    target: u16,
    endpoints: Arc<BTreeSet<u64>>,
}

impl Owners {
    pub(crate) fn new(desired: &Desired, nodes: BTreeSet<u64>, now_ns: u64) -> Self {
        let mut ports: BTreeMap<u16, Vec<Owner>> = BTreeMap::new();
        for service in &desired.services {
            let mut endpoints = None;
            for (key, target) in &service.keys {
                let (port, address) = match *key {
                    SlotKey::Published(Protocol::Udp, port) => (port, None),
                    SlotKey::Shared(Protocol::Udp, port, address) => (port, Some(address)),
                    _ => continue,
                };

                let all = endpoints.get_or_insert_with(|| Arc::new(endpoints_of(service, desired)));
                let owner = Owner { address, target: target.port, endpoints: Arc::clone(all) };
                ports.entry(port).or_default().push(owner);
            }
        }
        Self { ports, nodes, now_ns }
    }

    /// Whether a client's flow leads where its port no longer does, or replies through a lost node.
    fn is_misled(&self, key: &FlowKey, Flow { base: value, started_ns, .. }: &Flow) -> bool {
        // A flow that begins during a migration has no start. At worst it is balanced once more.
        if *started_ns > self.now_ns {
            return false;
        }
        let Some(owners) = self.ports.get(&u16::from_be(key.dport_be)) else { return true };

        // The key of a client on a node may not have the address that it called.
        let called = Some(from_wide(key.dst));
        let is_exact = key.src != key.dst && owners.iter().any(|owner| owner.address == called);
        let translates = value.state & FLOW_STATE_ALONE == 0;
        let has_flow = |owner: &Owner| {
            (!is_exact || owner.address == called)
                && owner.endpoints.contains(&value.endpoint)
                && (!translates || owner.target == u16::from_be(value.port_be))
        };

        !self.nodes.contains(&value.node) || !owners.iter().any(has_flow)
    }
}

/// The endpoints that may have flows of a service's ports.
fn endpoints_of(service: &Service, desired: &Desired) -> BTreeSet<u64> {
    let mut endpoints: BTreeSet<u64> =
        service.backends.iter().map(|backend| backend.endpoint.get()).collect();

    // A host port has one backend, but the task that had it before keeps its flows while it drains.
    if service.host_mode {
        for (_, value) in desired.objects.range(..Key::Port(LinkRef::Index(0))).rev() {
            let Value::Port(port) = value else { break };
            if port.identity == service.identity {
                endpoints.insert(port.endpoint.get());
            }
        }
    }
    endpoints
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Table {
    New,
    Established,
}

/// One version of `FLOWS` and `FLOWS_NEW`.
#[derive(Debug)]
struct Version {
    established: RawMap,
    new: RawMap,
}

impl Version {
    fn open([established, new]: [&Path; 2]) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self { established: RawMap::open(established)?, new: RawMap::open(new)? }))
    }

    fn table(&self, table: Table) -> &RawMap {
        match table {
            Table::New => &self.new,
            Table::Established => &self.established,
        }
    }
}

/// All tables in which the programs look for flows.
#[derive(Debug, Clone)]
pub(crate) struct FlowTables {
    /// The tables from which flows migrate. That can take a minute, and clients wait for sweeps.
    earlier: Option<Arc<Version>>,
    current: Arc<Version>,
}

impl FlowTables {
    /// `earlier` has the pins of the two tables from which flows migrate.
    pub(crate) fn open(pin_dir: &Path, earlier: Option<[&Path; 2]>) -> io::Result<Self> {
        let [established, new] = [map::FLOWS, map::FLOWS_NEW].map(|name| pin_path(pin_dir, name));

        Ok(Self {
            earlier: earlier.map(Version::open).transpose()?,
            current: Version::open([&established, &new])?,
        })
    }

    /// Lets the kernel free the earlier tables.
    pub(crate) fn end_migration(&mut self) {
        self.earlier = None;
    }

    /// The versions in the order in which flows move, so that a walk misses none.
    fn versions(&self) -> impl Iterator<Item = &Version> {
        self.earlier.as_deref().into_iter().chain([&*self.current])
    }

    /// Removes the clients' flows that `owners` rule out. Returns the host's flows that the walk
    /// has passed, each as its replies arrive.
    pub(super) fn remove_misled(
        &self,
        owners: &Owners,
        unloaded: &mut Vec<u64>,
    ) -> io::Result<Vec<Tuple>> {
        let mut host_flows = Vec::new();

        // A flow's copy in `FLOWS_NEW` goes first, or the programs would fall back to it.
        let tables = self
            .versions()
            .flat_map(|version| [Table::New, Table::Established].map(|table| (version, table)));
        for (version, table) in tables {
            let is_established = table == Table::Established;

            each_udp_flow(version.table(table), |key, entry| {
                let value = &entry.base;
                if !is_established && flow::is_forgotten(owners.now_ns, key.protocol, value) {
                    return Ok(());
                }

                // The entry of a broadcast has no addresses, and replies do not prolong it.
                if key.kind == FLOW_HOST && !from_wide(key.dst).is_unspecified() {
                    host_flows.push(tuple_of(key));
                } else if key.kind == FLOW_MESH
                    && owners.is_misled(key, entry)
                    && !self.is_superseded(version, table, key)?
                {
                    let was_present = self.take(table, key)?;
                    if let Some(partner) = flow::partner(key, value) {
                        self.take(table, &partner)?;
                    }
                    if was_present && is_established && balance::is_counted(key.kind, value.state) {
                        unloaded.push(value.endpoint);
                    }
                }
                Ok(())
            })?;
        }
        Ok(host_flows)
    }

    /// Whether an entry of `version` has migrated. The programs then update only its copy.
    fn is_superseded(&self, version: &Version, table: Table, key: &FlowKey) -> io::Result<bool> {
        if ptr::eq(version, &*self.current) {
            return Ok(false);
        }
        Ok(self.current.table(table).get(&codec::flow_bytes(key))?.is_some())
    }

    /// Removes an entry from all versions, since a flow's two entries migrate at different times.
    /// Returns whether any had it.
    fn take(&self, table: Table, key: &FlowKey) -> io::Result<bool> {
        let key = codec::flow_bytes(key);
        let mut was_present = false;

        for version in self.versions() {
            was_present |= version.table(table).take(&key)?;
        }
        Ok(was_present)
    }

    /// Gives another source port to each task whose replies a client's flow takes to its backend.
    /// The kernel chose that port because it does not see the flows of published ports.
    pub(super) fn separate_colliding(
        &self,
        conntrack: &mut Conntrack,
        host_flows: &[Tuple],
    ) -> Result<(), OpError> {
        let mut colliding = BTreeSet::new();
        for reply in host_flows {
            if self.has_client(reply)? {
                colliding.insert(*reply);
            }
        }

        for entry in translations_of(conntrack, &colliding)? {
            // If the task gets the same port again, the programs then report a new collision.
            self.remove_host_flow(&entry.connection.reply)?;
            conntrack.occupy(&entry, OCCUPIED_SECONDS)?;
        }
        Ok(())
    }

    fn has_client(&self, packet: &Tuple) -> io::Result<bool> {
        let key = codec::flow_bytes(&key_of(FLOW_MESH, packet));
        let is_known = |new: Flow| !flow::is_forgotten(monotonic_ns(), packet.protocol, &new.base);

        for version in self.versions() {
            let new = version.new.get(&key)?.and_then(|value| codec::flow(&value));
            if new.is_some_and(is_known) || version.established.get(&key)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the host's flows whose replies neither a socket nor a translation would take. Their
    /// peers are clients of the published port from then on.
    pub(super) fn remove_unclaimed(
        &self,
        conntrack: &mut Conntrack,
        host_flows: &[Tuple],
    ) -> Result<(), OpError> {
        if host_flows.is_empty() {
            return Ok(());
        }

        let bound = sockets::bound_udp_ports()?;
        let mut unclaimed = BTreeSet::new();
        for reply in host_flows.iter().filter(|reply| !bound.contains(&reply.destination.port())) {
            if conntrack.find(reply)?.is_none_or(|connection| !connection.has_nat()) {
                unclaimed.insert(*reply);
            }
        }

        // A look-up sees only the default zone, and the host's rules may choose another.
        for entry in translations_of(conntrack, &unclaimed)? {
            unclaimed.remove(&entry.connection.reply);
        }

        for reply in &unclaimed {
            self.remove_host_flow(reply)?;
        }
        Ok(())
    }

    /// Stops taking these packets for replies to the host.
    pub(super) fn remove_host_flow(&self, reply: &Tuple) -> io::Result<()> {
        let key = key_of(FLOW_HOST, reply);
        self.take(Table::New, &key)?;
        self.take(Table::Established, &key).map(drop)
    }
}

/// Lists the translated connections that have these replies, in any zone.
fn translations_of(
    conntrack: &mut Conntrack,
    replies: &BTreeSet<Tuple>,
) -> Result<Vec<Entry>, OpError> {
    let mut entries = Vec::new();
    for family in BTreeSet::from_iter(replies.iter().map(|reply| Family::of(reply.source.ip()))) {
        entries.extend(conntrack.list(Scope::All(family), |connection| {
            connection.has_nat() && replies.contains(&connection.reply)
        })?);
    }
    Ok(entries)
}

fn each_udp_flow(
    table: &RawMap,
    mut visit: impl FnMut(&FlowKey, &Flow) -> io::Result<()>,
) -> io::Result<()> {
    let mut cursor = Some(Cursor::default());
    while let Some(at) = cursor {
        let (entries, next) = table.batch(&at)?;
        for (key, value) in entries {
            if let Some(key) = codec::flow_key(&key)
                && key.protocol == PROTOCOL_UDP
                && let Some(value) = codec::flow(&value)
            {
                visit(&key, &value)?;
            }
        }
        cursor = next;
    }
    Ok(())
}

fn tuple_of(key: &FlowKey) -> Tuple {
    Tuple {
        protocol: key.protocol,
        source: SocketAddr::new(from_wide(key.src), u16::from_be(key.sport_be)),
        destination: SocketAddr::new(from_wide(key.dst), u16::from_be(key.dport_be)),
    }
}

fn key_of(kind: u8, tuple: &Tuple) -> FlowKey {
    FlowKey {
        src: wide(tuple.source.ip()),
        dst: wide(tuple.destination.ip()),
        vni: 0,
        sport_be: tuple.source.port().to_be(),
        dport_be: tuple.destination.port().to_be(),
        protocol: tuple.protocol,
        kind,
        pad: 0,
    }
}

#[cfg(test)]
mod tests {
    use mesh_ebpf_abi::FlowValue;

    use super::*;

    #[test]
    fn a_flow_stays_only_while_its_port_leads_to_its_backend() {
        let owner = |address: Option<IpAddr>, endpoint: u64| Owner {
            address,
            target: 80,
            endpoints: Arc::new([endpoint].into()),
        };
        let both = vec![owner(None, 1), owner(Some([192, 0, 2, 2].into()), 2)];
        let owners = Owners { ports: [(53, both)].into(), nodes: [1].into(), now_ns: 5 };

        for (what, called, endpoint, target, node, started_ns, is_misled) in [
            ("unchanged", "192.0.2.1:53", 1, 80_u16, 1, 0, false),
            ("a shared port", "192.0.2.2:53", 2, 80, 1, 0, false),
            ("another owner's address", "192.0.2.2:53", 1, 80, 1, 0, true),
            ("a former owner", "192.0.2.1:53", 3, 80, 1, 0, true),
            ("a later backend", "192.0.2.1:53", 3, 80, 1, 6, false),
            ("a former target", "192.0.2.1:53", 1, 81, 1, 0, true),
            ("a closed port", "192.0.2.1:54", 1, 80, 1, 0, true),
            ("a lost node", "192.0.2.1:53", 1, 80, 2, 0, true),
        ] {
            let tuple = Tuple {
                protocol: PROTOCOL_UDP,
                source: "198.51.100.7:9".parse().unwrap(),
                destination: called.parse().unwrap(),
            };
            let base = FlowValue {
                addr: [0; 16],
                endpoint,
                node,
                last_ns: 0,
                port_be: target.to_be(),
                client_port_be: 0,
                state: 0,
                pad: 0,
            };
            let entry = Flow { base, started_ns, packets: 0, bytes: 0 };
            assert_eq!(owners.is_misled(&key_of(FLOW_MESH, &tuple), &entry), is_misled, "{what}");
        }
    }
}
