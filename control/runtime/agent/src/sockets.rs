//! Lists the listening sockets of a network namespace, and the connections to them.
//!
//! The kernel is queried through `sock_diag`. A query for listeners visits only those few sockets,
//! whereas a query for connections, like a read of `/proc`, walks the whole machine's table.
//! `/proc` is the fallback for kernels without `sock_diag`. SCTP is always read from `/proc`,
//! because a query would make the kernel load SCTP's modules on nodes that have no use for them.

pub(crate) mod closings;
mod sctp;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::AsRawFd,
    path::Path,
};

use mesh_types::{
    Protocol,
    task::{InterfaceKind, TaskAssignment},
};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};

/// `TCP_LISTEN` from include/net/tcp_states.h, as a bit in the state mask of a `sock_diag` query.
const LISTEN: u32 = 1 << 0x0A;
/// The state of an unconnected UDP socket.
const CLOSE: u32 = 1 << 0x07;
/// The TCP states that count as an open connection, which a draining task waits for.
///
/// Most closing states count, because stopping the task would lose their unsent data. FIN_WAIT2,
/// TIME_WAIT and CLOSE do not count, because the peer has acknowledged all data. SYN_SENT does not
/// count either.
const CONNECTED: u32 =
    1 << 0x01 | 1 << 0x03 | 1 << 0x04 | 1 << 0x08 | 1 << 0x09 | 1 << 0x0B | 1 << 0x0C;

/// The sockets of a network namespace that other machines may reach.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sockets {
    /// The listening ports. Sockets bound to a loopback address are excluded, because the node's
    /// resolver listens there in every task.
    pub listening: BTreeSet<(Protocol, u16)>,
    /// The listening ports that accept no IPv4 client. `/proc` does not show `IPV6_V6ONLY`, so a
    /// socket on `[::]` that is read from there counts as accepting both families.
    pub ipv6_only: BTreeSet<(Protocol, u16)>,
    /// The local port of each TCP connection that is opening, open, or not yet closed by both
    /// sides. This includes connections that wait to be accepted.
    pub connections: Vec<u16>,
    /// The local port of each SCTP association that is established or shutting down.
    pub associations: Vec<u16>,
    /// The ports of each connection and association.
    pub port_pairs: Vec<PortPair>,
}

/// A connection's protocol, its local port and its peer's port.
pub(crate) type PortPair = (Protocol, u16, u16);

/// The local end of a socket.
#[derive(Debug, Clone, Copy)]
struct LocalEnd {
    address: IpAddr,
    port: u16,
    /// Whether `IPV6_V6ONLY` is known to be set.
    v6only: bool,
}

impl LocalEnd {
    fn accepts_ipv4(self) -> bool {
        self.address.is_ipv4() || (self.address.is_unspecified() && !self.v6only)
    }
}

