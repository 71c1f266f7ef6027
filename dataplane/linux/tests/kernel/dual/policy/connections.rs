//! Helpers for open connections. The test owns both the client's socket and the server's.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read, Write},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
};

use mesh_net_types::net::Protocol::Tcp;
use nix::sys::{
    socket::{SockType, setsockopt, sockopt::ReceiveTimeout},
    time::TimeVal,
};

use super::{SPARE, paths::Path, probe::abort_on_close};
use crate::{
    cluster::Cluster,
    host::{eventually, inside, timeout},
    net::{connected, udp, unique_port},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Client,
    Server,
}

/// Binds a server for both families. It retries, because a child forked by another thread holds the
/// previous server's port until it execs.
fn bind<T: Send>(netns: &str, port: u16, open: fn(SocketAddr) -> io::Result<T>) -> T {
    let mut bound = None;
    eventually("the server's port is free", || {
        bound = inside(netns, || open((Ipv6Addr::UNSPECIFIED, port).into()).ok());
        bound.is_some()
    });
    bound.unwrap()
}

/// Open TCP connections to one port, one for each path.
pub(super) struct Streams {
    port: u16,
    /// The client's socket and the server's.
    open: Vec<(Path, [TcpStream; 2])>,
    _listeners: BTreeMap<&'static str, TcpListener>,
}

impl Streams {
    pub(super) fn open(cluster: &Cluster, paths: &[Path], port: u16) -> Self {
        let (mut listeners, mut open) = (BTreeMap::new(), Vec::new());
        let limit = TimeVal::new(timeout().as_secs().cast_signed(), 0);
        for path in paths {
            let listen = || bind(&cluster.netns(path.server()), port, TcpListener::bind);
            let listener: &TcpListener = listeners.entry(path.server()).or_insert_with(listen);
            setsockopt(listener, ReceiveTimeout, &limit).unwrap();
            // The offset puts the client's port in the kernel's ephemeral range, but below the
            // server port `HIGH`. Tests use `HIGH` to catch code that assumes that the client has
            // the higher port.
            let own = unique_port() + 17_000;
            let connect = || connected(SockType::Stream, own, path.to(port));
            let ends = inside(&cluster.netns(path.from), connect)
                .and_then(|client| Ok([client.into(), listener.accept()?.0]))
                .unwrap_or_else(|error| panic!("{path}, connecting to port {port}: {error}"));
            for end in &ends {
                end.set_read_timeout(Some(timeout())).and(end.set_nodelay(true)).unwrap();
                abort_on_close(end);
            }
            open.push((*path, ends));
        }
        Self { port, open, _listeners: listeners }
    }

    /// Lets both ends of each connection send. Asserts that the data arrives if the cluster's
    /// policies allow the connection, and that the sender gets a reset if not. Returns how many
    /// connections are still open.
    #[track_caller]
    pub(super) fn check(&mut self, cluster: &Cluster, first: End) -> usize {
        let port = self.port;
        let is_allowed = |path: &Path| path.is_allowed(cluster.records(), Tcp, port);
        for (path, [client, server]) in &self.open {
            let mut turns = [(End::Client, client, server), (End::Server, server, client)];
            turns.sort_by_key(|turn| turn.0 != first);
            for (end, mut sender, receiver) in turns {
                // A server that sends on a denied connection normally gets a reset. If the client
                // is the host, connected to its own published port, the BPF programs can only drop
                // the segment. So there is no reset to check.
                if end == End::Server && path.is_host_to_own_port() && !is_allowed(path) {
                    continue;
                }
                let (mut reader, expected) = match is_allowed(path) {
                    true => (receiver, Ok(())),
                    false => (sender, Err(ErrorKind::ConnectionReset)),
                };
                let result = sender.write_all(b"!").and_then(|()| reader.read_exact(&mut [0]));
                let result = result.map_err(|error| error.kind());
                assert_eq!(result, expected, "{path}, port {port}: {end:?} sent, {first:?} began");
            }
        }
        self.open.retain(|(path, _)| is_allowed(path));
        self.open.len()
    }
}

/// A UDP socket on the port [`SPARE`] of a namespace.
pub(super) fn udp_server(cluster: &Cluster, name: &str) -> UdpSocket {
    let socket = bind(&cluster.netns(name), SPARE, UdpSocket::bind);
    socket.set_read_timeout(Some(timeout())).unwrap();
    socket
}

/// Opens a UDP socket in the namespace of `path`'s client, for sending to its server. `port` is the
/// port on which the server listens, even if the client reaches it through a published port.
pub(super) fn udp_client(cluster: &Cluster, path: &Path, port: u16) -> UdpSocket {
    let to = path.to(port);
    udp(&cluster.netns(path.from), to.ip(), to.port())
}

/// Asserts that the next datagram on `socket` is `expected`, which proves that no other datagram
/// arrived first. Returns its source.
#[track_caller]
pub(super) fn assert_receives(path: &Path, socket: &UdpSocket, expected: &str) -> SocketAddr {
    let mut buffer = [0; 64];
    let received = socket.recv_from(&mut buffer);
    let (len, source) = received.unwrap_or_else(|error| panic!("{path}, {expected:?}: {error}"));
    assert_eq!(String::from_utf8_lossy(&buffer[..len]), expected, "{path}");
    source
}
