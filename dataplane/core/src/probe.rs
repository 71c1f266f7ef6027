//! Data path probes: requests that a node sends to a peer's tunnel port, and the replies that the
//! peer's BPF programs send without their daemon.
//!
//! A probe is the payload of a UDP datagram. It is sent from a socket that is bound to the local
//! tunnel endpoint, to the peer's tunnel endpoint and VXLAN port. The reply comes from there to the
//! socket's port. A probe looks like any VXLAN frame, so it passes wherever the overlay's packets
//! pass:
//!
//! | bytes | content |
//! |---|---|
//! | 8 | VXLAN header: I flag, VNI [`VNI`] |
//! | 6, 6 | inner MACs, each kind `0a` and a node number: the receiver's, then the sender's |
//! | 2 | EtherType [`ETHERTYPE`] |
//! | 4, 1, 1, 2 | `mshP`; version 1; 1: request, 2: reply; zero |
//! | 8 | nonce, returned unchanged |
//! | 16 | for the sender's own use, returned unchanged |
//!
//! A reply has the two MACs swapped. `ebpf/README.md` says which probes are answered. A probe may
//! be padded with zeros to test whether a packet of that size gets through.
//!
//! In the encrypted tunnel a probe is the same without the VXLAN header: an Ethernet frame on the
//! encrypted link, which may also be padded with zeros. A reply is as long as its request.

use mesh_net_types::{
    ids::NodeNumber,
    mac::{Mac, MacKind},
};

/// The VNI of probes. No network uses it, and other systems treat it as valid (RFC 7348 reserves no
/// VNIs).
pub const VNI: u32 = 0;
/// IEEE 802 local experimental EtherType 1 (IEEE 802-2014, table 4).
pub const ETHERTYPE: u16 = 0x88b5;
/// The length of an unpadded probe in bytes, including the VXLAN header.
pub const LEN: usize = VXLAN + 14 + 32;
/// The length of the VXLAN header. A frame on the encrypted link does not have this header.
const VXLAN: usize = 8;

/// The offset of [`MAGIC`] in a probe.
pub const MAGIC_AT: usize = VXLAN + 14;
/// The bytes that distinguish a probe from other frames.
pub const MAGIC: [u8; 4] = *b"mshP";
const VERSION: u8 = 1;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// The I flag: the VNI is valid.
const FLAG_VNI: u8 = 0x08;

/// Encodes a request from node `own` to node `peer`.
#[must_use]
pub fn encode_request(own: NodeNumber, peer: NodeNumber, nonce: u64) -> [u8; LEN] {
    encode(peer, own, REQUEST, nonce)
}

/// Encodes a probe request that tests whether an IP packet of `packet` bytes fits through the
/// tunnel. The request is padded to the size that such a packet has in VXLAN. The reply is padded
/// too, so pass only its first [`LEN`] bytes to [`decode_reply`].
#[must_use]
pub fn padded_request(own: NodeNumber, peer: NodeNumber, nonce: u64, packet: usize) -> Vec<u8> {
    let mut out = encode_request(own, peer, nonce).to_vec();
    out.resize(LEN.max(packet.saturating_add(VXLAN + 14)), 0);
    out
}

/// Encodes a probe request as an Ethernet frame, to be sent through the encrypted tunnel. To test
/// the path MTU, the frame's payload is padded to at least `packet` bytes.
#[must_use]
pub fn encrypted_request(own: NodeNumber, peer: NodeNumber, nonce: u64, packet: usize) -> Vec<u8> {
    let datagram = encode_request(own, peer, nonce);
    let (_, frame) = datagram.split_at(VXLAN);
    let mut out = frame.to_vec();
    out.resize(out.len().max(packet.saturating_add(14)), 0);
    out
}

