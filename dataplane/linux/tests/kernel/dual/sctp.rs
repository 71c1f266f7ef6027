//! Tests SCTP through VIPs and published ports.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    os::fd::{AsRawFd, OwnedFd},
};

use mesh_net_types::{net::Protocol, spec::PortSpec};
use nix::{
    libc::linger,
    sys::socket::{
        Backlog, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, listen, setsockopt,
        socket, sockopt::Linger,
    },
};

use super::{
    A, C, D, Fixture,
    reassigned::{BLOG, pass_to_blog},
};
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
fn listener(cluster: &Cluster, task: &str, at: IpAddr) -> TcpListener {
    let socket = bound(&cluster.netns(task), at, PORT);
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

fn is_supported() -> bool {
    let Err(error) = open(Family::V4) else { return true };

    assert!(!in_vm(), "the virtual machine has not loaded the module sctp: {error}");
    println!("skipped, because this kernel has no SCTP: {error}");
    false
}

#[test]
fn a_client_with_a_fixed_port_follows_to_another_service() {
    const BLOG_TASK: u8 = 8;
    const OWN_PORT: u16 = 3868;
    if !is_supported() {
        return;
    }

    let Fixture { cluster, .. } = &mut Fixture::new("sctp-owner", Overlay::DualStack);
    cluster.plug_as("blog", 1, cluster.interfaces(BLOG_TASK.into(), true), BLOG);
    let port = PortSpec { protocol: Protocol::Sctp, target: PORT, published: PORT };
    cluster.published().ports.push(port);
    cluster.settle();

    let v4 = Family::V4;
    let assert_reached = |cluster: &Cluster, (task, id): (&str, u8)| {
        let through_vip = ("d", v4.task(D), v4.vip(), v4.task(id));
        let through_port = ("client", v4.client(), v4.node(2), v4.gw0(id));

        for (from, own, to, backend) in [through_vip, through_port] {
            cluster.step(format!("an association from {from} to {task} at {to}"));
            let _listener = listener(cluster, task, backend);
            let socket = bound(&cluster.netns(from), own, OWN_PORT);
            connect_in_time(&socket, SocketAddr::new(to, PORT)).unwrap();

            // An abort frees the client's port at once.
            setsockopt(&socket, Linger, &linger { l_onoff: 1, l_linger: 0 }).unwrap();
        }
    };

    assert_reached(cluster, ("a", A));
    pass_to_blog(cluster);
    assert_reached(cluster, ("blog", BLOG_TASK));
}

fn through_a_vip_and_a_published_port(name: &str, encryption: Encryption) {
    if !is_supported() {
        return;
    }
    let Fixture { cluster, .. } =
        &mut Fixture::over(name, Overlay::DualStack, encryption, Uplink::Ethernet);
    let port = PortSpec { protocol: Protocol::Sctp, target: PORT, published: PORT };
    cluster.published().ports.push(port);
    cluster.settle();
    for family in Family::BOTH {
        let on_overlay = listener(cluster, "a", family.task(A));
        for (from, id) in [("c", C), ("d", D)] {
            assert_served(cluster, &on_overlay, (from, family.task(id)), family.vip());
        }
        let on_gw0 = listener(cluster, "a", family.gw0(A));
        for number in [1, 2] {
            assert_served(cluster, &on_gw0, ("client", family.client()), family.node(number));
        }
    }
}
