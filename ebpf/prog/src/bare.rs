//! `from_bare`, `to_bare`: links whose packets have no Ethernet header (WireGuard, PPP, TUN).
//! Published ports answer there as on others; tunnels come by the underlay link alone.

use aya_ebpf::{helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_abi::{Counter, FLOW_MESH};
use mesh_ebpf_core::wire::{ETHERTYPE_IPV4, EthHeader};

use crate::{
    flows, host,
    maps::config,
    mesh,
    packet::{Outer, PASS, Verdict, Way, parse_len, parse_part, pull, read, skb, write},
};

/// The first byte from which on addresses are those of groups (RFC 1112 section 4) or of all.
const GROUPS: u8 = 224;

/// The first headers of an IPv4 packet that has ports where we look.
#[inline(always)]
fn outer(ctx: &TcContext) -> Option<Outer> {
    // SAFETY: the context is valid for the program's run.
    let protocol = unsafe { (*skb(ctx)).protocol };
    if protocol != u32::from(ETHERTYPE_IPV4.to_be()) {
        return None;
    }
    pull(ctx, parse_len(0));
    let outer: Outer = read(ctx, 0)?;
    let later = outer.ip.frag_be & 0x1fff_u16.to_be() != 0;
    if later || outer.ip.has_options() { None } else { Some(outer) }
}

#[inline(always)]
pub fn from_bare(ctx: &TcContext, way: &mut Way) -> Verdict {
    let Some(outer) = outer(ctx) else { return Ok(PASS) };
    let Some(published) = mesh::published(outer.ip.protocol, outer.udp.dport_be, outer.ip.dst)
    else {
        return Ok(PASS);
    };
    let mut ip = parse_part::<false>(ctx, 0)?;
    let whole = !outer.ip.is_fragment();
    let known = whole && flows::find(ip.key(FLOW_MESH, 0), flows::now()).is_some();
    if !known && let Some(verdict) = host::answered(ctx, &mut ip) {
        return verdict;
    }
    if !whole {
        return Err(Counter::DropFragment);
    }
    // From here on it is the mesh's, whose links all have the header.
    // SAFETY: takes the context and plain numbers.
    if unsafe { bpf::bpf_skb_change_head(skb(ctx), EthHeader::LEN as u32, 0) } != 0 {
        return Err(Counter::DropHelper);
    }
    let ethertype_be = ETHERTYPE_IPV4.to_be();
    write(ctx, 0, EthHeader { dst: [0; 3], src: [0; 3], ethertype_be })?;
    mesh::ingress::<{ mesh::FROM_BARE }>(ctx, config()?, &mut ip, way, published, 0)
}

#[inline(always)]
pub fn to_bare(ctx: &TcContext) -> Verdict {
    if !host::is_marked(ctx)
        && let Some(outer) = outer(ctx)
    {
        let group = outer.ip.dst.to_ne_bytes()[0] >= GROUPS;
        host::leaves::<0>(ctx, config()?, group, &outer);
    }
    Ok(PASS)
}
