//! Sends packets out of the cluster by the host's routes. These are replies from published ports,
//! and packets from tasks' externally routed IPv6 addresses.

use aya_ebpf::{bindings::__sk_buff, helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_abi::{Config, Counter};
use mesh_ebpf_core::wire::EthHeader;

use crate::{
    errors, fib,
    ip::{Family, Ip, Refusal},
    packet::{BY_FRAGMENTS, L3, REDIRECT, Verdict, header, mark, segment, skb, to_link},
    refuse,
    route_cache::Key,
    routed,
    way::Way,
};

/// The result of [`redirect`] if the packet is on its way.
const REDIRECTED: u32 = 0;
/// The result of [`redirect`] if the host has a blackhole route to the destination.
const BANNED: u32 = 1;
/// Marks a result of [`redirect`] as an MTU.
const LOW_MTU: u32 = 1 << 31;
/// The result of [`redirect`] if a task sends from its externally routed IPv6 address, but the host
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
    let outcome = redirect(skb(ctx), config, ip, len);
    if outcome == REDIRECTED {
        mark(ctx);
        return Ok(REDIRECT);
    }
    if outcome == BANNED {
        return Err(Counter::DropBlackhole);
    }
    if A::IS_V6 && outcome == UNROUTABLE {
        // There is no IPv6 route. Refuse at once, so that the task can fall back to IPv4.
        refuse::at_once(ctx, ip, Refusal::NoRoute, Counter::DropIpv6)?;
    } else {
        refuse::too_big(ctx, ip, outcome & !LOW_MTU)?;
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

/// Redirects the packet to the link that the host's routes choose, or to the uplink if there is no
/// route. If the route's MTU is below `len`, returns that MTU with [`LOW_MTU`] set instead.
#[inline(never)]
fn redirect<A: Family>(skb: *mut __sk_buff, config: &Config, ip: &Ip<A>, len: u32) -> u32 {
    let key = || Key::new(ip.tuple.src, ip.tuple.dst, 0);
    // SAFETY: `header` checks the packet's bounds; see `packet::read` about alignment.
    let eth = header(&TcContext::new(skb), 0).map(|eth: *mut EthHeader| unsafe { &mut *eth });
    if eth.is_some_and(|eth| key().recall::<A>(len, eth)) {
        let _ = to_link(config.uplink_ifindex);
        return REDIRECTED;
    }
    // The look-up needs an input interface with forwarding enabled, so pretend that the packet came
    // from the uplink. Forwarding is always enabled there, because the host must pass external
    // hosts' replies on to tasks.
    let mut route = fib::lookup(skb, config.uplink_ifindex, ip.tuple.src, ip.tuple.dst, len as u16);
    if route.result == fib::TOO_BIG && len != 0 {
        return LOW_MTU | u32::from(route.mtu);
    }
    // `bpf_redirect_neigh` would ignore the route, and look for an IPv4 client on the uplink.
    if route.result == fib::BLACKHOLE {
        return BANNED;
    }
    if matches!(route.result, fib::NOT_FORWARDED | fib::UNREACHABLE)
        && routed::owner(config, ip.tuple.src).is_some()
    {
        return UNROUTABLE;
    }
    if key().remember(config, &route, len) {
        // Name the next hop. The helper's own look-up might choose another of several gateways than
        // the cache now holds, which would split a flow between them.
        let _ = route.hop.send(route.link);
    } else {
        // SAFETY: the helper accepts a null next hop, and then looks it up itself.
        unsafe { bpf::bpf_redirect_neigh(route.link, core::ptr::null_mut(), 0, 0) };
    }
    REDIRECTED
}
