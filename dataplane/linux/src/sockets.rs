//! Finds the host's listening processes, whose traffic a published port could take away. The search
//! runs when a port is newly published on this node, and is repeated occasionally.
//!
//! `netlink-packet-sock-diag` would save no code: the one request takes three lines here, and each
//! reader needs only a few fields of a reply.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{IpAddr, SocketAddr},
    path::Path,
    thread,
    time::Duration,
};

use mesh_dataplane::{Answers, Family, PortKey, Programs, Reach, ports::left_by};
use mesh_net_types::{counters::Counter, doctor::AcceptQueue, net::Protocol};
use procfs::{
    ProcError, current_system_info,
    net::{TcpNetEntries, TcpState, UdpNetEntries, UdpState},
    prelude::FromReadSI,
    process::{FDTarget, all_processes},
};

use crate::netlink::{NetlinkError, Reply, Request, Socket, attrs, u16_at, u32_at};

/// The socket tables of the calling thread's namespace.
const TABLES: &str = "/proc/thread-self/net";
/// How long a UDP socket must stay open to count as a listener. A client on an ephemeral port
/// normally gets its reply and closes its socket sooner.
const UDP_CLIENT_GRACE: Duration = Duration::from_millis(100);
/// The owner of a socket without a process, such as WireGuard's or a kernel file server's.
const KERNEL: &str = "the kernel";
/// `TCP_LISTEN`, as a bit in a set of states.
const LISTENING: u32 = 1 << 10;
/// `TCP_CLOSE`, which is the state of an unconnected UDP socket.
const UNCONNECTED: u32 = 1 << 7;
/// The attribute that holds `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;
/// The offset of the inode in `struct inet_diag_msg`. The attributes follow it.
pub(crate) const INODE_AT: usize = 68;
pub(crate) const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// Finds the processes in the calling thread's namespace that listen on any of these published
/// ports. For each conflict, it also returns at which addresses the published port can still answer
/// without taking the process's traffic.
///
/// `addresses` lists the node's addresses, each with whether published ports answer on it.
///
/// # Errors
/// Fails if the kernel's socket tables cannot be read.
pub(crate) fn programs_at(
    ports: &BTreeMap<PortKey, Reach>,
    addresses: &BTreeMap<IpAddr, bool>,
) -> io::Result<Programs> {
    if ports.is_empty() {
        return Ok(Programs::new());
    }
    let mut found = conflicts(ports, addresses)?;
    let is_udp = |conflict: &Conflict| conflict.port.0 == Protocol::Udp;
    if found.iter().any(is_udp) {
        thread::sleep(UDP_CLIENT_GRACE);
        let persistent = conflicts(ports, addresses)?;
        found.retain(|conflict| !is_udp(conflict) || persistent.contains(conflict));
    }
    if found.is_empty() {
        return Ok(Programs::new());
    }
    let names = names(&found.iter().map(|conflict| conflict.inode).collect());
    let mut programs = Programs::new();
    // If several host sockets have the same port, keep the one that leaves the routing mesh the
    // fewest addresses. It comes first in `found`.
    for Conflict { port, family, remaining, inode } in found {
        let name = || names.get(&inode).map_or(KERNEL, String::as_str).to_owned();
        programs.entry((port, family)).or_insert_with(|| (remaining, name()));
    }
    Ok(programs)
}

/// A listening socket on the host that conflicts with a published port in one address family.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Conflict {
    port: PortKey,
    family: Family,
    remaining: Answers,
    inode: u64,
}

