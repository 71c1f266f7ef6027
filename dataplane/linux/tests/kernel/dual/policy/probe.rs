//! Tries connections on many paths at once, and compares the results with the network policy model.
//!
//! One thread drives all clients and servers. Denials are detected without a timeout. Probing ends
//! once every allowed probe has a result, and the nodes have counted a drop for each of the others.

use std::{
    cell::Cell,
    collections::BTreeSet,
    io::Write,
    net::{Ipv6Addr, SocketAddr, TcpListener, UdpSocket},
    os::fd::{AsFd, AsRawFd, OwnedFd},
    thread,
    time::{Duration, Instant},
};

use aya::maps::{Map, MapData, PerCpuArray};
use mesh_ebpf_abi::{Counter, map};
use mesh_net_types::net::Protocol::{self, Tcp, Udp};
use nix::{
    errno::Errno,
    sys::socket::{
        MsgFlags, SockFlag, SockType, SockaddrStorage, bind, connect, recv, send, setsockopt,
        socket, sockopt::Linger,
    },
};

use super::{PORTS, paths::Path};
use crate::{
    cluster::Cluster,
    host::{eventually, inside, timeout},
};

/// The protocols and ports that are probed on each path.
const COLUMNS: [(Protocol, u16); 4] =
    [(Tcp, PORTS[0]), (Tcp, PORTS[1]), (Udp, PORTS[0]), (Udp, PORTS[1])];
/// How many paths are probed at once. More could overflow a queue, or the limit of open files.
const BATCH: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Answered,
    Silent,
    /// The server has received the datagram, but the client has no answer.
    OneWay,
    Failed(Errno),
}

struct Probe {
    socket: OwnedFd,
    /// Identifies the probe. It is the source port, and for UDP also the payload.
    id: u16,
    expected: Outcome,
    outcome: Outcome,
}

pub(super) struct Prober {
    servers: Vec<(TcpListener, UdpSocket)>,
    /// Each node's BPF map of counters. It is opened through its pin, so it can be read even while
    /// the test simulates a stopped daemon.
    counters: [PerCpuArray<MapData, u64>; 2],
    /// The next source port. It counts down from 50,000, because the range of `unique_port` is too
    /// small for all probes.
    next_port: Cell<u16>,
}

/// Makes a TCP socket end with a reset, so that nothing is retransmitted after it is closed.
pub(super) fn abort_on_close(socket: &impl AsFd) {
    setsockopt(socket, Linger, &libc::linger { l_onoff: 1, l_linger: 0 }).unwrap();
}

