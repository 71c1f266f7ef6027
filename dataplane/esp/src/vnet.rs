//! The header that precedes each frame of a TAP with `IFF_VNET_HDR` (`linux/virtio_net.h`).

/// The checksum and segmentation offload state of one frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VnetHdr {
    /// The checksum field holds only the sum of the pseudo-header. The bytes from `csum_start` on
    /// must still be added (`VIRTIO_NET_HDR_F_NEEDS_CSUM`).
    pub needs_csum: bool,
    /// The checksum was verified (`VIRTIO_NET_HDR_F_DATA_VALID`).
    pub data_valid: bool,
    /// How the frame must be segmented.
    pub gso: Gso,
    /// Only the first segment carries TCP's CWR flag (`VIRTIO_NET_HDR_GSO_ECN`).
    pub ecn: bool,
    /// The total length of the headers. The kernel's value is only a hint and may be too large.
    pub hdr_len: u16,
    /// The payload length of every segment but the last.
    pub gso_size: u16,
    /// The offset in the frame at which checksumming starts.
    pub csum_start: u16,
    /// The offset of the checksum field, relative to `csum_start`.
    pub csum_offset: u16,
}

/// Kinds of segmentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Gso {
    /// The frame is one packet.
    #[default]
    None,
    /// TCP over IPv4.
    Tcp4,
    /// TCP over IPv6.
    Tcp6,
    /// UDP datagrams of equal size, over IPv4 or IPv6 (`VIRTIO_NET_HDR_GSO_UDP_L4`).
    Udp,
}

const NEEDS_CSUM: u8 = 1;
const DATA_VALID: u8 = 2;
const GSO_ECN: u8 = 0x80;

impl VnetHdr {
    /// The header's length, which is the default of `TUNSETVNETHDRSZ`.
    pub const LEN: usize = 10;

    /// Parses a header. Returns `None` if `bytes` is too short, or names a kind of segmentation
    /// that was not enabled with `TUNSETOFFLOAD`, such as UDP fragmentation.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::LEN] = bytes.first_chunk()?;
        let word = |at: usize| u16::from_ne_bytes([bytes[at], bytes[at + 1]]);
        let gso = match bytes[1] & !GSO_ECN {
            0 => Gso::None,
            1 => Gso::Tcp4,
            4 => Gso::Tcp6,
            5 => Gso::Udp,
            _ => return None,
        };
        Some(Self {
            needs_csum: bytes[0] & NEEDS_CSUM != 0,
            data_valid: bytes[0] & DATA_VALID != 0,
            gso,
            ecn: bytes[1] & GSO_ECN != 0,
            hdr_len: word(2),
            gso_size: word(4),
            csum_start: word(6),
            csum_offset: word(8),
        })
    }

    /// Encodes the header in native byte order, as a TUN device expects.
    #[must_use]
    pub fn encode(&self) -> [u8; Self::LEN] {
        let flags = if self.needs_csum { NEEDS_CSUM } else { 0 }
            | if self.data_valid { DATA_VALID } else { 0 };
        let gso = match self.gso {
            Gso::None => 0,
            Gso::Tcp4 => 1,
            Gso::Tcp6 => 4,
            Gso::Udp => 5,
        } | if self.ecn { GSO_ECN } else { 0 };
        let mut bytes = [flags, gso, 0, 0, 0, 0, 0, 0, 0, 0];
        let words = [self.hdr_len, self.gso_size, self.csum_start, self.csum_offset];

        let (places, _) = bytes[2..].as_chunks_mut();
        for (place, word) in places.iter_mut().zip(words) {
            *place = word.to_ne_bytes();
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn headers_round_trip(bytes in any::<[u8; VnetHdr::LEN]>()) {
            if let Some(hdr) = VnetHdr::parse(&bytes) {
                let encoded = hdr.encode();
                prop_assert_eq!(encoded[0], bytes[0] & 3);
                prop_assert_eq!(&encoded[1..], &bytes[1..]);
            }
        }
    }

    #[test]
    fn short_headers_and_unknown_gso_types_are_rejected() {
        assert_eq!(VnetHdr::parse(&[0; 9]), None);
        // GSO type 3 (UDP fragmentation) must be rejected, because we never enable it on the TAP.
        assert_eq!(VnetHdr::parse(&[1, 3, 0, 0, 0, 0, 0, 0, 0, 0]), None);
        assert_eq!(VnetHdr::parse(&[0; 64]), Some(VnetHdr::default()));
    }
}
