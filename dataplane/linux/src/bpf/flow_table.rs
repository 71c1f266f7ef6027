//! Moves open connections to the new holder of a floating address, or copies them for a routed one.
//!
//! The old holder may be dead, but the backend's node tracks each connection too. It tells the new
//! holder which backend has the connection, and sends the replies there from then on. A hash would
//! not do: the table changes as the dead node's backends leave it, and a client that waits for a
//! reply sends nothing from which the backend's node could learn the new way.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    net::IpAddr,
    path::Path,
    slice,
    time::Duration,
};

use mesh_ebpf_abi::{
    FLOW_MESH, FLOW_STATE_ALONE, FLOW_STATE_REPLIED, Flow, FlowKey, FlowValue, map,
};
use mesh_ebpf_core::{balance, flow, wire::PROTOCOL_UDP};
use mesh_net_types::{
    EndpointId, NodeNumber,
    floating::{Connection, Ends},
    net::Protocol,
    record::{from_wide, wide},
};

use super::pins;
use crate::{
    bpf_sys::{Cursor, RawMap, map_info},
    codec::{self, flow_bytes, flow_value_bytes},
    monotonic_ns,
};

/// The most connections that a node lists at once. Their message must stay below 64 MiB.
const CONNECTIONS_MAX: usize = 500_000;
/// A UDP flow is in use if its client has sent within this time. Replies prove nothing, since a
/// former backend may keep sending.
const IN_USE_NS: u64 = 5_000_000_000;

/// The table of established flows. It is opened by its pin, so that no reconciliation delays it.
#[derive(Debug)]
pub struct FlowTable {
    current: RawMap,
    /// The table of another size, while its flows migrate.
    resized: Option<RawMap>,
    /// `FLOWS_NEW`, which has a flow until its client sends again after a reply.
    new: RawMap,
}

impl FlowTable {
    /// Opens the pinned table.
    ///
    /// # Errors
    /// The pin cannot be opened, or its map has another layout.
    pub fn open(pin_dir: &Path) -> io::Result<Self> {
        let map = RawMap::open(&pins::path(pin_dir, map::FLOWS))?;
        if map.sizes() != (size_of::<FlowKey>(), size_of::<Flow>()) {
            return Err(io::Error::other("the flow table has an unexpected layout"));
        }

        let mut earlier = pins::earlier(pin_dir, map::FLOWS).map(|(_, table)| table);
        let resized = earlier.find(|table| table.sizes() == map.sizes());
        let new = RawMap::open(&pins::path(pin_dir, map::FLOWS_NEW))?;
        Ok(Self { current: map, resized, new })
    }

    /// The tables in the order in which flows move, so that a walk misses none.
    fn tables(&self) -> impl Iterator<Item = &RawMap> {
        self.resized.iter().chain([&self.current])
    }

