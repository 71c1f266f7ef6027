//! Extracts a packet's headers for tracing and matches them against the trace filter.

use mesh_ebpf_abi::trace::{Filter, Headers, IS_ARP, IS_ERROR, IS_FLOW, Pattern};

use crate::{
    icmp,
    wire::{
        ETHERTYPE_ARP, ETHERTYPE_IPV4, ETHERTYPE_IPV6, PROTOCOL_ICMP, PROTOCOL_TCP, PROTOCOL_UDP,
        TCP_RST, TCP_SYN,
    },
};

/// A packet's bytes, wherever they lie.
pub trait Frame {
    /// Returns the four bytes at this offset as a big-endian word, or 0 beyond the end.
    fn word(&self, at: u32) -> u32;
}

const ETHERNET: u32 = 14;
/// VXLAN's first word: a VNI follows (RFC 7348 section 5).
const VXLAN_FLAGS: u32 = 0x0800_0000;
/// The lengths of addresses, and "request" (RFC 826).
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

/// Returns the offset of the payload of the IPv4 header at `ip`.
#[inline(always)]
fn behind(frame: &impl Frame, ip: u32) -> u32 {
    ip.wrapping_add(frame.word(ip) >> 22 & 0x3c)
}

#[inline(always)]
fn protocol(frame: &impl Frame, ip: u32) -> u8 {
    (word(frame, ip, 8) >> 16) as u8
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
        match ethertype(frame, at) {
            ETHERTYPE_IPV4 => {}
            ETHERTYPE_ARP if word(frame, ip, 4) == ARP_REQUEST => {
                headers.src = word(frame, ip, 14);
                headers.dst = word(frame, ip, 24);
                headers.kind = IS_ARP;
                return;
            }
            _ => return,
        }
    }
    let (first, second) = (frame.word(ip), word(frame, ip, 4));
    // Later fragments have no ports.
    if first >> 28 != 4 || second & 0x1fff != 0 {
        return;
    }
    headers.length = first as u16;
    headers.id = (second >> 16) as u16;
    let l4 = behind(frame, ip);
    let message = frame.word(l4);
    let (kind, code) = ((message >> 24) as u8, (message >> 16) as u8);
    let error = protocol(frame, ip) == PROTOCOL_ICMP && icmp::is_error(kind);
    ends(frame, if error { l4.wrapping_add(8) } else { ip }, headers);
    if error && headers.kind == IS_FLOW {
        headers.kind = IS_ERROR;
        headers.flags = kind;
        headers.code = code;
        headers.reporter = word(frame, ip, 12);
        headers.sequence = word(frame, l4, 4) & 0xffff;
    }
}

/// Returns the offset of the inner Ethernet header, or 0 unless this is VXLAN that carries IPv4.
#[inline(always)]
fn inner(frame: &impl Frame, ethernet: bool, port: u16) -> u32 {
    let (ip, carried) = if ethernet {
        (ETHERNET, ethertype(frame, 0))
    } else {
        (0, if frame.word(0) >> 28 == 6 { ETHERTYPE_IPV6 } else { ETHERTYPE_IPV4 })
    };
    let udp = match carried {
        ETHERTYPE_IPV4 if protocol(frame, ip) == PROTOCOL_UDP => behind(frame, ip),
        ETHERTYPE_IPV6 if (word(frame, ip, 4) >> 8) as u8 == PROTOCOL_UDP => ip.wrapping_add(40),
        _ => return 0,
    };
    let at = udp.wrapping_add(16);
    let tunnel = frame.word(udp) as u16 == port
        && word(frame, udp, 8) == VXLAN_FLAGS
        && ethertype(frame, at) == ETHERTYPE_IPV4;
    if tunnel { at } else { 0 }
}

/// Reads addresses and ports of the packet at `ip`.
#[inline(always)]
fn ends(frame: &impl Frame, ip: u32, headers: &mut Headers) {
    headers.protocol = protocol(frame, ip);
    headers.src = word(frame, ip, 12);
    headers.dst = word(frame, ip, 16);
    let l4 = behind(frame, ip);
    let (first, second) = (frame.word(l4), word(frame, l4, 4));
    match headers.protocol {
        PROTOCOL_TCP | PROTOCOL_UDP => {
            headers.sport = (first >> 16) as u16;
            headers.dport = first as u16;
            if headers.protocol == PROTOCOL_TCP {
                headers.sequence = second;
                headers.flags = (word(frame, l4, 12) >> 16) as u8;
            }
        }
        PROTOCOL_ICMP => {
            headers.flags = (first >> 24) as u8;
            headers.sequence = second & 0xffff;
            match headers.flags {
                icmp::ECHO => headers.sport = (second >> 16) as u16,
                icmp::ECHO_REPLY => headers.dport = (second >> 16) as u16,
                _ => return,
            }
        }
        _ => return,
    }
    headers.kind = IS_FLOW;
}

