//! ICMP: rewrites packets into echo replies or "fragmentation needed" errors, and parses errors
//! about translated flows.

pub use crate::icmp_types::v4::{
    ECHO, ECHO_REPLY, PARAMETER_PROBLEM, TIME_EXCEEDED, UNREACHABLE, is_error,
};
use crate::{
    checksum,
    hash::Tuple,
    wire::{IcmpHeader, Ipv4Header, PROTOCOL_ICMP},
};

/// A code of [`UNREACHABLE`]: port unreachable.
pub const PORT_UNREACHABLE: u8 = 3;
/// A code of [`UNREACHABLE`]: fragmentation needed and DF set (RFC 1191 section 4).
pub const FRAGMENTATION_NEEDED: u8 = 4;

/// How many bytes of the packet an error quotes: its IP header and 8 more (RFC 792).
pub const QUOTE: usize = 28;
/// The length of an ICMP error, including its IP header.
pub const ERROR_LEN: u16 = 20 + 8 + 28;

/// The checksum of the reply to an echo request: only the type changes.
#[inline(always)]
#[must_use]
pub const fn echo_reply_checksum(request: &IcmpHeader) -> u16 {
    let from = u16::from_ne_bytes([request.kind, request.code]);
    let to = u16::from_ne_bytes([ECHO_REPLY, request.code]);
    checksum::update16(request.checksum, from, to)
}

/// Builds a "destination unreachable" error for a packet whose first bytes are `quote`. `mtu` is
/// the next-hop MTU for [`FRAGMENTATION_NEEDED`], and 0 for other codes.
#[inline(always)]
#[must_use]
pub const fn unreachable(
    source: u32,
    sender: u32,
    code: u8,
    mtu: u16,
    quote: &[u32; QUOTE / 4],
) -> (Ipv4Header, IcmpHeader) {
    let mut ip = Ipv4Header {
        version_ihl: 0x45,
        // Precedence 6, as RFC 1812 section 4.3.2.5 asks of routers' errors.
        tos: 0xc0,
        total_len_be: ERROR_LEN.to_be(),
        id_be: 0,
        frag_be: 0,
        ttl: 64,
        protocol: PROTOCOL_ICMP,
        checksum: 0,
        src: source,
        dst: sender,
    };
    ip.checksum = checksum::ipv4(&ip);
    let mut icmp =
        IcmpHeader { kind: UNREACHABLE, code, checksum: 0, id_be: 0, value_be: mtu.to_be() };
    icmp.checksum = checksum::icmp(&icmp, checksum::sum_words(quote));
    (ip, icmp)
}

/// The tuple of the packet that an error quotes.
#[inline(always)]
#[must_use]
pub const fn quoted(ip: &Ipv4Header, sport_be: u16, dport_be: u16) -> Tuple {
    Tuple { src: ip.src, dst: ip.dst, sport_be, dport_be, protocol: ip.protocol }
}

/// The tuple of the packet that would answer this one.
#[inline(always)]
#[must_use]
pub const fn reversed<A: Copy>(tuple: &Tuple<A>) -> Tuple<A> {
    Tuple {
        src: tuple.dst,
        dst: tuple.src,
        sport_be: tuple.dport_be,
        dport_be: tuple.sport_be,
        protocol: tuple.protocol,
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    /// Whether the checksum in a message is correct (RFC 1071).
    fn verifies(bytes: &[u8]) -> bool {
        let sum: u32 = bytes.chunks(2).map(|w| u32::from(u16::from_be_bytes([w[0], w[1]]))).sum();
        let sum = (sum & 0xffff) + (sum >> 16);
        (sum & 0xffff) + (sum >> 16) == 0xffff
    }

    proptest! {
        #[test]
        fn echo_replies_verify(id: u16, seq: u16, body: [u32; 6]) {
            let mut message =
                IcmpHeader { kind: ECHO, code: 0, checksum: 0, id_be: id, value_be: seq };
            let sum = checksum::sum_words(&body);
            message.checksum = checksum::icmp(&message, sum);
            message.checksum = echo_reply_checksum(&message);
            message.kind = ECHO_REPLY;
            let mut bytes: Vec<u8> = message.to_bytes().to_vec();
            body.iter().for_each(|word| bytes.extend(word.to_ne_bytes()));
            prop_assert!(verifies(&bytes));
        }

        #[test]
        fn errors_verify_and_carry_the_mtu(source: u32, sender: u32, mtu: u16, quote: [u32; 7]) {
            let (ip, icmp) = unreachable(source, sender, FRAGMENTATION_NEEDED, mtu, &quote);
            prop_assert!(ip.is_valid() && verifies(&ip.to_bytes()));
            prop_assert_eq!(u16::from_be(ip.total_len_be), ERROR_LEN);
            let mut bytes: Vec<u8> = icmp.to_bytes().to_vec();
            quote.iter().for_each(|word| bytes.extend(word.to_ne_bytes()));
            prop_assert!(verifies(&bytes));
            prop_assert_eq!((bytes[0], bytes[1]), (3, 4));
            prop_assert_eq!([bytes[6], bytes[7]], mtu.to_be_bytes());
            prop_assert_eq!(bytes.len() + 20, usize::from(ERROR_LEN));
        }

        #[test]
        fn reversing_twice_is_the_identity(
            src: u32,
            dst: u32,
            sport_be: u16,
            dport_be: u16,
            protocol: u8,
        ) {
            let tuple = Tuple { src, dst, sport_be, dport_be, protocol };
            prop_assert_eq!(reversed(&reversed(&tuple)), tuple);
        }
    }
}
