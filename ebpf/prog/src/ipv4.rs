//! The operations on IPv4 packets.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC},
    programs::TcContext,
};
use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::{
    checksum,
    hash::Tuple,
    icmp, reset,
    wire::{IPV4_MORE, IcmpHeader, Ipv4Header, Ports, UdpHeader},
};

use crate::{
    ip::{Change, End, Family, Head, Ip, Piece, Refusal, shape},
    packet::{L3, L4, header, pull, read, resize, write},
    translate,
};

/// The IP header at `offset`.
#[inline(always)]
fn ip_header(ctx: &TcContext, offset: usize) -> Option<&'static mut Ipv4Header> {
    // SAFETY: `header` checks the packet bounds; see `packet::read` about alignment. The `'static`
    // reference cannot dangle, because the verifier rejects any use of it after a helper has
    // changed the packet.
    header(ctx, offset).map(|at| unsafe { &mut *at })
}

#[inline(always)]
fn fragment_shape(ip: &Ipv4Header) -> u16 {
    if !ip.is_fragment() {
        return 0;
    }
    let more = if ip.frag_be & IPV4_MORE.to_be() != 0 { shape::MORE } else { 0 };
    more | if ip.offset() != 0 { shape::LATER } else { 0 }
}

impl Family for u32 {
    const NUMBER: u32 = 2;

    #[inline(always)]
    fn parse(ctx: &TcContext, offset: usize, out: &mut Ip<Self>) -> Result<(), Counter> {
        let ip = *ip_header(ctx, offset).ok_or(Counter::DropMalformed)?;
        if !ip.is_valid() {
            return Err(Counter::DropMalformed);
        }
        let shape = fragment_shape(&ip) | if ip.dont_fragment() { shape::DONT_FRAGMENT } else { 0 };
        out.begin(ip.src, ip.dst, ip.protocol, ip.tos, shape, ip.header_len());
        if ip.has_options() || shape & shape::LATER != 0 {
            return Ok(());
        }
        out.read_transport(ctx, offset + Ipv4Header::LEN)
    }

    #[inline(always)]
    fn head(ctx: &TcContext, offset: usize) -> Option<Head<Self>> {
        let ip = ip_header(ctx, offset)?;
        let tuple =
            Tuple { src: ip.src, dst: ip.dst, sport_be: 0, dport_be: 0, protocol: ip.protocol };
        let shape = fragment_shape(ip);
        if ip.has_options() || shape & shape::LATER != 0 {
            return Some(Head { tuple, shape });
        }
        let UdpHeader { sport_be, dport_be, .. } = read(ctx, offset + Ipv4Header::LEN)?;
        Some(Head { tuple: Tuple { sport_be, dport_be, ..tuple }, shape: shape | shape::TRANSPORT })
    }

    #[inline(always)]
    fn piece(ctx: &TcContext, offset: usize) -> Option<Piece> {
        let ip = ip_header(ctx, offset).filter(|ip| ip.is_fragment())?;
        let len = u16::from_be(ip.total_len_be).wrapping_sub(ip.header_len());
        Some(Piece { id: ip.id_be.into(), offset: ip.offset().into(), len: len.into() })
    }

    #[inline(always)]
    fn translate(ctx: &TcContext, end: End, addr: Self, port_be: u16) -> u32 {
        translate4(ctx.skb.skb, u32::from(end == End::Source), addr, port_be.into())
    }

    #[inline(always)]
    fn readdress(ctx: &TcContext, src: Self, dst: Self) -> Option<()> {
        let ip = ip_header(ctx, L3)?;
        ip.checksum = checksum::update32(checksum::update32(ip.checksum, ip.src, src), ip.dst, dst);
        (ip.src, ip.dst) = (src, dst);
        Some(())
    }

