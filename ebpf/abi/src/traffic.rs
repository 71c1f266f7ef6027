//! The maps in which the programs count connections by their peers and port.

use core::mem::size_of;

/// hash: [`Key`] -> [`Counts`]. The programs write it, and user space removes idle entries.
pub const COUNTS: &str = "TRAFFIC";
/// The same for the keys that have a [`Key::violation`]. They have their own table, quotas and
/// pools, so that allowed connections never crowd them out.
pub const VIOLATIONS: &str = "TRAFFIC_DENIED";
/// hash: [`Key::quota`] -> `u64`; how many entries of [`COUNTS`] and [`VIOLATIONS`] are charged to
/// that quota. The programs add to it, and user space recomputes it.
pub const QUOTAS: &str = "TRAFFIC_QUOTAS";
/// array of sets of four `u64`: the local tasks' recent connections. Only the programs use it.
pub const RECENT: &str = "TRAFFIC_RECENT";
/// array, mmapable: [`state`] -> `u64`.
pub const STATE: &str = "TRAFFIC_STATE";
/// queue of [`Event`].
pub const EVENTS: &str = "TRAFFIC_EVENTS";
/// All of these maps.
pub const MAPS: [&str; 6] = [COUNTS, VIOLATIONS, QUOTAS, RECENT, STATE, EVENTS];

/// The capacity of [`COUNTS`] and of [`VIOLATIONS`]. [`QUOTAS`] is twice as large.
pub const CAPACITY: u32 = 1 << 14;
/// The capacity of [`RECENT`].
pub const RECENT_SETS: u32 = 1 << 14;
/// The capacity of [`EVENTS`].
pub const EVENTS_CAPACITY: u32 = 1024;

/// The maximum number of ports for one pair of peers. It also limits the entries with an outside
/// address that one workload has in each direction.
pub const QUOTA: u64 = 64;
/// The ports that a pair of peers gets without drawing on [`state::EXTRA_PORTS`].
pub const RESERVED_PORTS: u64 = 4;
/// The limit of [`state::ADDRESSES`] and of [`state::EXTRA_PORTS`]. So scans and floods leave half
/// of the table to the first ports of each pair.
pub const POOL: u64 = CAPACITY as u64 / 4;

/// The TOS byte of the connections that `doctor` and `trace` open: DSCP 3, from the pool for local
/// use (RFC 2474). They are not counted while [`state::PROBES_UNTIL_NS`] lasts.
pub const PROBE_TOS: u8 = 3 << 2;

/// The indexes of [`STATE`].
pub mod state {
    /// When counting began: CLOCK_MONOTONIC, nanoseconds.
    pub const SINCE_NS: u32 = 0;
    /// Until when the programs queue events, on the same clock.
    pub const LISTEN_UNTIL_NS: u32 = 1;
    /// The entries that have an outside address.
    pub const ADDRESSES: u32 = 2;
    /// The entries beyond the reserved ports of their pairs.
    pub const EXTRA_PORTS: u32 = 3;
    /// Like [`ADDRESSES`], for violations.
    pub const VIOLATION_ADDRESSES: u32 = 4;
    /// Like [`EXTRA_PORTS`], for violations.
    pub const VIOLATION_PORTS: u32 = 5;
    /// Until when the daemon expects probes. At other times the TOS of probes has no effect.
    pub const PROBES_UNTIL_NS: u32 = 6;
    /// Connections that were counted without their address or port. The counts from here on change
    /// often, so they have a cache line of their own.
    pub const FOLDED: u32 = 8;
    /// Connections that found no entry at all.
    pub const OVERFLOW: u32 = 9;
    /// Events that found the queue full.
    pub const LOST_EVENTS: u32 = 10;
    /// The number of entries.
    pub const LEN: u32 = 16;
}

/// An [address](crate::Addr) as two words in memory order, which programs copy without a loop.
pub type Words = [u64; 2];

/// Key of [`COUNTS`]. At least one end of a connection is a workload: a service or an attachment.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The identity of that end. If both ends are workloads, it is the server's.
    pub workload: u64,
    /// The other end: its address, or its identity and a zero, or zeros.
    pub peer: Words,
    /// One of the `PEER_*` constants.
    pub peer_kind: u16,
    /// 1 if `workload` is the client, and otherwise 0.
    pub outbound: u8,
    /// The [direction](crate::policy::INBOUND) whose rules forbid the connection, perhaps with
    /// [`AUDIT`](crate::policy::AUDIT), or 0. An audited connection is counted under 0 as well.
    pub violation: u8,
    /// IP protocol number.
    pub protocol: u16,
    /// The server's port in network order, or 0 for all ports that have no entry.
    pub port_be: u16,
}
/// The peer is a workload.
pub const PEER_WORKLOAD: u16 = 1;
/// The peer is this node's host.
pub const PEER_NODE: u16 = 2;
/// The peer is an outside address.
pub const PEER_ADDRESS: u16 = 3;
/// The peer stands for all outside addresses that have no entry.
pub const PEER_OTHER: u16 = 4;

impl Key {
    /// Whether an entry with this key is charged to a quota. A fully folded key is not.
    #[inline(always)]
    #[must_use]
    pub const fn has_quota(&self) -> bool {
        self.peer_kind == PEER_ADDRESS || self.port_be != 0
    }

    /// The key of that quota in [`QUOTAS`].
    #[inline(always)]
    #[must_use]
    pub const fn quota(&self) -> Self {
        let mask = if self.peer_kind == PEER_ADDRESS { 0 } else { u64::MAX };
        Self { peer: [self.peer[0] & mask, self.peer[1] & mask], protocol: 0, port_be: 0, ..*self }
    }
}

/// Value of [`COUNTS`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Attempts to connect.
    pub connections: u64,
    /// The attempts that were refused.
    pub refused: u64,
    /// When the entry was created: CLOCK_MONOTONIC, nanoseconds.
    pub created_ns: u64,
    /// When a packet last passed, to about a second.
    pub last_ns: u64,
}

/// Value of [`EVENTS`]: a connection was opened or refused.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// The connection's key, before any folding.
    pub key: Key,
    /// CLOCK_MONOTONIC, nanoseconds.
    pub at_ns: u64,
    /// The client's address.
    pub client: Words,
    /// The server's address.
    pub server: Words,
    /// The client's port, in network order.
    pub client_port_be: u16,
    /// The server's port, in network order.
    pub server_port_be: u16,
    /// 1 if the connection is new, and otherwise 0.
    pub opened: u16,
    /// 1 if the connection was refused, and otherwise 0.
    pub refused: u16,
}

const _: () = {
    assert!(size_of::<Key>() == 32);
    assert!(size_of::<Counts>() == 32);
    assert!(size_of::<Event>() == 80);
};
