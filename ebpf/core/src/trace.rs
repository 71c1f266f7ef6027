//! Extracts a packet's headers for tracing and matches them against the trace filter.

use mesh_ebpf_abi::trace::{Address, End, Filter, Headers, IS_ARP, IS_ERROR, IS_FLOW, Pattern};

use crate::{
    icmp, icmp6,
    wire::{
        ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, PROTOCOL_FRAGMENT, PROTOCOL_ICMP,
        PROTOCOL_ICMPV6, PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP, TCP_RST, TCP_SYN,
    },
};

/// Read access to a packet's bytes.
pub trait Frame {
    /// Returns the four bytes at this offset as a big-endian word, or 0 beyond the end.
    fn word(&self, at: u32) -> u32;
}

/// The type of the SCTP chunk that opens an association (RFC 9260 section 3.2).
pub const SCTP_INIT: u8 = 1;
/// The type of the SCTP chunk that accepts an association.
pub const SCTP_INIT_ACK: u8 = 2;
/// The type of the SCTP chunk that refuses or aborts an association.
pub const SCTP_ABORT: u8 = 6;

const ETHERNET: u32 = 14;
/// The first word of a VXLAN header, with only the "VNI is valid" flag set (RFC 7348 section 5).
const VXLAN_FLAGS: u32 = 0x0800_0000;
/// The second word of an ARP request: the address lengths 6 and 4, and the operation 1 (RFC 826).
const ARP_REQUEST: u32 = 0x0604_0001;

#[inline(always)]
fn word(frame: &impl Frame, header: u32, at: u32) -> u32 {
    frame.word(header.wrapping_add(at))
}

#[inline(always)]
fn mac(frame: &impl Frame, header: u32, at: u32) -> u64 {
    u64::from(word(frame, header, at)) << 16
        | u64::from(word(frame, header, at.wrapping_add(4)) >> 16)
}

#[inline(always)]
fn ethertype(frame: &impl Frame, ethernet: u32) -> u16 {
    word(frame, ethernet, 10) as u16
}

#[inline(always)]
const fn is_ip(ethertype: u16) -> bool {
    matches!(ethertype, ETHERTYPE_IPV4 | ETHERTYPE_IPV6)
}

#[inline(always)]
fn ipv4(frame: &impl Frame, header: u32, at: u32) -> Address {
    Address { high: 0, low: word(frame, header, at).into() }
}

#[inline(always)]
fn ipv6(frame: &impl Frame, header: u32, at: u32) -> Address {
    let start = header.wrapping_add(at);
    Address {
        high: u64::from(word(frame, start, 0)) << 32 | u64::from(word(frame, start, 4)),
        low: u64::from(word(frame, start, 8)) << 32 | u64::from(word(frame, start, 12)),
    }
}

/// The IP header's fields that describe its payload.
#[derive(Clone, Copy)]
struct Payload {
    /// The payload's offset in the frame.
    at: u32,
    /// The IP protocol number, or [`PROTOCOL_FRAGMENT`] for a later fragment, which has no ports.
    protocol: u8,
    /// 1 if more fragments follow.
    more: u16,
}

/// Finds the payload of the IP packet at offset `ip`. For IPv6, it skips a fragment header that
/// directly follows the fixed header, but no other extension header.
#[inline(always)]
fn payload(frame: &impl Frame, ip: u32) -> Payload {
    let (first, second) = (frame.word(ip), word(frame, ip, 4));
    let (length, protocol, offset, more) = if first >> 28 != 6 {
        (first >> 22 & 0x3c, word(frame, ip, 8) >> 16, second & 0x1fff, second >> 13)
    } else if (second >> 8) as u8 == PROTOCOL_FRAGMENT {
        let fragment = word(frame, ip, 40);
        (48, fragment >> 24, fragment & 0xfff8, fragment)
    } else {
        (40, second >> 8, 0, 0)
    };
    Payload {
        at: ip.wrapping_add(length),
        protocol: if offset == 0 { protocol as u8 } else { PROTOCOL_FRAGMENT },
        more: more as u16 & 1,
    }
}

