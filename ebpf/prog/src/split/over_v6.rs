//! The headers of the fragments of an outer IPv6 packet.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{Config, Counter};
use mesh_ebpf_core::{
    family::{Address, V6},
    icmp6,
    wire::{FragmentHeader, IPV6_MORE, PROTOCOL_FRAGMENT, PROTOCOL_UDP},
};

use super::{Part, keep};
use crate::{
    encap::{self, ENCAP_V6},
    fib,
    ipv6::ip_header,
    maps::config,
    packet::{L3, L4_V6, encode, pull, read, retype, write},
    way::Way,
};

/// The offset of a fragment's payload.
pub const PAYLOAD: usize = L4_V6 + FragmentHeader::LEN;
/// The length of a fragment's payload. Fragments have IPv6's minimum MTU, so they fit every path.
pub const CHUNK: u32 = icmp6::MTU_MIN - (V6::HEADER + FragmentHeader::LEN) as u32;

/// Adds the outer headers, including an IPv6 fragment header, but does not split the packet yet.
/// Returns 0 on success, or a drop reason packed by `encode`.
#[inline(never)]
pub fn wrap(skb: *mut __sk_buff, way: &Way) -> i32 {
    let ctx = &TcContext::new(skb);
    let wrap = || {
        let config = config()?;
        let (_, vtep, _) = encap::receiver_v6(config, way)?;
        // Pass no encapsulation flags, because the kernel would then refuse to resize the packet
        // into fragments.
        let room = (ENCAP_V6 + FragmentHeader::LEN) as i32;
        ctx.adjust_room(room, BPF_ADJ_ROOM_MAC, 0).map_err(|_| Counter::DropTooBig)?;
        if retype(skb, V6::ETHERTYPE.to_be().into()) == 0 {
            return Err(Counter::DropHelper);
        }
        encap::write_v6(ctx, config, way, vtep, PAYLOAD)?;
        // SAFETY: the helper takes no arguments.
        let id = unsafe { bpf::bpf_get_prandom_u32() };
        write(
            ctx,
            L4_V6,
            FragmentHeader { next_header: PROTOCOL_UDP, reserved: 0, offset_be: 0, id },
        )?;
        Ok(0)
    };
    encode(wrap())
}

/// Turns a copy of the whole packet into a fragment, and returns the link to send it on.
#[inline(always)]
pub(super) fn cut(ctx: &TcContext, config: &Config, part: Part) -> Result<u32, Counter> {
    pull(ctx, PAYLOAD);
    let whole: FragmentHeader = read(ctx, L4_V6).ok_or(Counter::DropHelper)?;

    let more = if keep(ctx, PAYLOAD, part)? { IPV6_MORE } else { 0 };
    write(ctx, L4_V6, FragmentHeader { offset_be: (part.offset | more).to_be(), ..whole })?;

    let len = ctx.len().wrapping_sub(L4_V6 as u32) as u16;
    let ip = ip_header(ctx, L3).ok_or(Counter::DropHelper)?;
    ip.next_header = PROTOCOL_FRAGMENT;
    ip.payload_len_be = len.to_be();

    Ok(fib::lookup(ctx.skb.skb, config.uplink_ifindex, ip.src, ip.dst, 0).link)
}
