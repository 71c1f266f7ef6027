//! The type of service in tunnels: what the outer header takes from the inner one, and what a
//! congestion mark of the underlay does to the inner packet (RFC 6040).

use crate::checksum;

/// The ECN field of the type of service. A congestion mark sets both bits.
pub const MASK: u8 = 0b11;

/// The start of a frame: its Ethernet header, and its IP header up to IPv4's checksum.
pub type Head = [u8; 26];

/// The outer header's type of service.
#[inline(always)]
#[must_use]
pub const fn outer(inner_tos: u8, copies_ecn: bool, copies_dscp: bool) -> u8 {
    inner_tos & (if copies_ecn { MASK } else { 0 } | if copies_dscp { !MASK } else { 0 })
}

/// Whether a type of service has the congestion mark.
#[inline(always)]
#[must_use]
pub const fn is_congested(tos: u8) -> bool {
    tos & MASK == MASK
}

/// A frame's type of service or traffic class. It is `None` if the frame is not IP.
#[inline(always)]
#[must_use]
pub const fn tos(head: &Head) -> Option<u8> {
    match [head[12], head[13]] {
        [0x08, 0x00] => Some(head[15]),
        [0x86, 0xdd] => Some(head[14] << 4 | head[15] >> 4),
        _ => None,
    }
}

/// Gives a frame the congestion mark. Returns `false` if its sender does not use ECN: only the loss
/// of the packet tells such a sender of the congestion.
#[inline(always)]
#[must_use]
pub const fn mark(head: &mut Head) -> bool {
    let Some(tos) = tos(head) else { return true };
    if tos & MASK == 0 {
        return false;
    }
    if head[12] == 0x08 {
        let from = u16::from_ne_bytes([head[14], tos]);
        let to = u16::from_ne_bytes([head[14], tos | MASK]);
        let sum = checksum::update16(u16::from_ne_bytes([head[24], head[25]]), from, to);
        [head[24], head[25]] = sum.to_ne_bytes();
        head[15] |= MASK;
    } else {
        head[15] |= MASK << 4;
    }
    true
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::Ipv4Header;

    proptest! {
        #[test]
        fn a_mark_changes_only_the_ecn_bits_and_the_checksum(mut frame: [u8; 34], v6: bool) {
            frame[12..14].copy_from_slice(if v6 { &[0x86, 0xdd] } else { &[8, 0] });
            let header = |frame: &[u8; 34]| Ipv4Header::from_bytes(&frame[14..]).unwrap();
            let sum = checksum::ipv4(&header(&frame));
            frame[24..26].copy_from_slice(&sum.to_ne_bytes());
            let mut marked = frame;
            let head = marked.first_chunk_mut().unwrap();
            let before = tos(head).unwrap();
            prop_assert_eq!(mark(head), before & 3 != 0);
            prop_assert_eq!(tos(head), Some(if before & 3 == 0 { before } else { before | 3 }));
            if !v6 {
                // Compare modulo 0xffff, because 0 and 0xffff are equal in one's complement.
                let ip = header(&marked);
                prop_assert_eq!(ip.checksum % 0xffff, checksum::ipv4(&ip) % 0xffff);
                marked[24..26].copy_from_slice(&frame[24..26]);
            }
            marked[15] = frame[15];
            prop_assert_eq!(marked, frame);
        }
    }
}