/// Parses a frame into `headers`. `ethernet` is set if the frame starts with an Ethernet header
/// instead of an IP header. `port` is VXLAN's UDP port.
#[inline(always)]
pub fn read(frame: &impl Frame, ethernet: bool, port: u16, headers: &mut Headers) {
    *headers = Headers::default();
    let mut ip = 0;
    let at = inner(frame, ethernet, port);
    if ethernet || at != 0 {
        headers.tunnelled = u32::from(at != 0);
        headers.to_mac = mac(frame, at, 0);
        headers.from_mac = mac(frame, at, 6);
        ip = at.wrapping_add(ETHERNET);
        let carried = ethertype(frame, at);
        if carried == ETHERTYPE_ARP && word(frame, ip, 4) == ARP_REQUEST {
            (headers.src, headers.dst) = (ipv4(frame, ip, 14), ipv4(frame, ip, 24));
            (headers.kind, headers.version) = (IS_ARP, 4);
        }
        if !is_ip(carried) {
            return;
        }
    }
    let (first, second) = (frame.word(ip), word(frame, ip, 4));
    let version = first >> 28;
    headers.version = version as u16;
    (headers.id, headers.length) = match version {
        4 => ((second >> 16) as u16, first as u16),
        6 => (first as u16, ((second >> 16) as u16).wrapping_add(40)),
        _ => return,
    };
    let mut carried = payload(frame, ip);
    headers.fragment = carried.more;
    addresses(frame, ip, headers);
    let (l4, message) = (carried.at, frame.word(carried.at));
    let kind = (message >> 24) as u8;
    let is_error = match carried.protocol {
        PROTOCOL_ICMP => icmp::is_error(kind),
        PROTOCOL_ICMPV6 if kind == icmp6::SOLICITATION && version == 6 => {
            (headers.kind, headers.dst) = (IS_ARP, ipv6(frame, l4, 8));
            return;
        }
        PROTOCOL_ICMPV6 => icmp6::is_error(kind),
        _ => false,
    };
    if is_error {
        let quoted = l4.wrapping_add(8);
        if frame.word(quoted) >> 28 != version {
            return;
        }
        headers.reporter = headers.src;
        addresses(frame, quoted, headers);
        carried = payload(frame, quoted);
    }
    transport(frame, carried, headers);
    if is_error && headers.kind == IS_FLOW {
        (headers.kind, headers.flags, headers.code) = (IS_ERROR, kind, (message >> 16) as u8);
        headers.sequence = word(frame, l4, 4) & 0xffff;
    }
}

/// Returns the offset of the inner Ethernet header if the frame is VXLAN that carries IP, and
/// otherwise 0. This also works on the first fragment of a tunnel packet, which has all the
/// headers.
#[inline(always)]
fn inner(frame: &impl Frame, ethernet: bool, port: u16) -> u32 {
    if ethernet && !is_ip(ethertype(frame, 0)) {
        return 0;
    }
    let udp = payload(frame, if ethernet { ETHERNET } else { 0 });
    let at = udp.at.wrapping_add(16);
    let tunnel = udp.protocol == PROTOCOL_UDP
        && frame.word(udp.at) as u16 == port
        && word(frame, udp.at, 8) == VXLAN_FLAGS
        && is_ip(ethertype(frame, at));
    if tunnel { at } else { 0 }
}

/// Reads the addresses of the packet at `ip`, whose version is already in `headers`.
#[inline(always)]
fn addresses(frame: &impl Frame, ip: u32, headers: &mut Headers) {
    if headers.version == 6 {
        headers.src = ipv6(frame, ip, 8);
        headers.dst = ipv6(frame, ip, 24);
    } else {
        headers.src = ipv4(frame, ip, 12);
        headers.dst = ipv4(frame, ip, 16);
    }
}

/// Reads the ports, and the fields that distinguish the packets of a flow.
#[inline(always)]
fn transport(frame: &impl Frame, Payload { at, protocol, .. }: Payload, headers: &mut Headers) {
    headers.protocol = protocol;
    let (first, second) = (frame.word(at), word(frame, at, 4));
    let ports = ((first >> 16) as u16, first as u16);
    let (kind, identifier) = ((first >> 24) as u8, (second >> 16) as u16);
    ((headers.sport, headers.dport), headers.flags, headers.sequence) = match (protocol, kind) {
        (PROTOCOL_TCP, _) => (ports, (word(frame, at, 12) >> 16) as u8, second),
        (PROTOCOL_UDP, _) => (ports, 0, 0),
        (PROTOCOL_SCTP, _) => (ports, (word(frame, at, 12) >> 24) as u8, word(frame, at, 16)),
        (PROTOCOL_ICMP, icmp::ECHO) | (PROTOCOL_ICMPV6, icmp6::ECHO) => {
            ((identifier, 0), kind, second & 0xffff)
        }
        (PROTOCOL_ICMP, icmp::ECHO_REPLY) | (PROTOCOL_ICMPV6, icmp6::ECHO_REPLY) => {
            ((0, identifier), kind, second & 0xffff)
        }
        _ => return,
    };
    headers.kind = IS_FLOW;
}

