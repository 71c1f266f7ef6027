//! Supports task interfaces with a user-specified MAC.
//!
//! The overlay needs MACs that encode an endpoint id, so the user's MAC is translated as frames
//! leave and enter the task's namespace. This does not slow down other interfaces: their frames
//! reach this code only if they have a wrong source MAC, and such frames are dropped anyway.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::Port;
use mesh_ebpf_core::{
    mac::{self, Mac},
    wire::{ETHERTYPE_ARP, EthHeader},
};

use crate::{
    maps::{FIXED_MACS, get},
    packet::{L3, PACKET_HOST, PASS, header, pull, read},
};

/// Replaces the interface's user-specified source MAC with the MAC derived from its endpoint id.
/// Returns 0 if the frame has any other source.
#[inline(never)]
pub fn outward(ctx: &TcContext, port: &Port) -> u32 {
    let Some(fixed) = get!(FIXED_MACS, &port.endpoint) else { return 0 };
    let Some(eth) = header::<EthHeader>(ctx, 0) else { return 0 };
    // SAFETY: within the packet, as just checked.
    let eth = unsafe { &mut *eth };
    if Mac::from_words(eth.src) != Mac::from_words(*fixed) {
        return 0;
    }
    eth.src = Mac::new(mac::ENDPOINT, port.endpoint).words();
    1
}

/// Sets the destination of an incoming frame to the MAC that the user chose for the task's
/// interface. Runs on the task's end of the veth.
///
/// ARP replies are left alone: they are addressed to the sender MAC of the task's request, which is
/// already the user's MAC.
#[inline(always)]
pub fn inward(ctx: &TcContext) -> i32 {
    let is_ip = |eth: &EthHeader| eth.ethertype_be != ETHERTYPE_ARP.to_be();
    pull(ctx, L3);
    let Some(eth) = read::<EthHeader>(ctx, 0).filter(is_ip) else { return PASS };
    let Some(fixed) = get!(FIXED_MACS, &Mac::from_words(eth.dst).id()) else { return PASS };
    let Some(eth) = header::<EthHeader>(ctx, 0) else { return PASS };
    // SAFETY: within the packet, as just checked.
    unsafe { (*eth).dst = Mac::from_words(*fixed).words() };
    // Mark the frame as addressed to this host. Unless it came by `redirect_peer`, the kernel
    // classified it as `PACKET_OTHERHOST` before the MAC was replaced, and would drop it.
    let _ = ctx.change_type(PACKET_HOST);
    PASS
}
