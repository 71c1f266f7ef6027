//! Sends a trace's probe from an ordinary socket, so that it takes the same path as other packets.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsRawFd,
};

use mesh_ebpf_core::{icmp, icmp6};
use mesh_net_types::trace::{Probe, ProbeResult, Transport};
use nix::{
    errno::Errno,
    sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage},
};

/// The probe's payload. It tells whoever receives the packet which tool sent it.
const PAYLOAD: &[u8] = b"meshctl trace\n";
/// The size of the UDP or ICMP header.
const HEADER: usize = 8;
/// The maximum number of packets to read per poll. A raw socket receives all ICMP from its peer, so
/// unrelated packets could otherwise keep the loop running.
const READS_MAX: usize = 64;

/// A socket for one probe.
#[derive(Debug)]
pub struct Sender {
    socket: Socket,
    probe: Probe,
    port: u16,
    sent: bool,
    outcome: Option<ProbeResult>,
}

#[derive(Debug)]
enum Socket {
    /// A TCP or SCTP socket. `TcpStream` works for both, because they use the same system calls.
    Stream(TcpStream),
    /// A UDP or raw ICMP socket. `UdpSocket` works for both, because they use the same system
    /// calls.
    Datagram(UdpSocket),
}

impl Sender {
    /// Opens the socket in the calling thread's namespace. `identifier` is used for an ICMP echo,
    /// and must not be 0.
    ///
    /// # Errors
    /// Fails if the kernel rejects the call.
    pub fn open(probe: Probe, identifier: u16) -> io::Result<Self> {
        let (family, any, icmp): (_, IpAddr, _) = match probe.to {
            SocketAddr::V4(_) => {
                (AddressFamily::Inet, Ipv4Addr::UNSPECIFIED.into(), SockProtocol::Icmp)
            }
            SocketAddr::V6(_) => {
                (AddressFamily::Inet6, Ipv6Addr::UNSPECIFIED.into(), SockProtocol::IcmpV6)
            }
        };
        let (kind, protocol) = match probe.transport {
            Transport::Tcp => (SockType::Stream, SockProtocol::Tcp),
            Transport::Sctp => (SockType::Stream, SockProtocol::Sctp),
            Transport::Udp => (SockType::Datagram, SockProtocol::Udp),
            Transport::Echo => (SockType::Raw, icmp),
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket::socket(family, kind, flags, protocol)?;
        let is_echo = probe.transport == Transport::Echo;
        if !is_echo {
            crate::mark_as_probe(&fd, probe.to.is_ipv6())?;
            // Bind now, because the nodes need the source port for their trace filters before the
            // probe is sent.
            let bind = |port| {
                socket::bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(any, port)))
            };
            // If the sender has used up its range of local ports, take a port outside of it. The
            // start varies, so that a probe does not follow the flow of the previous one.
            let spare = (1..=u16::MAX - identifier % 1024).rev();
            let mut tries = [0].into_iter().chain(spare).map(bind);
            tries.find(|it| *it != Err(Errno::EADDRINUSE)).unwrap_or(Err(Errno::EADDRINUSE))?;
        }
        let socket = match probe.transport.connects() {
            true => Socket::Stream(fd.into()),
            false => Socket::Datagram(fd.into()),
        };
        let port = match &socket {
            _ if is_echo => identifier,
            Socket::Stream(stream) => stream.local_addr()?.port(),
            Socket::Datagram(socket) => socket.local_addr()?.port(),
        };
        Ok(Self { socket, probe, port, sent: false, outcome: None })
    }

    /// The probe's source port, or the echo's identifier.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Sends the probe. [`Sender::outcome`] reports any failure.
    pub fn send(&mut self) {
        self.sent = true;
        let sent = match &self.socket {
            Socket::Stream(stream) => {
                match socket::connect(stream.as_raw_fd(), &SockaddrStorage::from(self.probe.to)) {
                    Ok(()) | Err(Errno::EINPROGRESS) => Ok(()),
                    Err(errno) => Err(errno.into()),
                }
            }
            Socket::Datagram(socket) => {
                let bytes = datagram(&self.probe, self.port);
                socket.connect(self.probe.to).and_then(|()| socket.send(&bytes)).map(drop)
            }
        };
        self.outcome = sent.err().map(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused => ProbeResult::Refused,
            _ => ProbeResult::Unsent(error.to_string()),
        });
    }

    /// Returns the reply or error that the socket has received, if any so far.
    pub fn outcome(&mut self) -> Option<ProbeResult> {
        if self.sent && self.outcome.is_none() {
            self.outcome = match self.is_answered() {
                Ok(answered) => answered.then_some(ProbeResult::Answer),
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => None,
                    io::ErrorKind::ConnectionRefused => Some(ProbeResult::Refused),
                    // These errors mean that the server accepted the connection and then reset it,
                    // so the probe did arrive.
                    io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                        Some(ProbeResult::Answer)
                    }
                    _ => Some(ProbeResult::Error(error.to_string())),
                },
            };
        }
        self.outcome.clone()
    }

    fn is_answered(&self) -> io::Result<bool> {
        let socket = match &self.socket {
            Socket::Stream(stream) => {
                return stream.take_error()?.map_or(Ok(stream.peer_addr().is_ok()), Err);
            }
            Socket::Datagram(socket) => socket,
        };
        let mut start = [0; 128];
        for _ in 0..READS_MAX {
            let length = socket.recv(&mut start)?;
            let is_echo = self.probe.transport == Transport::Echo;
            if !is_echo || is_reply(&start[..length], self.probe.to.is_ipv6(), self.port) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Builds the bytes to send on a datagram socket.
fn datagram(probe: &Probe, identifier: u16) -> Vec<u8> {
    let (headers, echo) =
        if probe.to.is_ipv6() { (40 + HEADER, icmp6::ECHO) } else { (20 + HEADER, icmp::ECHO) };
    let length = probe.size.map_or(PAYLOAD.len(), |size| usize::from(size).saturating_sub(headers));
    let payload = PAYLOAD.iter().copied().cycle().take(length);
    if probe.transport != Transport::Echo {
        return payload.collect();
    }
    let [high, low] = identifier.to_be_bytes();
    let header = [echo, 0, 0, 0, high, low, 0, 1];
    let mut message: Vec<u8> = header.into_iter().chain(payload).collect();
    // The kernel computes the checksum of ICMPv6, which covers the addresses too.
    if probe.to.is_ipv4() {
        let sum = checksum(&message);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
    let fold = |sum: u32| (sum >> 16) + (sum & 0xffff);
    !(fold(fold(bytes.chunks(2).map(word).sum())) as u16)
}

/// Whether a raw socket has received the reply to our echo request. `packet` includes the IP header
/// for IPv4, but not for IPv6.
fn is_reply(packet: &[u8], is_ipv6: bool, identifier: u16) -> bool {
    let (header, reply) = match is_ipv6 {
        true => (0, icmp6::ECHO_REPLY),
        false => (packet.first().map_or(0, |first| usize::from(first & 0xf) * 4), icmp::ECHO_REPLY),
    };
    matches!(packet.get(header..), Some([kind, _, _, _, high, low, ..])
        if *kind == reply && [*high, *low] == identifier.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_have_the_requested_size_and_a_valid_checksum() {
        let to = SocketAddr::from((Ipv4Addr::LOCALHOST, 7));
        let probe = |transport, size| Probe { from: None, transport, to, size };
        assert_eq!(datagram(&probe(Transport::Udp, None), 1), PAYLOAD);
        assert_eq!(datagram(&probe(Transport::Udp, Some(1500)), 1).len(), 1472);
        for size in [28, 29, 65_000] {
            let echo = datagram(&probe(Transport::Echo, Some(size)), 0x1234);
            assert_eq!((echo.len() + 20, checksum(&echo)), (usize::from(size), 0));
        }
        let reply = [&[0x45; 20][..], &[0, 0, 9, 9, 0x12, 0x34, 0, 1]].concat();
        assert!(is_reply(&reply, false, 0x1234) && !is_reply(&reply, false, 0x1235));
        assert!(!is_reply(&[], false, 0));
    }

    #[test]
    fn an_echo_of_ipv6_has_its_size_and_is_not_its_own_reply() {
        let to = SocketAddr::from((Ipv6Addr::LOCALHOST, 0));
        let probe = Probe { from: None, transport: Transport::Echo, to, size: Some(1280) };
        let mut echo = datagram(&probe, 0x1234);
        assert_eq!((echo.len(), echo[0]), (1240, icmp6::ECHO));
        assert!(!is_reply(&echo, true, 0x1234));
        echo[0] = icmp6::ECHO_REPLY;
        assert!(is_reply(&echo, true, 0x1234));
    }
}