/// Whether a packet is reported. For TCP only SYN and RST segments are. Other segments are
/// numerous, and GRO and GSO merge and split them, so two nodes would not see the same ones.
#[inline(always)]
#[must_use]
pub fn is_wanted(filter: &Filter, packet: &Headers) -> bool {
    match packet.kind {
        IS_ARP => return filter.arp != 0 && packet.dst == filter.arp,
        IS_FLOW if packet.protocol == PROTOCOL_TCP && packet.flags & (TCP_SYN | TCP_RST) == 0 => {
            return false;
        }
        IS_FLOW | IS_ERROR => {}
        _ => return false,
    }
    let [first, second] = &filter.patterns;
    u32::from(packet.protocol) == filter.protocol && (fits(first, packet) || fits(second, packet))
}

#[inline(always)]
fn fits(pattern: &Pattern, packet: &Headers) -> bool {
    let (src, dst) = ((packet.src, packet.sport), (packet.dst, packet.dport));
    let (client, server) =
        ((pattern.client, pattern.client_port), (pattern.server, pattern.server_port));
    (is(client, src) && is(server, dst)) || (is(client, dst) && is(server, src))
}

#[inline(always)]
const fn is((address, port): (u32, u16), end: (u32, u16)) -> bool {
    (address == 0 || address == end.0) && (port == 0 || port == end.1)
}

#[cfg(test)]
mod tests {
    use std::{vec, vec::Vec};

    use proptest::prelude::*;

    use super::*;

    impl Frame for Vec<u8> {
        fn word(&self, at: u32) -> u32 {
            let bytes = self.get(at as usize..).and_then(|rest| rest.first_chunk());
            bytes.map_or(0, |bytes| u32::from_be_bytes(*bytes))
        }
    }

    const CLIENT: u32 = 0x0a00_0003;
    const SERVER: u32 = 0x0a00_0002;

    fn ip(protocol: u8, (src, dst): (u32, u32), options: u8, rest: &[u8]) -> Vec<u8> {
        let head = [0x45 + options, 0, 0, 60, 0x12, 0x34, 0x40, 0, 64, protocol, 0, 0];
        let options = vec![1; usize::from(options) * 4];
        [&head[..], &src.to_be_bytes(), &dst.to_be_bytes(), &options, rest].concat()
    }

    fn ethernet(ethertype: u16, rest: &[u8]) -> Vec<u8> {
        [&[6, 0, 0, 0, 0, 9, 10, 0, 0, 0, 0, 1][..], &ethertype.to_be_bytes(), rest].concat()
    }

    /// From port 40000 to port 80.
    fn tcp(flags: u8, options: u8) -> Vec<u8> {
        let header = [0x9c, 0x40, 0, 80, 0, 0, 0, 7, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0];
        ip(PROTOCOL_TCP, (CLIENT, SERVER), options, &header)
    }

    fn seen(frame: &Vec<u8>, ethernet: bool) -> Headers {
        let mut headers = Headers { id: 1, reporter: 1, ..Headers::default() };
        read(frame, ethernet, 4789, &mut headers);
        headers
    }

    fn filter(pattern: Pattern) -> Filter {
        Filter { until_ns: 0, patterns: [pattern; 2], protocol: PROTOCOL_TCP.into(), arp: 0 }
    }