fn conflicts(
    ports: &BTreeMap<PortKey, Reach>,
    addresses: &BTreeMap<IpAddr, bool>,
) -> io::Result<BTreeSet<Conflict>> {
    let mut found = BTreeSet::new();
    let mut ipv6_only: BTreeMap<Protocol, BTreeSet<u64>> = BTreeMap::new();
    for (port, at, inode) in listening_sockets()? {
        let Some(reach) = ports.get(&port) else { continue };
        // Without the kernel's `tcp_diag` or `udp_diag` module, `IPV6_V6ONLY` cannot be read, so
        // every IPv6 socket counts as dual-stack.
        let list = || ipv6_only_sockets(port.0).unwrap_or_default();
        let is_dual_stack = at == Family::V6.unspecified()
            && !ipv6_only.entry(port.0).or_insert_with(list).contains(&inode);
        for at in is_dual_stack.then_some(Family::V4.unspecified()).into_iter().chain([at]) {
            let (family, remaining) =
                (Family::of(at.to_canonical()), left_by(at, reach, addresses));
            if remaining != Answers::Everywhere {
                found.insert(Conflict { port, family, remaining, inode });
            }
        }
    }
    Ok(found)
}

/// Returns a `struct inet_diag_msg` for each socket that is in one of these states. The formats are
/// in `include/uapi/linux/inet_diag.h`.
fn dump_sockets(family: i32, protocol: Protocol, states: u32) -> Result<Vec<Reply>, NetlinkError> {
    // `struct inet_diag_req_v2`.
    let mut query = [0; 56];
    (query[0], query[1], query[2]) = (family as u8, protocol.number(), 1 << (INET_DIAG_INFO - 1));
    query[4..8].copy_from_slice(&states.to_ne_bytes());
    Socket::open(libc::NETLINK_SOCK_DIAG)?.dump(&Request::new(SOCK_DIAG_BY_FAMILY, 0, &query))
}

/// Lists the non-empty TCP accept queues in the calling thread's namespace, keyed by socket inode.
///
/// # Errors
/// Fails on a kernel without the module `tcp_diag`.
pub fn accept_queues() -> io::Result<BTreeMap<u32, AcceptQueue>> {
    let parse = |Reply { body }: &Reply| {
        // These fields are `idiag_sport`, `idiag_rqueue` and `idiag_wqueue`.
        let port = u16::from_be(u16_at(body, 4)?);
        let queue = AcceptQueue { port, waiting: u32_at(body, 56)?, backlog: u32_at(body, 60)? };
        (queue.waiting > 0).then_some((u32_at(body, INODE_AT)?, queue))
    };
    let mut queues = BTreeMap::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let sockets = dump_sockets(family, Protocol::Tcp, LISTENING).map_err(io::Error::other)?;
        queues.extend(sockets.iter().filter_map(parse));
    }
    Ok(queues)
}

/// The local ports of all TCP sockets, or of all UDP sockets, in the calling thread's namespace.
pub(crate) fn local_ports(protocol: Protocol) -> BTreeSet<u16> {
    let families = [libc::AF_INET, libc::AF_INET6].into_iter();
    let sockets = families.flat_map(|it| dump_sockets(it, protocol, u32::MAX).unwrap_or_default());
    sockets.filter_map(|Reply { body }| u16_at(&body, 4).map(u16::from_be)).collect()
}

/// Like [`local_ports`] for UDP, but it needs no kernel module and never misses a port in silence.
pub(crate) fn bound_udp_ports() -> io::Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    for version in ["", "6"] {
        let udp: Option<UdpNetEntries> = read(Path::new(TABLES), "udp", version)?;
        let entries = udp.into_iter().flat_map(|entries| entries.0);
        ports.extend(entries.map(|entry| entry.local_address.port()));
    }
    Ok(ports)
}

