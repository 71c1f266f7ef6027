//! Builds IP packets of either family, whole or in fragments. It shares no code with the BPF
//! programs, so that tests can check those programs against it.

use std::{
    net::{IpAddr, SocketAddr},
    sync::atomic::{AtomicU16, Ordering},
};

use crate::family::Family;

/// The numbers of IPv6's extension headers.
pub(crate) const HOP_BY_HOP: u8 = 0;
pub(crate) const FRAGMENT: u8 = 44;
pub(crate) const DESTINATION_OPTIONS: u8 = 60;

static NEXT_ID: AtomicU16 = AtomicU16::new(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    UdpWithoutChecksum,
    /// A segment with these flags.
    Tcp(u8),
    /// An ICMP or ICMPv6 message of this type. The payload begins after the checksum.
    Icmp(u8),
}

#[derive(Debug, Clone)]
pub(crate) struct Packet {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) transport: Transport,
    pub(crate) payload: Vec<u8>,
    /// The value of the IP identification field, which all the packet's fragments share.
    pub(crate) id: u16,
    pub(crate) hop_limit: u8,
    /// IPv4's DF bit. Fragments never have it.
    pub(crate) dont_fragment: bool,
    /// In IPv6, adds an extension header of this type, filled with padding. In IPv4, any `Some`
    /// adds eight bytes of no-op options instead.
    pub(crate) extension: Option<u8>,
}

impl Packet {
    /// Creates a packet with a fresh value in the IP identification field.
    pub(crate) fn new(
        from: impl Into<SocketAddr>,
        to: impl Into<SocketAddr>,
        transport: Transport,
        payload: Vec<u8>,
    ) -> Self {
        Self {
            from: from.into(),
            to: to.into(),
            transport,
            payload,
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            hop_limit: 64,
            dont_fragment: false,
            extension: None,
        }
    }

    pub(crate) fn family(&self) -> Family {
        Family::of(self.to.ip())
    }

    /// The whole packet, from its IP header on.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        self.with_header(None, &self.message())
    }

    /// Splits the packet into fragments that each carry up to `size` bytes of data, and returns
    /// them in order.
    pub(crate) fn fragments(&self, size: usize) -> Vec<Vec<u8>> {
        assert!(size.is_multiple_of(8) && self.extension.is_none(), "unsupported fragmentation");
        let message = self.message();
        let fragment = |(nth, part): (usize, &[u8])| {
            let more = (nth + 1) * size < message.len();
            self.with_header(Some(((nth * size) as u16, more)), part)
        };
        message.chunks(size).enumerate().map(fragment).collect()
    }

    fn protocol(&self) -> u8 {
        match (self.transport, self.family()) {
            (Transport::Udp | Transport::UdpWithoutChecksum, _) => 17,
            (Transport::Tcp(_), _) => 6,
            (Transport::Icmp(_), Family::V4) => 1,
            (Transport::Icmp(_), Family::V6) => 58,
        }
    }

    fn addresses(&self) -> Vec<u8> {
        [octets(self.from.ip()), octets(self.to.ip())].concat()
    }

    /// The transport header and the payload.
    fn message(&self) -> Vec<u8> {
        let mut message = [self.from.port(), self.to.port()].map(u16::to_be_bytes).concat();
        let checksum_at = match self.transport {
            Transport::Udp | Transport::UdpWithoutChecksum => {
                message.extend((8 + self.payload.len() as u16).to_be_bytes());
                message.extend([0, 0]);
                6
            }
            Transport::Tcp(flags) => {
                message.extend([0, 0, 0, 1, 0, 0, 0, 2, 5 << 4, flags, 1, 0, 0, 0, 0, 0]);
                16
            }
            Transport::Icmp(kind) => {
                message = vec![kind, 0, 0, 0];
                2
            }
        };
        message.extend(&self.payload);
        // The IPv4 and IPv6 pseudo-headers differ in layout, but each sums to the addresses plus
        // the protocol and the length. So this one layout gives the right checksum for both.
        let mut summed = self.addresses();
        summed.extend([0, self.protocol()]);
        summed.extend((message.len() as u16).to_be_bytes());
        summed.extend(&message);
        let sum = match (self.transport, self.family()) {
            (Transport::UdpWithoutChecksum, _) => 0,
            (Transport::Udp, _) => match checksum(&summed) {
                0 => 0xffff,
                sum => sum,
            },
            (Transport::Icmp(_), Family::V4) => checksum(&message),
            _ => checksum(&summed),
        };
        message[checksum_at..][..2].copy_from_slice(&sum.to_be_bytes());
        message
    }

    /// Puts the IP headers before `data`. For a fragment, `fragment` holds its offset in bytes and
    /// the "more fragments" flag.
    fn with_header(&self, fragment: Option<(u16, bool)>, data: &[u8]) -> Vec<u8> {
        let mut packet = match self.family() {
            Family::V4 => self.ipv4_header(fragment, data.len()),
            Family::V6 => self.ipv6_headers(fragment, data.len()),
        };
        packet.extend(data);
        packet
    }

    fn ipv4_header(&self, fragment: Option<(u16, bool)>, data_len: usize) -> Vec<u8> {
        const NO_OPERATION: u8 = 1;
        let len = if self.extension.is_some() { 28 } else { 20 };
        let flags = match fragment {
            Some((offset, more)) => (offset / 8) | (u16::from(more) << 13),
            None => u16::from(self.dont_fragment) << 14,
        };
        let mut header = vec![0x40 | (len / 4) as u8, 0];
        header.extend([(len + data_len) as u16, self.id, flags].map(u16::to_be_bytes).concat());
        header.extend([self.hop_limit, self.protocol(), 0, 0]);
        header.extend(self.addresses());
        header.resize(len, NO_OPERATION);
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        header
    }

    fn ipv6_headers(&self, fragment: Option<(u16, bool)>, data_len: usize) -> Vec<u8> {
        const PADDING: u8 = 1;
        let (next, extension) = match (fragment, self.extension) {
            (Some((offset, more)), _) => {
                let words = [offset | u16::from(more), 0, self.id].map(u16::to_be_bytes);
                (FRAGMENT, [vec![self.protocol(), 0], words.concat()].concat())
            }
            (None, Some(number)) => (number, vec![self.protocol(), 0, PADDING, 4, 0, 0, 0, 0]),
            (None, None) => (self.protocol(), Vec::new()),
        };
        let mut headers = vec![0x60, 0, 0, 0];
        headers.extend(((extension.len() + data_len) as u16).to_be_bytes());
        headers.extend([next, self.hop_limit]);
        headers.extend(self.addresses());
        headers.extend(extension);
        headers
    }
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Puts an Ethernet header before an IP packet.
pub(crate) fn framed(from: [u8; 6], to: [u8; 6], family: Family, packet: &[u8]) -> Vec<u8> {
    [&to[..], &from[..], &family.ethertype().to_be_bytes()[..], packet].concat()
}

/// The Internet checksum (RFC 1071). The result is 0 if `bytes` already contains a correct
/// checksum.
pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
    let sum: u32 = bytes.chunks(2).map(word).sum();
    let sum = (sum & 0xffff) + (sum >> 16);
    !((sum & 0xffff) + (sum >> 16)) as u16
}

/// Bytes that look random, and are the same in every run.
pub(crate) fn noise(seed: usize, len: usize) -> Vec<u8> {
    let mut state = seed as u64;
    let next = |_| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    (0..len).map(next).collect()
}