impl Sockets {
    /// Lists the sockets of the calling thread's namespace, with connections only if requested.
    ///
    /// # Errors
    /// When the `sock_diag` query fails.
    pub fn here(connections: bool) -> io::Result<Self> {
        let tcp = if connections { LISTEN | CONNECTED } else { LISTEN };
        let mut sockets = Self::default();
        for (protocol, states) in [(Protocol::Tcp, tcp), (Protocol::Udp, CLOSE)] {
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                dump(family, protocol, states, |state, local, peer_port| {
                    sockets.count(protocol, state, local, peer_port);
                })?;
            }
        }
        sockets.read_sctp(Path::new("/proc/thread-self"), connections)?;
        Ok(sockets)
    }

    /// Reads the sockets of the namespace `netns` from `/proc`. The path must have the form
    /// `/proc/7/ns/net`.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn of(netns: &Path) -> io::Result<Self> {
        let process = netns.parent().and_then(Path::parent).ok_or(io::ErrorKind::InvalidInput)?;
        let mut sockets = Self::default();
        for (name, protocol) in [
            ("tcp", Protocol::Tcp),
            ("tcp6", Protocol::Tcp),
            ("udp", Protocol::Udp),
            ("udp6", Protocol::Udp),
        ] {
            // A machine without IPv6 has no `tcp6` or `udp6` file.
            match read_table(process, name)? {
                Some(table) => sockets.add(&table, protocol),
                None if name.ends_with('6') => {}
                None => return Err(io::ErrorKind::NotFound.into()),
            }
        }
        sockets.read_sctp(process, true)?;
        Ok(sockets)
    }

    /// The number of connections to listening ports. Outgoing connections do not count.
    #[must_use]
    pub fn open(&self) -> usize {
        let served = |protocol: Protocol, ports: &[u16]| {
            ports.iter().filter(|port| self.listening.contains(&(protocol, **port))).count()
        };
        served(Protocol::Tcp, &self.connections) + served(Protocol::Sctp, &self.associations)
    }

    /// Whether the task's clients can connect to this port.
    ///
    /// An IPv6-only socket is enough only if the task is on a network without IPv4. Otherwise the
    /// task must accept IPv4 too. Many servers open one socket per family, so the IPv4 socket may
    /// appear a moment later.
    #[must_use]
    pub fn serves(&self, task: &TaskAssignment, port: (Protocol, u16)) -> bool {
        let mut overlays =
            task.leases.iter().filter(|lease| matches!(lease.kind, InterfaceKind::Overlay { .. }));
        self.listening.contains(&port)
            && (!self.ipv6_only.contains(&port) || overlays.any(|lease| lease.address.is_ipv6()))
    }

    fn add(&mut self, table: &str, protocol: Protocol) {
        for line in table.lines().skip(1) {
            let mut fields = line.split_ascii_whitespace().skip(1);
            let (Some(local), Some(peer), Some(state)) =
                (fields.next(), fields.next(), fields.next())
            else {
                continue;
            };
            let state =
                u32::from_str_radix(state, 16).ok().and_then(|state| 1_u32.checked_shl(state));
            let (Some(local), Some(state)) = (parse(local), state) else { continue };
            self.count(protocol, state, local, parse(peer).map_or(0, |peer| peer.port));
        }
    }

    fn count(&mut self, protocol: Protocol, state: u32, local: LocalEnd, peer_port: u16) {
        match (protocol, state) {
            (Protocol::Tcp, LISTEN) | (Protocol::Udp, CLOSE) => self.listen(protocol, local),
            (Protocol::Tcp, state) if state & CONNECTED != 0 => {
                self.connections.push(local.port);
                self.port_pairs.push((protocol, local.port, peer_port));
            }
            _ => {}
        }
    }

    fn listen(&mut self, protocol: Protocol, local: LocalEnd) {
        if local.address.is_loopback() {
            return;
        }
        let port = (protocol, local.port);
        let is_first = self.listening.insert(port);
        if local.accepts_ipv4() {
            self.ipv6_only.remove(&port);
        } else if is_first {
            self.ipv6_only.insert(port);
        }
    }
}

