//! Distinguishes new connections from replies and retransmissions, so that each is counted once.
//!
//! A connection is tracked at each task's interface, with the addresses and ports that the task
//! sees there. Its state is one word in a set-associative cache. The cache may forget a connection,
//! so it serves statistics and must not decide what passes.

use mesh_ebpf_abi::traffic::{Key, PEER_ADDRESS, RECENT_SETS, RESERVED_PORTS, state};

use crate::{
    family::Address,
    hash::Tuple,
    wire::{PROTOCOL_TCP, TCP_ACK, TCP_RST, TCP_SYN},
};

/// The bits that describe a packet at an interface.
pub mod packet {
    /// The task receives the packet.
    pub const INBOUND: u32 = 1;
    /// The task sends the packet.
    pub const OUTBOUND: u32 = 2;
    /// Both directions.
    pub const DIRECTIONS: u32 = INBOUND | OUTBOUND;
    /// The packet can begin a connection: it is a SYN, or its protocol is not TCP.
    pub const OPENS: u32 = 4;
    /// The packet is a reset, or an ICMP "port unreachable".
    pub const REFUSES: u32 = 8;
    /// The connection's protocol is TCP.
    pub const TCP: u32 = 16;
    /// The other end is outside the overlay networks.
    pub const EXTERNAL: u32 = 32;
    /// The packet belongs to a test connection made by `meshctl doctor` or `meshctl trace`. Such
    /// connections are not counted.
    pub const PROBE: u32 = 64;
}

/// The bits that `track` returns to say which counters to increment.
///
/// A result also has the direction bit of the connection's first packet, or both direction bits if
/// that is unknown. A result with only direction bits just updates the connection's last-seen time.
pub mod report {
    /// The connection is new.
    pub const OPENED: u32 = 4;
    /// The server has refused the connection.
    pub const REFUSED: u32 = 8;
}

use packet::{DIRECTIONS, EXTERNAL, OPENS, REFUSES, TCP};

// A cache slot has part of the connection's hash (the tag) in its high half. The low half has a
// timestamp, the flags below, and the direction of the first packet. An empty slot is zero.
/// The server has sent a TCP segment other than a reset.
const ANSWERED: u32 = 4;
/// The connection is established or was refused. Another SYN begins another connection.
const SETTLED: u32 = 8;
/// The connection is a test by `meshctl doctor` or `meshctl trace`, so it is not counted.
const UNCOUNTED: u32 = 16;
const FLAGS: u32 = 63;

/// About a second, in the unit of a cache slot's timestamp, which wraps after 13 days.
const SECOND: u32 = 1 << 12;
/// Added to the age of every cache slot. Another CPU may have stored a timestamp slightly later
/// than this CPU's `now`, and the age would otherwise underflow.
const SKEW: u32 = SECOND;
/// Once a cache slot is this old, the next packet updates the connection's last-seen time.
const REFRESH: u32 = SKEW + SECOND;
/// How old a cache slot must be before a packet other than a SYN may evict it. Without this limit,
/// five active connections in one four-slot set would evict each other with every packet.
const REPLACEABLE: u32 = SKEW + 2 * SECOND;
/// After 180 s without a packet, the next datagram or SYN counts as a new connection. `SECOND` is
/// really 1.07 s, hence 168.
const EXPIRED: u32 = SKEW + 168 * SECOND;

/// One set of the set-associative cache of recent connections. A connection that hashes to this set
/// may be in any of its four slots.
pub type Set = [u64; 4];

/// Returns the [`packet`] flags for a packet. They say whether it is TCP, and whether it can open
/// or refuse a connection.
#[inline(always)]
#[must_use]
pub const fn classify(protocol: u8, tcp_flags: u8) -> u32 {
    if protocol != PROTOCOL_TCP {
        OPENS
    } else if tcp_flags & TCP_RST != 0 {
        TCP | REFUSES
    } else if tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN {
        TCP | OPENS
    } else {
        TCP
    }
}

/// Hashes a connection's tuple together with `link`, which identifies the task's interface. The
/// tuple must have the task's end as its source, whichever way the packet goes.
#[inline(always)]
#[must_use]
pub fn fingerprint<A: Address>(tuple: &Tuple<A>, link: u32) -> u64 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |word: u64| {
        let product = word.wrapping_mul(ODD);
        product ^ product >> 32
    };
    let addresses = u64::from(tuple.src.digest()) << 32 | u64::from(tuple.dst.digest());
    let place = u64::from(link ^ u32::from(tuple.protocol) << 23) << 32;
    let ports = u64::from(tuple.sport_be) << 16 | u64::from(tuple.dport_be);
    mix(mix(mix(addresses) ^ place ^ ports))
}

