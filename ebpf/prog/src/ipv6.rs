//! Parses and rewrites IPv6 packets.
//!
//! The only supported extension header is a fragment header directly after the fixed header. With
//! any other, the packet's ports are not read. The same is true of IPv4 packets with options.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::{
    checksum,
    family::{Address, V6},
    hash::Tuple,
    icmp6, tunnel,
    wire::{
        FragmentHeader, IPV6_MORE, IcmpHeader, PROTOCOL_FRAGMENT, PROTOCOL_ICMPV6, PROTOCOL_TCP,
        Ports, TcpHeader, UdpHeader,
    },
};

use crate::{
    ip::{Change, End, Family, Head, Ip, Piece, Refusal, shape},
    packet::{L3, L4_V6, header, opaque, pull, read, resize, skb, write},
    translate,
};

/// The fixed IPv6 header (RFC 8200 section 3). Its addresses are pairs of `u64`, which LLVM can
/// keep in registers.
#[repr(C)]
pub struct Header {
    pub class_and_label_be: u32,
    pub payload_len_be: u16,
    pub next_header: u8,
    pub hop_limit: u8,
    pub src: V6,
    pub dst: V6,
}
const LEN: usize = size_of::<Header>();
const _: () = assert!(LEN == V6::HEADER);

impl Header {
    /// The header of a packet that a program generates.
    #[inline(always)]
    pub fn new(src: V6, dst: V6, next_header: u8, len: u16) -> Self {
        let (class_and_label_be, payload_len_be) = ((6_u32 << 28).to_be(), len.to_be());
        Self { class_and_label_be, payload_len_be, next_header, hop_limit: tunnel::TTL, src, dst }
    }

    /// DSCP and ECN.
    #[inline(always)]
    pub fn class(&self) -> u8 {
        (u32::from_be(self.class_and_label_be) >> 20) as u8
    }

    /// Whether the version is 6, and neither address could be mistaken for a mapped IPv4 address.
    #[inline(always)]
    pub fn is_valid(&self) -> bool {
        let is_usable = |addr: V6| !addr.is_reserved() || addr.is_loopback();
        u32::from_be(self.class_and_label_be) >> 28 == 6
            && is_usable(self.src)
            && is_usable(self.dst)
    }
}

/// The fixed header at `offset`.
#[inline(always)]
pub fn ip_header(ctx: &TcContext, offset: usize) -> Option<&'static mut Header> {
    // SAFETY: `header` has checked that the bytes are within the packet; see `packet::read` about
    // alignment. The reference is `'static`, but the verifier rejects any use of it after a BPF
    // helper has changed the packet.
    header(ctx, offset).map(|at| unsafe { &mut *at })
}

/// Returns the flags `MORE` (more fragments follow) and `LATER` (not the first fragment) for a
/// fragment header. An atomic fragment (RFC 6946) gets neither, and so counts as a whole packet.
#[inline(always)]
fn fragment_shape(fragment: &FragmentHeader) -> u16 {
    let more = if fragment.offset_be & IPV6_MORE.to_be() != 0 { shape::MORE } else { 0 };
    more | if fragment.offset() != 0 { shape::LATER } else { 0 }
}

/// Returns the offset and the protocol of the transport header, given the `offset` of the IPv6
/// header.
///
/// The result depends on whether there is a fragment header. The verifier follows the two cases as
/// separate paths, so it still sees a constant offset in each.
#[inline(always)]
fn transport(ctx: &TcContext, offset: usize) -> Option<(usize, u8)> {
    let next_header = ip_header(ctx, offset)?.next_header;
    if next_header != PROTOCOL_FRAGMENT {
        return Some((offset + LEN, next_header));
    }
    let fragment: FragmentHeader = read(ctx, offset + LEN)?;
    Some((offset + LEN + FragmentHeader::LEN, fragment.next_header))
}

/// Tells the kernel that the sum of the packet's bytes has changed. The kernel keeps that sum for
/// packets from some NICs (`CHECKSUM_COMPLETE`). In IPv4 the header checksum cancels out a change
/// to the header, but IPv6 has none.
#[inline(always)]
pub fn add_to_sum(ctx: &TcContext, difference: u16) {
    // SAFETY: takes the context and a plain number.
    unsafe { bpf::bpf_csum_update(skb(ctx), difference.into()) };
}

