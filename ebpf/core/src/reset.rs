//! The TCP reset that refuses a connection, or ends a connection whose backend is gone.

use crate::{
    checksum::{self, fold, sum32},
    family::Address,
    wire::{Ipv4Header, PROTOCOL_TCP, TCP_ACK, TCP_RST, TCP_SYN, TcpHeader},
};

/// The length of a reset's IP packet.
pub const LEN: u16 = 20 + 20;

/// Whether a segment with these flags belongs to an open connection, and so should be reset if its
/// backend is gone. A SYN is excluded because its retransmission may find a backend. A RST is
/// excluded because it must never be answered (RFC 9293 section 3.5.2).
#[inline(always)]
#[must_use]
pub const fn is_midstream(flags: u8) -> bool {
    flags & (TCP_SYN | TCP_ACK | TCP_RST) == TCP_ACK
}

/// The IP header of a reset.
#[inline(always)]
#[must_use]
pub const fn ip_header(src: u32, dst: u32) -> Ipv4Header {
    let mut ip = Ipv4Header {
        version_ihl: 0x45,
        tos: 0,
        total_len_be: LEN.to_be(),
        id_be: 0,
        // DF is set, so the identification may be constant (RFC 6864 section 4.1).
        frag_be: 0x4000_u16.to_be(),
        ttl: 64,
        protocol: PROTOCOL_TCP,
        checksum: 0,
        src,
        dst,
    };
    ip.checksum = checksum::ipv4(&ip);
    ip
}

/// Builds the reset that answers `segment`, without a checksum. Its sequence number is the
/// segment's acknowledgement number, because the peer accepts no other (RFC 5961 section 3.2).
#[inline(always)]
#[must_use]
pub const fn tcp_header(segment: &TcpHeader) -> TcpHeader {
    TcpHeader {
        sport_be: segment.dport_be,
        dport_be: segment.sport_be,
        seq_be: segment.ack_be,
        ack_be: 0,
        data_offset: 5 << 4,
        flags: TCP_RST,
        window_be: 0,
        checksum: 0,
        urgent_be: 0,
    }
}

/// Builds the RST-ACK that refuses a SYN (RFC 9293 section 3.10.7.1).
#[inline(always)]
#[must_use]
pub const fn refusal(syn: &TcpHeader) -> TcpHeader {
    let ack_be = u32::from_be(syn.seq_be).wrapping_add(1).to_be();
    TcpHeader { seq_be: 0, ack_be, flags: TCP_RST | TCP_ACK, ..tcp_header(syn) }
}

/// Returns the two parts of a reset's TCP checksum: the pseudo-header's sum and the TCP header's
/// sum. They are separate because, with checksum offload, the packet carries only the
/// pseudo-header's sum.
#[inline(always)]
#[must_use]
pub fn sums_between<A: Address>(src: A, dst: A, reset: &TcpHeader) -> (u16, u16) {
    let pseudo = checksum::pseudo(src, dst, PROTOCOL_TCP, TcpHeader::LEN as u16);
    let header = sum32(reset.seq_be)
        .wrapping_add(sum32(reset.ack_be))
        .wrapping_add(reset.sport_be as u32)
        .wrapping_add(reset.dport_be as u32)
        .wrapping_add(u16::from_ne_bytes([reset.data_offset, reset.flags]) as u32);
    (fold(pseudo), fold(header))
}

/// Calls [`sums_between`] with the addresses from an IPv4 header.
#[inline(always)]
#[must_use]
pub fn sums(ip: &Ipv4Header, reset: &TcpHeader) -> (u16, u16) {
    sums_between(ip.src, ip.dst, reset)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::TCP_FIN;

    /// Whether the checksum contained in these bytes is correct (RFC 1071).
    fn verifies(bytes: &[u8]) -> bool {
        let words = bytes.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        words.sum::<u32>().is_multiple_of(0xffff)
    }

    #[test]
    fn only_segments_of_open_connections_are_answered() {
        assert!(is_midstream(TCP_ACK) && is_midstream(TCP_ACK | TCP_FIN));
        for flags in [0, TCP_SYN, TCP_SYN | TCP_ACK, TCP_RST, TCP_RST | TCP_ACK] {
            assert!(!is_midstream(flags), "{flags:#x}");
        }
    }

    proptest! {
        #[test]
        fn a_reset_verifies_and_has_the_expected_number(src: u32, dst: u32, bytes: [u8; 20]) {
            let segment = TcpHeader::from_bytes(&bytes).unwrap();
            let (ip, mut reset) = (ip_header(src, dst), tcp_header(&segment));
            prop_assert!(ip.is_valid() && verifies(&ip.to_bytes()));
            let (pseudo, header) = sums(&ip, &reset);
            reset.checksum = !fold(u32::from(pseudo) + u32::from(header));
            let (ip, reset) = (ip.to_bytes(), reset.to_bytes());
            prop_assert!(verifies(&[&ip[12..], &[0, 6, 0, 20], &reset].concat()));
            prop_assert_eq!(&reset[..8], [&bytes[2..4], &bytes[..2], &bytes[8..12]].concat());
        }
    }
}