/// Reads `/proc/PID/net/NAME`, where `process` is `/proc/PID`. Returns `None` if the file is
/// missing.
fn read_table(process: &Path, name: &str) -> io::Result<Option<String>> {
    match std::fs::read_to_string(process.join("net").join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Dumps the sockets in the given states, and calls `visit` with the state, the local end and the
/// peer's port of each. The structs are defined in include/uapi/linux/inet_diag.h.
fn dump(
    family: AddressFamily,
    protocol: Protocol,
    states: u32,
    mut visit: impl FnMut(u32, LocalEnd, u16),
) -> io::Result<()> {
    const BY_FAMILY: u16 = 20;
    const REQUEST_DUMP: u16 = 0x301;
    const ERROR: u16 = 2;
    const DONE: u16 = 3;
    const HEADER_LEN: usize = 16;
    let family = u8::try_from(family as i32).map_err(io::Error::other)?;
    let mut request = vec![0; HEADER_LEN + 56];
    let length = u32::try_from(request.len()).map_err(io::Error::other)?;
    request[..4].copy_from_slice(&length.to_ne_bytes());
    request[4..6].copy_from_slice(&BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&REQUEST_DUMP.to_ne_bytes());
    request[HEADER_LEN..HEADER_LEN + 2].copy_from_slice(&[family, protocol.number()]);
    request[HEADER_LEN + 4..HEADER_LEN + 8].copy_from_slice(&states.to_ne_bytes());
    let socket = socket(
        AddressFamily::Netlink,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkSockDiag,
    )?;
    send(socket.as_raw_fd(), &request, MsgFlags::empty())?;
    let mut buffer = vec![0; 32 << 10];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((header, _)) = rest.split_first_chunk::<HEADER_LEN>() {
            let [a, b, c, d, kind @ ..] = *header;
            let length = u32::from_ne_bytes([a, b, c, d]) as usize;
            let kind = u16::from_ne_bytes([kind[0], kind[1]]);
            let message = rest.get(HEADER_LEN..length).ok_or(io::ErrorKind::InvalidData)?;
            match kind {
                DONE => return Ok(()),
                ERROR => {
                    let code = message.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                    return Err(io::Error::from_raw_os_error(-code));
                }
                _ => {
                    let (state, local, peer_port) =
                        parse_diag_message(message).ok_or(io::ErrorKind::InvalidData)?;
                    visit(state, local, peer_port);
                }
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn parse_diag_message(message: &[u8]) -> Option<(u32, LocalEnd, u16)> {
    /// The size of `struct inet_diag_msg`. Netlink attributes follow that struct.
    const FIXED_LEN: usize = 72;
    const INET_DIAG_SKV6ONLY: u16 = 11;
    let [family, state, _, _, port @ ..] = message.first_chunk::<6>()?;
    let address = message.get(8..24)?;
    let address = if i32::from(*family) == AddressFamily::Inet as i32 {
        IpAddr::from(*address.first_chunk::<4>()?)
    } else {
        Ipv6Addr::from(*address.first_chunk::<16>()?).to_canonical()
    };
    let v6only = matches!(attribute(message.get(FIXED_LEN..)?, INET_DIAG_SKV6ONLY), Some([1]));
    let local = LocalEnd { address, port: u16::from_be_bytes(*port), v6only };
    let peer_port = u16::from_be_bytes(*message.get(6..)?.first_chunk()?);
    Some((1_u32.checked_shl((*state).into())?, local, peer_port))
}

/// Finds the value of a netlink attribute.
fn attribute(mut rest: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [a, b, kind @ ..] = *rest.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = rest.get(4..length)?;
        if u16::from_ne_bytes(kind) == wanted {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

/// Parses text like `0100007F:0050`: the address as 32-bit words in native byte order, then the
/// port.
fn parse(text: &str) -> Option<LocalEnd> {
    let (address, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word = |at: usize| {
        let digits = address.get(at * 8..at * 8 + 8)?;
        Some(u32::from_str_radix(digits, 16).ok()?.to_ne_bytes())
    };
    let address = match address.len() {
        8 => IpAddr::V4(Ipv4Addr::from(word(0)?)),
        32 => {
            let words = [word(0)?, word(1)?, word(2)?, word(3)?];
            let mut octets = [0; 16];
            octets.iter_mut().zip(words.as_flattened()).for_each(|(to, from)| *to = *from);
            Ipv6Addr::from(octets).to_canonical()
        }
        _ => return None,
    };
    Some(LocalEnd { address, port, v6only: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn tables_are_read_as_the_kernel_writes_them() {
        let mut sockets = Sockets::default();
        let header = "  sl  local_address rem_address   st tx_queue rx_queue\n";
        let tcp = "   0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000
   1: 0100007F:2328 00000000:0000 0A 00000000:00000000 00:00000000
   2: 0500000A:0050 0600000A:BF5E 01 00000000:00000000 00:00000000
   3: 0500000A:0050 0600000A:BF5F 03 00000000:00000000 00:00000000
   4: 0500000A:0050 0600000A:BF60 06 00000000:00000000 00:00000000
   5: 0500000A:C001 0700000A:0050 01 00000000:00000000 00:00000000
   6: nonsense
";
        let tcp6 = "   0: 00000000000000000000000000000000:01BB 0:0 0A 0
   1: 00000000000000000000000001000000:1F90 0:0 0A 0
   2: 0000000000000000FFFF00000500000A:01BB 0:0 01 0
";
        // The first line is the task's resolver on a loopback address, which must not count as a
        // listener.
        let udp = "   0: 0B00007F:0035 00000000:0000 07 00000000:00000000
   1: 00000000:0007 00000000:0000 07 00000000:00000000
";
        sockets.add(&format!("{header}{tcp}"), Protocol::Tcp);
        sockets.add(&format!("{header}{tcp6}"), Protocol::Tcp);
        sockets.add(&format!("{header}{udp}"), Protocol::Udp);
        let listening = [(Protocol::Tcp, 80), (Protocol::Tcp, 443), (Protocol::Udp, 7)];
        assert_eq!(sockets.listening, BTreeSet::from(listening));
        assert_eq!(sockets.connections, [80, 80, 0xC001, 443]);
        assert_eq!(sockets.open(), 3, "an outgoing connection to port 80 does not count");
    }

    #[test]
    fn a_port_accepts_ipv4_if_any_of_its_sockets_does() {
        let ipv6_only = |addresses: &[&str]| {
            let mut sockets = Sockets::default();
            for address in addresses {
                let local = LocalEnd { address: address.parse().unwrap(), port: 80, v6only: false };
                sockets.listen(Protocol::Tcp, local);
            }
            !sockets.ipv6_only.is_empty()
        };
        assert!(ipv6_only(&["fd00::5"]) && ipv6_only(&["fd00::5", "127.0.0.1"]));
        assert!(!ipv6_only(&["fd00::5", "0.0.0.0"]) && !ipv6_only(&["0.0.0.0", "fd00::5"]));
        assert!(!ipv6_only(&["::"]));
    }

    #[test]
    fn the_kernel_reports_whether_a_socket_refuses_ipv4() {
        use nix::sys::socket::{SockaddrIn6, bind, setsockopt, sockopt::Ipv6V6Only};
        for v6only in [true, false] {
            let flags = SockFlag::SOCK_CLOEXEC;
            let udp = socket(AddressFamily::Inet6, SockType::Datagram, flags, None).unwrap();
            setsockopt(&udp, Ipv6V6Only, &v6only).unwrap();
            bind(udp.as_raw_fd(), &"[::]:0".parse::<SockaddrIn6>().unwrap()).unwrap();
            let udp = std::net::UdpSocket::from(udp);
            let (port, mut seen) = (udp.local_addr().unwrap().port(), Vec::new());
            dump(AddressFamily::Inet6, Protocol::Udp, CLOSE, |_, local, _| seen.push(local))
                .unwrap();
            seen.retain(|local| local.port == port && local.address.is_unspecified());
            assert!(matches!(seen[..], [local] if local.accepts_ipv4() != v6only), "{seen:?}");
        }
    }

    #[test]
    fn sockets_of_the_current_namespace_are_listed() {
        let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        // The connection counts although it is never accepted.
        let client = std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
        let pair = (Protocol::Tcp, port, client.local_addr().unwrap().port());
        let by_proc = || Sockets::of(Path::new("/proc/self/ns/net")).unwrap();
        for sockets in [by_proc(), Sockets::here(true).unwrap()] {
            assert!(sockets.listening.contains(&(Protocol::Tcp, port)), "{sockets:?}");
            assert!(sockets.connections.contains(&port), "{sockets:?}");
            assert!(sockets.port_pairs.contains(&pair), "{sockets:?}");
        }
        let sockets = Sockets::here(false).unwrap();
        assert!(sockets.listening.contains(&(Protocol::Tcp, port)), "{sockets:?}");
        assert!(sockets.connections.is_empty(), "connections are listed only on request");
        drop(listener);
        for sockets in [by_proc(), Sockets::here(true).unwrap()] {
            assert!(!sockets.listening.contains(&(Protocol::Tcp, port)), "{sockets:?}");
        }
    }
}
