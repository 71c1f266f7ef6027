//! Names the kinds of peer that a task's connection can have. Each constant also says whether the
//! task's interface counts inbound connections, outbound ones or both. That keeps a connection from
//! being counted at both ends.

use mesh_ebpf_core::traffic::packet::{DIRECTIONS, EXTERNAL, INBOUND, OUTBOUND};

const COUNTED_SHIFT: u32 = 8;
const COUNTS_IN: u32 = INBOUND << COUNTED_SHIFT;
const COUNTS_OUT: u32 = OUTBOUND << COUNTED_SHIFT;
const COUNTS_BOTH: u32 = DIRECTIONS << COUNTED_SHIFT;
/// The peer is always the client, so the task's packets are replies and never open a
/// connection.
pub const IS_CLIENT: u32 = 1 << 10;
/// The peer's packets reach the task through the host's stack. No BPF program sees them unless
/// the task has network policy rules.
pub const IS_UNSEEN: u32 = 1 << 11;
/// The destination is a published port. The service that publishes the port counts as the
/// connection's server.
pub const IS_PUBLISHED: u32 = 1 << 12;
/// The task has network policy rules.
pub const IS_FILTERED: u32 = 1 << 13;
/// The host forwarded the packet, and is not its source.
pub const IS_FORWARDED: u32 = 1 << 14;
/// The bits that only `policy::filter` reads.
pub const FILTER_BITS: u32 = IS_FILTERED | IS_FORWARDED;
/// The position of [`VIOLATION`].
pub const VIOLATION_SHIFT: u32 = 28;
/// The bits that describe a network policy violation: whether inbound or outbound rules forbid
/// the connection, and whether they are in audit mode. Traffic counting copies the bits to
/// `Key::violation`.
pub const VIOLATION: u32 = 7 << VIOLATION_SHIFT;
/// The BPF programs refuse the connection, because it has no route or no backend. Traffic
/// counting ORs this flag into an ifindex, so it uses the top bit, which no ifindex has set.
pub const IS_REFUSED: u32 = 1 << 31;

/// An endpoint of an overlay network.
pub const TASK: u32 = COUNTS_IN;
/// A client of a published port.
pub const CLIENT: u32 = EXTERNAL | COUNTS_IN | IS_CLIENT;
/// An outside address that needs no NAT: a peer of the task's routed IPv6 address, or one
/// behind a [gateway task](crate::routes).
pub const ROUTED: u32 = EXTERNAL | COUNTS_BOTH;
/// The host, or an address that the task reaches through the host's masquerading.
pub const HOST: u32 = EXTERNAL | COUNTS_BOTH | IS_UNSEEN;
/// The peer is a published port on the client's own node. Such a connection is counted at the
/// client's end, because the backend sees only the node's address and cannot tell who the
/// client is.
pub const OWN_PORT: u32 = EXTERNAL | COUNTS_OUT | IS_PUBLISHED;
/// An address to which the task has no route.
pub const NO_ROUTE: u32 = EXTERNAL | COUNTS_OUT | IS_REFUSED;
/// A VIP without a backend.
pub const EMPTY_VIP: u32 = COUNTS_OUT | IS_REFUSED;
/// A client outside the cluster connected to a published port that has no backend.
pub const EMPTY_PORT: u32 = OWN_PORT | IS_REFUSED;

/// The directions in which the task's interface counts connections with this kind of peer.
#[inline(always)]
pub const fn counted(peer: u32) -> u32 {
    (peer >> COUNTED_SHIFT) & DIRECTIONS
}

/// Stands in for the ifindex if the packet is not at a task's interface, because the client is the
/// host or is outside the cluster.
pub const NO_LINK: u32 = 0;

/// Packs an ifindex, a direction and a kind of peer into one integer, because a BPF function can
/// take only five arguments.
#[inline(always)]
pub fn place(link: u32, bits: u32) -> u64 {
    u64::from(link) << 32 | u64::from(bits)
}