    /// Lists the connections from outside clients to `addresses` whose backends are on this node,
    /// and sends their replies through `holder` from now on.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn hand_over(
        &self,
        addresses: &BTreeSet<IpAddr>,
        holder: NodeNumber,
    ) -> io::Result<Vec<Connection>> {
        self.hand_over_if(addresses, holder, |_| true)
    }

    /// Like [`Self::hand_over`], but redirects only the replies through nodes for which
    /// `is_replaced` holds.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn hand_over_if(
        &self,
        addresses: &BTreeSet<IpAddr>,
        holder: NodeNumber,
        is_replaced: impl Fn(NodeNumber) -> bool,
    ) -> io::Result<Vec<Connection>> {
        let mut connections = Vec::new();
        for table in self.tables() {
            walk(table, addresses, |key, flow| {
                let Some(reply) = flow::partner(key, &flow.base) else { return Ok(()) };

                // The programs check only the forward entry's node, so write that entry last.
                let ingress = NodeNumber::new(flow.base.node);
                if ingress.is_ok_and(|node| node != holder && is_replaced(node)) {
                    self.reroute(&reply, holder)?;
                    self.reroute(key, holder)?;
                }

                connections.extend(connection(key, &flow.base));
                Ok(())
            })?;
        }

        // A flow that has been copied is in both tables, and the later one knows its backend.
        if self.resized.is_some() {
            let mut seen = BTreeSet::new();
            connections.reverse();
            connections.retain(|&Connection(client, called, protocol, _)| {
                seen.insert((client, called, protocol.number()))
            });
        }
        connections.truncate(CONNECTIONS_MAX);
        Ok(connections)
    }

    /// Those of `wanted` whose backends are on this node. A UDP flow need not be established, but
    /// must be in use: its entry stays for minutes after it has gone to another backend. A TCP
    /// connection counts once its backend has accepted it.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn find(&self, wanted: &[Ends]) -> io::Result<Vec<Connection>> {
        let recent_ns = monotonic_ns().saturating_sub(IN_USE_NS);
        let mut connections = Vec::new();

        for key in wanted.iter().copied().map(key_of) {
            let found = match self.look_up(&key)? {
                None => self.accepted(&key)?,
                found => found,
            };
            let Some(value) = found else { continue };

            let is_in_use = key.protocol != PROTOCOL_UDP || value.last_ns >= recent_ns;
            if is_in_use && flow::partner(&key, &value).is_some() {
                connections.extend(connection(&key, &value));
            }
        }
        Ok(connections)
    }

    /// The entry of an open connection that a backend here has answered, and that is not
    /// established. A router may have moved it during its handshake, or the table may be full.
    fn accepted(&self, key: &FlowKey) -> io::Result<Option<FlowValue>> {
        let Some(value) = read(&self.new, key)? else { return Ok(None) };
        if flow::has_ended(value.state) || flow::is_forgotten(monotonic_ns(), key.protocol, &value)
        {
            return Ok(None);
        }

        let Some(reply_key) = flow::partner(key, &value) else { return Ok(None) };
        let reply = read(&self.new, &reply_key)?;

        let mut entries = [value].into_iter().chain(reply);
        let is_answered = entries.any(|entry| entry.state & FLOW_STATE_REPLIED != 0);
        Ok(is_answered.then_some(value))
    }

    /// Those of `connections` that this node still sends to the same backends, each with the time
    /// since its client's last packet entered here, or since it was adopted.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn unchanged(
        &self,
        connections: Vec<Connection>,
    ) -> io::Result<Vec<(Connection, Duration)>> {
        let now_ns = monotonic_ns();
        let mut unchanged = Vec::new();

        for known in connections {
            let key = key_of(known.ends());
            let Some(value) = self.look_up(&key)? else { continue };

            if connection(&key, &value) == Some(known) {
                let idle = Duration::from_nanos(now_ns.saturating_sub(value.last_ns));
                unchanged.push((known, idle));
            }
        }
        Ok(unchanged)
    }

    /// Removes from `listed` the UDP flows that another backend has answered through this node, and
    /// returns them with that backend.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn take_rivals(&self, listed: &mut Vec<Connection>) -> io::Result<Vec<Connection>> {
        let mut rivals = Vec::new();

        for connection in mem::take(listed) {
            match self.rival_of(&connection)? {
                Some(rival) => rivals.push(rival),
                None => listed.push(connection),
            }
        }
        Ok(rivals)
    }

    fn rival_of(&self, listed: &Connection) -> io::Result<Option<Connection>> {
        let Connection(.., protocol, backend) = listed;
        if *protocol != Protocol::Udp {
            return Ok(None);
        }

        let key = key_of(listed.ends());
        let found = self.look_up(&key)?.filter(|value| value.endpoint != backend.get());
        let Some(value) = found else { return Ok(None) };

        // The client's entry learns of a local backend's reply only when the client sends again.
        let reply = match flow::partner(&key, &value) {
            Some(reply_key) => self.look_up(&reply_key)?,
            None => None,
        };

        let mut entries = [value].into_iter().chain(reply);
        let is_answered = entries.any(|entry| flow::is_answered(entry.state));
        Ok(connection(&key, &value).filter(|_| is_answered))
    }

    /// The entry of an established connection, or of any UDP flow.
    fn look_up(&self, key: &FlowKey) -> io::Result<Option<FlowValue>> {
        for table in [&self.current].into_iter().chain(&self.resized) {
            if let Some(value) = read(table, key)? {
                return Ok(Some(value));
            }
        }
        if key.protocol != PROTOCOL_UDP {
            return Ok(None);
        }

        let new = read(&self.new, key)?;
        Ok(new.filter(|value| !flow::is_forgotten(monotonic_ns(), key.protocol, value)))
    }

    /// The answered UDP flows to `addresses` that this node sends on to one of `backends`.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn datagrams_to(
        &self,
        addresses: &BTreeSet<IpAddr>,
        backends: &BTreeSet<EndpointId>,
    ) -> io::Result<Vec<Connection>> {
        let is_wanted = |Connection(.., protocol, backend): &Connection| {
            *protocol == Protocol::Udp && backends.contains(backend)
        };

        let now_ns = monotonic_ns();
        let mut flows = BTreeMap::new();

        for table in [&self.new].into_iter().chain(self.tables()) {
            walk(table, addresses, |key, Flow { base: value, .. }| {
                // The programs move an unanswered flow by themselves.
                if flow::is_answered(value.state)
                    && !flow::is_forgotten(now_ns, key.protocol, value)
                {
                    let found = connection(key, value).filter(is_wanted);
                    flows.extend(found.map(|flow| (flow.ends(), flow)));
                }
                Ok(())
            })?;
        }
        Ok(flows.into_values().collect())
    }

    /// Forgets that these connections lead to their backends. Adds the backend of each that
    /// counted as load to `unloaded`, for [`Engine::count_ended`](crate::Engine::count_ended).
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn forget(
        &self,
        connections: &[Connection],
        unloaded: &mut Vec<EndpointId>,
    ) -> io::Result<()> {
        for connection @ Connection(.., backend) in connections {
            if self.remove(connection)? {
                unloaded.push(*backend);
            }
        }
        Ok(())
    }

    /// Removes a connection if it still leads to that backend. Returns whether it counted as the
    /// backend's load.
    fn remove(&self, connection: &Connection) -> io::Result<bool> {
        let Connection(.., backend) = connection;
        let key = key_of(connection.ends());
        let take = |table: &RawMap| -> io::Result<Option<FlowValue>> {
            let found = read(table, &key)?.filter(|value| value.endpoint == backend.get());
            let Some(value) = found else { return Ok(None) };

            let was_present = table.take(&flow_bytes(&key))?;
            Ok(was_present.then_some(value))
        };

        // The programs would fall back to an entry that was left in `FLOWS_NEW`.
        let mut removed = Vec::from_iter(take(&self.new)?);
        let mut was_load = false;
        for table in self.tables() {
            if let Some(value) = take(table)? {
                was_load |= balance::is_counted(FLOW_MESH, value.state);
                removed.push(value);
            }
        }

        for value in &removed {
            let Some(reply) = flow::partner(&key, value) else { continue };

            // Another flow may have taken the other entry over.
            let expected = flow::partner_value(&key, value);
            for table in [&self.new].into_iter().chain(self.tables()) {
                if read(table, &reply)?.is_some_and(|found| flow::is_same(&found, &expected)) {
                    table.delete(&flow_bytes(&reply))?;
                }
            }
        }
        Ok(was_load)
    }

    /// Removes the [adopted](Self::adopt) connections to `addresses` that have ended, and returns
    /// how many are left. A node does not see the end of a connection that enters elsewhere.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn prune(
        &self,
        addresses: &BTreeSet<IpAddr>,
        has_ended: impl Fn(&Connection) -> bool,
    ) -> io::Result<usize> {
        let mut left = 0;
        walk(&self.current, addresses, |key, flow| {
            let is_adopted = flow.started_ns == 0 && flow.base.state & FLOW_STATE_ALONE != 0;
            match connection(key, &flow.base) {
                _ if !is_adopted => {}
                Some(adopted) if has_ended(&adopted) => self.current.delete(&flow_bytes(key))?,
                _ => left += 1,
            }
            Ok(())
        })?;
        Ok(left)
    }

    /// How many entries the table has room for.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn capacity(&self) -> io::Result<usize> {
        let (_, _, entries) = map_info(self.current.as_fd())?;
        Ok(entries as usize)
    }

    fn reroute(&self, key: &FlowKey, node: NodeNumber) -> io::Result<()> {
        let key = flow_bytes(key);
        for table in self.tables() {
            if let Some(mut flow) = table.get(&key)?.and_then(|value| codec::flow(&value)) {
                flow.base.node = node.get();
                table.replace(&key, &flow_value_bytes(&flow))?;
            }
        }
        Ok(())
    }

    /// Sends the packets of connections to their backends on other nodes. A connection that this
    /// node tracks already is left as it is.
    ///
    /// # Errors
    /// The kernel rejects a call, as when the table is full.
    pub fn adopt(&self, own: NodeNumber, connections: &[Connection]) -> io::Result<()> {
        self.adopt_at_most(own, connections, usize::MAX).map(drop)
    }

    /// Like [`Self::adopt`], for connections that were asked for at `began_ns`. Returns the older
    /// flows that are in the way, each with the listed connection that has its ports.
    ///
    /// Such a flow may be from an earlier time as the holder, and have ended through another node.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn take_over(
        &self,
        own: NodeNumber,
        connections: &[Connection],
        began_ns: u64,
    ) -> io::Result<Vec<(Connection, Connection)>> {
        let mut obstacles = Vec::new();

        for listed @ Connection(.., protocol, backend) in connections {
            let is_added = self.adopt_at_most(own, slice::from_ref(listed), 1)? == 1;

            // A backend's node also lists a UDP flow that has long gone to another backend.
            if is_added || *protocol == Protocol::Udp {
                continue;
            }

            let key = key_of(listed.ends());
            let in_the_way = self.look_up(&key)?.filter(|value| {
                value.state & FLOW_STATE_ALONE != 0
                    && value.endpoint != backend.get()
                    && value.last_ns < began_ns
            });
            let former = in_the_way.and_then(|value| connection(&key, &value));
            obstacles.extend(former.map(|former| (former, *listed)));
        }
        Ok(obstacles)
    }

    /// Like [`Self::adopt`], but adds no more than `room` entries. Returns how many it has added.
    ///
    /// # Errors
    /// The kernel rejects a call.
    pub fn adopt_at_most(
        &self,
        own: NodeNumber,
        connections: &[Connection],
        room: usize,
    ) -> io::Result<usize> {
        let last_ns = monotonic_ns();
        let mut added = 0;

        for connection @ Connection(.., backend) in connections {
            if added == room {
                break;
            }

            // A copy would hide the entry that is yet to migrate, and its load would never end.
            let key = key_of(connection.ends());
            if let Some(resized) = &self.resized
                && read(resized, &key)?.is_some()
            {
                continue;
            }

            // Only the backend's node translates, so the entry needs no address or port.
            let base = FlowValue {
                addr: [0; 16],
                endpoint: backend.get(),
                node: own.get(),
                last_ns,
                port_be: 0,
                client_port_be: key.sport_be,
                state: FLOW_STATE_ALONE | FLOW_STATE_REPLIED,
                pad: 0,
            };
            let flow = Flow { base, started_ns: 0, packets: 0, bytes: 0 };
            added += usize::from(self.current.insert(&flow_bytes(&key), &flow_value_bytes(&flow))?);
        }
        Ok(added)
    }
}

