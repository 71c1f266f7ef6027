//! Applies [network policy](crate::policy) to packets at a task's interface, and
//! [counts](crate::traffic) their connections.
//!
//! The BPF programs call [`sent`] before they translate a packet from a task, and [`received`]
//! after they translate a packet to a task. So both calls see a connection's addresses and ports as
//! the task does.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Counter, EP_FILTERED, Endpoint, PORT_FILTERED, Port};
use mesh_ebpf_core::traffic::packet::{DIRECTIONS, EXTERNAL, INBOUND, OUTBOUND};

use crate::{
    ip::{Family, Ip},
    packet::ifindex,
    policy::{self, deny::DENIED},
    traffic::observe,
};

/// The kinds of peer that a task's connection can have. Each constant also says whether the task's
/// interface counts inbound connections, outbound ones or both. That keeps a connection from being
/// counted at both ends.
pub mod peer {
    use super::{DIRECTIONS, EXTERNAL, INBOUND, OUTBOUND};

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
}

/// Stands in for the ifindex if the packet is not at a task's interface, because the client is the
/// host or is outside the cluster.
pub const NO_LINK: u32 = 0;

/// Filters and counts a packet that a task sends. `identity` is the peer's identity if `peer` is
/// [`peer::TASK`], and otherwise 0.
#[inline(always)]
pub fn sent<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    port: &Port,
    peer: u32,
    identity: u64,
) -> Result<(), Counter> {
    let place = place(ifindex(ctx), OUTBOUND | peer);
    pass(ctx, ip, port.flags & PORT_FILTERED != 0, place, port.identity, identity)
}

/// Filters and counts a packet that a local endpoint is about to receive. Call it after both the
/// addresses and the MACs have been rewritten, because a denied segment may become a TCP reset that
/// uses those MACs.
#[inline(always)]
pub fn received<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    endpoint: &Endpoint,
    peer: u32,
    identity: u64,
) -> Result<(), Counter> {
    let place = place(endpoint.ifindex, INBOUND | peer);
    pass(ctx, ip, endpoint.flags & EP_FILTERED != 0, place, endpoint.identity, identity)
}

/// Filters and counts a packet that the host's stack sends to a task's gateway interface (`gw0`).
#[inline(always)]
pub fn routed_by_host<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    port: &Port,
    peer: u32,
) -> Result<(), Counter> {
    if port.flags & PORT_FILTERED == 0 {
        return Ok(());
    }
    pass(ctx, ip, true, place(ifindex(ctx), INBOUND | peer), port.identity, 0)
}

/// Filters and counts a packet that the host sends to one of its own published ports.
#[inline(always)]
pub fn sent_by_host<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) -> Result<(), Counter> {
    pass(ctx, ip, false, place(NO_LINK, OUTBOUND | peer::OWN_PORT), 0, 0)
}

/// Filters and counts a reply that the host gets from one of its own published ports.
#[inline(always)]
pub fn received_by_host<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) -> Result<(), Counter> {
    pass(ctx, ip, false, place(NO_LINK, INBOUND | peer::OWN_PORT), 0, 0)
}

#[inline(always)]
fn pass<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    is_filtered: bool,
    place: u64,
    own: u64,
    other: u64,
) -> Result<(), Counter> {
    // If the task has no network policy rules, only count the packet. A connection to a published
    // port of the same node is filtered all the same, because the server's rules for it are
    // enforced here, at the client's end.
    if !is_filtered && place as u32 & peer::IS_PUBLISHED == 0 {
        observe(ctx, ip, place, own, other);
        return Ok(());
    }
    let place = place | u64::from(u32::from(is_filtered) * peer::IS_FILTERED);
    if policy::filter(ctx, ip, place, own, other) == 0 { Err(DENIED) } else { Ok(()) }
}

/// Counts a task's packet for which there is no route.
#[inline(always)]
pub fn refused_without_route<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, port: &Port) {
    observe(ctx, ip, place(ifindex(ctx), OUTBOUND | peer::NO_ROUTE), port.identity, 0);
}

/// Counts a packet that a task sent to a VIP that has no backend.
#[inline(always)]
pub fn refused_at_vip<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, port: &Port) {
    let place = place(ifindex(ctx), OUTBOUND | peer::EMPTY_VIP);
    observe(ctx, ip, place, port.identity, port.vni.into());
}

/// Counts a packet that an external client sent to a published port that has no backend.
#[inline(always)]
pub fn refused_at_port<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) {
    observe(ctx, ip, place(NO_LINK, OUTBOUND | peer::EMPTY_PORT), 0, 0);
}

/// Packs an ifindex, a direction and a [`peer`] into one integer, because a BPF function can take
/// only five arguments.
#[inline(always)]
pub fn place(link: u32, bits: u32) -> u64 {
    u64::from(link) << 32 | u64::from(bits)
}