/// Whether a packet belongs in the trace that `filter` describes.
///
/// TCP and SCTP packets are traced only if they open, accept or refuse a connection. A connection's
/// other packets are too numerous. GRO and GSO also merge and split them, so two nodes would not
/// see the same packets.
#[inline(always)]
#[must_use]
pub fn is_wanted(filter: &Filter, packet: &Headers) -> bool {
    if u32::from(packet.version) != filter.version {
        return false;
    }
    let is_traced = match (packet.kind, packet.protocol) {
        (IS_ARP, _) => {
            return filter.arp.high | filter.arp.low != 0 && differs(filter.arp, packet.dst) == 0;
        }
        (IS_FLOW, PROTOCOL_TCP) => packet.flags & (TCP_SYN | TCP_RST) != 0,
        (IS_FLOW, PROTOCOL_SCTP) => matches!(packet.flags, SCTP_INIT | SCTP_INIT_ACK | SCTP_ABORT),
        (IS_FLOW | IS_ERROR, _) => true,
        _ => false,
    };
    let [first, second] = &filter.patterns;
    is_traced
        && u32::from(packet.protocol) == filter.protocol
        && (fits(first, packet) || fits(second, packet))
}

#[inline(always)]
fn fits(Pattern { client, server }: &Pattern, packet: &Headers) -> bool {
    let (src, dst) = ((packet.src, packet.sport), (packet.dst, packet.dport));
    mismatch(client, src) | mismatch(server, dst) == 0
        || mismatch(client, dst) | mismatch(server, src) == 0
}

/// Returns 0 if an address and a port match `end`, the client or server side of a pattern.
#[inline(always)]
fn mismatch(end: &End, (address, port): (Address, u16)) -> u64 {
    (differs(end.address, address) & end.address_mask)
        | u64::from((end.port ^ u32::from(port)) & end.port_mask)
}

