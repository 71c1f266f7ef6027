//! Splits a UDP datagram that exceeds the path MTU into IP fragments (RFC 791, RFC 8200).
//!
//! The kernel would fragment at the MTU of its route. It does not know the path MTU that probes
//! have found, so its fragments would be lost on a path that drops large packets silently.

use std::{
    net::{IpAddr, SocketAddr},
    ops::Range,
};

use crate::{
    checksum::{self, Sum},
    packet::{FRAGMENT, UDP, put16},
    wire::DATAGRAM_MAX,
};

const UDP_HEADER: usize = 8;
/// The length of IPv6's fragment header.
const FRAGMENT_HEADER: usize = 8;
/// The TTL or hop limit of the fragments. The BPF programs use the same value for the packets that
/// they encrypt.
const HOP_LIMIT: u8 = 64;

/// The source and the destination address.
enum Addresses {
    V4([[u8; 4]; 2]),
    V6([[u8; 16]; 2]),
}

impl Addresses {
    fn new(from: IpAddr, to: IpAddr) -> Option<Self> {
        match (from, to) {
            (IpAddr::V4(from), IpAddr::V4(to)) => Some(Self::V4([from.octets(), to.octets()])),
            (IpAddr::V6(from), IpAddr::V6(to)) => Some(Self::V6([from.octets(), to.octets()])),
            _ => None,
        }
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::V4(both) => both.as_flattened(),
            Self::V6(both) => both.as_flattened(),
        }
    }

    /// Appends the IP headers of the fragment that holds this part of an IP payload.
    fn write_headers(&self, id: u32, part: Range<usize>, more: bool, out: &mut Vec<u8>) {
        let (offset, length) = (part.start as u16, part.len() as u16);
        match self {
            Self::V4(_) => {
                let mut header = [0; 20];
                (header[0], header[8], header[9]) = (0x45, HOP_LIMIT, UDP);
                put16(&mut header, 2, 20 + length);
                // Avoid an IP id of 0. The kernel would replace it with a different value in each
                // fragment, which would break reassembly.
                put16(&mut header, 4, (id as u16).max(1));
                put16(&mut header, 6, (u16::from(more) << 13) | (offset / 8));
                header[12..].copy_from_slice(self.bytes());
                let sum = Sum::of(&header).checksum();
                header[10..12].copy_from_slice(&sum);
                out.extend_from_slice(&header);
            }
            Self::V6(_) => {
                let mut header = [0; 40 + FRAGMENT_HEADER];
                (header[0], header[6], header[7], header[40]) = (0x60, FRAGMENT, HOP_LIMIT, UDP);
                put16(&mut header, 4, FRAGMENT_HEADER as u16 + length);
                header[8..40].copy_from_slice(self.bytes());
                put16(&mut header, 42, offset | u16::from(more));
                header[44..].copy_from_slice(&id.to_be_bytes());
                out.extend_from_slice(&header);
            }
        }
    }
}