/// Lists the TCP connections in the calling thread's namespace that were accepted or wait for an
/// answer, each with its counter and its peer.
pub(crate) fn counted_connections() -> Vec<(Counter, SocketAddr)> {
    const ESTABLISHED: u8 = 1;
    const SYN_SENT: u8 = 2;
    let dump = |states| {
        let of = move |family| dump_sockets(family, Protocol::Tcp, states).unwrap_or_default();
        [libc::AF_INET, libc::AF_INET6].into_iter().flat_map(of)
    };
    let served = BTreeSet::from_iter(dump(LISTENING).filter_map(|it| u16_at(&it.body, 4)));
    let mut clients = Vec::new();
    let classify = |Reply { body }: Reply| {
        // These fields are `idiag_dst` and `idiag_dport`.
        let ip = match i32::from(*body.first()?) {
            libc::AF_INET => IpAddr::from(*body.get(24..)?.first_chunk::<4>()?),
            _ => IpAddr::from(*body.get(24..)?.first_chunk::<16>()?).to_canonical(),
        };
        let peer = SocketAddr::new(ip, u16::from_be(u16_at(&body, 6)?));
        if *body.get(1)? == SYN_SENT {
            // These are `idiag_retrans` and `idiag_expires`. The first timeout is a second.
            return (*body.get(3)? > 0 || u32_at(&body, 52)? < 600)
                .then_some((Counter::SilentPeers, peer));
        }
        let (_, info) = attrs(body.get(INODE_AT + 4..)?).find(|it| it.0 == INET_DIAG_INFO)?;
        let is_served = served.contains(&u16_at(&body, 4)?);
        // A connection gets its inode when the program accepts it.
        if is_served && u32_at(&body, INODE_AT)? != 0 {
            clients.push((Counter::Clients, peer));
        }
        // This is `tcpi_retransmits`, which counts timeouts in a row.
        if *info.get(2)? >= 2 {
            // Clients on the internet vanish all the time.
            let is_private = match ip {
                IpAddr::V4(ip) => ip.is_private(),
                IpAddr::V6(ip) => ip.is_unique_local(),
            };
            return (is_private || !is_served).then_some((Counter::StuckPeers, peer));
        }
        // These are `tcpi_data_segs_in` with `tcpi_last_data_recv`, and the same for sent data.
        let received = (u32_at(info, 152)?, u32_at(info, 52)?);
        let sent = (u32_at(info, 156)?, u32_at(info, 44)?);
        let (counter, (requests, ms), (answers, answered_ms)) = match (is_served, u32_at(info, 24)?)
        {
            (true, _) => (Counter::SlowAnswers, received, sent),
            // With `tcpi_unacked`, the request may not have arrived.
            (false, 0) => (Counter::SlowPeers, sent, received),
            _ => return None,
        };
        // A long stream may need no answer. Nor does what follows an answer at once, such as
        // HTTP/2's acknowledgements.
        let is_open = match answers {
            0 => (1..=3).contains(&requests),
            _ => answered_ms > ms.saturating_add(20),
        };
        (is_open && (500..60_000).contains(&ms)).then_some((counter, peer))
    };
    let waiting = Vec::from_iter(dump(1 << ESTABLISHED | 1 << SYN_SENT).filter_map(classify));
    [waiting, clients].concat()
}

/// Lists the inodes of the listening sockets that have `IPV6_V6ONLY`, which `/proc` does not show.
fn ipv6_only_sockets(protocol: Protocol) -> Result<BTreeSet<u64>, NetlinkError> {
    const INET_DIAG_SKV6ONLY: u16 = 11;
    let replies = dump_sockets(libc::AF_INET6, protocol, LISTENING | UNCONNECTED)?;
    let inode = |body: &[u8]| {
        let (_, only) = attrs(body.get(INODE_AT + 4..)?).find(|it| it.0 == INET_DIAG_SKV6ONLY)?;
        u32_at(body, INODE_AT).filter(|_| only.first() == Some(&1)).map(u64::from)
    };
    Ok(replies.iter().filter_map(|reply| inode(&reply.body)).collect())
}

/// Lists the listening sockets in the calling thread's namespace.
///
/// # Errors
/// Fails if the kernel's socket tables cannot be read.
pub fn listeners() -> io::Result<Vec<(Protocol, SocketAddr)>> {
    let all = listening_sockets()?.into_iter();
    Ok(all.map(|((protocol, port), at, _)| (protocol, SocketAddr::new(at, port))).collect())
}

