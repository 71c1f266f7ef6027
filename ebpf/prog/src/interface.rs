//! Applies [network policy](crate::policy) to packets at a task's interface, and
//! [counts](crate::traffic) their connections.
//!
//! The BPF programs call [`sent`] before they translate a packet from a task, and [`received`]
//! after they translate a packet to a task. So both calls see a connection's addresses and ports as
//! the task does.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Counter, EP_FILTERED, Endpoint, PORT_FILTERED, Port};
use mesh_ebpf_core::traffic::packet::{INBOUND, OUTBOUND};

use crate::{
    ip::{Family, Ip},
    packet::ifindex,
    peer::{self, NO_LINK, place},
    policy::{self, deny::DENIED},
    traffic::observe,
};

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
