//! The MACs of the overlay: the first byte gives the kind of frame, and the other 40 bits name an
//! endpoint or a node. The module `mac` of `mesh-types` has the same encoding for user space.

use crate::family::Address;

/// The 48 bits of an address, most significant byte first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mac(pub u64);

const ID_BITS: u32 = 40;
const ID_MASK: u64 = (1 << ID_BITS) - 1;

/// The first byte of an endpoint's MAC. Endpoint id 0 stands for the gateway.
pub const ENDPOINT: u8 = 0x02;
/// The first MAC byte of a routing mesh frame to a backend. The frame goes from the node that the
/// client connected to (the ingress node) to the backend's gateway interface (`gw0`).
pub const MESH_FORWARD: u8 = 0x06;
/// The first MAC byte of a routing mesh reply, which goes from the backend's node back to the
/// ingress node.
pub const MESH_RETURN: u8 = 0x0a;
/// The first MAC byte of a routing mesh frame that another node has already passed on, and that
/// must not be passed on again. It replaces [`MESH_FORWARD`] after decryption, if the sender is not
/// the node that the client connected to. It appears only on the packet process's TAP, never on the
/// wire.
pub const MESH_RELAYED: u8 = 0x0e;
/// The first MAC byte of a frame that triggers the delivery of a stored IP fragment. The BPF
/// programs store fragments that arrive before their datagram's first fragment. The rest of the MAC
/// gives the stored fragment's position. A BPF program sends this frame to its own node, never on
/// the wire.
pub const REPLAY: u8 = 0x12;
/// The first MAC byte of a frame that holds an oversized tunnel packet while it is being
/// fragmented. A BPF program loops one such frame for each fragment back to its own node, and the
/// rest of the MAC names the fragment. The frame never appears on the wire.
pub const REMAINDER: u8 = 0x16;
/// The first MAC byte of a frame that carries an oversized packet from the host to a task: one that
/// exceeds the MTU of the task's veth. The rest of the MAC holds the veth's ifindex, and the
/// frame's source is the task's MAC. A BPF program sends this frame to its own node, never on the
/// wire.
pub const DETOUR: u8 = 0x1a;
/// The first MAC byte of a multicast's copy for another node. The rest names an endpoint there. A
/// BPF program sends this frame to its own node, never on the wire. The byte has the group bit, so
/// that unicast frames need no further test.
pub const COPY: u8 = 0x1f;

impl Mac {
    /// The gateway's MAC, which is the same on every node and network.
    pub const GATEWAY: Self = Self::new(ENDPOINT, 0);

    /// Builds a MAC from a kind and the low 40 bits of `id`.
    #[inline(always)]
    #[must_use]
    pub const fn new(kind: u8, id: u64) -> Self {
        Self((kind as u64) << ID_BITS | id & ID_MASK)
    }

    /// Reads a MAC from the three words of an Ethernet header.
    #[inline(always)]
    #[must_use]
    pub const fn from_words(words: [u16; 3]) -> Self {
        let [a, b, c] = words;
        Self(
            (u16::from_be(a) as u64) << 32
                | (u16::from_be(b) as u64) << 16
                | u16::from_be(c) as u64,
        )
    }

    /// Returns the MAC as the three words of an Ethernet header.
    #[inline(always)]
    #[must_use]
    pub const fn words(self) -> [u16; 3] {
        [((self.0 >> 32) as u16).to_be(), ((self.0 >> 16) as u16).to_be(), (self.0 as u16).to_be()]
    }

    /// The first byte.
    #[inline(always)]
    #[must_use]
    pub const fn kind(self) -> u8 {
        (self.0 >> ID_BITS) as u8
    }

    /// The 40 bits after the first byte, usually an endpoint id or a node number.
    #[inline(always)]
    #[must_use]
    pub const fn id(self) -> u64 {
        self.0 & ID_MASK
    }

    /// The MAC of a multicast address (RFC 1112 section 6.4, RFC 2464 section 7). Any other IPv4
    /// address is taken for a broadcast.
    #[inline(always)]
    #[must_use]
    pub fn of_group<A: Address>(group: A) -> Self {
        let low = (u128::from_le_bytes(group.wide()) >> 96) as u32;
        match u64::from(low.swap_bytes()) {
            low if A::IS_V6 => Self(0x3333_0000_0000 | low),
            low if low >> 28 == 0xe => Self(0x0100_5e00_0000 | low & 0x7f_ffff),
            _ => Self(0xffff_ffff_ffff),
        }
    }

    /// Broadcast or multicast (IEEE 802-2014, 8.2).
    #[inline(always)]
    #[must_use]
    pub const fn is_group(self) -> bool {
        self.kind() & 1 != 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{family::V6, wire::EthHeader};

    #[test]
    fn a_group_has_its_standard_mac() {
        let v4 = |octets| Mac::of_group(u32::from_ne_bytes(octets)).0;
        assert_eq!(v4([239, 255, 255, 250]), 0x0100_5e7f_fffa);
        assert_eq!([v4([255; 4]), v4([10, 0, 1, 255])], [0xffff_ffff_ffff; 2]);
        let mdns = V6::narrow((0xff02_u128 << 112 | 0xfb).to_be_bytes());
        assert_eq!(Mac::of_group(mdns).0, 0x3333_0000_00fb);
    }

    #[test]
    fn wire_format_is_fixed() {
        let header = EthHeader {
            dst: Mac::new(MESH_FORWARD, 0x01_0203_0405).words(),
            src: Mac::GATEWAY.words(),
            ethertype_be: 0x0800_u16.to_be(),
        };
        assert_eq!(header.to_bytes(), [6, 1, 2, 3, 4, 5, 2, 0, 0, 0, 0, 0, 8, 0]);
    }

    proptest! {
        #[test]
        fn words_round_trip(bytes: [u8; 14]) {
            let header = EthHeader::from_bytes(&bytes).unwrap();
            let mac = Mac::from_words(header.dst);
            prop_assert_eq!(mac.words(), header.dst);
            prop_assert_eq!(mac.kind(), bytes[0]);
            prop_assert_eq!(mac.is_group(), bytes[0] & 1 == 1);
            prop_assert_eq!(Mac::new(mac.kind(), mac.id()), mac);
        }
    }
}
