//! The packets of a ping (RFC 792, RFC 4443).

use std::{
    io,
    net::{IpAddr, UdpSocket},
};

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

/// One ping.
#[derive(Debug, Clone, Copy)]
pub struct Echo {
    is_ipv4: bool,
    id: u16,
}

impl Echo {
    /// The `id` sets its reply apart from those of other pings.
    #[must_use]
    pub fn new(to: IpAddr, id: u16) -> Self {
        Self { is_ipv4: to.is_ipv4(), id }
    }

    /// Opens a raw socket, which takes the same calls as one for UDP. Its peer's port must be 0.
    ///
    /// # Errors
    /// Fails without `CAP_NET_RAW`.
    pub fn open(self) -> io::Result<UdpSocket> {
        let family = if self.is_ipv4 { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let protocol = if self.is_ipv4 { SockProtocol::Icmp } else { SockProtocol::IcmpV6 };
        Ok(socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?.into())
    }

    /// Type, code 0, checksum, id and sequence number 0. For ICMPv6 the kernel sets the checksum.
    #[must_use]
    pub fn request(self) -> Vec<u8> {
        let kind = u16::from_be_bytes([if self.is_ipv4 { 8 } else { 128 }, 0]);
        let (sum, carry) = kind.overflowing_add(self.id);
        [kind, !(sum + u16::from(carry)), self.id, 0].map(u16::to_be_bytes).concat()
    }

    /// Whether a packet from the socket answers this ping.
    #[must_use]
    pub fn is_reply(self, packet: &[u8]) -> bool {
        // A raw IPv4 socket delivers the IP header too, while an IPv6 socket does not.
        let header = match packet.first() {
            Some(first) if self.is_ipv4 => usize::from(first & 0xf) * 4,
            _ => 0,
        };
        let Some(&[kind, _, _, _, high, low, ..]) = packet.get(header..) else { return false };

        let reply = if self.is_ipv4 { 0 } else { 129 };
        kind == reply && u16::from_be_bytes([high, low]) == self.id
    }
}
