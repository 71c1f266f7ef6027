//! Answers other nodes' probes, which test the data path to this node even while its daemon is
//! down.

use aya_ebpf::{bindings::BPF_F_MARK_MANGLED_0, programs::TcContext};
use mesh_ebpf_abi::{Config, Counter};
use mesh_ebpf_core::{
    addr,
    family::Address,
    probe,
    wire::{EthHeader, Ipv4Header, Ipv6Header, ProbeHeader, UdpHeader, VxlanHeader},
};

use crate::{
    encap::{ENCAP, ENCAP_V6},
    ipv6::Header,
    maps::{VTEPS, count, get},
    packet::{L3, L3_DEVICE, Outer, PASS, Verdict, header, ifindex, to_link},
};

/// Answers an unencrypted probe over IPv4. The reply leaves through the interface and the next hop
/// that the request came from. `AT` is the offset of the IP header.
#[inline(always)]
pub fn reflect<const AT: usize>(ctx: &TcContext, config: &Config) -> Verdict {
    let mut reason = Counter::DropProbe;
    if turn::<AT>(ctx, config.node, &mut reason) == 0 {
        return Err(reason);
    }
    count(Counter::ProbeReflected);
    to_link(ifindex(ctx))
}

/// Like [`reflect`], over IPv6.
#[inline(always)]
pub fn reflect_v6<const AT: usize>(ctx: &TcContext, config: &Config) -> Verdict {
    let mut reason = Counter::DropProbe;
    if turn_v6::<AT>(ctx, config.node, &mut reason) == 0 {
        return Err(reason);
    }
    count(Counter::ProbeReflected);
    to_link(ifindex(ctx))
}

/// The length of an encrypted probe's headers after decryption.
const ENCRYPTED_HEADERS: usize = EthHeader::LEN + ProbeHeader::LEN;

/// Answers a probe request that arrived encrypted. A reply to one of this node's own probes is
/// passed on to the daemon instead.
///
/// `vni` is the frame's VNI, and `node` is its sender. `node` is 0 for a frame from the packet
/// process's TAP, whose VNI and sender were already checked during decryption.
#[inline(always)]
pub fn reflect_encrypted(ctx: &TcContext, config: &Config, vni: u32, node: u64) -> Verdict {
    let vni = if node == 0 { probe::VNI } else { vni };
    let start = header::<[u8; ENCRYPTED_HEADERS]>(ctx, 0).ok_or(Counter::DropProbe)?.cast::<u8>();
    // SAFETY: the two headers lie within the bytes that were just bounds-checked, and do not
    // overlap; see `packet::read` about alignment.
    let (eth, head) = unsafe {
        (&mut *start.cast::<EthHeader>(), &mut *start.add(EthHeader::LEN).cast::<ProbeHeader>())
    };
    if head.kind == probe::REPLY {
        return Ok(PASS);
    }
    probe::check_encrypted(eth, head, config.node, vni, node)?;
    (eth.dst, eth.src) = (eth.src, eth.dst);
    head.kind = probe::REPLY;
    count(Counter::ProbeReflected);
    to_link(ifindex(ctx))
}

/// Rewrites a probe request into its reply, in place. If the request is invalid, sets `reason` and
/// returns 0. This function is not inlined, to save BPF stack space.
#[inline(never)]
fn turn<const AT: usize>(ctx: &TcContext, own: u64, reason: &mut Counter) -> u32 {
    match answer::<AT>(ctx, own) {
        Ok(()) => 1,
        Err(error) => {
            *reason = error;
            0
        }
    }
}

