//! Sends packets out of the cluster by the host's routes. These are replies from published ports,
//! and packets from tasks' externally routed IPv6 addresses.

use aya_ebpf::{bindings::__sk_buff, helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_abi::{Config, Counter};

use crate::{
    encap::Way,
    errors, fib, host,
    ip::{Family, Ip},
    packet::{BY_FRAGMENTS, L3, REDIRECT, Verdict, segment, skb},
    refuse::{self, Refusal},
    routed,
};

/// Marks a result of [`link_to`] as an MTU. No link index has this bit, since an index is a
/// positive `int`.
const LOW_MTU: u32 = 1 << 31;
/// The result of [`link_to`] if a task sends from its externally routed IPv6 address, but the host
/// has no route to the destination.
const UNROUTABLE: u32 = LOW_MTU;

/// Sends a task's packet to a client outside the cluster, using the host's routes.
///
/// The packet may exceed the route's MTU, as with a route through a VPN, and a BPF program cannot
/// fragment it. So it is turned into an ICMP error with that MTU and sent back to the task, which
/// then fragments its next packets itself.
#[inline(always)]
pub fn to_client<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
) -> Verdict {
    let len = match segment(ctx) {
        0 => ctx.len().saturating_sub(L3 as u32),
        // The segments of an SCTP GSO packet have no common size, so skip the MTU check.
        BY_FRAGMENTS => 0,
        payload => payload.saturating_add(ip.headers.into()),
    };
    // The route look-up needs an input interface with forwarding enabled, so `link_to` pretends
    // that the packet came from the uplink. Forwarding is always enabled there, because the host
    // must pass external hosts' replies on to tasks.
    let link = link_to(skb(ctx), config, ip, len);
    if link & LOW_MTU == 0 {
        host::mark(ctx);
        // SAFETY: the helper accepts a null next hop, and then looks it up itself.
        unsafe { bpf::bpf_redirect_neigh(link, core::ptr::null_mut(), 0, 0) };
        return Ok(REDIRECT);
    }
    if A::IS_V6 && link == UNROUTABLE {
        // There is no IPv6 route. Refuse at once, so that the task can fall back to IPv4.
        refuse::at_once(ctx, ip, Refusal::NoRoute, Counter::DropIpv6)?;
    } else {
        refuse::too_big(ctx, ip, link & !LOW_MTU)?;
    }
    if let Some(id) = routed::owner(config, ip.tuple.dst) {
        return routed::deliver(ctx, config, ip, way, id);
    }
    let verdict = errors::from_client::<A, L3>(ctx, config, ip, way);
    // If the ICMP error must go to another node, let the VXLAN device encapsulate it instead of
    // this program. The error reuses the buffer of a packet that came out of a tunnel. That buffer
    // may still have the kernel's encapsulation flags, which only the device clears.
    way.by_device = 1;
    verdict.unwrap_or(Err(Counter::DropTooBig))
}

/// Returns the index of the link that the host's routes choose, or of the uplink if there is no
/// route. If the route's MTU is below `len`, returns that MTU with [`LOW_MTU`] set.
#[inline(never)]
fn link_to<A: Family>(skb: *mut __sk_buff, config: &Config, ip: &Ip<A>, len: u32) -> u32 {
    let route = fib::lookup(skb, config.uplink_ifindex, ip.tuple.src, ip.tuple.dst, len as u16);
    if route.result == fib::TOO_BIG && len != 0 {
        LOW_MTU | u32::from(route.mtu)
    } else if matches!(route.result, fib::NOT_FORWARDED | fib::UNREACHABLE)
        && routed::owner(config, ip.tuple.src).is_some()
    {
        UNROUTABLE
    } else {
        route.link
    }
}
