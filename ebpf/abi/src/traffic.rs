//! The maps in which the BPF programs count connections, grouped by client, server and port.

use core::mem::size_of;

/// hash: [`Key`] -> [`Counts`]. The BPF programs write it, and user space removes idle entries.
pub const COUNTS: &str = "TRAFFIC";
/// hash: [`Key`] -> [`Counts`], for connections that network policy forbids ([`Key::violation`]).
/// They have their own table and limits, so that allowed connections never crowd them out.
pub const VIOLATIONS: &str = "TRAFFIC_DENIED";
/// hash: [`Key::quota`] -> `u64`. It counts the entries of [`COUNTS`] and [`VIOLATIONS`] per
/// client-server pair or per workload, to enforce the limit [`QUOTA`]. The BPF programs increment
/// the counts, and user space recomputes them.
pub const QUOTAS: &str = "TRAFFIC_QUOTAS";
/// array: a 4-way set-associative cache of the local tasks' recent connections, with one `u64` for
/// each. Only the BPF programs use it.
pub const RECENT: &str = "TRAFFIC_RECENT";
/// array, mmapable: [`state`] -> `u64`.
pub const STATE: &str = "TRAFFIC_STATE";
/// queue of [`Event`].
pub const EVENTS: &str = "TRAFFIC_EVENTS";
/// The names of all pinned maps that are used to count connections.
pub const MAPS: [&str; 6] = [COUNTS, VIOLATIONS, QUOTAS, RECENT, STATE, EVENTS];

/// The capacity of [`COUNTS`] and of [`VIOLATIONS`]. [`QUOTAS`] is twice as large.
pub const CAPACITY: u32 = 1 << 14;
/// The capacity of [`RECENT`].
pub const RECENT_SETS: u32 = 1 << 14;
/// The capacity of [`EVENTS`].
pub const EVENTS_CAPACITY: u32 = 1024;

/// Limits how many entries of the connection count table one workload can fill. Each client-server
/// pair gets at most this many entries for individual ports. Each workload gets at most this many
/// entries per direction for addresses outside the cluster.
pub const QUOTA: u64 = 64;
/// The first this many ports of each client-server pair get their table entries without counting
/// towards a node-wide limit. Entries for further ports count towards [`state::EXTRA_PORTS`], which
/// [`POOL`] limits.
pub const RESERVED_PORTS: u64 = 4;
/// Keeps address floods and port scans from filling the connection count table.
///
/// At most this many entries may be for addresses outside the cluster ([`state::ADDRESSES`]). At
/// most as many again may be for ports beyond the first [`RESERVED_PORTS`] of a client-server pair
/// ([`state::EXTRA_PORTS`]). Each limit is a quarter of [`CAPACITY`], so half of the table always
/// remains for ordinary traffic.
pub const POOL: u64 = CAPACITY as u64 / 4;

/// The TOS byte of the test connections that `doctor` and `trace` open: DSCP 3, from the pool for
/// local use (RFC 2474). Until the time in [`state::PROBES_UNTIL_NS`], connections with this TOS
/// are not counted.
pub const PROBE_TOS: u8 = 3 << 2;

/// The indexes of [`STATE`].
pub mod state {
    /// When counting began: CLOCK_MONOTONIC, nanoseconds.
    pub const SINCE_NS: u32 = 0;
    /// The BPF programs report individual connections in the `EVENTS` queue only until this time
    /// (CLOCK_MONOTONIC, nanoseconds).
    pub const LISTEN_UNTIL_NS: u32 = 1;
    /// The number of entries in `COUNTS` whose peer is an address outside the cluster.
    pub const ADDRESSES: u32 = 2;
    /// The number of entries in `COUNTS` for ports beyond the first `RESERVED_PORTS` of each
    /// client-server pair.
    pub const EXTRA_PORTS: u32 = 3;
    /// The number of entries in `VIOLATIONS` whose peer is an address outside the cluster. That
    /// table counts the connections that network policy forbids.
    pub const VIOLATION_ADDRESSES: u32 = 4;
    /// The number of entries in `VIOLATIONS` for ports beyond the first `RESERVED_PORTS` of each
    /// client-server pair.
    pub const VIOLATION_PORTS: u32 = 5;
    /// Until this time, the daemon expects test connections, so connections marked with `PROBE_TOS`
    /// are not counted. Afterwards they are counted like any other.
    pub const PROBES_UNTIL_NS: u32 = 6;
    /// The number of connections that were counted in a catch-all entry, without their address or
    /// port, because a quota on table entries was used up.
    ///
    /// The counters from this index on change often, so they have a cache line of their own.
    pub const FOLDED: u32 = 8;
    /// Connections for which no entry could be created, because the table was full.
    pub const OVERFLOW: u32 = 9;
    /// Events that found the queue full.
    pub const LOST_EVENTS: u32 = 10;
    /// The length of the `STATE` array.
    pub const LEN: u32 = 16;
}

/// The 16 bytes of an [address](crate::Addr), reinterpreted as two `u64`s so that the BPF programs
/// can copy them without a loop.
pub type Words = [u64; 2];

/// Key of [`COUNTS`]. At least one end of a connection is a workload: a service or an attached
/// container.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The identity of the end that is a workload. If both ends are workloads, the server's
    /// identity.
    pub workload: u64,
    /// The other end of the connection: its address for [`PEER_ADDRESS`], `[identity, 0]` for
    /// [`PEER_WORKLOAD`], and otherwise zeros.
    pub peer: Words,
    /// One of the `PEER_*` constants.
    pub peer_kind: u16,
    /// 1 if `workload` is the client, and otherwise 0.
    pub outbound: u8,
    /// The [direction](crate::policy::INBOUND) whose policy rules forbid the connection, or 0 if it
    /// is allowed.
    ///
    /// If the rules are in audit mode, the bit [`AUDIT`](crate::policy::AUDIT) is set too. Audit
    /// mode lets the connection through, so it is counted twice: as a violation and as an allowed
    /// connection.
    pub violation: u8,
    /// IP protocol number.
    pub protocol: u16,
    /// The server's port in network order. 0 stands for all ports that have no entry of their own.
    pub port_be: u16,
}
/// The peer is a workload.
pub const PEER_WORKLOAD: u16 = 1;
/// The peer is this node's host.
pub const PEER_NODE: u16 = 2;
/// The peer is an address outside the cluster.
pub const PEER_ADDRESS: u16 = 3;
/// A catch-all peer for the addresses outside the cluster that got no entry of their own, because a
/// quota was used up.
pub const PEER_OTHER: u16 = 4;

impl Key {
    /// Whether an entry with this key counts towards a [`QUOTA`]. Entries for a specific external
    /// address or a specific port do, and catch-all entries do not.
    #[inline(always)]
    #[must_use]
    pub const fn has_quota(&self) -> bool {
        self.peer_kind == PEER_ADDRESS || self.port_be != 0
    }

    /// Returns the key of the counter in [`QUOTAS`] that this entry counts towards. All ports of a
    /// client-server pair share one counter, and so do all external addresses of a workload in one
    /// direction.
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
    /// The connection's full key. It has the address and port even if they were left out of the
    /// counts because a quota was used up.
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