/// Splits the UDP payload `datagram` into IP fragments without DF, which replace the content of
/// `out`. `limit` is the largest UDP payload that fits in one packet on the path. Returns the
/// length of each fragment but the last, which may be shorter.
///
/// The datagram must end with an ESP packet's ICV, because the fragments' IP id is taken from its
/// last bytes. That way off-path attackers cannot predict ids (RFC 7739), and no counter has to
/// outlive the process.
///
/// Returns `None` if the datagram exceeds [`DATAGRAM_MAX`], or the addresses differ in family.
#[must_use]
pub fn split(
    (from, to): (SocketAddr, SocketAddr),
    datagram: &[u8],
    limit: usize,
    out: &mut Vec<u8>,
) -> Option<usize> {
    if datagram.len() > DATAGRAM_MAX {
        return None;
    }
    let addresses = Addresses::new(from.ip(), to.ip())?;
    let id = u32::from_be_bytes(*datagram.last_chunk()?);
    let total = UDP_HEADER + datagram.len();
    let mut udp = [0; UDP_HEADER];
    put16(&mut udp, 0, from.port());
    put16(&mut udp, 2, to.port());
    put16(&mut udp, 4, total as u16);
    let pseudo = checksum::pseudo(addresses.bytes(), UDP, total);
    let sum = pseudo.plus(Sum::of(&udp)).plus(Sum::of(datagram)).checksum();
    // In UDP, a checksum of 0 means that there is none.
    let sum = if sum == [0; 2] { [0xff; 2] } else { sum };
    udp[6..].copy_from_slice(&sum);

    let capacity = UDP_HEADER + limit.clamp(FRAGMENT_HEADER, DATAGRAM_MAX);
    let capacity = if from.is_ipv6() { capacity - FRAGMENT_HEADER } else { capacity };
    // Offsets count in units of eight bytes.
    let step = capacity & !7;
    let mut first = None;
    out.clear();
    for start in (0..total).step_by(step) {
        let end = total.min(start + step);
        addresses.write_headers(id, start..end, end < total, out);
        if start == 0 {
            out.extend_from_slice(&udp);
        }
        out.extend_from_slice(&datagram[start.saturating_sub(UDP_HEADER)..end - UDP_HEADER]);
        first = first.or(Some(out.len()));
    }
    first
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{checksum::tests::naive, packet::get16};

    fn ends(v6: bool) -> (SocketAddr, SocketAddr) {
        let (from, to) = match v6 {
            false => ("192.0.2.1:61000", "192.0.2.2:4500"),
            true => ("[2001:db8::1]:61000", "[2001:db8::2]:4500"),
        };
        (from.parse().unwrap(), to.parse().unwrap())
    }

    #[test]
    fn the_largest_datagram_is_that_of_ipv4() {
        for v6 in [false, true] {
            let fits = |length: usize| split(ends(v6), &vec![0; length], 1472, &mut Vec::new());
            assert!(fits(DATAGRAM_MAX).is_some() && fits(DATAGRAM_MAX + 1).is_none());
        }
    }

    proptest! {
        #[test]
        fn fragments_fit_the_path_and_reassemble(
            v6 in any::<bool>(),
            limit in 500usize..1500,
            excess in 1usize..4000,
            seed in any::<u8>(),
        ) {
            let datagram: Vec<u8> = (0..limit + excess).map(|at| (at / 3) as u8 & seed).collect();
            let mut out = vec![1; 9];
            let length = split(ends(v6), &datagram, limit, &mut out).unwrap();
            let (ip, headers, id, addresses): (usize, usize, Range<usize>, Range<usize>) =
                if v6 { (40, 48, 44..48, 8..40) } else { (20, 20, 4..6, 12..20) };
            prop_assert!(length <= ip + 8 + limit && length > ip + limit);
            let mut joined = Vec::new();
            for packet in out.chunks(length) {
                let more = joined.len() + packet.len() - headers < 8 + datagram.len();
                let (offset, more) = (joined.len() as u16, u16::from(more));
                prop_assert_eq!(&packet[id.clone()], &out[id.clone()]);
                if v6 {
                    prop_assert_eq!(usize::from(get16(packet, 4)), packet.len() - 40);
                    prop_assert_eq!(get16(packet, 42), offset + more);
                } else {
                    prop_assert_eq!(usize::from(get16(packet, 2)), packet.len());
                    prop_assert_eq!(get16(packet, 6), offset / 8 + more * 0x2000);
                    prop_assert_eq!(naive(&packet[..20]), 0xffff);
                    prop_assert_ne!(get16(packet, 4), 0);
                }
                joined.extend_from_slice(&packet[headers..]);
            }
            prop_assert_eq!(&joined[8..], &datagram[..]);
            prop_assert_eq!((get16(&joined, 0), get16(&joined, 2)), (61_000, 4500));
            prop_assert_eq!(usize::from(get16(&joined, 4)), joined.len());
            let summed = [&out[addresses], &[0, UDP][..], &joined[4..6], &joined[..]].concat();
            prop_assert_eq!(naive(&summed), 0xffff);
        }
    }
}