#[inline(always)]
fn answer<const AT: usize>(ctx: &TcContext, own: u64) -> Result<(), Counter> {
    let start =
        header::<[u8; probe::HEADERS - L3]>(ctx, AT).ok_or(Counter::DropProbe)?.cast::<u8>();
    // SAFETY: all four headers end within the bytes that were just checked, and none overlaps
    // another; see `packet::read` about alignment.
    let (outer, vxlan, inner, head) = unsafe {
        (
            &mut *start.cast::<Outer>(),
            &*start.add(size_of::<Outer>()).cast::<VxlanHeader>(),
            &mut *start.add(ENCAP - EthHeader::LEN).cast::<EthHeader>(),
            &mut *start.add(ENCAP).cast::<ProbeHeader>(),
        )
    };
    let sender = *get!(VTEPS, &addr::wide(outer.ip.src)).ok_or(Counter::DropTunnelSource)?;
    probe::check(vxlan, inner, &outer.udp, head, own, sender)?;
    // Swapping fields does not change the checksums.
    (inner.dst, inner.src) = (inner.src, inner.dst);
    (outer.udp.sport_be, outer.udp.dport_be) = (outer.udp.dport_be, outer.udp.sport_be);
    (outer.ip.src, outer.ip.dst) = (outer.ip.dst, outer.ip.src);
    (outer.ip.ttl, outer.ip.checksum) = probe::fresh(&outer.ip);
    head.kind = probe::REPLY;
    turn_ethernet::<AT>(ctx)?;
    sum_reply(ctx, AT + Ipv4Header::LEN + CHECKSUM)
}

/// The outer IPv6 and UDP headers of a tunnel packet.
#[repr(C)]
struct OuterV6 {
    ip: Header,
    udp: UdpHeader,
}

/// Like [`turn`], for a request over IPv6.
#[inline(never)]
fn turn_v6<const AT: usize>(ctx: &TcContext, own: u64, reason: &mut Counter) -> u32 {
    match answer_v6::<AT>(ctx, own) {
        Ok(()) => 1,
        Err(error) => {
            *reason = error;
            0
        }
    }
}

#[inline(always)]
fn answer_v6<const AT: usize>(ctx: &TcContext, own: u64) -> Result<(), Counter> {
    let start =
        header::<[u8; probe::HEADERS_V6 - L3]>(ctx, AT).ok_or(Counter::DropProbe)?.cast::<u8>();
    // SAFETY: all four headers end within the bytes that were just checked, and none overlaps
    // another; see `packet::read` about alignment.
    let (outer, vxlan, inner, head) = unsafe {
        (
            &mut *start.cast::<OuterV6>(),
            &*start.add(size_of::<OuterV6>()).cast::<VxlanHeader>(),
            &mut *start.add(ENCAP_V6 - EthHeader::LEN).cast::<EthHeader>(),
            &mut *start.add(ENCAP_V6).cast::<ProbeHeader>(),
        )
    };
    let sender = *get!(VTEPS, &outer.ip.src.wide()).ok_or(Counter::DropTunnelSource)?;
    probe::check(vxlan, inner, &outer.udp, head, own, sender)?;
    (inner.dst, inner.src) = (inner.src, inner.dst);
    (outer.udp.sport_be, outer.udp.dport_be) = (outer.udp.dport_be, outer.udp.sport_be);
    (outer.ip.src, outer.ip.dst) = (outer.ip.dst, outer.ip.src);
    outer.ip.hop_limit = probe::TTL;
    head.kind = probe::REPLY;
    turn_ethernet::<AT>(ctx)?;
    sum_reply(ctx, AT + Ipv6Header::LEN + CHECKSUM)
}

/// Swaps the outer MACs, if the link has Ethernet headers.
#[inline(always)]
fn turn_ethernet<const AT: usize>(ctx: &TcContext) -> Result<(), Counter> {
    if AT != L3_DEVICE {
        // SAFETY: within the packet, as just checked.
        let eth = unsafe { &mut *header::<EthHeader>(ctx, 0).ok_or(Counter::DropProbe)? };
        (eth.dst, eth.src) = (eth.src, eth.dst);
    }
    Ok(())
}

/// The offset of the checksum within UDP's header.
const CHECKSUM: usize = UdpHeader::LEN - 2;

/// Updates the UDP checksum at `offset` after a probe's kind was changed from request to reply.
/// This needs a BPF helper, because only the kernel knows whether the checksum is offloaded.
#[inline(always)]
fn sum_reply(ctx: &TcContext, offset: usize) -> Result<(), Counter> {
    let words = |kind| u64::from(u16::from_ne_bytes([probe::VERSION, kind]));
    let flags = u64::from(BPF_F_MARK_MANGLED_0) | 2;
    ctx.l4_csum_replace(offset, words(probe::REQUEST), words(probe::REPLY), flags)
        .map_err(|_| Counter::DropHelper)
}
