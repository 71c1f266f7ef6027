//! ICMPv6 (RFC 4443), and the part of neighbour discovery (RFC 4861) that the BPF programs answer
//! themselves.

pub use crate::icmp_types::v6::{ECHO, ECHO_REPLY, SOLICITATION, TOO_BIG, UNREACHABLE, is_error};
use crate::{
    checksum::{self, sum32},
    family::{Address, V6},
    icmp_types::v6::ADVERTISEMENT,
    mac::Mac,
    wire::{IcmpHeader, PROTOCOL_ICMPV6},
};

/// A code of [`UNREACHABLE`]: there is no route.
pub const NO_ROUTE: u8 = 0;
/// A code of [`UNREACHABLE`]: port unreachable.
pub const PORT_UNREACHABLE: u8 = 4;

/// Every IPv6 link carries packets of this size, and no sender accepts a smaller path MTU.
pub const MTU_MIN: u32 = 1280;
/// How many bytes of the offending packet an ICMPv6 error quotes: the IPv6 header, a fragment
/// header, and 8 bytes of the transport header.
pub const QUOTE: usize = 56;
/// The length of an error without its IP header.
pub const ERROR_LEN: u16 = 8 + 56;
/// The length of a neighbour advertisement without its IP header.
pub const ADVERTISEMENT_LEN: u16 = 8 + 16 + 8;
/// The hop limit of neighbour discovery messages. Any router would lower it, so it proves that the
/// sender is on the link.
pub const NEIGHBOUR_HOPS: u8 = 255;

/// Sets the checksum of a message of `len` bytes, whose body has the given sum.
#[inline(always)]
fn with_checksum(mut header: IcmpHeader, src: V6, dst: V6, len: u16, body: u32) -> IcmpHeader {
    let pseudo = checksum::pseudo(src, dst, PROTOCOL_ICMPV6, len);
    header.checksum = checksum::icmp(&header, body.wrapping_add(pseudo));
    header
}

/// Builds the header of an ICMPv6 error. `quote` is the one's complement sum of the [`QUOTE`]
/// quoted bytes. `mtu` is 0 unless the type is [`TOO_BIG`].
#[inline(always)]
#[must_use]
pub fn error(src: V6, dst: V6, [kind, code]: [u8; 2], mtu: u16, quote: u32) -> IcmpHeader {
    let header = IcmpHeader { kind, code, checksum: 0, id_be: 0, value_be: mtu.to_be() };
    with_checksum(header, src, dst, ERROR_LEN, quote)
}

/// Builds a neighbour advertisement that resolves `target` to `mac`, and returns its ICMPv6 header
/// and its link-layer address option. The caller must put `target` between the two, and use it as
/// the source address.
#[inline(always)]
#[must_use]
pub fn advertisement(target: V6, requester: V6, mac: Mac) -> (IcmpHeader, [u16; 4]) {
    const ROUTER: u16 = 0x8000;
    const SOLICITED_AND_OVERRIDE: u16 = 0x6000;
    // The option's type is "target link-layer address", and its length is one unit of 8 bytes.
    const OPTION: u16 = u16::from_ne_bytes([2, 1]);
    let flags = SOLICITED_AND_OVERRIDE | if mac == Mac::GATEWAY { ROUTER } else { 0 };
    let header =
        IcmpHeader { kind: ADVERTISEMENT, code: 0, checksum: 0, id_be: flags.to_be(), value_be: 0 };
    let [a, b, c] = mac.words();
    let option = sum32(u32::from(OPTION) << 16 | u32::from(a))
        .wrapping_add(sum32(u32::from(b) << 16 | u32::from(c)));
    let body = target.sum().wrapping_add(option);
    (with_checksum(header, target, requester, ADVERTISEMENT_LEN, body), [OPTION, a, b, c])
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    /// Whether the checksum in an ICMPv6 message is correct (RFC 8200 section 8.1).
    fn verifies(src: [u8; 16], dst: [u8; 16], message: &[u8]) -> bool {
        let all = [&src[..], &dst, &[0, message.len() as u8, 0, 58], message].concat();
        let words = all.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        words.sum::<u32>().is_multiple_of(0xffff)
    }

    proptest! {
        #[test]
        fn errors_verify_and_carry_the_mtu(
            src: [u8; 16],
            dst: [u8; 16],
            mtu: u16,
            quote: [u32; 14],
        ) {
            let sum = checksum::sum_words(&quote);
            let header = error(V6::narrow(src), V6::narrow(dst), [TOO_BIG, 0], mtu, sum);
            let mut bytes: Vec<u8> = header.to_bytes().to_vec();
            bytes.extend(quote.iter().flat_map(|word| word.to_ne_bytes()));
            prop_assert!(verifies(src, dst, &bytes));
            prop_assert_eq!(&bytes[4..8], u32::from(mtu).to_be_bytes());
        }

        #[test]
        fn advertisements_verify_and_name_the_mac(
            target: [u8; 16],
            requester: [u8; 16],
            id in 0u8..3,
        ) {
            let mac = Mac::new(2, id.into());
            let (header, option) = advertisement(V6::narrow(target), V6::narrow(requester), mac);
            let mut bytes = [&header.to_bytes()[..], &target].concat();
            bytes.extend(option.iter().flat_map(|word| word.to_ne_bytes()));
            prop_assert!(verifies(target, requester, &bytes));
            prop_assert_eq!(bytes[4], if id == 0 { 0xe0 } else { 0x60 });
            prop_assert_eq!(&bytes[24..], [2, 1, 2, 0, 0, 0, 0, id]);
        }
    }
}