    /// Translates an ICMP error, and the original packet's headers that the error quotes.
    ///
    /// The ICMP checksum needs an update only for the quoted ports. The change to the quoted
    /// address is cancelled out by the change to the quoted IP header's checksum.
    #[inline(always)]
    fn translate_error(ctx: &TcContext, change: &Change<Self>) -> Option<()> {
        #[repr(C)]
        struct Error {
            ip: Ipv4Header,
            icmp: IcmpHeader,
            quoted: Ipv4Header,
            ports: Ports,
        }
        // SAFETY: `header` checks the packet bounds; see `packet::read` about alignment.
        let Error { ip, icmp, quoted, ports } = unsafe { &mut *header::<Error>(ctx, L3)? };
        let replace = |checksum: &mut u16, addr: &mut u32| {
            *checksum = checksum::update32(*checksum, *addr, change.addr);
            *addr = change.addr;
        };
        if change.end == End::Source {
            replace(&mut ip.checksum, &mut ip.src);
            replace(&mut quoted.checksum, &mut quoted.dst);
        } else {
            replace(&mut ip.checksum, &mut ip.dst);
            replace(&mut quoted.checksum, &mut quoted.src);
        }
        change.apply_ports(icmp, ports);
        Some(())
    }

    #[inline(always)]
    fn write_error(ctx: &TcContext, refusal: Refusal, mtu: u16) -> Option<()> {
        let quote: [u32; icmp::QUOTE / 4] = read(ctx, L3)?;
        let [_, _, _, src, dst, ..] = quote;
        let len = L3 as u32 + u32::from(icmp::ERROR_LEN);
        resize(ctx, len + Self::PAST_CHECKSUM).ok()?;
        // The original packet may be marked for checksum offload, for example after GRO. The device
        // would then write a TCP or UDP checksum into the ICMP error that replaces the packet.
        // Removing the bytes at the offload's start offset makes the kernel clear the mark.
        ctx.adjust_room(-(Self::PAST_CHECKSUM as i32), BPF_ADJ_ROOM_MAC, 0).ok()?;
        pull(ctx, len as usize);
        let code = match refusal {
            Refusal::TooBig => icmp::FRAGMENTATION_NEEDED,
            Refusal::Closed | Refusal::NoRoute => icmp::PORT_UNREACHABLE,
        };
        let (ip, message) = icmp::unreachable(dst, src, code, mtu, &quote);
        write(ctx, L4 + IcmpHeader::LEN, quote).ok()?;
        write(ctx, L4, message).ok()?;
        write(ctx, L3, ip).ok()
    }

    #[inline(always)]
    fn write_reset_header(ctx: &TcContext, src: Self, dst: Self) -> Option<()> {
        write(ctx, L3, reset::ip_header(src, dst)).ok()
    }

    #[inline(always)]
    fn write_echo_reply(ctx: &TcContext) -> Option<()> {
        let request: IcmpHeader = read(ctx, L4)?;
        let checksum = icmp::echo_reply_checksum(&request);
        write(ctx, L4, IcmpHeader { kind: icmp::ECHO_REPLY, checksum, ..request }).ok()
    }
}

/// Implements [`Family::translate`] as a [global](crate::global) function. Returns 0 on failure.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn translate4(skb: *mut __sk_buff, source: u32, addr: u32, port_be: u32) -> u32 {
    let ctx = &TcContext::new(skb);
    #[repr(C)]
    struct Headers(Ipv4Header, Ports);
    let Some(at) = header::<Headers>(ctx, L3) else { return 0 };
    // SAFETY: `header` checks the packet bounds; see `packet::read` about alignment.
    let Headers(ip, ports) = unsafe { &mut *at };
    let port_be = port_be as u16;
    let (from, from_port);
    if source != 0 {
        (from, from_port) = (ip.src, ports.sport_be);
        (ip.src, ports.sport_be) = (addr, port_be);
    } else {
        (from, from_port) = (ip.dst, ports.dport_be);
        (ip.dst, ports.dport_be) = (addr, port_be);
    }
    ip.checksum = checksum::update32(ip.checksum, from, addr);
    let difference = checksum::difference(from, addr);
    translate::update_checksum(ctx, L4, ip.protocol, difference, from_port, port_be)
}
