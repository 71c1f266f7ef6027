//! Receives the resets that the programs withhold from clients of routed addresses, and sends those
//! that prove to be right.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
};

use mesh_dataplane::desired::LOOPBACK_IFINDEX;
use mesh_ebpf_core::{
    checksum::fold,
    family::{Address, V6},
    mac::Mac,
    reset::sums_between,
    wire::{EthHeader, Ipv4Header, Ipv6Header, PROTOCOL_TCP, TCP_ACK, TCP_RST, TcpHeader},
    withheld,
};
use mesh_net_types::{
    EndpointId, NodeNumber,
    floating::{Connection, WithheldReset},
    net::Protocol,
    record::wide,
};
use nix::sys::socket::{
    self, AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, sockopt::RcvBufForce,
};

use crate::{PacketSocket, probing::set};

/// Room for a few thousand resets, since a router moves many connections at once.
const BUFFER: usize = 2 << 20;

/// Opens the socket that receives the withheld resets.
///
/// # Errors
/// Fails if permission is denied.
pub fn socket() -> io::Result<PacketSocket> {
    let socket = PacketSocket::open(LOOPBACK_IFINDEX, withheld::ETHERTYPE)?;

    // A user namespace allows no larger buffer, and the default one serves too.
    let _ = socket::setsockopt(&socket, RcvBufForce, &BUFFER);
    Ok(socket)
}

/// Reads a frame from that socket. Returns the node by which the client enters, and the reset.
#[must_use]
pub fn parse(frame: &[u8]) -> Option<(NodeNumber, WithheldReset)> {
    let ethernet = EthHeader::from_bytes(frame)?;
    let node = NodeNumber::new(Mac::from_words(ethernet.dst).id()).ok()?;
    let backend = EndpointId::new(Mac::from_words(ethernet.src).id()).ok()?;

    let (called, client, segment) = split(frame.get(EthHeader::LEN..)?)?;
    let tcp = TcpHeader::from_bytes(segment)?;

    let client = (client, u16::from_be(tcp.dport_be));
    let called = (called, u16::from_be(tcp.sport_be));
    let connection = Connection(client, called, Protocol::Tcp, backend);
    let sequence = (tcp.flags == TCP_RST).then_some(u32::from_be(tcp.seq_be));
    Some((node, WithheldReset { connection, sequence }))
}

/// The source, the destination and the TCP segment of a packet without options.
fn split(packet: &[u8]) -> Option<(IpAddr, IpAddr, &[u8])> {
    let address = |at: usize, length: usize| packet.get(at..)?.get(..length);
    let v4 = |at| <[u8; 4]>::try_from(address(at, 4)?).ok().map(IpAddr::from);
    let v6 = |at| <[u8; 16]>::try_from(address(at, 16)?).ok().map(IpAddr::from);

    match packet.first()? {
        0x45 if packet.get(9) == Some(&PROTOCOL_TCP) => {
            Some((v4(12)?, v4(16)?, packet.get(Ipv4Header::LEN..)?))
        }
        0x60..=0x6f if packet.get(6) == Some(&PROTOCOL_TCP) => {
            Some((v6(8)?, v6(24)?, packet.get(Ipv6Header::LEN..)?))
        }
        _ => None,
    }
}

/// Sends resets to their clients.
///
/// # Errors
/// Returns the first failure, after it has tried all resets.
pub fn send(resets: &[WithheldReset]) -> io::Result<()> {
    let mut sockets = BTreeMap::new();

    let mut send_one = |reset: &WithheldReset| {
        let Some(sequence) = reset.sequence else { return Ok(()) };
        let Connection((client, _), (called, _), ..) = reset.connection;

        let socket = match sockets.entry(called) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(socket_at(called)?),
        };
        socket.send_to(&segment(reset.connection, sequence).to_bytes(), (client, 0)).map(drop)
    };

    let mut result = Ok(());
    for reset in resets {
        result = result.and(send_one(reset));
    }
    result
}

/// Opens a raw TCP socket, which takes the same calls as one for UDP.
fn socket_at(address: IpAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let raw = socket::socket(family, SockType::Raw, flags, SockProtocol::Tcp)?;

    // A routed address has only a local route, which is not enough for a bind in IPv6.
    if address.is_ipv6() {
        set(&raw, libc::IPPROTO_IPV6, libc::IPV6_FREEBIND, &1_i32)?;
    }
    socket::bind(raw.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(address, 0)))?;
    Ok(raw.into())
}

fn segment(connection: Connection, sequence: u32) -> TcpHeader {
    let Connection((client, client_port), (called, called_port), ..) = connection;
    let mut tcp = TcpHeader {
        sport_be: called_port.to_be(),
        dport_be: client_port.to_be(),
        seq_be: sequence.to_be(),
        ack_be: 0,
        data_offset: 5 << 4,
        // The programs drop the host's resets without ACK for connections that conntrack lacks.
        // A client checks only the sequence number (RFC 9293 section 3.10.7.4).
        flags: TCP_RST | TCP_ACK,
        window_be: 0,
        checksum: 0,
        urgent_be: 0,
    };

    let (from, to) = (wide(called), wide(client));
    let (pseudo, header) = if called.is_ipv4() {
        sums_between(u32::narrow(from), u32::narrow(to), &tcp)
    } else {
        sums_between(V6::narrow(from), V6::narrow(to), &tcp)
    };
    tcp.checksum = !fold(u32::from(pseudo) + u32::from(header));
    tcp
}
