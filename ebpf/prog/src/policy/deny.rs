//! Drops or resets denied packets.
//!
//! A new connection's packet is dropped silently, so that a retransmission succeeds if the rule
//! that allows it arrives a moment later. A segment of an open TCP connection becomes a reset, so
//! that its sender does not hang.

use aya_ebpf::{macros::map, maps::Array, programs::TcContext};
use mesh_ebpf_abi::{Counter, EP_FILTERED, Endpoint};
use mesh_ebpf_core::{
    reset::is_midstream,
    traffic::packet::{INBOUND, OUTBOUND},
    wire::TCP_RST,
};

use super::connections::source;
use crate::{
    flows,
    interface::{NO_LINK, peer},
    ip::{Family, Ip, Work},
    packet::{LOOPBACK, Verdict, skb, to_ingress, to_link},
    refuse,
};

/// The placeholder drop reason for any denial. The step [`run`] replaces it with the exact reason.
pub const DENIED: Counter = Counter::DropPolicyInbound;

/// The mark of a reset that the BPF programs send on a task's behalf. A task cannot forge it,
/// because the kernel clears the mark of a packet that leaves its network namespace.
const RESET_MARK: u32 = 0x6d72_7374;

const DETOURS: u32 = 1024;
/// How long an entry of `POLICY_DETOURS` lasts, in units of about a second. It must outlast a
/// retransmission timeout.
const DETOUR_TIMEOUT: u32 = 8;

/// Denied connections whose next segments must detour through the VXLAN device before they can be
/// turned into resets: see [`needs_device`]. An entry is a [`tag`] and a deadline.
#[map]
static POLICY_DETOURS: Array<[u32; 2]> = Array::with_max_entries(DETOURS, 0);

/// Drops a packet that [`filter`](super::filter) has denied, or turns it into a TCP reset.
#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, Work { ip, .. }: &mut Work<A>) -> Verdict {
    let (bits, link) = (ip.check.bits, ip.check.link);
    let reason = match ip.check.violation {
        INBOUND => Counter::DropPolicyInbound,
        _ => Counter::DropPolicyOutbound,
    };
    let is_for_host = bits & INBOUND != 0 && link == NO_LINK;
    if !is_midstream(ip.tcp_flags) || ip.check.source == source::PACKET || is_for_host {
        return Err(reason);
    }
    let tag = tag(if bits & peer::IS_PUBLISHED != 0 { NO_LINK } else { link }, ip);
    if refuse::reset(ctx, ip, reason).is_err() {
        if let Some(detour) = POLICY_DETOURS.get_ptr_mut(tag % DETOURS) {
            // SAFETY: the entry lives as long as the map, and any value is valid.
            unsafe { *detour = [tag, now().wrapping_add(DETOUR_TIMEOUT)] };
        }
        return Err(reason);
    }
    if bits & OUTBOUND != 0 {
        return if link == NO_LINK { to_ingress(LOOPBACK) } else { to_link(link) };
    }
    // Inject the reset as if the task had sent it, because `from_task` can route to every kind of
    // peer.
    ctx.set_mark(RESET_MARK);
    to_ingress(link)
}

/// Whether this packet is a reset that [`run`] has made on the task's behalf. Clears the mark,
/// which the host's routing rules must not see.
#[inline(always)]
pub fn is_own_reset<A: Family>(ctx: &TcContext, ip: &Ip<A>) -> bool {
    // SAFETY: the context is valid for the program's run.
    let is_own = ip.tcp_flags == TCP_RST && unsafe { (*skb(ctx)).mark } == RESET_MARK;
    if is_own {
        ctx.set_mark(0);
    }
    is_own
}

/// Whether a packet from the unencrypted tunnel must pass through the VXLAN device, so that it can
/// be turned into a reset. The kernel refuses to shorten a packet that still has its encapsulation
/// flags, and only the device clears them.
#[inline(always)]
pub fn needs_device<A: Family>(endpoint: &Endpoint, ip: &Ip<A>) -> bool {
    endpoint.flags & EP_FILTERED != 0 && policy_has_detour(tag(endpoint.ifindex, ip)) != 0
}

/// Like [`needs_device`], for a backend's reply to a client on this node. The client's interface is
/// not known yet, so one denied connection sends this port's replies to all local clients through
/// the VXLAN device.
#[inline(always)]
pub fn reply_needs_device<A: Family>(ip: &Ip<A>) -> bool {
    ip.tuple.src == ip.tuple.dst && policy_has_detour(tag(NO_LINK, ip)) != 0
}

/// Returns 1 if the connection with this tag has an unexpired entry in `POLICY_DETOURS`. This is a
/// [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn policy_has_detour(tag: u32) -> u32 {
    let detour = POLICY_DETOURS.get(tag % DETOURS);
    u32::from(detour.is_some_and(|&[of, deadline]| of == tag && now() < deadline))
}

/// Identifies a connection in `POLICY_DETOURS`. It uses only the ifindex and the source port, so it
/// is the same before and after the packet's addresses are translated.
#[inline(always)]
fn tag<A: Family>(link: u32, ip: &Ip<A>) -> u32 {
    link << 16 | u32::from(u16::from_be(ip.tuple.sport_be))
}

#[inline(always)]
fn now() -> u32 {
    (flows::now() >> 30) as u32
}
