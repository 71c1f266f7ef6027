//! Notices tasks that forward packets, such as VPN gateways.
//!
//! A program that removes a tunnel's headers cannot clear the kernel's encapsulation flags, which
//! GRO and some NICs set. A socket ignores them. But a forwarded packet keeps them, and can then be
//! neither encapsulated again nor segmented by a NIC. So the packets for a task that forwards go
//! through the VXLAN device, which clears the flags.

use aya_ebpf::{macros::map, maps::Array, programs::TcContext};
use mesh_ebpf_abi::{Endpoint, Port};
use mesh_ebpf_core::{
    flow,
    wire::{PROTOCOL_TCP, PROTOCOL_UDP},
};

use crate::{
    ip::{Family, Ip},
    packet::{segment, skb},
};

const SLOTS: u64 = 1024;

/// The workloads that have forwarded a packet. A slot holds an inverted identity, so that an empty
/// slot matches none.
#[map]
static FORWARDERS: Array<u64> = Array::with_max_entries(SLOTS as u32, 0);

/// Records the sender of a packet if it has forwarded the packet.
#[inline(always)]
pub fn note<A: Family>(ctx: &TcContext, port: &Port, ip: &Ip<A>) {
    // SAFETY: the context is valid for the program's run.
    if !unsafe { (*skb(ctx)).__bindgen_anon_2.sk }.is_null() {
        return;
    }
    // A task's own kernel also sends some packets without a socket, such as resets.
    let needs_socket = match ip.tuple.protocol {
        PROTOCOL_TCP => !flow::may_answer(ip.tcp_flags) || segment(ctx) != 0,
        PROTOCOL_UDP => !ip.is_fragment(),
        _ => false,
    };
    if needs_socket && let Some(slot) = FORWARDERS.get_ptr_mut((port.identity % SLOTS) as u32) {
        // SAFETY: the entry lives as long as the map, and any value is valid.
        unsafe { *slot = !port.identity };
    }
}

/// Whether an endpoint's workload has forwarded a packet on this node.
#[inline(always)]
pub fn has(endpoint: &Endpoint) -> bool {
    FORWARDERS.get((endpoint.identity % SLOTS) as u32) == Some(&!endpoint.identity)
}