impl Family for V6 {
    const NUMBER: u32 = 10;

    #[inline(always)]
    fn parse(ctx: &TcContext, offset: usize, out: &mut Ip<Self>) -> Result<(), Counter> {
        let ip = ip_header(ctx, offset).filter(|ip| ip.is_valid()).ok_or(Counter::DropMalformed)?;
        out.begin(ip.src, ip.dst, ip.next_header, ip.class(), shape::DONT_FRAGMENT, LEN as u16);
        let mut at = offset + LEN;
        if ip.next_header == PROTOCOL_FRAGMENT {
            let fragment: FragmentHeader = read(ctx, at).ok_or(Counter::DropMalformed)?;
            (out.tuple.protocol, out.shape) = (fragment.next_header, fragment_shape(&fragment));
            out.headers += FragmentHeader::LEN as u16;
            if out.is(shape::LATER) {
                return Ok(());
            }
            at += FragmentHeader::LEN;
        }
        out.read_transport(ctx, at)
    }

    #[inline(always)]
    fn head(ctx: &TcContext, offset: usize) -> Option<Head<Self>> {
        let ip = ip_header(ctx, offset).filter(|ip| ip.is_valid())?;
        let mut tuple =
            Tuple { src: ip.src, dst: ip.dst, sport_be: 0, dport_be: 0, protocol: ip.next_header };
        let (mut at, mut shape) = (offset + LEN, 0);
        if ip.next_header == PROTOCOL_FRAGMENT {
            let fragment: FragmentHeader = read(ctx, at)?;
            (tuple.protocol, shape) = (fragment.next_header, fragment_shape(&fragment));
            if shape & shape::LATER != 0 {
                return Some(Head { tuple, shape });
            }
            at += FragmentHeader::LEN;
        }
        let UdpHeader { sport_be, dport_be, .. } = read(ctx, at)?;
        (tuple.sport_be, tuple.dport_be) = (sport_be, dport_be);
        Some(Head { tuple, shape: shape | shape::TRANSPORT })
    }

    #[inline(always)]
    fn piece(ctx: &TcContext, offset: usize) -> Option<Piece> {
        let ip = ip_header(ctx, offset).filter(|ip| ip.next_header == PROTOCOL_FRAGMENT)?;
        let fragment: FragmentHeader = read(ctx, offset + LEN)?;
        let len = u16::from_be(ip.payload_len_be).wrapping_sub(FragmentHeader::LEN as u16);
        Some(Piece { id: fragment.id, offset: fragment.offset().into(), len: len.into() })
    }

    #[inline(always)]
    fn translate(ctx: &TcContext, end: End, addr: Self, port_be: u16) -> u32 {
        let source = u32::from(end == End::Source);
        translate6(ctx.skb.skb, source, addr.prefix_be, addr.interface_be, port_be.into())
    }

    #[inline(always)]
    fn readdress(ctx: &TcContext, src: Self, dst: Self) -> Option<()> {
        let ip = ip_header(ctx, L3)?;
        let both = u32::from(checksum::difference(ip.src, src))
            + u32::from(checksum::difference(ip.dst, dst));
        (ip.src, ip.dst) = (src, dst);
        add_to_sum(ctx, checksum::fold(both));
        Some(())
    }

    /// Rewrites an address in an ICMPv6 error, both in the outer header and in the quoted packet.
    /// The ICMPv6 checksum is updated for both, because it also covers the outer addresses through
    /// the pseudo-header.
    #[inline(always)]
    fn translate_error(ctx: &TcContext, change: &Change<Self>) -> Option<()> {
        #[repr(C)]
        struct Error {
            ip: Header,
            icmp: IcmpHeader,
            quoted: Header,
        }
        let (at, _) = transport(ctx, L4_V6 + IcmpHeader::LEN)?;
        // SAFETY: `header` checks that `Error` and `Ports` are within the packet. The ports come
        // after the headers in `Error`, so the references do not overlap.
        let (Error { ip, icmp, quoted }, ports) =
            unsafe { (&mut *header::<Error>(ctx, L3)?, &mut *header::<Ports>(ctx, at)?) };
        let mut replace = |addr: &mut Self| {
            icmp.checksum =
                checksum::update16(icmp.checksum, 0, checksum::difference(*addr, change.addr));
            *addr = change.addr;
        };
        if change.end == End::Source {
            replace(&mut ip.src);
            replace(&mut quoted.dst);
        } else {
            replace(&mut ip.dst);
            replace(&mut quoted.src);
        }
        change.apply_ports(icmp, ports);
        Some(())
    }

