//! Tracks which end opened each connection, at the interfaces of tasks with network policy.
//!
//! A TCP connection may have no entry, because it is older than the task's first rule or was
//! evicted. Its direction is then inferred from the task's sockets, so an allowed connection is not
//! cut.

use aya_ebpf::{
    bindings::{__sk_buff, BPF_TCP_LISTEN},
    macros::map,
    maps::LruHashMap,
};
use mesh_ebpf_abi::{
    policy::{Connection, ConnectionKey, DATAGRAMS_CAPACITY, STREAMS_CAPACITY},
    share::lru,
};
use mesh_ebpf_core::{
    family::{Address, V6},
    hash::Tuple,
    icmp,
    policy::{SECOND_NS, direction_of_socket, has_expired, looks_like_server, relation},
    traffic::packet::{DIRECTIONS, EXTERNAL, INBOUND},
    wire::PROTOCOL_TCP,
};

use super::check::{Check, also};
use crate::{
    flows,
    global::argument,
    host,
    ip::{Family, Ip},
    maps::get,
    packet::{opaque, settle, zero},
    peer,
    share::{self, Lru},
};

/// Marks the [`Connection::name`] of a peer that is no workload. Every DNS name's id has this bit.
const OUTSIDE: u32 = 1 << 31;

/// A datagram that is younger than this may still be answered.
const REPLY_NS: u64 = SECOND_NS;

type Table = LruHashMap<ConnectionKey, Connection>;

#[map]
static POLICY_STREAMS: Table = Table::with_max_entries(STREAMS_CAPACITY, 0);
#[map]
static POLICY_DGRAMS: Table = Table::with_max_entries(DATAGRAMS_CAPACITY, 0);

/// The ways of finding out whether a connection is inbound or outbound. With `PACKET`, `SOCKET` and
/// `OLD_ENTRY`, the result is then written to the connection tracking map (`POLICY_STREAMS` or
/// `POLICY_DGRAMS`).
pub mod source {
    /// The packet opens the connection.
    pub const PACKET: u32 = 0;
    /// The task has a socket for the connection.
    pub const SOCKET: u32 = 1;
    /// The connection is already tracked, but its timestamp needs refreshing.
    pub const OLD_ENTRY: u32 = 2;
    /// The connection is already tracked, and its timestamp is recent.
    pub const ENTRY: u32 = 3;
    /// The connection is to a published port, so it is always inbound and is not tracked. A flood
    /// of external clients therefore cannot evict other connections from the tracking maps.
    pub const PLACE: u32 = 4;
}

/// Finds the direction in which the connection was opened, and the DNS name that allowed it, if
/// any. Writes both to `check.query`. `check.source` says where they came from, such as a tracked
/// entry or the task's socket.
#[inline(always)]
pub fn find<A: Family>(skb: *mut __sk_buff, ip: &mut Ip<A>) {
    let check = &mut ip.check;
    (check.query.direction, check.source) = (check.bits & DIRECTIONS, source::PACKET);
    (check.query.also, check.query.name) = (0, zero() as u32);
    if check.bits & peer::IS_CLIENT != 0 && check.relation != relation::UNTRACKED {
        (check.query.direction, check.source) = (INBOUND, source::PLACE);
    } else if matches!(check.relation, relation::CONTINUES | relation::ERROR) {
        read_entry(ip);
        if ip.check.source == source::PACKET && ip.observed.protocol == PROTOCOL_TCP {
            read_sockets(skb, ip);
        }
        if ip.check.source == source::PACKET && ip.check.relation == relation::ERROR {
            ip.check.relation = relation::UNTRACKED;
        }
    }
    settle(ip);
}

#[inline(never)]
fn read_entry<A: Family>(ip: &mut Ip<A>) {
    let Some(entry) = lookup(&key(ip)) else { return };
    // SAFETY: RCU keeps the entry's memory alive for the program's run, and it holds only integers.
    let Connection { last_ns, direction, name } = unsafe { *entry };
    let now = flows::now();
    if has_expired(ip.observed.protocol, last_ns, now) {
        return;
    }

    // The peer's address may have passed to another owner, which has opened nothing yet.
    let Ip { check, .. } = ip;
    let owner = owner_of_peer(check);
    if owner != name.min(OUTSIDE) && owner != 0 && name != 0 {
        return;
    }

    check.query.direction = direction;
    check.query.name = if name > OUTSIDE { name } else { 0 };
    check.query.also = also::EXPIRED_NAMES;
    let is_old = now > last_ns.wrapping_add(SECOND_NS);
    check.source = if is_old { source::OLD_ENTRY } else { source::ENTRY };
}

/// Who has the peer's address, as [`Connection::name`] says it.
#[inline(always)]
fn owner_of_peer(check: &Check) -> u32 {
    if check.bits & EXTERNAL == 0 { check.other as u32 & !OUTSIDE } else { OUTSIDE }
}

#[inline(always)]
fn read_sockets<A: Family>(skb: *mut __sk_buff, ip: &mut Ip<A>) {
    if matches!(socket(skb, ip, ip.observed.dport_be.into()), 0 | BPF_TCP_LISTEN) {
        return;
    }
    // The task has a socket for this connection. To infer which end opened it, check whether the
    // task also listens on the local port. A look-up with peer port 0 can match only a listening
    // socket.
    let has_listener = socket(skb, ip, 0) == BPF_TCP_LISTEN;
    let (own, peer) = (u16::from_be(ip.observed.sport_be), u16::from_be(ip.observed.dport_be));
    ip.check.query.direction = direction_of_socket(has_listener, own, peer).into();
    (ip.check.query.also, ip.check.source) = (also::EXPIRED_NAMES, source::SOCKET);
}