/// Returns 0 if two addresses are equal.
#[inline(always)]
const fn differs(a: Address, b: Address) -> u64 {
    (a.high ^ b.high) | (a.low ^ b.low)
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    impl Frame for Vec<u8> {
        fn word(&self, at: u32) -> u32 {
            let bytes = self.get(at as usize..).and_then(|rest| rest.first_chunk());
            bytes.map_or(0, |bytes| u32::from_be_bytes(*bytes))
        }
    }

    /// An IP version, with the numbers that differ between IPv4 and IPv6.
    #[derive(Clone, Copy)]
    struct Version {
        number: u16,
        ethertype: u16,
        icmp: u8,
        /// The ICMP types of an echo request and an echo reply.
        echo: [u8; 2],
        /// The type and code of the error that names an MTU.
        too_big: [u8; 2],
        client: Address,
        server: Address,
    }

    const V4: Version = Version {
        number: 4,
        ethertype: ETHERTYPE_IPV4,
        icmp: PROTOCOL_ICMP,
        echo: [8, 0],
        too_big: [3, 4],
        client: Address::from_bits(0x0a00_0003),
        server: Address::from_bits(0x0a00_0002),
    };
    const V6: Version = Version {
        number: 6,
        ethertype: ETHERTYPE_IPV6,
        icmp: PROTOCOL_ICMPV6,
        echo: [128, 129],
        too_big: [2, 0],
        client: Address::from_bits(0xfd00_0001_0002_0003_0004_0005_0006_0007),
        server: Address::from_bits(0xfd00_0001_0002_0009_0004_0005_0006_0007),
    };
    const ANY: Address = Address::from_bits(0);
    /// From port 40000 to port 80.
    const PORTS: [u8; 4] = [0x9c, 0x40, 0, 80];

    impl Version {
        /// Builds a packet from the client to the server. Its IP header always claims a total
        /// length of 60 bytes.
        fn ip(self, protocol: u8, rest: &[u8]) -> Vec<u8> {
            let [src, dst] = [self.client, self.server].map(|it| it.to_bits().to_be_bytes());
            if self.number == 6 {
                return [&[0x60, 0, 0x12, 0x34, 0, 20, protocol, 64][..], &src, &dst, rest]
                    .concat();
            }
            let head = [0x45, 0, 0, 60, 0x12, 0x34, 0x40, 0, 64, protocol, 0, 0];
            [&head[..], &src[12..], &dst[12..], rest].concat()
        }

        /// A fragment that is not the last one. `offset` counts units of 8 bytes.
        fn fragment(self, protocol: u8, offset: u8, rest: &[u8]) -> Vec<u8> {
            if self.number == 6 {
                let header = [protocol, 0, 0, (offset << 3) | 1, 9, 9, 9, 9];
                return self.ip(PROTOCOL_FRAGMENT, &[&header[..], rest].concat());
            }
            let mut packet = self.ip(protocol, rest);
            (packet[6], packet[7]) = (0x20, offset);
            packet
        }

        fn reversed(self) -> Self {
            Self { client: self.server, server: self.client, ..self }
        }

        fn tcp(self, flags: u8) -> Vec<u8> {
            let rest = [0, 0, 0, 7, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
            self.ip(PROTOCOL_TCP, &[&PORTS[..], &rest].concat())
        }

        fn framed(self, rest: &[u8]) -> Vec<u8> {
            ethernet(self.ethertype, rest)
        }

        fn filter(self, protocol: u8, pattern: Pattern) -> Filter {
            let (protocol, version) = (protocol.into(), self.number.into());
            Filter { patterns: [pattern; 2], protocol, version, ..Filter::default() }
        }
    }

    fn ethernet(ethertype: u16, rest: &[u8]) -> Vec<u8> {
        [&[6, 0, 0, 0, 0, 9, 10, 0, 0, 0, 0, 1][..], &ethertype.to_be_bytes(), rest].concat()
    }

    fn parse(frame: &Vec<u8>, ethernet: bool) -> Headers {
        let mut headers = Headers { id: 1, reporter: V6.client, ..Headers::default() };
        read(frame, ethernet, 4789, &mut headers);
        headers
    }

    fn pattern(client: Address, client_port: u16, server_port: u16) -> Pattern {
        Pattern { client: End::new(client, client_port), server: End::new(ANY, server_port) }
    }

    #[test]
    fn a_packet_parses_the_same_in_every_encapsulation() {
        for (ip, underlay) in [(V4, V4), (V4, V6), (V6, V4), (V6, V6)] {
            let unframed = Headers {
                src: ip.client,
                dst: ip.server,
                sport: 40_000,
                dport: 80,
                sequence: 7,
                id: 0x1234,
                length: 60,
                kind: IS_FLOW,
                protocol: PROTOCOL_TCP,
                flags: TCP_SYN,
                version: ip.number,
                ..Headers::default()
            };
            assert_eq!(parse(&ip.tcp(TCP_SYN), false), unframed);
            let framed =
                Headers { to_mac: 0x0600_0000_0009, from_mac: 0x0a00_0000_0001, ..unframed };
            let frame = ip.framed(&ip.tcp(TCP_SYN));
            assert_eq!(parse(&frame, true), framed);
            let vxlan = |port: u16| {
                let header = [8, 0, 0, 0, 0, 16, 0, 0];
                [&[1, 1][..], &port.to_be_bytes(), &[0; 4], &header, &frame].concat()
            };
            let unfragmented = underlay.ip(PROTOCOL_UDP, &vxlan(4789));
            for tunnel in [unfragmented, underlay.fragment(PROTOCOL_UDP, 0, &vxlan(4789))] {
                let tunnelled = Headers { tunnelled: 1, ..framed };
                assert_eq!(parse(&underlay.framed(&tunnel), true), tunnelled);
                assert_eq!(parse(&tunnel, false), tunnelled);
            }
            assert_eq!(parse(&underlay.fragment(PROTOCOL_UDP, 1, &vxlan(4789)), false).kind, 0);
            let other = parse(&underlay.ip(PROTOCOL_UDP, &vxlan(4790)), false);
            assert_eq!((other.protocol, other.dport, other.tunnelled), (PROTOCOL_UDP, 4790, 0));
        }
    }

    #[test]
    fn options_are_skipped() {
        let plain = V4.tcp(TCP_SYN);
        let with_options = [&[0x47][..], &plain[1..20], &[1; 8], &plain[20..]].concat();
        assert_eq!(parse(&with_options, false), parse(&plain, false));
    }

    #[test]
    fn only_the_first_fragment_matches_by_its_ports() {
        for ip in [V4, V6] {
            let wanted = ip.filter(PROTOCOL_UDP, pattern(ANY, 40_000, 80));
            let first = parse(&ip.fragment(PROTOCOL_UDP, 0, &PORTS), false);
            assert!(is_wanted(&wanted, &first) && first.fragment == 1);
            assert_eq!(parse(&ip.fragment(PROTOCOL_UDP, 1, &PORTS), false).kind, 0);
        }
    }

    #[test]
    fn an_error_belongs_to_the_flow_that_it_quotes() {
        for (ip, other) in [(V4, V6), (V6, V4)] {
            let error_quoting = |quote: &[u8]| {
                let message = [&ip.too_big[..], &[0, 0, 0, 0, 5, 0x78], quote].concat();
                parse(&ip.reversed().ip(ip.icmp, &message), false)
            };
            let error = error_quoting(&ip.fragment(PROTOCOL_TCP, 0, &PORTS));
            assert_eq!((error.kind, [error.flags, error.code]), (IS_ERROR, ip.too_big));
            assert_eq!((error.reporter, error.sequence), (ip.server, 1400));
            assert_eq!((error.src, error.dport), (ip.client, 80));
            assert!(is_wanted(&ip.filter(PROTOCOL_TCP, pattern(ANY, 40_000, 0)), &error));
            assert_eq!(error_quoting(&other.tcp(0)).kind, 0);
        }
    }

    #[test]
    fn an_echo_and_its_reply_are_one_flow() {
        for ip in [V4, V6] {
            let wanted = ip.filter(ip.icmp, pattern(ip.client, 77, 0));
            let wants = |from: Version, kind: u8| {
                is_wanted(&wanted, &parse(&from.ip(ip.icmp, &[kind, 0, 0, 0, 0, 77, 0, 1]), false))
            };
            assert!(wants(ip, ip.echo[0]) && wants(ip.reversed(), ip.echo[1]));
            assert!(!wants(ip, 13));
        }
    }

    #[test]
    fn only_matching_packets_are_traced() {
        for (ip, other) in [(V4, V6), (V6, V4)] {
            let (right, wrong) = (pattern(ip.client, 0, 80), pattern(ip.client, 0, 81));
            let filter = ip.filter(PROTOCOL_TCP, right);
            let syn = parse(&ip.tcp(TCP_SYN), false);
            let reversed = Headers { src: ip.server, dst: ip.client, ..syn };
            let answer = Headers { sport: 80, dport: 40_000, ..reversed };
            assert!(is_wanted(&filter, &syn) && is_wanted(&filter, &answer));
            assert!(!is_wanted(&filter, &parse(&ip.tcp(0x18), false)));
            assert!(!is_wanted(&filter, &Headers { protocol: PROTOCOL_UDP, ..syn }));
            assert!(!is_wanted(&filter, &reversed));
            assert!(!is_wanted(&ip.filter(PROTOCOL_TCP, wrong), &syn));
            assert!(is_wanted(&Filter { patterns: [wrong, right], ..filter }, &syn));
            assert!(!is_wanted(&other.filter(PROTOCOL_TCP, Pattern::default()), &syn));
        }
    }

    #[test]
    fn only_the_sctp_handshake_is_traced() {
        let wanted = V6.filter(PROTOCOL_SCTP, pattern(ANY, 0, 80));
        let wants = |chunk: u8| {
            let packet = [&PORTS[..], &[0; 8], &[chunk, 0, 0, 4]].concat();
            is_wanted(&wanted, &parse(&V6.ip(PROTOCOL_SCTP, &packet), false))
        };
        assert_eq!([SCTP_INIT, SCTP_INIT_ACK, SCTP_ABORT, 0].map(wants), [true, true, true, false]);
    }

    #[test]
    fn address_resolution_for_the_destination_is_traced() {
        let (own, sought) = ([10, 0, 0, 3], [10, 0, 0, 2]);
        let request = [&[0, 1, 8, 0, 6, 4, 0, 1][..], &[2; 6], &own, &[0; 6], &sought].concat();
        let target = V6.server.to_bits().to_be_bytes();
        let solicitation = [&[135, 0, 0, 0, 0, 0, 0, 0][..], &target].concat();
        let to_group = Version { server: Address::from_bits(0xff02 << 112), ..V6 };
        for (ip, frame) in [
            (V4, ethernet(ETHERTYPE_ARP, &request)),
            (V6, V6.framed(&to_group.ip(PROTOCOL_ICMPV6, &solicitation))),
        ] {
            let query = parse(&frame, true);
            let filter = ip.filter(0, Pattern::default());
            let wants = |arp: Address| is_wanted(&Filter { arp, ..filter }, &query);
            assert_eq!(query.src, ip.client);
            assert_eq!([ip.server, ip.client, ANY].map(wants), [true, false, false]);
        }
    }

    proptest! {
        #[test]
        fn the_default_filter_matches_nothing(frame: Vec<u8>, ethernet: bool) {
            prop_assert!(!is_wanted(&Filter::default(), &parse(&frame, ethernet)));
        }
    }
}