/// Decodes a reply from the encrypted link into the sender's number and the nonce. Returns `None`
/// if the frame is not a reply. The link authenticates the sender, but the caller must check that
/// it sent a request with this nonce.
#[must_use]
pub fn decode_encrypted_reply(frame: &[u8]) -> Option<(NodeNumber, u64)> {
    let (frame, _padding) = frame.split_first_chunk()?;
    decode_frame(frame, REPLY)
}

/// Decodes a reply into the sender's number and the nonce. Returns `None` if the datagram is not a
/// reply. The caller must check that it sent a request with this nonce, and that the datagram came
/// from that peer's tunnel endpoint.
#[must_use]
pub fn decode_reply(datagram: &[u8]) -> Option<(NodeNumber, u64)> {
    decode(datagram, REPLY)
}

/// A probe that arrived, and the node that sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seen {
    /// A request that the given node sent.
    Request(NodeNumber),
    /// A reply that the given node sent.
    Reply(NodeNumber),
}

/// Returns the kind and the sender of the probe at the start of `datagram`. Returns `None` if there
/// is no probe, or if it is not addressed to node `own`.
#[must_use]
pub fn seen(own: NodeNumber, datagram: &[u8]) -> Option<Seen> {
    let datagram = datagram.get(..LEN)?;
    if datagram.get(VXLAN..VXLAN + 6)? != Mac::from(MacKind::MeshReturn(own)).0 {
        return None;
    }
    let request = decode(datagram, REQUEST).map(|(peer, _)| Seen::Request(peer));
    request.or_else(|| decode(datagram, REPLY).map(|(peer, _)| Seen::Reply(peer)))
}

fn encode(dst: NodeNumber, src: NodeNumber, kind: u8, nonce: u64) -> [u8; LEN] {
    let [_, v0, v1, v2] = VNI.to_be_bytes();
    let (dst, src) = (Mac::from(MacKind::MeshReturn(dst)), Mac::from(MacKind::MeshReturn(src)));
    let mut out = [0; LEN];
    let parts: [&[u8]; 7] = [
        &[FLAG_VNI, 0, 0, 0, v0, v1, v2, 0],
        &dst.0,
        &src.0,
        &ETHERTYPE.to_be_bytes(),
        &MAGIC,
        &[VERSION, kind, 0, 0],
        &nonce.to_be_bytes(),
    ];
    for (to, from) in out.iter_mut().zip(parts.into_iter().flatten()) {
        *to = *from;
    }
    out
}

fn decode(datagram: &[u8], kind: u8) -> Option<(NodeNumber, u64)> {
    let datagram: &[u8; LEN] = datagram.try_into().ok()?;
    let (vxlan, frame) = datagram.split_first_chunk::<VXLAN>()?;
    let [flags, _, _, _, v0, v1, v2, _] = *vxlan;
    let ours = flags & FLAG_VNI != 0 && u32::from_be_bytes([0, v0, v1, v2]) == VNI;
    decode_frame(frame.try_into().ok()?, kind).filter(|_| ours)
}

