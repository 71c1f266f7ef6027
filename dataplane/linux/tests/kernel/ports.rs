//! Tests who owns a published port: a host process that bound it first, or otherwise the mesh.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket},
    os::fd::AsRawFd,
};

use mesh_dataplane::{Answers, PublishedPort};
use mesh_net_types::net::Protocol;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};

use crate::{
    cluster::{Cluster, Mode, VIP, vtep},
    host::inside,
    net::{Connection, Server, exchange_udp, request_tcp, request_udp, udp},
};

/// A host process that bound a port before it was published keeps the port and its connections, on
/// its own node only. The port stays reserved for the process even while it is down.
#[test]
fn a_program_keeps_its_port() {
    const PORT: u16 = 9000;
    let mut cluster = Cluster::new("held", &[Mode::default(); 2]);
    cluster.add_task("a", 1, 1, true);
    cluster.settle();
    let _web = Server::start("a", &cluster.netns("a"), 80);
    let (node, client) = (cluster.netns("n1"), cluster.netns("client"));
    let program = Server::start("program", &node, PORT);
    let session = Connection::open(&client, vtep(1), PORT).unwrap();
    cluster.publish(PORT);
    cluster.settle();
    session.exchange(100_000).unwrap();
    let both = |expected: [&str; 2]| {
        for (node, expected) in [1, 2].into_iter().zip(expected) {
            assert_eq!(request_tcp(&client, vtep(node), PORT).server, expected);
            assert_eq!(request_udp(&client, vtep(node), PORT).server, expected);
        }
    };
    // The host process on node 1 bound the port first, so connections to node 1 must reach it.
    // Connections to node 2 must reach the service's task `a`, even though `a` also runs on node 1.
    both(["program", "a"]);
    assert_eq!(held(&cluster), [PORT, PORT]);
    program.end();
    cluster.settle();
    let refused =
        Connection::open(&client, vtep(1), PORT).map(|_| ()).expect_err("the program is down");
    assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    let program = Server::start("program", &node, PORT);
    both(["program", "a"]);
    program.end();
    // The host process has exited, but node 1 still reserves the port for it. Unpublishing and
    // republishing the port must end that reservation, so that the service answers on it.
    cluster.unpublish(PORT);
    cluster.settle();
    cluster.publish(PORT);
    cluster.settle();
    assert_eq!(held(&cluster), [0; 0]);
    both(["a", "a"]);
}

/// The published ports that node 1 leaves to host processes, because those bound them first.
fn held(cluster: &Cluster) -> Vec<u16> {
    let held = |port: &&PublishedPort| port.answers == Answers::Nowhere;
    cluster.on(1, |engine| engine.ports().filter(held).map(|port| port.port).collect())
}

/// A host process binds a port after the engine found it free, but before the kernel starts to
/// refuse binds to that published port. The process must keep the port.
#[test]
fn a_bind_before_the_guard_keeps_its_port() {
    const PORT: u16 = 9002;
    let mut cluster = Cluster::new("between", &[Mode::default()]);
    cluster.settle();
    cluster.publish(PORT);
    // Simulate interrupted reconciliation rounds, which find the port free but write nothing to the
    // kernel.
    for _ in 0..2 {
        cluster.drive(1, |engine| engine.desired().map(drop)).unwrap();
    }
    assert_eq!(held(&cluster), [0; 0]);
    let _program = Server::start("program", &cluster.netns("n1"), PORT);
    cluster.settle();
    assert_eq!(held(&cluster), [PORT, PORT]);
}

/// A host process that listened on loopback before its port was published keeps the port there,
/// even while it is down. The service answers at the node's other addresses.
#[test]
fn a_local_program_keeps_the_loopback() {
    const PORT: u16 = 9001;
    let mut cluster = Cluster::new("local", &[Mode::default()]);
    cluster.add_task("a", 1, 1, true);
    cluster.settle();
    let _web = Server::start("a", &cluster.netns("a"), 80);
    let node = cluster.netns("n1");
    let local = || Server::start_at("local", &node, Ipv4Addr::LOCALHOST, PORT);
    let program = local();
    cluster.publish(PORT);
    cluster.settle();
    let both = || {
        for (at, expected) in [(Ipv4Addr::LOCALHOST, "local"), (vtep(1), "a")] {
            assert_eq!(request_tcp(&node, at, PORT).server, expected);
            assert_eq!(request_udp(&node, at, PORT).server, expected);
        }
    };
    both();
    program.end();
    let tcp = Connection::open(&node, Ipv4Addr::LOCALHOST, PORT).map(|it| it.answer);
    let udp = exchange_udp(&udp(&node, Ipv4Addr::LOCALHOST, PORT), 5);
    for result in [tcp, udp] {
        assert_eq!(result.map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionRefused));
    }
    let _program = local();
    both();
}