/// Returns the index of a connection's set in the set-associative cache of recent connections.
///
/// The cache is split into quarters: TCP or not, and a peer inside or outside the overlay networks.
/// So neither short TCP connections nor an external flood can evict the datagram flows between
/// tasks.
#[inline(always)]
#[must_use]
pub const fn set_of(fingerprint: u64, packet: u32) -> u32 {
    const QUARTER: u32 = RECENT_SETS / 4;
    ((packet & (TCP | EXTERNAL)) / TCP).wrapping_mul(QUARTER) | (fingerprint as u32 % QUARTER)
}

/// Records a packet in its connection's cache set. Returns the [`report`] bits, or 0 if there is
/// nothing to count. Most packets cause no write, so CPUs do not contend for the cache line.
#[inline(always)]
pub fn track(set: &mut Set, fingerprint: u64, packet: u32, now_ns: u64) -> u32 {
    let (tag, now) = (fingerprint >> 32 | 1, (now_ns >> 18) as u32 & !FLAGS);
    let age = |slot: u64| now.wrapping_add(SKEW).wrapping_sub(slot as u32 & !FLAGS);
    let stamped = |flags: u32| tag << 32 | u64::from(now | flags);
    if let Some(slot) = set.iter_mut().find(|slot| **slot >> 32 == tag) {
        let before = *slot as u32 & FLAGS;
        let (flags, report) = advance(before, age(*slot), packet);
        if flags != before || report != 0 {
            *slot = stamped(flags);
        }
        return unless_probe(flags, report);
    }
    // The connection is not cached, so find an empty slot or the oldest one. The low bits of an age
    // are always zero. Put each slot's index there, so that the maximum yields both the age and the
    // index.
    let rank = |slot: u64, index: u32| if slot == 0 { !FLAGS | index } else { age(slot) | index };
    let [a, b, c, d] = *set;
    let oldest = rank(a, 0).max(rank(b, 1)).max(rank(c, 2)).max(rank(d, 3));
    let is_syn = packet & (TCP | OPENS) == TCP | OPENS;
    if packet & REFUSES != 0 || (oldest < REPLACEABLE && !is_syn) {
        return 0;
    }
    let (flags, report) = if packet & OPENS != 0 {
        open(packet)
    } else {
        (DIRECTIONS | ANSWERED | SETTLED, DIRECTIONS)
    };
    if let Some(slot) = set.get_mut(oldest as usize % 4) {
        *slot = stamped(flags);
    }
    unless_probe(flags, report)
}

#[inline(always)]
const fn unless_probe(flags: u32, report: u32) -> u32 {
    if flags & UNCOUNTED == 0 { report } else { 0 }
}

#[inline(always)]
const fn open(packet: u32) -> (u32, u32) {
    let uncounted = if packet & packet::PROBE != 0 { UNCOUNTED } else { 0 };
    (packet & DIRECTIONS | uncounted, packet & DIRECTIONS | report::OPENED)
}

/// Applies a packet to a cached connection. Returns the slot's new flags and the [`report`] bits.
#[inline(always)]
const fn advance(flags: u32, age: u32, packet: u32) -> (u32, u32) {
    let (direction, is_tcp) = (flags & DIRECTIONS, packet & TCP != 0);
    let is_from_client = direction & packet != 0;
    let mut flags = flags;
    if packet & OPENS != 0 {
        if age >= EXPIRED || is_tcp && (flags & SETTLED != 0 || !is_from_client) {
            return open(packet);
        }
    } else if packet & REFUSES != 0 {
        if !is_from_client && flags & (ANSWERED | SETTLED) == 0 {
            return (flags | SETTLED, direction | report::REFUSED);
        }
    } else if is_tcp {
        flags |= if is_from_client { SETTLED } else { ANSWERED };
    }
    if age < REFRESH {
        return (flags, 0);
    }
    // Datagram flows between tasks are counted at the server, as `INBOUND`. But the cached
    // direction may be wrong: if a flow was evicted and its next packet was a reply, the server
    // looks like the client. So always report `INBOUND` too, which keeps the flow's last-seen time
    // up to date.
    let may_serve = if packet & (TCP | EXTERNAL) == 0 { packet::INBOUND } else { 0 };
    (flags, direction | may_serve)
}

/// Chooses the node-wide limit that a new entry of the traffic tables counts towards. Returns the
/// index of that limit's counter in [`state`].
///
/// Each client-server pair has an entry per port, and `used` is how many it already has. Its first
/// `RESERVED_PORTS` entries count towards no node-wide limit, and give `None`. An entry whose peer
/// is an address outside the cluster always counts.
#[inline(always)]
#[must_use]
pub const fn pool(key: &Key, used: u64) -> Option<u32> {
    let is_violation = key.violation != 0;
    if key.peer_kind == PEER_ADDRESS {
        Some(if is_violation { state::VIOLATION_ADDRESSES } else { state::ADDRESSES })
    } else if used >= RESERVED_PORTS {
        Some(if is_violation { state::VIOLATION_PORTS } else { state::EXTRA_PORTS })
    } else {
        None
    }
}

#[cfg(test)]
#[path = "traffic_tests.rs"]
mod tests;
