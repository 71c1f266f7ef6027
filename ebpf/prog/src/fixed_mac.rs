//! Interfaces whose MAC was asked for. That MAC is in their own namespace alone: everywhere else a
//! MAC names its endpoint. No packet of another interface comes here, unless it is to be dropped.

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

/// Gives a frame from the port's fixed MAC the endpoint's own. Gives 0 if it is from another.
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

/// The way back, at the interface itself. Answers to ARP need nothing: they go to the MAC in the
/// question.
#[inline(always)]
pub fn inward(ctx: &TcContext) -> i32 {
    let is_ip = |eth: &EthHeader| eth.ethertype_be != ETHERTYPE_ARP.to_be();
    pull(ctx, L3);
    let Some(eth) = read::<EthHeader>(ctx, 0).filter(is_ip) else { return PASS };
    let Some(fixed) = get!(FIXED_MACS, &Mac::from_words(eth.dst).id()) else { return PASS };
    let Some(eth) = header::<EthHeader>(ctx, 0) else { return PASS };
    // SAFETY: within the packet, as just checked.
    unsafe { (*eth).dst = Mac::from_words(*fixed).words() };
    // What came through the pair, and not by `redirect_peer`, was taken for another host's.
    let _ = ctx.change_type(PACKET_HOST);
    PASS
}