/// Names another program that listens on a port at the address `at`, or without one at any.
#[must_use]
pub fn port_holder(port: PortKey, at: Option<IpAddr>) -> Option<String> {
    let overlaps = |ip: IpAddr| ip.is_unspecified() || at.is_none_or(|at| at == ip.to_canonical());
    let find = || listening_sockets().ok()?.into_iter().find(|it| it.0 == port && overlaps(it.1));
    let (.., inode) = find()?;
    let mut own = procfs::process::Process::myself().ok()?.fd().ok()?.flatten();
    if own.any(|fd| matches!(fd.target, FDTarget::Socket(own) if own == inode)) {
        return None;
    }
    // A socket without a process may also have been closed meanwhile.
    names(&[inode].into()).remove(&inode).or_else(|| find().map(|_| KERNEL.to_owned()))
}

/// The port, address and inode of a socket.
type Listener = (PortKey, IpAddr, u64);

fn listener(protocol: Protocol, at: SocketAddr, inode: u64) -> Listener {
    ((protocol, at.port()), at.ip(), inode)
}

/// Lists the listening sockets and the unconnected UDP sockets.
fn listening_sockets() -> io::Result<Vec<Listener>> {
    let tables = Path::new(TABLES);
    // To list TCP sockets in `/proc`, the kernel walks the connections of all namespaces, which
    // takes milliseconds on an idle host and seconds on a busy one. So ask over netlink, and use
    // `/proc` only on kernels without the module `tcp_diag`.
    let mut found = dump_tcp_listeners().map_or_else(|| read_tcp_listeners(tables), Ok)?;
    found.extend(read_other_listeners(tables)?);
    Ok(found)
}

fn dump_tcp_listeners() -> Option<Vec<Listener>> {
    let mut found = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        for Reply { body } in dump_sockets(family, Protocol::Tcp, LISTENING).ok()? {
            // These fields are `idiag_sport` and `idiag_src`.
            let (port, source) = (u16::from_be(u16_at(&body, 4)?), body.get(8..)?);
            let address = match family {
                libc::AF_INET => IpAddr::from(*source.first_chunk::<4>()?),
                _ => IpAddr::from(*source.first_chunk::<16>()?),
            };
            found.push(((Protocol::Tcp, port), address, u32_at(&body, INODE_AT)?.into()));
        }
    }
    Some(found)
}

fn read_tcp_listeners(tables: &Path) -> io::Result<Vec<Listener>> {
    let mut found = Vec::new();
    for version in ["", "6"] {
        let tcp: Option<TcpNetEntries> = read(tables, "tcp", version)?;
        for entry in tcp.into_iter().flat_map(|entries| entries.0) {
            if entry.state == TcpState::Listen {
                found.push(listener(Protocol::Tcp, entry.local_address, entry.inode));
            }
        }
    }
    Ok(found)
}

fn read_other_listeners(tables: &Path) -> io::Result<Vec<Listener>> {
    let mut found = Vec::new();
    for version in ["", "6"] {
        let udp: Option<UdpNetEntries> = read(tables, "udp", version)?;
        for entry in udp.into_iter().flat_map(|entries| entries.0) {
            // A connected UDP socket receives only from its peer, so it is not a listener.
            if entry.state == UdpState::Close {
                found.push(listener(Protocol::Udp, entry.local_address, entry.inode));
            }
        }
    }
    // The table exists only while the kernel's SCTP module is loaded.
    let sctp = match fs::read_to_string(tables.join("sctp/eps")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        other => other?,
    };
    found.extend(sctp.lines().filter_map(sctp_endpoint).flatten());
    Ok(found)
}

/// Parses a line of `sctp/eps`: `ENDPT SOCK STY SST HBKT LPORT UID INODE LADDRS`. An SCTP socket
/// may be bound to several addresses.
fn sctp_endpoint(line: &str) -> Option<Vec<Listener>> {
    let mut words = line.split_whitespace();
    let port: u16 = words.nth(5)?.parse().ok()?;
    let inode: u64 = words.nth(1)?.parse().ok()?;
    let addresses = words.filter_map(|word| word.parse::<IpAddr>().ok());
    Some(addresses.map(|at| ((Protocol::Sctp, port), at, inode)).collect())
}

