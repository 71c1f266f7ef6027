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
    ip::{Family, Ip},
    packet::{LOOPBACK, Verdict, skb, to_ingress, to_link},
    peer::{self, NO_LINK},
    refuse,
    work::Work,
};

/// The provisional drop reason for any packet that network policy denies. [`run`] then replaces it
/// with the reason for the actual direction, inbound or outbound.
pub const DENIED: Counter = Counter::DropPolicyInbound;

/// The mark of a reset that the BPF programs send on a task's behalf. A task cannot forge it,
/// because the kernel clears the mark of a packet that leaves its network namespace.
const RESET_MARK: u32 = 0x6d72_7374;

const DETOURS: u32 = 1024;
/// How long a denied connection's segments are sent through the VXLAN device (see
/// `POLICY_DETOURS`), in units of about a second. It must exceed TCP's retransmission timeout, so
/// that the retransmitted segment can be turned into a reset.
const DETOUR_TIMEOUT: u32 = 8;

/// The denied connections for which the kernel refused to turn a segment into a TCP reset. Their
/// next segments go through the VXLAN device, which makes that possible: see [`needs_device`]. An
/// entry is a [`tag`] and a deadline.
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
    // An inbound packet was denied, so the reset must go back to its sender. Inject it as if the
    // receiving task had sent it, because the program `from_task` already knows how to reach any
    // sender.
    ctx.set_mark(RESET_MARK);
    to_ingress(link)
}

/// Whether [`run`] generated this TCP reset on a task's behalf. Such a packet carries `RESET_MARK`.
/// This clears the mark, so that it cannot affect the host's routing rules.
#[inline(always)]
pub fn is_own_reset<A: Family>(ctx: &TcContext, ip: &Ip<A>) -> bool {
    // SAFETY: the context is valid for the program's run.
    let is_own = ip.tcp_flags == TCP_RST && unsafe { (*skb(ctx)).mark } == RESET_MARK;
    if is_own {
        ctx.set_mark(0);
    }
    is_own
}

/// Whether the kernel's VXLAN device, rather than BPF, must decapsulate this unencrypted packet,
/// because a policy denies its connection, or its receiver [forwards](crate::forwarders).
///
/// Turning a denied packet into a TCP reset shortens it. The kernel refuses that while the packet
/// has its encapsulation flags, and only the device clears them.
#[inline(always)]
pub fn needs_device<A: Family>(endpoint: &Endpoint, ip: &Ip<A>) -> bool {
    crate::forwarders::has(endpoint)
        || endpoint.flags & EP_FILTERED != 0 && policy_has_detour(tag(endpoint.ifindex, ip)) != 0
}

/// Like [`needs_device`], for a reply from a published port to a client on this node.
///
/// The client's interface is not known yet, so the look-up uses only the port. If one connection is
/// denied, all of that port's replies to local clients therefore go through the VXLAN device.
#[inline(always)]
pub fn reply_needs_device<A: Family>(ip: &Ip<A>) -> bool {
    ip.tuple.src == ip.tuple.dst && policy_has_detour(tag(NO_LINK, ip)) != 0
}

/// Returns 1 if the connection with this tag has an unexpired entry in `POLICY_DETOURS`. It is a
/// [global](crate::global) BPF function, so the verifier checks it only once.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn policy_has_detour(tag: u32) -> u32 {
    let detour = POLICY_DETOURS.get(tag % DETOURS);
    u32::from(detour.is_some_and(|&[of, deadline]| of == tag && now() < deadline))
}

/// Returns a connection's key in `POLICY_DETOURS`. The key consists only of the ifindex and the
/// source port, so address translation does not change it.
#[inline(always)]
fn tag<A: Family>(link: u32, ip: &Ip<A>) -> u32 {
    link << 16 | u32::from(u16::from_be(ip.tuple.sport_be))
}

#[inline(always)]
fn now() -> u32 {
    (flows::now() >> 30) as u32
}
