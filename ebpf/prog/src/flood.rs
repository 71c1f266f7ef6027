//! Broadcast and multicast on local networks: every other endpoint of the network gets a copy. The
//! endpoints form a circular list in `ADDRESSES`, called the ring.
//!
//! Only UDP is copied, so a container cannot pose as a router by sending ICMPv6 router
//! advertisements. Copies are not checked against network policy. So that they cannot bypass it, a
//! container with policy rules may neither send nor receive them.

use aya_ebpf::{bindings::TC_ACT_SHOT, helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_abi::{
    ADDR_ENDPOINT, AddrKey, Counter, EP_FILTERED, PORT_FILTERED, Port, RING_MAX, RING_VNI,
};
use mesh_ebpf_core::{guard, wire::PROTOCOL_UDP};

use crate::{
    global::global,
    ip::{Family, Ip},
    maps::{ADDRESSES, ENDPOINTS, count, get},
    packet::{Verdict, ifindex, skb},
};

/// Handles a packet to a broadcast or multicast MAC.
#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, port: &Port, ip: &mut Ip<A>) -> Verdict {
    let is_sent = ip.tuple.protocol == PROTOCOL_UDP
        && port.flags & PORT_FILTERED == 0
        && guard::source_addr_any(port, ip.tuple.src).is_ok()
        && copy::<A>(ctx, ip, port.vni) != 0;
    if is_sent { Ok(TC_ACT_SHOT as i32) } else { Err(Counter::DropMulticast) }
}

global! {
    /// Sends a copy of a broadcast or multicast packet to the network's other endpoints. They form
    /// a circular list in `ADDRESSES`, which is walked from the sender onwards. Returns 1 if the
    /// walk gets back to the sender, and 0 on failure.
    fn copy(ctx, ip: &mut Ip<A>; vni: u32) = try_copy as flood4, flood6
}

#[inline(always)]
fn try_copy<A: Family>(ctx: &TcContext, ip: &Ip<A>, vni: u32) -> u32 {
    let mut key = AddrKey { vni: vni | RING_VNI, addr: ip.tuple.dst.wide() };
    // Require a multicast or broadcast destination address. Otherwise a sender could use a
    // broadcast MAC to reach a peer at the address that the peer has on another network.
    if !ip.tuple.dst.is_group() && get!(ADDRESSES, &key).is_none_or(|it| it.kind == ADDR_ENDPOINT) {
        return 0;
    }
    key.addr = ip.tuple.src.wide();
    for _ in 0..RING_MAX {
        let Some(next) = get!(ADDRESSES, &key) else { return 0 };
        let Some(peer) = get!(ENDPOINTS, &next.endpoint) else { return 0 };
        if peer.ifindex == ifindex(ctx) {
            count(Counter::ToLocal);
            return 1;
        }
        key.addr = A::of_endpoint(peer).wide();
        if peer.vni == vni && peer.flags & EP_FILTERED == 0 {
            // SAFETY: the helper takes only the context and integers. It queues the copy in the
            // CPU's backlog.
            unsafe { bpf::bpf_clone_redirect(skb(ctx), peer.ifindex, 0) };
        }
    }
    0
}
