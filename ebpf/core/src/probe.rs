//! Validates and answers data path probes. `mesh_dataplane::probe` defines their format.

use mesh_ebpf_abi::Counter;

use crate::{
    checksum,
    mac::{self, Mac},
    wire::{EthHeader, Ipv4Header, ProbeHeader, UdpHeader, VxlanHeader},
};

/// The VNI of probes, which no network uses.
pub const VNI: u32 = 0;
/// IEEE 802 local experimental EtherType 1.
pub const ETHERTYPE: u16 = 0x88b5;
/// A request.
pub const REQUEST: u8 = 1;
/// A reply.
pub const REPLY: u8 = 2;
const MAGIC: [u16; 2] = [0x6d73_u16.to_be(), 0x6850_u16.to_be()];
/// The version of the probe format.
pub const VERSION: u8 = 1;
/// A probe's minimum UDP length: the UDP, VXLAN and Ethernet headers, and the 32-byte probe.
/// Padding may follow.
const UDP_LEN: u16 = 8 + 8 + 14 + 32;
/// The TTL of a reply, whatever TTL the request arrived with.
pub const TTL: u8 = 64;

/// The length of a probe's headers, from the outer Ethernet header through the probe header.
pub const HEADERS: usize = 14 + 20 + 8 + 8 + 14 + 8;
/// The length of a probe's headers on an IPv6 underlay.
pub const HEADERS_V6: usize = HEADERS + 20;

/// Checks that this node should answer a probe. `own` is this node's number, and `sender` is the
/// node whose VTEP is the outer source.
///
/// # Errors
///
/// Returns the drop reason if the probe must not be answered.
#[inline(always)]
pub const fn check(
    vxlan: &VxlanHeader,
    inner: &EthHeader,
    udp: &UdpHeader,
    head: &ProbeHeader,
    own: u64,
    sender: u64,
) -> Result<(), Counter> {
    let request = is_request(head);
    let network = match crate::tunnel::vni(vxlan) {
        Some(vni) => vni == 0,
        None => false,
    };
    let to = Mac::from_words(inner.dst).0 == Mac::new(mac::MESH_RETURN, own).0;
    let from = Mac::from_words(inner.src).0 == Mac::new(mac::MESH_RETURN, sender).0;
    let complete = u16::from_be(udp.len_be) >= UDP_LEN;
    if request && network && to && from && complete { Ok(()) } else { Err(Counter::DropProbe) }
}

/// Like [`check`], for a probe that arrived encrypted. Its length is not checked. `sender` is the
/// node whose key decrypted it, or 0 if the packet process has already checked the sender.
///
/// # Errors
///
/// Returns the drop reason if the probe must not be answered.
#[inline(always)]
pub const fn check_encrypted(
    inner: &EthHeader,
    head: &ProbeHeader,
    own: u64,
    vni: u32,
    sender: u64,
) -> Result<(), Counter> {
    let to = Mac::from_words(inner.dst).0 == Mac::new(mac::MESH_RETURN, own).0;
    let src = Mac::from_words(inner.src);
    let from = src.kind() == mac::MESH_RETURN && (sender == 0 || src.id() == sender);
    if is_request(head) && vni == VNI && to && from { Ok(()) } else { Err(Counter::DropProbe) }
}

#[inline(always)]
const fn is_request(head: &ProbeHeader) -> bool {
    let [m0, m1] = head.magic;
    let [g0, g1] = MAGIC;
    m0 == g0 && m1 == g1 && head.version == VERSION && head.kind == REQUEST
}

/// Returns the reply's TTL, which is reset to [`TTL`], and the IP header checksum that goes with
/// it.
#[inline(always)]
#[must_use]
pub const fn fresh(ip: &Ipv4Header) -> (u8, u16) {
    let from = u16::from_ne_bytes([ip.ttl, ip.protocol]);
    let to = u16::from_ne_bytes([TTL, ip.protocol]);
    (TTL, checksum::update16(ip.checksum, from, to))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A request in the format that `mesh_dataplane::probe` writes.
    fn request(to: u64, from: u64) -> std::vec::Vec<u8> {
        let mut out = std::vec![8, 0, 0, 0, 0, 0, 0, 0, 10];
        out.extend_from_slice(&to.to_be_bytes()[3..]);
        out.push(10);
        out.extend_from_slice(&from.to_be_bytes()[3..]);
        out.extend_from_slice(b"\x88\xb5mshP\x01\x01\0\0");
        out
    }

    fn validate(bytes: &[u8], own: u64, sender: u64) -> Result<(), Counter> {
        let udp = UdpHeader { len_be: 62_u16.to_be(), ..UdpHeader::default() };
        check(
            &VxlanHeader::from_bytes(bytes).unwrap(),
            &EthHeader::from_bytes(&bytes[8..]).unwrap(),
            &udp,
            &ProbeHeader::from_bytes(&bytes[22..]).unwrap(),
            own,
            sender,
        )
    }

    proptest! {
        #[test]
        fn only_a_request_of_the_sender_to_us_is_answered(
            own in 1u64..1 << 40,
            sender in 1u64..1 << 40,
            other in 1u64..1 << 40,
            at in 0usize..30,
            bit in 0u8..8,
        ) {
            let good = request(own, sender);
            prop_assert_eq!(validate(&good, own, sender), Ok(()));
            prop_assert_eq!(validate(&good, other, sender).is_ok(), other == own);
            prop_assert_eq!(validate(&good, own, other).is_ok(), other == sender);
            let mut bad = good;
            bad[at] ^= 1 << bit;
            // Flipping a bit must invalidate the probe, with two exceptions: reserved bits are
            // ignored, and the EtherType is left to the caller of `check`.
            let ignored = (at < 4 && (at, bit) != (0, 3)) || [7, 20, 21, 28, 29].contains(&at);
            prop_assert_eq!(validate(&bad, own, sender).is_ok(), ignored);
        }

        #[test]
        fn encrypted_probes_get_the_same_checks(
            own in 1u64..1 << 40,
            sender in 1u64..1 << 40,
            other in 1u64..1 << 40,
            vni in 0u32..3,
        ) {
            let bytes = request(own, sender);
            let inner = EthHeader::from_bytes(&bytes[8..]).unwrap();
            let head = ProbeHeader::from_bytes(&bytes[22..]).unwrap();
            let ok = |own, vni, sender| check_encrypted(&inner, &head, own, vni, sender).is_ok();
            prop_assert!(ok(own, 0, sender) && ok(own, 0, 0));
            prop_assert_eq!(ok(own, vni, sender), vni == 0);
            prop_assert_eq!(ok(other, 0, sender), other == own);
            prop_assert_eq!(ok(own, 0, other), other == sender);
            let reply = ProbeHeader { kind: REPLY, ..head };
            prop_assert!(check_encrypted(&inner, &reply, own, 0, sender).is_err());
        }

        #[test]
        fn the_reply_has_a_valid_ip_header(bytes: [u8; 20]) {
            let mut ip = Ipv4Header::from_bytes(&bytes).unwrap();
            ip.checksum = checksum::ipv4(&ip);
            (ip.ttl, ip.checksum) = fresh(&ip);
            prop_assert_eq!(ip.ttl, 64);
            // Compare modulo 0xffff, because 0 and 0xffff are equal in one's complement.
            prop_assert_eq!(ip.checksum % 0xffff, checksum::ipv4(&ip) % 0xffff);
        }
    }
}