/// Visits the flows from outside clients to `addresses`.
fn walk(
    table: &RawMap,
    addresses: &BTreeSet<IpAddr>,
    mut visit: impl FnMut(&FlowKey, &Flow) -> io::Result<()>,
) -> io::Result<()> {
    let mut cursor = Some(Cursor::default());
    while let Some(at) = cursor {
        let (entries, next) = table.batch(&at)?;
        for (key, value) in entries {
            let Some((key, flow)) = codec::flow_key(&key).zip(codec::flow(&value)) else {
                continue;
            };

            // A client on a node has the called address as its source, and stays with its node.
            let is_outside = key.kind == FLOW_MESH && key.src != key.dst;
            if is_outside && addresses.contains(&from_wide(key.dst)) {
                visit(&key, &flow)?;
            }
        }
        cursor = next;
    }
    Ok(())
}

fn read(table: &RawMap, key: &FlowKey) -> io::Result<Option<FlowValue>> {
    let value = table.get(&flow_bytes(key))?;
    Ok(value.and_then(|value| codec::flow(&value)).map(|flow| flow.base))
}

fn key_of(Ends((client, sport), (called, dport), protocol): Ends) -> FlowKey {
    FlowKey {
        src: wide(client),
        dst: wide(called),
        vni: 0,
        sport_be: sport.to_be(),
        dport_be: dport.to_be(),
        protocol: protocol.number(),
        kind: FLOW_MESH,
        pad: 0,
    }
}

fn connection(key: &FlowKey, value: &FlowValue) -> Option<Connection> {
    let end = |address, port_be| (from_wide(address), u16::from_be(port_be));
    Some(Connection(
        end(key.src, key.sport_be),
        end(key.dst, key.dport_be),
        codec::protocol_of(key.protocol)?,
        EndpointId::new(value.endpoint).ok()?,
    ))
}
