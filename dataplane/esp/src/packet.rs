//! Locates the headers of an inner frame, for both segmentation and coalescing.

/// The length of an Ethernet header. Our frames have no VLAN tags.
pub(crate) const ETHERNET: usize = 14;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
/// IPv6's fragment header.
pub(crate) const FRAGMENT: u8 = 44;
/// The IPv6 extension headers, apart from the fragment header, that may precede an unencrypted TCP
/// or UDP header (RFC 8200).
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const DESTINATION: u8 = 60;
/// TCP's flags, as in byte 13 of its header.
pub(crate) mod flag {
    pub(crate) const FIN: u8 = 0x01;
    pub(crate) const PSH: u8 = 0x08;
    pub(crate) const ACK: u8 = 0x10;
    pub(crate) const ECE: u8 = 0x40;
    pub(crate) const CWR: u8 = 0x80;
}

/// The IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ip {
    V4,
    V6,
}

/// The layout of a frame with complete Ethernet, IP and TCP or UDP headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Headers {
    pub(crate) ip: Ip,
    /// [`TCP`] or [`UDP`].
    pub(crate) protocol: u8,
    /// Where the TCP or UDP header starts.
    pub(crate) l4: usize,
    /// Where the payload starts.
    pub(crate) payload: usize,
}

/// The classification of a frame by its headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A TCP or UDP packet.
    Flow(Headers),
    /// An IP fragment. Its flow is unknown, because a fragment need not contain the ports.
    Fragment,
    /// Any other frame, or a truncated one.
    Other,
}

impl Headers {
    /// Classifies a frame. IPv6 extension headers are skipped, as IPv4 options are.
    pub(crate) fn find(frame: &[u8]) -> Kind {
        let (ip, protocol, l4) = match frame {
            [_, _, _, _, _, _, _, _, _, _, _, _, 0x08, 0x00, packet @ ..] if packet.len() >= 20 => {
                let len = usize::from(packet[0] & 0xf) * 4;
                if packet[0] >> 4 != 4 || len < 20 {
                    return Kind::Other;
                }
                if u16::from_be_bytes([packet[6], packet[7]]) & 0x3fff != 0 {
                    return Kind::Fragment;
                }
                (Ip::V4, packet[9], ETHERNET + len)
            }
            [_, _, _, _, _, _, _, _, _, _, _, _, 0x86, 0xdd, packet @ ..] if packet.len() >= 40 => {
                if packet[0] >> 4 != 6 {
                    return Kind::Other;
                }
                let (mut protocol, mut l4) = (packet[6], ETHERNET + 40);
                while matches!(protocol, HOP_BY_HOP | ROUTING | DESTINATION) {
                    let Some(&[next, words]) = frame.get(l4..l4 + 2) else { return Kind::Other };
                    (protocol, l4) = (next, l4 + 8 + 8 * usize::from(words));
                }
                if protocol == FRAGMENT {
                    return Kind::Fragment;
                }
                (Ip::V6, protocol, l4)
            }
            _ => return Kind::Other,
        };
        let payload = match protocol {
            TCP => match frame.get(l4 + 12) {
                Some(offset) if *offset >= 0x50 => l4 + usize::from(offset >> 4) * 4,
                _ => return Kind::Other,
            },
            UDP => l4 + 8,
            _ => return Kind::Other,
        };
        if payload > frame.len() {
            return Kind::Other;
        }
        Kind::Flow(Self { ip, protocol, l4, payload })
    }

    /// Whether the packet has IPv6 extension headers.
    pub(crate) fn has_extensions(&self) -> bool {
        self.ip == Ip::V6 && self.l4 != ETHERNET + 40
    }

    /// The source and destination addresses in the IP header. The checksum's pseudo-header uses the
    /// same addresses, unless IPv6 extension headers override them.
    pub(crate) fn addresses<'a>(&self, frame: &'a [u8]) -> &'a [u8] {
        match self.ip {
            Ip::V4 => &frame[ETHERNET + 12..ETHERNET + 20],
            Ip::V6 => &frame[ETHERNET + 8..ETHERNET + 40],
        }
    }

    /// The offset of the checksum field within the TCP or UDP header.
    pub(crate) fn checksum_offset(&self) -> usize {
        if self.protocol == TCP { 16 } else { 6 }
    }
}

/// Writes a 16-bit number in network byte order.
pub(crate) fn put16(frame: &mut [u8], at: usize, number: u16) {
    frame[at..at + 2].copy_from_slice(&number.to_be_bytes());
}

/// Reads a 16-bit number in network byte order.
pub(crate) fn get16(frame: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

/// Reads a 32-bit number in network byte order.
pub(crate) fn get32(frame: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([frame[at], frame[at + 1], frame[at + 2], frame[at + 3]])
}
