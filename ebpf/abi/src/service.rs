//! Services and the state of their load balancers.

use crate::Addr;
#[cfg(doc)]
use crate::{Endpoint, map};

/// Value of [`map::SERVICES`], keyed by index (u32).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Service {
    /// The offset of the service's backend table in [`map::MAGLEV`].
    pub maglev_offset: u32,
    /// The length of the service's backend table, or 0 if it has no backend.
    pub maglev_len: u32,
    /// The service's first VIP (unused for a published port).
    pub vip: Addr,
    /// The network of the service's backends.
    pub vni: u32,
    /// A combination of the `SERVICE_*` flags.
    pub flags: u32,
    /// Identifies the service on this network in [`map::AFFINITY`]. The service's index cannot
    /// serve as the key, because a later service may reuse it. Zero without affinity.
    pub affinity_id: u64,
    /// How long a client keeps its backend after its last new flow, in seconds. Zero: no affinity.
    pub affinity_secs: u32,
    /// Must be zero.
    pub pad: u32,
    /// The [identity](Endpoint::identity) of the service's backends.
    pub identity: u64,
}
/// The service is scaled to zero, so clients are refused.
pub const SERVICE_IDLE: u32 = 1;
/// The service has no backend for new flows, but it has draining backends, which may still have
/// open connections.
pub const SERVICE_DRAINING: u32 = 2;
/// The [`Outcomes`] of the service's TCP connections are counted.
pub const SERVICE_WATCHED: u32 = 4;
/// The mask of the bits that select the balancing algorithm. With none set, the flow's hash picks
/// the slot in the service's backend table.
pub const SERVICE_ALGORITHM: u32 = 3 << 8;
/// Source hashing: the hash of the client's address picks the slot in the backend table.
pub const SERVICE_BY_SOURCE: u32 = 1 << 8;
/// Round-robin over the slots of the backend table.
pub const SERVICE_IN_TURN: u32 = 2 << 8;
/// Least connections: picks the slot whose backend has the fewest flows per unit of weight.
pub const SERVICE_LEAST_LOADED: u32 = 3 << 8;

/// A slot of [`map::MAGLEV`] holds an endpoint id. For [`SERVICE_LEAST_LOADED`], the bits from this
/// position upwards hold the backend's weight.
pub const SLOT_WEIGHT_SHIFT: u32 = 48;
/// The capacity of [`map::TURNS`].
pub const TURNS_CAPACITY: u32 = 1 << 15;

/// Key of [`map::AFFINITY`]: a client of a service.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AffinityKey {
    /// [`Service::affinity_id`].
    pub service: u64,
    /// The client's address.
    pub client: Addr,
}

/// Value of [`map::AFFINITY`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Affinity {
    /// The client's backend.
    pub endpoint: u64,
    /// When the client's last flow began: CLOCK_MONOTONIC, nanoseconds.
    pub last_ns: u64,
    /// The service's affinity timeout as of `last_ns`. It is stored so that raising the service's
    /// timeout does not revive an entry that has already expired.
    pub timeout_ns: u64,
}

/// Value of [`map::LOADS`], keyed by endpoint id (u64): the flows that this node assigned to a
/// backend.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    /// The number of flows that became established and have not closed. It still includes idle
    /// flows that user space has removed, so subtract the count in [`map::EXPIRED`] to get the
    /// load.
    pub open: u64,
    /// All flows assigned so far.
    pub total: u64,
}

impl Load {
    /// The number of established flows, given the endpoint's count in [`map::EXPIRED`]. Two CPUs
    /// that close flows at once can take `open` below zero, which counts as none.
    #[inline(always)]
    #[must_use]
    pub const fn established(open: u64, expired: u64) -> u64 {
        let count = open.wrapping_sub(expired);
        if count.cast_signed() < 0 { 0 } else { count }
    }
}

/// Value of [`map::OUTCOMES`]: what became of the TCP connections that this node sent to a backend.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Outcomes {
    /// The connections that clients began.
    pub connections: u64,
    /// Those that the backend answered with a SYN-ACK.
    pub accepted: u64,
    /// Those that it answered with a reset.
    pub refused: u64,
    /// The accepted connections that it reset without having closed them.
    pub reset: u64,
    /// The time from SYN to SYN-ACK, summed over the accepted connections.
    pub handshakes_ns: u64,
    /// The connections on which either side has sent data.
    pub requests: u64,
    /// Those whose first answer has an HTTP status from 500 to 599.
    pub errors: u64,
    /// The time from the request to the first answer, summed over the answered connections.
    pub delays_ns: u64,
    /// The answered connections by that time. Class `n` ends at 2^n ms, and the last has no end.
    pub by_delay: [u64; DELAY_CLASSES],
}

/// The length of [`Outcomes::by_delay`].
pub const DELAY_CLASSES: usize = 16;
/// The capacity of [`map::OUTCOMES`].
pub const OUTCOMES_CAPACITY: u32 = 1 << 14;
/// The capacity of [`map::AFFINITY`].
pub const AFFINITY_CAPACITY: u32 = 1 << 15;
/// The capacity of [`map::VIP_CLIENTS`].
pub const VIP_CLIENTS_CAPACITY: u32 = 8192;

const _: () = {
    assert!(size_of::<Service>() == 56);
    assert!(size_of::<Load>() == 16);
    assert!(size_of::<AffinityKey>() == 24);
};
