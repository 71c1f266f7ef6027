//! The packet headers that the BPF programs read and write, laid out as on the wire.
//!
//! Addresses, and fields named `*_be`, are in network order. Checksums are independent of byte
//! order (RFC 1071 section 2 B).

/// Conversion of one field from and to its bytes.
trait Field: Sized {
    fn get(bytes: &mut &[u8]) -> Option<Self>;
    fn put(&self, out: &mut &mut [u8]);
}

macro_rules! integer_fields {
    ($($ty:ty),*) => {$(
        impl Field for $ty {
            fn get(bytes: &mut &[u8]) -> Option<Self> {
                let (head, rest) = bytes.split_first_chunk()?;
                *bytes = rest;
                Some(Self::from_ne_bytes(*head))
            }
            fn put(&self, out: &mut &mut [u8]) {
                if let Some((head, rest)) = core::mem::take(out).split_first_chunk_mut() {
                    *head = self.to_ne_bytes();
                    *out = rest;
                }
            }
        }
    )*};
}
integer_fields!(u8, u16, u32);

impl<const N: usize> Field for [u16; N] {
    fn get(bytes: &mut &[u8]) -> Option<Self> {
        let mut out = [0; N];
        for word in &mut out {
            *word = u16::get(bytes)?;
        }
        Some(out)
    }
    fn put(&self, out: &mut &mut [u8]) {
        for word in self {
            word.put(out);
        }
    }
}