/// Returns the TCP state of the task's socket for the peer's port `port_be`, or 0 if no socket
/// matches.
#[inline(never)]
fn socket<A: Family>(skb: *mut __sk_buff, ip: &Ip<A>, port_be: u32) -> u32 {
    let Some(netns) = host::task_netns(ip.check.link) else { return 0 };
    let arriving = icmp::reversed(&ip.observed);
    let arriving = Tuple { sport_be: port_be as u16, protocol: PROTOCOL_TCP, ..arriving };
    host::socket_in(skb, &arriving, netns)
}

/// Writes or refreshes the connection's tracking entry, so that later packets find its direction.
/// Call it after the policy check, because most denied packets get no entry.
#[inline(always)]
pub fn remember<A: Family>(ip: &Ip<A>) {
    if ip.check.source < source::ENTRY
        && matches!(ip.check.relation, relation::OPENS | relation::CONTINUES)
        && (ip.check.violation == 0 || tracks_violation(ip))
    {
        write_entry(ip);
    }
}

#[inline(always)]
fn tracks_violation<A: Family>(ip: &Ip<A>) -> bool {
    // Track this TCP connection even though policy denies it. Its direction was inferred from the
    // task's socket, which our RST is about to close. The direction is needed again to answer the
    // peer's next segment with an RST too.
    if ip.check.source == source::SOCKET {
        return true;
    }
    // Do not track a violating packet that looks like a server's reply. In audit mode it passes,
    // and it may belong to an allowed flow that began before the rules existed. Tracking it would
    // record the wrong direction, which would cut that flow once the rules are enforced.
    let may_be_reply = ip.check.source == source::PACKET
        && ip.check.relation == relation::CONTINUES
        && looks_like_server(u16::from_be(ip.tuple.sport_be), u16::from_be(ip.tuple.dport_be));
    ip.check.passes() && !may_be_reply
}

#[inline(never)]
fn write_entry<A: Family>(ip: &Ip<A>) {
    let mut key = key(ip);
    let query = &ip.check.query;
    let name = owner_of_peer(&ip.check) | query.name;
    let value = Connection { last_ns: flows::now(), direction: query.direction, name };
    if let Some(entry) = lookup(&key) {
        // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers. It
        // is updated in place, because replacing it would free it under other readers.
        unsafe { *entry = Connection { ..value } };
        return;
    }

    opaque(room_for_peer(&raw mut key, ip.check.own) as usize);
    let table = if key.protocol == PROTOCOL_TCP.into() { &POLICY_STREAMS } else { &POLICY_DGRAMS };
    // Ignore a failure, because the connection's next packet tries again.
    let _ = table.insert(&key, &value, 0);
    // Look the new entry up once, because a full LRU map first evicts the entries that were never
    // looked up.
    lookup(&key);
}

/// [`share::make_room`] in the connection's table, as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn room_for_peer(key: *mut ConnectionKey, identity: u64) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let account = share::of(identity);

    if key.protocol == PROTOCOL_TCP.into() {
        share::make_room::<Tracked<{ lru::STREAMS }>>(key, account)
    } else {
        share::make_room::<Tracked<{ lru::DATAGRAMS }>>(key, account)
    }
}

struct Tracked<const INDEX: usize>;

impl<const INDEX: usize> Tracked<INDEX> {
    #[inline(always)]
    fn table() -> &'static Table {
        if INDEX == lru::STREAMS { &POLICY_STREAMS } else { &POLICY_DGRAMS }
    }
}

impl<const INDEX: usize> Lru for Tracked<INDEX> {
    type Key = ConnectionKey;
    const INDEX: usize = INDEX;

    #[inline(always)]
    fn last_ns(key: &ConnectionKey) -> u64 {
        get!(Self::table(), key).map_or(0, |entry| entry.last_ns)
    }

    #[inline(always)]
    fn evict(key: &ConnectionKey) -> bool {
        // The task's socket stands in for the entry of a stream.
        let is_needed =
            INDEX == lru::DATAGRAMS && flows::now() < Self::last_ns(key).wrapping_add(REPLY_NS);
        let _ = Self::table().remove(key);
        is_needed
    }
}

#[inline(always)]
fn lookup(key: &ConnectionKey) -> Option<*mut Connection> {
    if key.protocol == PROTOCOL_TCP.into() {
        POLICY_STREAMS.get_ptr_mut(key)
    } else {
        // `settle` is an optimization barrier. Without it, the compiler would merge the two
        // branches into one look-up with a variable map, which the kernel does not inline.
        let mut found = POLICY_DGRAMS.get_ptr_mut(key);
        settle(&mut found);
        found
    }
}

#[inline(always)]
fn key<A: Family>(ip: &Ip<A>) -> ConnectionKey {
    let V6 { prefix_be, interface_be } = V6::narrow(ip.observed.dst.wide());
    ConnectionKey {
        peer: [prefix_be, interface_be],
        link: ip.check.link,
        protocol: ip.observed.protocol.into(),
        own_port_be: ip.observed.sport_be.into(),
        peer_port_be: ip.observed.dport_be.into(),
    }
}
