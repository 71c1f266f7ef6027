//! The headers of the fragments of an outer IPv4 packet.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{Config, Counter};
use mesh_ebpf_core::{
    checksum,
    family::Address,
    wire::{IPV4_MORE, Ipv4Header},
};

use super::{Part, keep};
use crate::{
    encap::{self, ENCAP},
    maps::config,
    packet::{L3, L4, encode, read, retype, write},
    way::Way,
};

/// The offset of a fragment's payload.
pub const PAYLOAD: usize = L4;

/// The longest payload of a fragment that fits the path.
#[inline(always)]
pub fn chunk(way: &Way) -> u32 {
    way.mtu.wrapping_add((ENCAP - Ipv4Header::LEN) as u32) & !7
}

/// Returns 0, with the packet unchanged, if the outer headers would make it too long to resize.
#[inline(never)]
pub fn make_room(skb: *mut __sk_buff) -> u32 {
    // With encapsulation flags, the kernel would refuse to resize the packet into fragments.
    u32::from(TcContext::new(skb).adjust_room(ENCAP as i32, BPF_ADJ_ROOM_MAC, 0).is_ok())
}

/// Writes the outer headers into that room. Returns 0 on success, or an encoded drop reason.
#[inline(never)]
pub fn wrap(skb: *mut __sk_buff, way: &Way) -> i32 {
    let ctx = &TcContext::new(skb);
    let wrap = || {
        if retype(skb, u32::ETHERTYPE.to_be().into()) == 0 {
            return Err(Counter::DropHelper);
        }

        let inner_len = (ctx.len() as u16).wrapping_sub((L3 + ENCAP) as u16);
        encap::write_v4(ctx, config()?, way, inner_len)?;

        // SAFETY: the helper takes no arguments.
        let id_be = unsafe { bpf::bpf_get_prandom_u32() } as u16;
        let whole: Ipv4Header = read(ctx, L3).ok_or(Counter::DropHelper)?;
        write(ctx, L3, Ipv4Header { id_be, ..whole })?;
        Ok(0)
    };
    encode(wrap())
}

/// Turns a copy of the whole packet into a fragment, and returns the link to send it on.
#[inline(always)]
pub(super) fn cut(ctx: &TcContext, config: &Config, part: Part) -> Result<u32, Counter> {
    let more = if keep(ctx, PAYLOAD, part)? { IPV4_MORE } else { 0 };

    let mut ip: Ipv4Header = read(ctx, L3).ok_or(Counter::DropHelper)?;
    ip.frag_be = (part.offset / 8 | more).to_be();
    ip.total_len_be = (ctx.len().wrapping_sub(L3 as u32) as u16).to_be();
    ip.checksum = checksum::ipv4(&ip);
    write(ctx, L3, ip)?;

    Ok(config.uplink_ifindex)
}