macro_rules! headers {
    ($($(#[$doc:meta])* $name:ident, $len:literal {
        $($(#[$field_doc:meta])* $field:ident: $ty:ty,)*
    })*) => {$(
        $(#[$doc])*
        #[repr(C)]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub struct $name { $($(#[$field_doc])* pub $field: $ty,)* }

        impl $name {
            /// The header's length on the wire, in bytes.
            pub const LEN: usize = $len;

            /// Parses the header at the start of `bytes`. Returns `None` if `bytes` is too short.
            #[must_use]
            pub fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
                Some(Self { $($field: Field::get(&mut bytes)?,)* })
            }

            /// Encodes the header.
            #[must_use]
            pub fn to_bytes(&self) -> [u8; $len] {
                let mut out = [0; $len];
                let mut rest: &mut [u8] = &mut out;
                $(self.$field.put(&mut rest);)*
                out
            }
        }
        const _: () = assert!(size_of::<$name>() == $len);
    )*};
}

headers! {
    /// Ethernet (IEEE 802.3).
    EthHeader, 14 {
        /// Destination: see [`crate::mac`].
        dst: [u16; 3],
        /// Source.
        src: [u16; 3],
        /// The payload's protocol: `ETHERTYPE_*`.
        ethertype_be: u16,
    }
    /// IPv4 without options (RFC 791 section 3.1).
    Ipv4Header, 20 {
        /// Version, and header length in words of 4 bytes.
        version_ihl: u8,
        /// DSCP and ECN.
        tos: u8,
        /// The length of the header and the payload, in bytes.
        total_len_be: u16,
        /// Identification.
        id_be: u16,
        /// Flags and fragment offset.
        frag_be: u16,
        /// Time to live.
        ttl: u8,
        /// The payload's protocol: `PROTOCOL_*`.
        protocol: u8,
        /// Header checksum.
        checksum: u16,
        /// Source.
        src: u32,
        /// Destination.
        dst: u32,
    }
    /// IPv6 (RFC 8200 section 3).
    Ipv6Header, 40 {
        /// Version, traffic class, flow label.
        version_class_flow_be: u32,
        /// The payload's length, in bytes.
        payload_len_be: u16,
        /// The protocol number of the next header.
        next_header: u8,
        /// Hop limit.
        hop_limit: u8,
        /// Source.
        src: [u16; 8],
        /// Destination.
        dst: [u16; 8],
    }
    /// IPv6's fragment header (RFC 8200 section 4.5).
    FragmentHeader, 8 {
        /// The protocol number of the fragmented payload.
        next_header: u8,
        /// Sent as zero.
        reserved: u8,
        /// The fragment's offset in bytes, ORed with the flag [`IPV6_MORE`]. The offset is a
        /// multiple of 8, which leaves the low three bits free.
        offset_be: u16,
        /// Identifies the datagram.
        id: u32,
    }
    /// The source and destination ports at the start of a TCP, UDP or SCTP header.
    Ports, 4 {
        /// Source.
        sport_be: u16,
        /// Destination.
        dport_be: u16,
    }
    /// UDP (RFC 768).
    UdpHeader, 8 {
        /// Source port.
        sport_be: u16,
        /// Destination port.
        dport_be: u16,
        /// The length of the header and the payload, in bytes.
        len_be: u16,
        /// The checksum. Over IPv4, 0 means that there is none.
        checksum: u16,
    }
    /// TCP without options (RFC 9293 section 3.1).
    TcpHeader, 20 {
        /// Source port.
        sport_be: u16,
        /// Destination port.
        dport_be: u16,
        /// Sequence number.
        seq_be: u32,
        /// Acknowledgement number.
        ack_be: u32,
        /// The upper four bits hold the header's length, in 4-byte words.
        data_offset: u8,
        /// `TCP_*`.
        flags: u8,
        /// Window.
        window_be: u16,
        /// Checksum.
        checksum: u16,
        /// Urgent pointer.
        urgent_be: u16,
    }
    /// The first eight bytes of an ICMP message (RFC 792).
    IcmpHeader, 8 {
        /// The message type: see [`crate::icmp`].
        kind: u8,
        /// The message's code, which refines its type.
        code: u8,
        /// The checksum of the whole message.
        checksum: u16,
        /// Echo: the identifier. Errors: unused.
        id_be: u16,
        /// In an echo message, the sequence number. In a "fragmentation needed" error, the next
        /// hop's MTU (RFC 1191 section 4).
        value_be: u16,
    }
    /// VXLAN (RFC 7348 section 5).
    VxlanHeader, 8 {
        /// The I flag and reserved bits.
        flags_be: u32,
        /// The network, in the upper 24 bits.
        vni_be: u32,
    }
    /// The header of a data path probe: see [`crate::probe`].
    ProbeHeader, 8 {
        /// `mshP`.
        magic: [u16; 2],
        /// The format's version, which is 1.
        version: u8,
        /// Request or reply.
        kind: u8,
        /// Sent as zero.
        reserved: u16,
    }
    /// ARP for IPv4 over Ethernet (RFC 826).
    ArpPacket, 28 {
        /// The hardware type: 1 for Ethernet.
        hardware_be: u16,
        /// The protocol type: IPv4's EtherType.
        protocol_be: u16,
        /// Length of a hardware address: 6.
        hardware_len: u8,
        /// Length of a protocol address: 4.
        protocol_len: u8,
        /// 1: request, 2: reply.
        operation_be: u16,
        /// The sender's MAC.
        sender_mac: [u16; 3],
        /// The sender's address.
        sender_addr: [u16; 2],
        /// The MAC that is asked for.
        target_mac: [u16; 3],
        /// The address that is asked for.
        target_addr: [u16; 2],
    }
}

/// EtherType of IPv4.
pub const ETHERTYPE_IPV4: u16 = 0x0800;
/// EtherType of ARP.
pub const ETHERTYPE_ARP: u16 = 0x0806;
/// EtherType of IPv6.
pub const ETHERTYPE_IPV6: u16 = 0x86dd;

/// IP protocol number of ICMP.
pub const PROTOCOL_ICMP: u8 = 1;
/// IP protocol number of TCP.
pub const PROTOCOL_TCP: u8 = 6;
/// IP protocol number of UDP.
pub const PROTOCOL_UDP: u8 = 17;
/// IP protocol number of ICMPv6.
pub const PROTOCOL_ICMPV6: u8 = 58;
/// IP protocol number of SCTP.
pub const PROTOCOL_SCTP: u8 = 132;
/// The number of IPv6's hop-by-hop options header.
pub const PROTOCOL_HOP_BY_HOP: u8 = 0;
/// The number of IPv6's fragment header.
pub const PROTOCOL_FRAGMENT: u8 = 44;
/// The number of IPsec's authentication header.
pub const PROTOCOL_AH: u8 = 51;

/// Whether a protocol's header begins with [`Ports`], so that it can be balanced.
#[inline(always)]
#[must_use]
pub const fn has_ports(protocol: u8) -> bool {
    matches!(protocol, PROTOCOL_TCP | PROTOCOL_UDP | PROTOCOL_SCTP)
}

/// Whether `protocol` is an IPv6 extension header that may precede a transport header: hop-by-hop
/// options, routing, fragment, authentication or destination options.
#[inline(always)]
#[must_use]
pub const fn is_extension(protocol: u8) -> bool {
    matches!(protocol, PROTOCOL_HOP_BY_HOP | 43 | PROTOCOL_FRAGMENT | PROTOCOL_AH | 60)
}

/// TCP flag: no more data from the sender.
pub const TCP_FIN: u8 = 0x01;
/// TCP flag: synchronise sequence numbers.
pub const TCP_SYN: u8 = 0x02;
/// TCP flag: reset.
pub const TCP_RST: u8 = 0x04;
/// TCP flag: the acknowledgement number is valid.
pub const TCP_ACK: u8 = 0x10;

/// IPv4: don't fragment.
pub const IPV4_DF: u16 = 0x4000;
/// IPv4: the mask of the "more fragments" flag and the fragment offset.
const IPV4_FRAGMENT: u16 = 0x3fff;
/// IPv4: more fragments follow.
pub const IPV4_MORE: u16 = 0x2000;
/// IPv6: more fragments follow.
pub const IPV6_MORE: u16 = 1;

impl Ipv4Header {
    /// Whether version, header length and total length make sense together.
    #[inline(always)]
    #[must_use]
    pub const fn is_valid(&self) -> bool {
        self.version_ihl >= 0x45
            && self.version_ihl <= 0x4f
            && u16::from_be(self.total_len_be) >= self.header_len()
    }

    /// Whether the header has options, which move the transport header from its usual offset.
    #[inline(always)]
    #[must_use]
    pub const fn has_options(&self) -> bool {
        self.version_ihl != 0x45
    }

    /// Header length, bytes.
    #[inline(always)]
    #[must_use]
    pub const fn header_len(&self) -> u16 {
        // At most 15 words of 4 bytes.
        ((self.version_ihl & 0x0f) as u16).wrapping_mul(4)
    }

    /// Whether the packet is a fragment. A datagram's first fragment counts too.
    #[inline(always)]
    #[must_use]
    pub const fn is_fragment(&self) -> bool {
        self.frag_be & IPV4_FRAGMENT.to_be() != 0
    }

    /// The offset of this fragment's payload in its datagram, in bytes.
    #[inline(always)]
    #[must_use]
    pub const fn offset(&self) -> u16 {
        u16::from_be(self.frag_be) << 3
    }

    /// Whether the sender wants an error instead of fragmentation.
    #[inline(always)]
    #[must_use]
    pub const fn dont_fragment(&self) -> bool {
        self.frag_be & IPV4_DF.to_be() != 0
    }
}

impl FragmentHeader {
    /// The offset of this fragment's payload in its datagram, in bytes.
    #[inline(always)]
    #[must_use]
    pub const fn offset(&self) -> u16 {
        u16::from_be(self.offset_be) & !7
    }
}

impl Ipv6Header {
    /// Whether its version is 6.
    #[must_use]
    pub const fn is_valid(&self) -> bool {
        u32::from_be(self.version_class_flow_be) >> 28 == 6
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// For any bytes, parsing and then encoding a header returns the same bytes. Parsing fails
        /// only if the input is too short.
        #[test]
        fn headers_round_trip(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            macro_rules! check {
                ($($header:ty),*) => {$(
                    match <$header>::from_bytes(&bytes) {
                        Some(header) => prop_assert_eq!(
                            Some(&header.to_bytes()[..]), bytes.get(..<$header>::LEN)),
                        None => prop_assert!(bytes.len() < <$header>::LEN),
                    }
                )*};
            }
            check!(EthHeader, Ipv4Header, Ipv6Header, Ports, UdpHeader, TcpHeader, IcmpHeader,
                VxlanHeader, ProbeHeader, ArpPacket, FragmentHeader);
        }

        #[test]
        fn ipv4_predicates_match_rfc_791(bytes: [u8; 20]) {
            let header = Ipv4Header::from_bytes(&bytes).unwrap();
            let words = bytes[0] & 15;
            let total = u16::from_be_bytes([bytes[2], bytes[3]]);
            prop_assert_eq!(
                header.is_valid(),
                bytes[0] >> 4 == 4 && words >= 5 && total >= u16::from(words) * 4
            );
            prop_assert_eq!(header.dont_fragment(), bytes[6] & 0x40 != 0);
            let offset = u16::from_be_bytes([bytes[6] & 0x1f, bytes[7]]);
            prop_assert_eq!(header.is_fragment(), bytes[6] & 0x20 != 0 || offset != 0);
        }
    }

    #[test]
    fn ipv6_version() {
        let mut bytes = [0; 40];
        bytes[0] = 0x60;
        assert!(Ipv6Header::from_bytes(&bytes).unwrap().is_valid());
        bytes[0] = 0x45;
        assert!(!Ipv6Header::from_bytes(&bytes).unwrap().is_valid());
    }
}