/// Reads a socket table. Returns `None` for an IPv6 table on a kernel without IPv6.
fn read<T: FromReadSI>(tables: &Path, protocol: &str, version: &str) -> io::Result<Option<T>> {
    let path = tables.join(format!("{protocol}{version}"));
    match T::from_file(&path, current_system_info()) {
        Ok(table) => Ok(Some(table)),
        Err(ProcError::NotFound(_)) if version == "6" => Ok(None),
        Err(error) => Err(io::Error::other(format!("cannot read {}: {error}", path.display()))),
    }
}

/// Maps socket inodes to the names of the processes that hold them.
fn names(sockets: &BTreeSet<u64>) -> BTreeMap<u64, String> {
    let mut found = BTreeMap::new();
    let mut processes: Vec<_> = all_processes().into_iter().flatten().flatten().collect();
    // Check init last. With socket activation both init and the service hold the socket, and the
    // service is the one to name.
    processes.sort_by_key(|process| process.pid == 1);
    for process in processes {
        // Ignore errors, because the process may exit at any time.
        for fd in process.fd().into_iter().flatten().flatten() {
            if let FDTarget::Socket(inode) = fd.target
                && sockets.contains(&inode)
                && let Ok(stat) = process.stat()
            {
                found.entry(inode).or_insert(stat.comm);
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv6Addr, TcpListener};

    use super::*;

    const HEADER: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when \
                          retrnsmt   uid  timeout inode\n";

    #[test]
    fn a_table_that_cannot_be_read_is_not_an_empty_one() {
        let dir = std::env::temp_dir().join(format!("mesh-sockets-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let sshd = "   0: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000 \
                    0        0 4711 1 0000000000000000 100 0 0 10 0\n";
        fs::write(dir.join("tcp"), format!("{HEADER}{sshd}")).unwrap();
        assert!(read_other_listeners(&dir).unwrap_err().to_string().contains("udp"));
        let found = ((Protocol::Tcp, 22), "0.0.0.0".parse().unwrap(), 4711);
        assert_eq!(read_tcp_listeners(&dir).unwrap(), [found], "there is no IPv6");
        fs::write(dir.join("tcp6"), format!("{HEADER}half a line")).unwrap();
        assert!(read_tcp_listeners(&dir).unwrap_err().to_string().contains("tcp6"));
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn an_sctp_socket_is_listed_at_each_address() {
        assert_eq!(sctp_endpoint(" ENDPT     SOCK   STY SST HBKT LPORT   UID INODE LADDRS"), None);
        let line = "0 0 2   10  29   3868      0 4711 192.0.2.1 \
                    0000:0000:0000:0000:0000:0000:0000:0001 ";
        let at = |ip: &str| ((Protocol::Sctp, 3868), ip.parse::<IpAddr>().unwrap(), 4711);
        assert_eq!(sctp_endpoint(line), Some(vec![at("192.0.2.1"), at("::1")]));
    }

    /// Needs root, like the tests in `tests/kernel`.
    #[test]
    fn an_ipv6_only_socket_leaves_ipv4_to_the_mesh() {
        let test = || {
            // A kernel without IPv6, or without the module `tcp_diag`, has nothing to test.
            if !crate::has_ipv6() || ipv6_only_sockets(Protocol::Tcp).is_err() {
                return Ok(());
            }
            for (port, only, families) in
                [(80, "1", &[Family::V6][..]), (81, "0", &Family::ALL[..])]
            {
                fs::write("/proc/sys/net/ipv6/bindv6only", only)?;
                let _listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?;
                let _other = TcpListener::bind(("0.0.0.0", 82))?;
                assert_eq!(dump_tcp_listeners(), Some(read_tcp_listeners(Path::new(TABLES))?));
                let ports = BTreeMap::from([((Protocol::Tcp, port), Reach::default())]);
                let found = conflicts(&ports, &BTreeMap::new())?;
                assert_eq!(found.iter().map(|it| it.family).collect::<Vec<_>>(), families);
            }
            Ok(())
        };
        crate::netns::scratch(test).unwrap();
    }
}
