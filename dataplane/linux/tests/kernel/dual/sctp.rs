//! Tests SCTP through VIPs and published ports.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    os::fd::{AsRawFd, OwnedFd},
};

use mesh_types::{net::Protocol, spec::PortSpec};
use nix::sys::socket::{
    Backlog, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, listen, socket,
};

use super::{A, C, D, Fixture};
use crate::{
    cluster::{Cluster, Encryption, Overlay},
    family::Family,
    host::{in_vm, inside, timeout},
    net::connect_in_time,
    packet::noise,
    uplink::Uplink,
    xfrm::can_encrypt,
};

const PORT: u16 = 5000;

fn open(family: Family) -> nix::Result<OwnedFd> {
    socket(family.domain(), SockType::Stream, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp)
}

/// Opens an SCTP socket that is bound to a single address. Otherwise it would announce all its
/// addresses to its peer, which could then use them and bypass the VIP.
fn bound(netns: &str, address: IpAddr, port: u16) -> OwnedFd {
    let socket = inside(netns, || open(Family::of(address)).unwrap());
    bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(address, port))).unwrap();
    socket
}

/// One-to-one SCTP sockets use the same calls as TCP, so the standard library's TCP types work.
fn listener(cluster: &Cluster, at: IpAddr) -> TcpListener {
    let socket = bound(&cluster.netns("a"), at, PORT);
    listen(&socket, Backlog::MAXCONN).unwrap();
    TcpListener::from(socket)
}

fn assert_served(cluster: &Cluster, listener: &TcpListener, from: (&str, IpAddr), to: IpAddr) {
    let (name, own) = from;
    cluster.step(format!("an association from {name} to {to}"));
    let socket = bound(&cluster.netns(name), own, 0);
    connect_in_time(&socket, SocketAddr::new(to, PORT)).unwrap();
    let (client, (server, seen)) = (TcpStream::from(socket), listener.accept().unwrap());
    assert_eq!(seen.ip(), own);
    // The longer message makes the kernel send SCTP GSO packets.
    for len in [5, 20_000] {
        for (mut sender, mut receiver, what) in
            [(&client, &server, "request"), (&server, &client, "reply")]
        {
            cluster.step(format!("a {what} of {len} bytes between {name} and {to}"));
            let (message, mut received) = (noise(len, len), vec![0; len]);
            sender.write_all(&message).unwrap();
            receiver.set_read_timeout(Some(timeout())).unwrap();
            receiver.read_exact(&mut received).unwrap();
            assert!(received == message, "the message has changed");
        }
    }
}

#[test]
fn over_a_clear_tunnel() {
    through_a_vip_and_a_published_port("sctp", Encryption::None);
}

#[test]
fn over_ipv6() {
    through_a_vip_and_a_published_port("sctp-v6", Encryption::NoneV6);
}

#[test]
fn encrypted_by_a_process() {
    through_a_vip_and_a_published_port("sctp-tap", Encryption::Tap);
}

#[test]
fn encrypted_by_the_kernel() {
    let encryption = if can_encrypt() { Encryption::Kernel } else { Encryption::Device };
    through_a_vip_and_a_published_port("sctp-xfrm", encryption);
}

fn through_a_vip_and_a_published_port(name: &str, encryption: Encryption) {
    if let Err(error) = open(Family::V4) {
        assert!(!in_vm(), "the virtual machine has not loaded the module sctp: {error}");
        println!("skipped, because this kernel has no SCTP: {error}");
        return;
    }
    let Fixture { cluster, .. } =
        &mut Fixture::over(name, Overlay::DualStack, encryption, Uplink::Ethernet);
    let port = PortSpec { protocol: Protocol::Sctp, target: PORT, published: PORT };
    cluster.published().ports.push(port);
    cluster.settle();
    for family in Family::BOTH {
        let on_overlay = listener(cluster, family.task(A));
        for (from, id) in [("c", C), ("d", D)] {
            assert_served(cluster, &on_overlay, (from, family.task(id)), family.vip());
        }
        let on_gw0 = listener(cluster, family.gw0(A));
        for number in [1, 2] {
            assert_served(cluster, &on_gw0, ("client", family.client()), family.node(number));
        }
    }
}
