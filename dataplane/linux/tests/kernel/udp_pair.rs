//! A UDP client and server that one thread drives, so that a failing test can tell whether the
//! request or the reply was lost.

use std::{
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use crate::{
    cluster::Cluster,
    family::Family,
    host::{eventually, inside, ip},
    net::{send_packets, udp},
    packet::{Packet, Transport, noise},
};

/// The largest UDP payload over IPv4.
pub(crate) const DATAGRAM_MAX: usize = 65_507;
/// The bytes of data in each fragment that a test builds itself. With its headers, such a fragment
/// fits IPv6's minimum MTU.
pub(crate) const PIECE: usize = 1232;

/// Who fragments a datagram, and in which order the fragments are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// The sender's kernel fragments the datagram to fit the MTU.
    Stack,
    Forward,
    Reversed,
    /// The test sends the fragments in a mixed order, with the one at offset 0 somewhere in the
    /// middle.
    Shuffled,
}

struct End {
    name: String,
    socket: UdpSocket,
}

/// A UDP client and a UDP server. The server connects its socket to the source address of the first
/// datagram that it receives.
pub(crate) struct Pair<'a> {
    cluster: &'a Cluster,
    client: End,
    server: End,
}

impl<'a> Pair<'a> {
    /// Opens both sockets without sending anything. The socket in the namespace `client` is
    /// connected to `to`, and the one in the namespace `server` is bound to `port`.
    pub(crate) fn open(
        cluster: &'a Cluster,
        client: &str,
        to: (IpAddr, u16),
        (server, port): (&str, u16),
    ) -> Self {
        let at = (Family::of(to.0).unspecified(), port);
        let mut bound = None;
        // The previous server's port may still be in use: a child that another thread has forked
        // holds a copy of the socket until it execs. So retry the bind.
        inside(&cluster.netns(server), || {
            eventually("the server's port is free", || {
                bound = UdpSocket::bind(at).ok();
                bound.is_some()
            });
        });
        let end = |name: &str, socket: UdpSocket| {
            socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
            End { name: name.to_owned(), socket }
        };
        let client = end(client, udp(&cluster.netns(client), to.0, to.1));
        Self { cluster, client, server: end(server, bound.unwrap()) }
    }

    /// Sends a datagram of `len` bytes to the server, and another one back.
    pub(crate) fn exchange(&self, len: usize, order: Order) {
        self.request(len, order);
        self.reply(len, order);
    }

    pub(crate) fn request(&self, len: usize, order: Order) {
        self.carry(&self.client, &self.server, len, order);
    }

    pub(crate) fn reply(&self, len: usize, order: Order) {
        self.carry(&self.server, &self.client, len, order);
    }

    /// Sends one datagram and asserts that it arrives. If an ICMP error reports a smaller path MTU,
    /// the datagram is sent again. The sender's cached path MTU is then cleared, so that it does
    /// not affect later datagrams.
    fn carry(&self, sender: &End, receiver: &End, len: usize, order: Order) {
        let (from, to) = (sender.socket.local_addr().unwrap(), sender.socket.peer_addr().unwrap());
        let netns = self.cluster.netns(&sender.name);
        let names = format!("{} to {}", sender.name, receiver.name);
        self.cluster.step(format!("{len} bytes from {names}, {from} to {to}, order {order:?}"));
        let mut packet = Packet::new(from, to, Transport::Udp, Vec::new());
        packet.payload = noise(packet.id.into(), len);
        let send = || match order {
            Order::Stack => assert_eq!(sender.socket.send(&packet.payload).unwrap(), len),
            _ => send_packets(&netns, to.ip(), &fragments(&packet, order)),
        };
        send();
        let (mut buffer, mut received, mut learned_mtu) = (vec![0; 1 << 16], None, false);
        eventually("the datagram arrives", || {
            if let Some(error) = sender.socket.take_error().unwrap() {
                assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
                learned_mtu = true;
                send();
            }
            received = receiver.socket.recv_from(&mut buffer).ok();
            received.is_some()
        });
        let (arrived, source) = received.unwrap();
        assert!(buffer[..arrived] == packet.payload, "another datagram of {arrived} bytes arrived");
        if receiver.socket.peer_addr().is_err() {
            receiver.socket.connect(source).unwrap();
        }
        if learned_mtu {
            forget_path_mtus(&netns, Family::of(to.ip()));
        }
    }
}

fn fragments(packet: &Packet, order: Order) -> Vec<Vec<u8>> {
    let mut numbered: Vec<_> = packet.fragments(PIECE).into_iter().enumerate().collect();
    match order {
        Order::Stack | Order::Forward => {}
        Order::Reversed => numbered.reverse(),
        // A fixed permutation. The modulus is a prime above the number of fragments, so no two
        // fragments get the same sort key.
        Order::Shuffled => numbered.sort_by_key(|(nth, _)| (nth * 37 + 20) % 59),
    }
    numbered.into_iter().map(|(_, fragment)| fragment).collect()
}

pub(crate) fn forget_path_mtus(netns: &str, family: Family) {
    ip(&format!("{} -n {netns} route flush cache", family.option()));
}
