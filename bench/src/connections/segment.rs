//! TCP segments without data, and the raw sockets that carry them.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
};

use anyhow::Result;
use mesh_lab::Lab;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt,
};

use crate::shell::Netns;

pub(super) const SYN: u8 = 0x02;
pub(super) const ACK: u8 = 0x10;
/// An IPv4 header and a TCP header, without options.
const BYTES: usize = 40;
const TCP: u8 = 6;

#[derive(Debug, Clone, Copy)]
pub(super) struct Segment {
    pub(super) from: SocketAddrV4,
    pub(super) to: SocketAddrV4,
    pub(super) sequence: u32,
    pub(super) acknowledged: u32,
    pub(super) flags: u8,
}

impl Segment {
    /// The kernel fills in the IP header's length and checksum.
    fn bytes(&self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..10].copy_from_slice(&[0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, TCP]);
        bytes[12..16].copy_from_slice(&self.from.ip().octets());
        bytes[16..20].copy_from_slice(&self.to.ip().octets());

        bytes[20..22].copy_from_slice(&self.from.port().to_be_bytes());
        bytes[22..24].copy_from_slice(&self.to.port().to_be_bytes());
        bytes[24..28].copy_from_slice(&self.sequence.to_be_bytes());
        bytes[28..32].copy_from_slice(&self.acknowledged.to_be_bytes());
        bytes[32..36].copy_from_slice(&[0x50, self.flags, 0xff, 0xff]);

        // The pseudo-header has the addresses, the protocol and the segment's length.
        let words = (12..BYTES).step_by(2).map(|at| u32::from(u16_at(&bytes, at)));
        let sum = words.sum::<u32>() + u32::from(TCP) + 20;
        let checksum = !((sum % 0xffff) as u16);
        bytes[36..38].copy_from_slice(&checksum.to_be_bytes());
        bytes
    }

    fn parse(bytes: &[u8; BYTES]) -> Self {
        let u32_at = |at| u32::from(u16_at(bytes, at)) << 16 | u32::from(u16_at(bytes, at + 2));
        Self {
            from: SocketAddrV4::new(Ipv4Addr::from_bits(u32_at(12)), u16_at(bytes, 20)),
            to: SocketAddrV4::new(Ipv4Addr::from_bits(u32_at(16)), u16_at(bytes, 22)),
            sequence: u32_at(24),
            acknowledged: u32_at(28),
            flags: bytes[33],
        }
    }
}

fn u16_at(bytes: &[u8; BYTES], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Sends any segment, and receives all that reach a namespace. `UdpSocket` only lends its methods.
pub(super) struct RawTcp {
    sender: UdpSocket,
    receiver: UdpSocket,
}

impl RawTcp {
    pub(super) fn open(netns: &Netns) -> Result<Self> {
        Lab::inside_netns(&netns.0, || {
            let open = |protocol: SockProtocol| {
                socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)
            };

            let receiver = UdpSocket::from(open(SockProtocol::Tcp)?);
            receiver.set_nonblocking(true)?;
            setsockopt(&receiver, sockopt::RcvBufForce, &(4 << 20))?;
            Ok(Self { sender: open(SockProtocol::Raw)?.into(), receiver })
        })
    }

    pub(super) fn send(&self, segment: &Segment) -> Result<()> {
        self.sender.send_to(&segment.bytes(), (*segment.to.ip(), 0))?;
        Ok(())
    }

    /// Returns `None` if no segment waits.
    pub(super) fn receive(&self) -> Result<Option<Segment>> {
        let mut bytes = [0; BYTES];
        match self.receiver.recv(&mut bytes) {
            Ok(_) => Ok(Some(Segment::parse(&bytes))),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}