fn decode_frame(frame: &[u8; LEN - VXLAN], kind: u8) -> Option<(NodeNumber, u64)> {
    let (dst, rest) = frame.split_first_chunk()?;
    let (src, rest) = rest.split_first_chunk()?;
    let (ethertype, rest) = rest.split_first_chunk()?;
    let (head, rest) = rest.split_first_chunk::<8>()?;
    let (nonce, _) = rest.split_first_chunk()?;
    let [m0, m1, m2, m3, version, actual_kind, _, _] = *head;
    let ours = u16::from_be_bytes(*ethertype) == ETHERTYPE
        && [m0, m1, m2, m3] == MAGIC
        && version == VERSION
        && actual_kind == kind;
    let (Some(MacKind::MeshReturn(_)), Some(MacKind::MeshReturn(src))) =
        (Mac(*dst).kind(), Mac(*src).kind())
    else {
        return None;
    };
    ours.then_some((src, u64::from_be_bytes(*nonce)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(number: u64) -> NodeNumber {
        NodeNumber::new(number).unwrap()
    }

    #[test]
    fn wire_format_is_fixed() {
        let request = encode_request(node(0x0102), node(0x03), 0x0405_0607_0809_0a0b);
        assert_eq!(request[..8], [8, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(request[8..22], [10, 0, 0, 0, 0, 3, 10, 0, 0, 0, 1, 2, 0x88, 0xb5]);
        assert_eq!(request[22..30], *b"mshP\x01\x01\0\0");
        assert_eq!(request[30..38], [4, 5, 6, 7, 8, 9, 10, 11]);
        assert_eq!(request[38..], [0; 16]);
    }

    /// Turns a request into a reply, as the BPF programs do.
    fn reflected(mut request: [u8; LEN]) -> [u8; LEN] {
        let (dst, src) = request[8..20].split_at_mut(6);
        dst.swap_with_slice(src);
        request[27] = REPLY;
        request
    }

    proptest! {
        #[test]
        fn the_requester_decodes_the_reply(own in 1u64..1 << 40, peer in 1u64..1 << 40,
                                                nonce: u64) {
            let (own, peer) = (node(own), node(peer));
            let request = encode_request(own, peer, nonce);
            let reply = reflected(request);
            prop_assert_eq!(decode_reply(&reply), Some((peer, nonce)));
            prop_assert_eq!(seen(own, &reply), Some(Seen::Reply(peer)));
            let padded = padded_request(own, peer, nonce, 1450);
            prop_assert_eq!((padded.len(), seen(peer, &padded)), (1472, Some(Seen::Request(own))));
            // A request does not decode as a reply.
            prop_assert_eq!(decode_reply(&request), None);
        }

        /// The decoder must reject a reply that is truncated or has a wrong constant field, and
        /// must never panic.
        #[test]
        fn corrupted_replies_are_rejected(at in 0usize..28, to: u8, len in 0usize..LEN) {
            let reply = reflected(encode_request(node(1), node(2), 3));
            prop_assert_eq!(decode_reply(&reply[..len]), None);
            let mut corrupted = reply;
            corrupted[at] = to;
            let decoded = decode_reply(&corrupted);
            // The decoder ignores two fields, so corrupting them changes nothing. One is VXLAN's
            // reserved bits (RFC 7348 section 5). The other is the node number in the destination
            // MAC, which the receiver does not need. Corrupting the node number in the source MAC
            // yields a valid reply from another sender.
            if decoded == Some((node(2), 3)) {
                let ignored = [0..4, 7..8, 9..14].iter().any(|range| range.contains(&at));
                prop_assert!(to == reply[at] || ignored);
            } else if decoded.is_some() {
                prop_assert!((15..20).contains(&at));
            }
        }

        /// A probe request for the encrypted tunnel is padded to the requested length, and a reply
        /// of the same length decodes correctly.
        #[test]
        fn encrypted_probes_round_trip(own in 1u64..1 << 40, peer in 1u64..1 << 40,
                                               nonce: u64, packet in 0usize..9000) {
            let (own, peer) = (node(own), node(peer));
            let request = encrypted_request(own, peer, nonce, packet);
            prop_assert_eq!(request.len(), (packet + 14).max(LEN - VXLAN));
            prop_assert_eq!(decode_encrypted_reply(&request), None);
            let datagram = encode_request(own, peer, nonce);
            prop_assert_eq!(&datagram[VXLAN..], &request[..LEN - VXLAN]);
            let mut reply = reflected(datagram)[VXLAN..].to_vec();
            reply.resize(request.len(), 0);
            prop_assert_eq!(decode_encrypted_reply(&reply), Some((peer, nonce)));
            prop_assert_eq!(decode_encrypted_reply(&reply[..LEN - VXLAN - 1]), None);
        }

        #[test]
        fn arbitrary_bytes_are_rejected(bytes: Vec<u8>) {
            prop_assert_eq!(decode_reply(&bytes), None);
            prop_assert_eq!(decode_encrypted_reply(&bytes), None);
        }
    }
}