/// A later `bind` fails with "address in use" on every address where published ports answer.
#[test]
fn a_published_port_is_in_use() {
    const PORT: u16 = 8080;
    let mut cluster = Cluster::new("in-use", &[Mode::default()]);
    cluster.add_task("a", 1, 1, true);
    cluster.settle();
    let (node, task) = (cluster.netns("n1"), cluster.netns("a"));
    let binds = |netns: &str, address: IpAddr, port: u16, protocol| {
        inside(netns, || match protocol {
            Protocol::Tcp => TcpListener::bind((address, port)).map(drop),
            Protocol::Udp => UdpSocket::bind((address, port)).map(drop),
            Protocol::Sctp => unreachable!("not among the protocols"),
        })
        .map_err(|error| error.kind())
    };
    let own: IpAddr = vtep(1).into();
    let (any, any6) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
    let (local, local6) = (Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into());
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        for address in [own, any, any6] {
            let outcome = binds(&node, address, PORT, protocol);
            assert_eq!(outcome, Err(io::ErrorKind::AddrInUse), "{protocol} {address}");
            assert_eq!(binds(&node, address, PORT + 9, protocol), Ok(()), "{protocol} {address}");
        }
        for address in [local, local6] {
            assert_eq!(binds(&node, address, PORT, protocol), Ok(()), "{protocol} {address}");
        }
        // A task has its own network namespace, so it can still bind the published port's number.
        assert_eq!(binds(&task, any, PORT, protocol), Ok(()));
    }
    // A client that needs the published port as its source port may still bind it, if it sets
    // `SO_REUSEADDR` or `SO_REUSEPORT`.
    inside(&node, || {
        let socket = || socket(AddressFamily::Inet, SockType::Datagram, SockFlag::empty(), None);
        let (by_address, by_port) = (socket().unwrap(), socket().unwrap());
        setsockopt(&by_address, sockopt::ReuseAddr, &true).unwrap();
        setsockopt(&by_port, sockopt::ReusePort, &true).unwrap();
        for client in [by_address, by_port] {
            bind(client.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, PORT)).unwrap();
        }
    });
}

/// A service without tasks refuses connections at once, whether they come from a task, a node or an
/// external host. Host processes still cannot bind its published port.
#[test]
fn a_service_without_tasks_refuses() {
    const PORT: u16 = 8080;
    let mut cluster = Cluster::new("idle", &[Mode::default(); 2]);
    cluster.add_task("caller", 1, 1, false);
    cluster.settle();
    let [task, node, client] = ["caller", "n1", "client"].map(|name| cluster.netns(name));
    let calls = [
        (&task, VIP, 80),
        (&task, vtep(1), PORT),
        (&node, vtep(1), PORT),
        (&node, Ipv4Addr::LOCALHOST, PORT),
        (&client, vtep(1), PORT),
    ];
    for (from, to, port) in calls {
        let tcp = Connection::open(from, to, port).map(|it| it.answer);
        let udp = exchange_udp(&udp(from, to, port), 5);
        for result in [tcp, udp] {
            let result = result.map_err(|error| error.kind());
            assert_eq!(result, Err(io::ErrorKind::ConnectionRefused), "{from} {to}");
        }
    }
    let bound = inside(&node, || TcpListener::bind((vtep(1), PORT)).map(drop));
    assert_eq!(bound.map_err(|error| error.kind()), Err(io::ErrorKind::AddrInUse));
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    let _web = Server::start("a", &cluster.netns("a"), 80);
    for (from, to, port) in calls {
        assert_eq!(request_tcp(from, to, port).server, "a", "{from} {to}");
        assert_eq!(request_udp(from, to, port).server, "a", "{from} {to}");
    }
}
