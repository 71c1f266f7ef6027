//! Probes of other nodes, answered here: they learn that the data path to this node works, whether
//! its daemon runs or not.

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
    packet::{BARE, L3, Outer, PASS, Verdict, header, ifindex, to_link},
};

/// Sends a probe back where it came from. The link that it came in by is the way, since the other
/// node is one hop away by it. `AT` is the place of the IP header.
#[inline(always)]
pub fn reflect<const AT: usize>(ctx: &TcContext, config: &Config) -> Verdict {
    let mut reason = Counter::DropProbe;
    if turn::<AT>(ctx, config.node, &mut reason) == 0 {
        return Err(reason);
    }
    count(Counter::ProbeReflected);
    to_link(ifindex(ctx))
}

/// The same over IPv6.
#[inline(always)]
pub fn reflect_v6<const AT: usize>(ctx: &TcContext, config: &Config) -> Verdict {
    let mut reason = Counter::DropProbe;
    if turn_v6::<AT>(ctx, config.node, &mut reason) == 0 {
        return Err(reason);
    }
    count(Counter::ProbeReflected);
    to_link(ifindex(ctx))
}

/// Bytes of the headers of a probe on the sealed link.
const SEALED_HEADERS: usize = EthHeader::LEN + ProbeHeader::LEN;

/// The same for a frame that the sealed link brought. `vni` and `node` are as in
/// [`crate::tunnel::Frame`]; who is behind a TAP holds probes to VNI 0 and to who they say they
/// are. Anything but a request is for the daemon, which reads the link beside the stack.
#[inline(always)]
pub fn reflect_sealed(ctx: &TcContext, config: &Config, vni: u32, node: u64) -> Verdict {
    let vni = if node == 0 { probe::VNI } else { vni };
    let start = header::<[u8; SEALED_HEADERS]>(ctx, 0).ok_or(Counter::DropProbe)?.cast::<u8>();
    // SAFETY: both end within the bytes that were just checked, and do not overlap; see
    // `packet::read` about alignment.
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

/// Makes a request its answer. Gives 0 if it is none of ours: a call of its own, for its stack.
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
    // SAFETY: all four end within the bytes that were just checked, and none overlaps another; see
    // `packet::read` about alignment.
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
    // What changes places leaves the checksums as they are.
    (inner.dst, inner.src) = (inner.src, inner.dst);
    (outer.udp.sport_be, outer.udp.dport_be) = (outer.udp.dport_be, outer.udp.sport_be);
    (outer.ip.src, outer.ip.dst) = (outer.ip.dst, outer.ip.src);
    (outer.ip.ttl, outer.ip.checksum) = probe::fresh(&outer.ip);
    head.kind = probe::REPLY;
    turn_ethernet::<AT>(ctx)?;
    sum_reply(ctx, AT + Ipv4Header::LEN + CHECKSUM)
}

/// The first headers of a tunnel's packet over IPv6.
#[repr(C)]
struct OuterV6 {
    ip: Header,
    udp: UdpHeader,
}

/// [`turn`], of a request over IPv6.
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
    // SAFETY: as in `answer`.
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

/// Exchanges the link's MACs, where it has any.
#[inline(always)]
fn turn_ethernet<const AT: usize>(ctx: &TcContext) -> Result<(), Counter> {
    if AT != BARE {
        // SAFETY: within the packet, as just checked.
        let eth = unsafe { &mut *header::<EthHeader>(ctx, 0).ok_or(Counter::DropProbe)? };
        (eth.dst, eth.src) = (eth.src, eth.dst);
    }
    Ok(())
}

/// The place of the checksum within UDP's header.
const CHECKSUM: usize = UdpHeader::LEN - 2;

/// Changes UDP's checksum, at `offset`, for a reply's kind: the kernel knows whether it is still to
/// be completed.
#[inline(always)]
fn sum_reply(ctx: &TcContext, offset: usize) -> Result<(), Counter> {
    let words = |kind| u64::from(u16::from_ne_bytes([probe::VERSION, kind]));
    let flags = u64::from(BPF_F_MARK_MANGLED_0) | 2;
    ctx.l4_csum_replace(offset, words(probe::REQUEST), words(probe::REPLY), flags)
        .map_err(|_| Counter::DropHelper)
}