    #[inline(always)]
    fn write_error(ctx: &TcContext, refusal: Refusal, mtu: u16) -> Option<()> {
        const BODY: usize = L4_V6 + IcmpHeader::LEN;
        const END: usize = BODY + icmp6::QUOTE;
        // The original packet may have a pending offloaded checksum, which would corrupt the ICMP
        // error. `adjust_room` below cancels it by removing `PAST` bytes from the front of the IP
        // packet. To make up for that shift, the quoted bytes are copied to `PAST` bytes beyond
        // their final position.
        const PAST: usize = V6::PAST_CHECKSUM as usize;
        resize(ctx, (END + PAST) as u32).ok()?;
        let words = header::<[u64; (END + PAST - L3) / 8]>(ctx, L3)?.cast::<u64>();
        let mut sum = 0;
        for word in 0..icmp6::QUOTE / 8 {
            // SAFETY: both words are within the bytes that were just checked. Volatile, or LLVM
            // would call `memmove`.
            unsafe {
                let quoted = words.add(word).read_volatile();
                words.add((BODY + PAST - L3) / 8 + word).write_volatile(quoted);
                sum = opaque((sum + checksum::sum64(quoted)) as usize) as u32;
            }
        }
        ctx.adjust_room(-(PAST as i32), BPF_ADJ_ROOM_MAC, 0).ok()?;
        pull(ctx, END);
        let &mut Header { src: dst, dst: src, .. } = ip_header(ctx, BODY)?;
        let kind = match refusal {
            Refusal::TooBig => [icmp6::TOO_BIG, 0],
            Refusal::Closed => [icmp6::UNREACHABLE, icmp6::PORT_UNREACHABLE],
            Refusal::NoRoute => [icmp6::UNREACHABLE, icmp6::NO_ROUTE],
        };
        write(ctx, L4_V6, icmp6::error(src, dst, kind, mtu, sum)).ok()?;
        write(ctx, L3, Header::new(src, dst, PROTOCOL_ICMPV6, icmp6::ERROR_LEN)).ok()
    }

    #[inline(always)]
    fn write_reset_header(ctx: &TcContext, src: Self, dst: Self) -> Option<()> {
        write(ctx, L3, Header::new(src, dst, PROTOCOL_TCP, TcpHeader::LEN as u16)).ok()
    }

    #[inline(always)]
    fn write_echo_reply(ctx: &TcContext) -> Option<()> {
        let (at, _) = transport(ctx, L3)?;
        // SAFETY: `header` checks the packet bounds; see `packet::read` about alignment.
        let message = unsafe { &mut *header::<IcmpHeader>(ctx, at)? };
        let word = |kind| u16::from_ne_bytes([kind, 0]);
        message.checksum =
            checksum::update16(message.checksum, word(icmp6::ECHO), word(icmp6::ECHO_REPLY));
        message.kind = icmp6::ECHO_REPLY;
        Some(())
    }
}

/// Implements [`Family::translate`] as a [global](crate::global) function. Returns 0 on failure.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn translate6(
    skb: *mut __sk_buff,
    source: u32,
    prefix_be: u64,
    interface_be: u64,
    port_be: u32,
) -> u32 {
    let ctx = &TcContext::new(skb);
    let Some(ip) = ip_header(ctx, L3) else { return 0 };
    let (addr, port_be) = (V6 { prefix_be, interface_be }, port_be as u16);
    let from = core::mem::replace(if source != 0 { &mut ip.src } else { &mut ip.dst }, addr);
    let difference = checksum::difference(from, addr);
    let Some((at, protocol)) = transport(ctx, L3) else { return 0 };
    let Some(ports) = header::<Ports>(ctx, at) else { return 0 };
    // SAFETY: `header` checks the packet bounds; see `packet::read` about alignment.
    let Ports { sport_be, dport_be } = unsafe { &mut *ports };
    let from_port = core::mem::replace(if source != 0 { sport_be } else { dport_be }, port_be);
    add_to_sum(ctx, difference);
    translate::update_checksum(ctx, at, protocol, difference, from_port, port_be)
}
