//! Checks a packet that needs an outgoing address, as it leaves the holder.
//!
//! A firewall's reload can remove our nft table while a packet is between two of its chains. Then
//! nothing translates the packet, or the host's own masquerade does. So the packet has a *tag* in
//! `tc_index`, which no firewall can change. It leaves only if it shows the right source, or has
//! the [stamp](egress::STAMP) of our last chain. The host's IPsec and its fragments keep both.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, PORT_EGRESS, PORT_ROUTED, egress};
use mesh_ebpf_core::guard;

use super::route_of;
use crate::{
    ip::Family,
    local,
    maps::{PORTS, get},
    packet::{arrived_by, skb, take_stamp},
};

/// The `tc_index` of a packet that the host is to translate.
const TAG: u32 = 0x6d71;

#[inline(always)]
pub fn tag(ctx: &TcContext) {
    set_index(ctx, TAG);
}

#[inline(always)]
fn is_tagged(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).tc_index == TAG }
}

#[inline(always)]
fn set_index(ctx: &TcContext, index: u32) {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).tc_index = index };
}

/// Also removes the tag, so that only the first link checks the packet.
#[inline(always)]
fn lacks_stamp(ctx: &TcContext) -> bool {
    let is_stamped = take_stamp(ctx);
    if !is_tagged(ctx) {
        return false;
    }

    set_index(ctx, 0);
    !is_stamped
}

/// Whether the packet may be about to leave without its service's outgoing address.
#[inline(always)]
pub fn fails<A: Family>(ctx: &TcContext, config: &Config, from: A) -> bool {
    let link = arrived_by(ctx);
    if link == 0 {
        // The fragments that the host makes of an IPv6 packet have lost its link.
        return is_tagged(ctx) && lacks_stamp(ctx);
    }
    let Some(port) = get!(PORTS, &link) else { return false };

    let is_untranslated = if egress::is_link(port.endpoint) {
        // A reply to the remote task leaves in a tunnel.
        !local::is_own(from) && !guard::is_vtep_any(config, from)
    } else if port.flags & (PORT_EGRESS | PORT_ROUTED) == PORT_EGRESS {
        A::of_port(port) == from
    } else {
        return false;
    };
    if is_untranslated {
        return true;
    }

    // A host's chain on the link itself may have set the priority, and so erased the stamp.
    lacks_stamp(ctx) && route_of(port.identity, from) != egress::SOURCE
}