impl Prober {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let counters = [1, 2].map(|node| {
            let data = MapData::from_pin(cluster.pin(node, map::COUNTERS)).unwrap();
            Map::PerCpuArray(data).try_into().unwrap()
        });
        let mut prober = Self { servers: Vec::new(), counters, next_port: Cell::new(50_000) };
        for name in ["a", "b", "c", "d", "r", "n1", "n2", "client"] {
            prober.listen(&cluster.netns(name));
        }
        prober
    }

    /// Opens TCP and UDP servers in a namespace, to answer probes.
    pub(super) fn listen(&mut self, netns: &str) {
        let open = |port| {
            let at = (Ipv6Addr::UNSPECIFIED, port);
            let (tcp, udp) = (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap());
            tcp.set_nonblocking(true).and(udp.set_nonblocking(true)).unwrap();
            (tcp, udp)
        };
        self.servers.extend(inside(netns, || PORTS.map(open)));
    }

    /// The sum of a counter over both nodes.
    pub(super) fn counted(&self, counter: Counter) -> u64 {
        let per_node = self.counters.iter().map(|map| map.get(&(counter as u32), 0).unwrap());
        per_node.map(|per_cpu| per_cpu.iter().sum::<u64>()).sum()
    }

    /// How many packets network policy has dropped on both nodes together.
    pub(super) fn drops(&self) -> u64 {
        self.counted(Counter::DropPolicyInbound) + self.counted(Counter::DropPolicyOutbound)
    }

    /// Calls `send`, and waits until network policy has dropped a packet.
    pub(super) fn assert_drops<T>(&self, what: &str, send: impl FnOnce() -> T) {
        let before = self.drops();
        send();
        eventually(&format!("the rules drop {what}"), || self.drops() > before);
    }

    /// Probes each path. Asserts that a probe is answered if the cluster's policies allow it, and
    /// silently dropped if not. Returns how many were answered.
    #[track_caller]
    pub(super) fn check(&self, cluster: &Cluster, paths: &[Path]) -> usize {
        let mut answered = 0;
        for batch in paths.chunks(BATCH) {
            let (before, deadline) = (self.drops(), Instant::now() + timeout());
            let mut probes: Vec<_> = batch.iter().flat_map(|it| self.start(cluster, it)).collect();
            let is_complete = loop {
                let drops = self.drops() - before;
                self.poll(&mut probes);
                let waits = |it: &&Probe| matches!(it.outcome, Outcome::Silent | Outcome::OneWay);
                let mut waiting = probes.iter().filter(waits);
                let is_complete = waiting.clone().count() as u64 <= drops
                    && waiting.all(|it| it.expected == Outcome::Silent);
                if is_complete || Instant::now() > deadline {
                    break is_complete;
                }
                thread::sleep(Duration::from_millis(2));
            };
            let is_equal = probes.iter().all(|it| it.outcome == it.expected);
            assert!(is_equal, "the kernel and the model differ:\n{}", table(batch, &probes));
            assert!(is_complete, "some denials were not counted:\n{}", table(batch, &probes));
            answered += probes.iter().filter(|it| it.outcome == Outcome::Answered).count();
        }
        answered
    }

    fn start(&self, cluster: &Cluster, path: &Path) -> [Probe; 4] {
        let mut id = self.next_port.replace(self.next_port.get() - COLUMNS.len() as u16);
        let records = cluster.records();
        let start = |(protocol, port)| {
            id -= 1;
            let kind = if protocol == Tcp { SockType::Stream } else { SockType::Datagram };
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let socket = socket(path.family.domain(), kind, flags, None).unwrap();
            abort_on_close(&socket);
            let (fd, own) = (socket.as_raw_fd(), SocketAddr::new(path.family.unspecified(), id));
            bind(fd, &SockaddrStorage::from(own)).unwrap();
            let mut sent = connect(fd, &SockaddrStorage::from(path.to(port)));
            if protocol == Udp {
                sent = sent.and_then(|()| send(fd, &id.to_be_bytes(), MsgFlags::empty()).map(drop));
            }
            let outcome = match sent {
                Ok(()) | Err(Errno::EINPROGRESS) => Outcome::Silent,
                Err(error) => Outcome::Failed(error),
            };
            let is_allowed = path.is_allowed(records, protocol, port);
            let expected = if is_allowed { Outcome::Answered } else { Outcome::Silent };
            Probe { socket, id, expected, outcome }
        };
        inside(&cluster.netns(path.from), || COLUMNS.map(start))
    }

    /// Lets the servers answer, and the clients read.
    fn poll(&self, probes: &mut [Probe]) {
        let (mut arrived, mut id) = (BTreeSet::new(), [0; 2]);
        for (tcp, udp) in &self.servers {
            while let Ok((mut stream, _)) = tcp.accept() {
                let _ = stream.write_all(b"!");
            }
            while let Ok((_, client)) = udp.recv_from(&mut id) {
                arrived.insert(u16::from_be_bytes(id));
                let _ = udp.send_to(&id, client);
            }
        }
        for probe in probes {
            if matches!(probe.outcome, Outcome::Silent | Outcome::OneWay) {
                probe.outcome = match recv(probe.socket.as_raw_fd(), &mut id, MsgFlags::empty()) {
                    // On a slow host, a silent connection may time out before the batch ends.
                    // Later reads then return no bytes.
                    Err(Errno::ETIMEDOUT) | Ok(0) => probe.outcome,
                    Ok(_) => Outcome::Answered,
                    Err(Errno::EAGAIN) if arrived.contains(&probe.id) => Outcome::OneWay,
                    Err(Errno::EAGAIN) => probe.outcome,
                    Err(error) => Outcome::Failed(error),
                };
            }
        }
    }
}

fn table(paths: &[Path], probes: &[Probe]) -> String {
    let cell = |Probe { outcome, expected, .. }: &Probe| match outcome == expected {
        true => format!("{:24}", format!("{outcome:?}")),
        false => format!("{:24}", format!("{outcome:?}, NOT {expected:?} ")),
    };
    let heads = COLUMNS.map(|(protocol, port)| format!("{:24}", format!("{protocol:?} {port}")));
    let mut text = format!("{:30}{}\n", "", heads.concat());
    for (path, row) in paths.iter().zip(probes.chunks(COLUMNS.len())) {
        text += &format!("{path:30}{}\n", row.iter().map(cell).collect::<String>());
    }
    text
}