    #[test]
    fn a_packet_reads_the_same_in_every_wrapping() {
        let bare = Headers {
            src: CLIENT,
            dst: SERVER,
            sport: 40_000,
            dport: 80,
            sequence: 7,
            id: 0x1234,
            length: 60,
            kind: IS_FLOW,
            protocol: PROTOCOL_TCP,
            flags: TCP_SYN,
            ..Headers::default()
        };
        assert_eq!(seen(&tcp(TCP_SYN, 0), false), bare);
        assert_eq!(seen(&tcp(TCP_SYN, 2), false), bare);
        let framed = Headers { to_mac: 0x0600_0000_0009, from_mac: 0x0a00_0000_0001, ..bare };
        let frame = ethernet(ETHERTYPE_IPV4, &tcp(TCP_SYN, 0));
        assert_eq!(seen(&frame, true), framed);
        let vxlan = |port: u16| {
            [&[1, 1][..], &port.to_be_bytes(), &[0; 4], &[8, 0, 0, 0, 0, 16, 0, 0], &frame].concat()
        };
        let over_v4 = |port| ethernet(ETHERTYPE_IPV4, &ip(PROTOCOL_UDP, (1, 2), 0, &vxlan(port)));
        let v6 = [&[0x60, 0, 0, 0, 0, 0, PROTOCOL_UDP, 64][..], &[0; 32], &vxlan(4789)].concat();
        for tunnel in [over_v4(4789), ethernet(ETHERTYPE_IPV6, &v6)] {
            assert_eq!(seen(&tunnel, true), Headers { tunnelled: 1, ..framed });
            assert_eq!(seen(&tunnel[14..].to_vec(), false), Headers { tunnelled: 1, ..framed });
        }
        let other = seen(&over_v4(4790), true);
        assert_eq!((other.protocol, other.dport, other.tunnelled), (PROTOCOL_UDP, 4790, 0));
    }

    #[test]
    fn an_error_is_of_the_flow_that_it_quotes() {
        let message = [&[3, 4, 0, 0, 0, 0, 5, 0x78][..], &tcp(0, 0)[..28]].concat();
        let error = seen(&ip(PROTOCOL_ICMP, (99, CLIENT), 0, &message), false);
        let Headers { kind, flags, code, reporter, sequence, src, dport, .. } = error;
        assert_eq!((kind, flags, code, reporter, sequence), (IS_ERROR, 3, 4, 99, 1400));
        assert_eq!((src, dport), (CLIENT, 80));
        assert!(is_wanted(&filter(Pattern { client_port: 40_000, ..Pattern::default() }), &error));
    }

    #[test]
    fn an_echo_and_its_reply_are_one_flow() {
        let echo = |kind, ends| ip(PROTOCOL_ICMP, ends, 0, &[kind, 0, 0, 0, 0, 77, 0, 1]);
        let wanted = Filter {
            protocol: PROTOCOL_ICMP.into(),
            ..filter(Pattern { client: CLIENT, client_port: 77, ..Pattern::default() })
        };
        assert!(is_wanted(&wanted, &seen(&echo(8, (CLIENT, SERVER)), false)));
        assert!(is_wanted(&wanted, &seen(&echo(0, (SERVER, CLIENT)), false)));
        assert!(!is_wanted(&wanted, &seen(&echo(13, (CLIENT, SERVER)), false)));
    }

    #[test]
    fn only_what_was_asked_for_is_wanted() {
        let pattern = Pattern { client: CLIENT, server_port: 80, ..Pattern::default() };
        let syn = seen(&tcp(TCP_SYN, 0), false);
        let answer = Headers { src: SERVER, dst: CLIENT, sport: 80, dport: 40_000, ..syn };
        assert!(is_wanted(&filter(pattern), &syn) && is_wanted(&filter(pattern), &answer));
        assert!(!is_wanted(&filter(pattern), &seen(&tcp(0x18, 0), false)));
        assert!(!is_wanted(&filter(pattern), &Headers { protocol: PROTOCOL_UDP, ..syn }));
        assert!(!is_wanted(&filter(pattern), &Headers { src: SERVER, dst: CLIENT, ..syn }));
        let other = Pattern { server_port: 81, ..pattern };
        assert!(!is_wanted(&filter(other), &syn));
        assert!(is_wanted(&Filter { patterns: [other, pattern], ..filter(other) }, &syn));
        let mut later = tcp(TCP_SYN, 0);
        later[7] = 1;
        assert_eq!(seen(&later, false).kind, 0);
    }

    #[test]
    fn a_question_for_the_destination_is_wanted() {
        let (own, asked) = (CLIENT.to_be_bytes(), SERVER.to_be_bytes());
        let request = [&[0, 1, 8, 0, 6, 4, 0, 1][..], &[2; 6], &own, &[0; 6], &asked].concat();
        let arp = seen(&ethernet(ETHERTYPE_ARP, &request), true);
        let wants = |address| is_wanted(&Filter { arp: address, ..Filter::default() }, &arp);
        assert_eq!((arp.src, wants(SERVER), wants(CLIENT), wants(0)), (CLIENT, true, false, false));
    }

    proptest! {
        #[test]
        fn a_filter_that_was_never_set_wants_nothing(frame: Vec<u8>, ethernet: bool) {
            prop_assert!(!is_wanted(&Filter::default(), &seen(&frame, ethernet)));
        }
    }
}
