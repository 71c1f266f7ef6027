//! Checks the source of a packet that needs an outgoing address, as it leaves the holder.
//!
//! A firewall's reload can remove our nft table while a packet is between two of its chains. Then
//! nothing translates the packet, or the host's own masquerade does. So the packet has a *tag* in
//! `tc_index`, which no firewall can change.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, PORT_EGRESS, PORT_ROUTED, egress};
use mesh_ebpf_core::guard;

use super::{is_inside_address, route_of};
use crate::{
    ip::Family,
    local,
    maps::{PORTS, get},
    packet::{L3, arrived_by, read, skb},
};

/// No other `tc_index` of ours has this bit.
const TAGGED: u32 = 0x8000;

/// Tags a packet that the host is to translate.
#[inline(always)]
pub fn tag<A: Family>(ctx: &TcContext) {
    set_index(ctx, tag_after::<A>(ctx, L3, 1));
}

/// The tag of the packet whose IP header is at `at`, once it has passed so many hops.
///
/// The host's IPsec keeps `tc_index` when it adds an outer header, whose source is rightly another.
/// The protocol and the TTL tell that header from the packet's own.
#[inline(always)]
fn tag_after<A: Family>(ctx: &TcContext, at: usize, hops: u8) -> u32 {
    let (protocol_at, ttl_at) = if A::IS_V6 { (6, 7) } else { (9, 8) };
    let protocol: u8 = read(ctx, at + protocol_at).unwrap_or(0);
    let ttl: u8 = read(ctx, at + ttl_at).unwrap_or(0);

    TAGGED | u32::from(protocol) << 8 | u32::from(ttl.wrapping_sub(hops))
}

#[inline(always)]
fn set_index(ctx: &TcContext, index: u32) {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).tc_index = index };
}

/// Removes the packet's tag, so that only the first link checks it. Returns whether it had one.
#[inline(always)]
fn take_tag<A: Family>(ctx: &TcContext, at: usize) -> bool {
    // SAFETY: the context is valid for the program's run.
    let index = unsafe { (*skb(ctx)).tc_index };
    if index & TAGGED == 0 {
        return false;
    }

    set_index(ctx, 0);
    index == tag_after::<A>(ctx, at, 0)
}

#[inline(always)]
fn is_of_host<A: Family>(config: &Config, address: A) -> bool {
    local::is_own(address) || guard::is_vtep_any(config, address)
}

/// Whether the packet is about to leave without its service's outgoing address.
#[inline(always)]
pub fn fails<A: Family>(ctx: &TcContext, config: &Config, at: usize, from: A, to: A) -> bool {
    let link = arrived_by(ctx);
    if link == 0 {
        // The host may fragment an IPv6 packet anew, and those fragments keep only the tag.
        return A::IS_V6 && take_tag::<A>(ctx, at) && !is_of_host(config, from);
    }
    let Some(port) = get!(PORTS, &link) else { return false };

    let is_untranslated = if egress::is_link(port.endpoint) {
        // A reply to the remote task leaves in a tunnel.
        !is_of_host(config, from)
    } else if port.flags & (PORT_EGRESS | PORT_ROUTED) == PORT_EGRESS {
        A::of_port(port) == from
    } else {
        return false;
    };
    if is_untranslated {
        return true;
    }

    if !take_tag::<A>(ctx, at) || route_of(port.identity, from) == egress::SOURCE {
        return false;
    }

    // The host's DNAT may have chosen a destination to which the address does not apply.
    !is_inside_address(to) && route_of(port.identity, to) != egress::DIRECT
}
