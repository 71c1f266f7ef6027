//! VXLAN headers (RFC 7348 section 5), written and checked.

use crate::{
    checksum, hash,
    mac::Mac,
    wire::{ETHERTYPE_IPV4, EthHeader, IPV4_DF, Ipv4Header, PROTOCOL_UDP, UdpHeader, VxlanHeader},
};

/// The I flag: the VNI is valid. All other bits are reserved: sent as zero, ignored on receipt.
const FLAG_VNI: u32 = 0x0800_0000;
/// The outer time to live: the default for a new packet, which the kernel's VXLAN device uses too.
pub const TTL: u8 = 64;
/// The bytes that the UDP, VXLAN and inner Ethernet headers add to an inner IP packet.
const INNER: u16 = 8 + 8 + 14;

/// The parameters for building the outer headers.
#[derive(Debug, Clone, Copy)]
pub struct Encap {
    /// This node's VTEP, in network order.
    pub src: u32,
    /// The peer's VTEP, in network order.
    pub dst: u32,
    /// The network.
    pub vni: u32,
    /// VXLAN's port, network order.
    pub port_be: u16,
    /// The flow's hash.
    pub hash: u32,
    /// The inner packet's length including its IP header, before any GSO segmentation.
    pub inner_len: u16,
    /// The outer header's DSCP and ECN, from [`ecn::outer`](crate::ecn::outer).
    pub tos: u8,
}

/// The outer IP, UDP and VXLAN headers.
///
/// DF is set: the overlay's MTU is derived from the underlay's, so a packet that does not fit
/// should cause a visible error instead of being fragmented. With DF the IP id may be 0 (RFC 6864
/// section 4.1). The UDP checksum is 0, as RFC 7348 recommends for IPv4.
#[inline(always)]
#[must_use]
pub const fn outer(encap: &Encap) -> (Ipv4Header, UdpHeader, VxlanHeader) {
    let udp_len = encap.inner_len.saturating_add(INNER);
    let mut ip = Ipv4Header {
        version_ihl: 0x45,
        tos: encap.tos,
        total_len_be: udp_len.saturating_add(20).to_be(),
        id_be: 0,
        frag_be: IPV4_DF.to_be(),
        ttl: TTL,
        protocol: PROTOCOL_UDP,
        checksum: 0,
        src: encap.src,
        dst: encap.dst,
    };
    ip.checksum = checksum::ipv4(&ip);
    (ip, udp(encap.hash, encap.port_be, encap.inner_len), vxlan(encap.vni))
}

/// The outer UDP header. Its checksum is 0 over IPv6 too, as RFC 6935 allows for tunnels.
#[inline(always)]
#[must_use]
pub const fn udp(hash: u32, port_be: u16, inner_len: u16) -> UdpHeader {
    UdpHeader {
        sport_be: hash::source_port(hash).to_be(),
        dport_be: port_be,
        len_be: inner_len.saturating_add(INNER).to_be(),
        checksum: 0,
    }
}

/// The first word of an outer IPv6 header: its traffic class, and a flow label for ECMP (RFC 6438).
#[inline(always)]
#[must_use]
pub const fn class_and_label_be(hash: u32, tos: u8) -> u32 {
    (6 << 28 | (tos as u32) << 20 | hash >> 12).to_be()
}

/// The VXLAN header of a network.
#[inline(always)]
#[must_use]
pub const fn vxlan(vni: u32) -> VxlanHeader {
    VxlanHeader { flags_be: FLAG_VNI.to_be(), vni_be: (vni << 8).to_be() }
}

/// The inner Ethernet header of an IPv4 packet.
#[inline(always)]
#[must_use]
pub const fn ethernet(dst: Mac, src: Mac) -> EthHeader {
    EthHeader { dst: dst.words(), src: src.words(), ethertype_be: ETHERTYPE_IPV4.to_be() }
}

/// The VNI of a VXLAN header; `None` without the I flag.
#[inline(always)]
#[must_use]
pub const fn vni(header: &VxlanHeader) -> Option<u32> {
    if header.flags_be & FLAG_VNI.to_be() == 0 {
        return None;
    }
    Some(u32::from_be(header.vni_be) >> 8)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn outer_headers_round_trip(
            src: u32,
            dst: u32,
            network in 0u32..1 << 24,
            hash: u32,
            inner_len in 20u16..65_000,
            tos: u8,
        ) {
            let port_be = 4789_u16.to_be();
            let (ip, udp, vxlan) =
                outer(&Encap { src, dst, vni: network, port_be, hash, inner_len, tos });
            prop_assert_eq!(vni(&vxlan), Some(network));
            prop_assert!(ip.is_valid() && ip.dont_fragment() && !ip.is_fragment());
            prop_assert_eq!(ip.checksum, checksum::ipv4(&ip));
            prop_assert_eq!(ip.tos, tos);
            let len = u16::from_be(ip.total_len_be);
            prop_assert_eq!(u32::from(len), u32::from(inner_len) + 50);
            prop_assert_eq!(u16::from_be(udp.len_be), len - 20);
            // The reserved bytes are zero.
            let bytes = vxlan.to_bytes();
            prop_assert_eq!((&bytes[..4], bytes[7]), (&[8, 0, 0, 0][..], 0));
        }

        #[test]
        fn the_flag_is_required(bytes: [u8; 8]) {
            let header = VxlanHeader::from_bytes(&bytes).unwrap();
            let expected = u32::from_be_bytes([0, bytes[4], bytes[5], bytes[6]]);
            prop_assert_eq!(vni(&header), (bytes[0] & 8 != 0).then_some(expected));
        }
    }
}
