//! Tests connections that arrive at a node without an entry for them, as after a router's move.

use std::{
    io::{ErrorKind, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    time::{Duration, Instant},
};

use mesh_linux::floating::{FlowTable, resets};
use mesh_net_types::{
    EndpointId,
    floating::{self, Ends},
    net::Protocol,
    record::EndpointState,
};
use nix::sys::socket::{SockType, setsockopt, sockopt::TcpRepair};

use super::{A, Fixture};
use crate::{
    cluster::{Cluster, Overlay},
    family::Family,
    host::{eventually, inside, sh, timeout},
    net::{Connection, ESTABLISHED, LAST_ACK, Server, connected, count_tcp, unique_port},
    node::node,
};

/// The fixture publishes this port, and the task `a` serves it.
const PUBLISHED: u16 = 8080;
/// This one leads to the port 81, where the fixture has no server.
const UNSERVED: u16 = 8081;
/// The programs' time, less a tick of their coarse clock.
const WITHHELD: Duration = Duration::from_millis(1900);

fn backend(cluster: &Cluster) -> EndpointId {
    let [_, gw0] = cluster.interfaces(A.into(), true);
    gw0.endpoint
}

fn from_port(cluster: &Cluster, port: u16, to: SocketAddr) -> floating::Connection {
    let client = (Family::of(to.ip()).client(), port);
    floating::Connection(client, (to.ip(), to.port()), Protocol::Tcp, backend(cluster))
}

/// Sends data on a connection that the task `a` and its node have forgotten. Returns the client's
/// port, and how long the reset has taken.
fn send_until_reset(cluster: &mut Cluster, node: IpAddr) -> (u16, Duration) {
    let called = SocketAddr::new(node, UNSERVED);
    let listener = inside(&cluster.netns("a"), || TcpListener::bind(("::", 81))).unwrap();

    let port = unique_port();
    let near = inside(&cluster.netns("client"), || connected(SockType::Stream, port, called));
    let mut stream = TcpStream::from(near.unwrap());
    stream.set_read_timeout(Some(timeout() + 5 * WITHHELD)).unwrap();

    // A socket in repair mode closes silently.
    let (far, _) = listener.accept().unwrap();
    setsockopt(&far, TcpRepair, &1).unwrap();
    drop(far);

    let known = from_port(cluster, port, called);
    FlowTable::open(&cluster.pin_dir(1)).unwrap().forget(&[known], &mut Vec::new()).unwrap();

    let began = Instant::now();
    stream.write_all(b"?").unwrap();
    assert_eq!(stream.peek(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    (port, began.elapsed())
}

#[test]
fn a_reset_is_withheld_only_at_a_routed_address_and_passes_without_a_daemon() {
    let Fixture { cluster, .. } = &mut Fixture::new("withheld", Overlay::DualStack);
    let withheld = inside(&cluster.netns("n1"), resets::socket).unwrap();
    let mut frame = [0; 128];

    for family in Family::BOTH {
        let called = SocketAddr::new(family.node(2), UNSERVED);
        while withheld.receive(&mut frame).is_ok() {}

        send_until_reset(cluster, called.ip());
        assert!(withheld.receive(&mut frame).is_err(), "{called} is not routed");

        let mut networks = cluster.records_mut().networks.values_mut();
        networks.find(|network| network.ingress).unwrap().routed.insert(called.ip());
        cluster.round(1);

        let (port, waited) = send_until_reset(cluster, called.ip());
        assert!(waited >= WITHHELD, "{called} has reset after {waited:?}");

        let length = withheld.receive(&mut frame).unwrap();
        let (ingress, reset) = resets::parse(&frame[..length]).unwrap();
        assert_eq!((ingress, reset.connection), (node(2), from_port(cluster, port, called)));
    }
}

#[test]
fn a_connection_stays_with_its_backend_if_the_ingress_node_chooses_the_one_beside_it() {
    let Fixture { cluster, .. } = &mut Fixture::new("sibling", Overlay::DualStack);
    let called = SocketAddr::new(Family::V4.node(2), PUBLISHED);
    let port = unique_port();
    let open = Connection::open_from(&cluster.netns("client"), port, called.ip(), PUBLISHED);

    cluster.add_task("b", 1, 2, true);
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    let _server = Server::start_dual("b", &cluster.netns("b"), 80);

    let known = from_port(cluster, port, called);
    FlowTable::open(&cluster.pin_dir(2)).unwrap().forget(&[known], &mut Vec::new()).unwrap();

    let backend = cluster.netns("a");
    assert_eq!(count_tcp(&backend, ESTABLISHED), 1);

    open.unwrap().exchange(3).unwrap();

    // The server sends the second FIN, and keeps its socket until the last ACK has arrived.
    eventually("the backend to close its socket", || count_tcp(&backend, LAST_ACK) == 0);
}

#[test]
fn a_connection_is_found_during_its_handshake() {
    let Fixture { cluster, .. } = &mut Fixture::new("handshake", Overlay::DualStack);
    let called = SocketAddr::new(Family::V4.node(2), PUBLISHED);
    let client = cluster.netns("client");

    // The node has an entry for this one too, but the backend has not accepted it.
    let (port, _) = send_until_reset(cluster, called.ip());
    let unknown = from_port(cluster, port, (called.ip(), UNSERVED).into());

    let nft = format!("ip netns exec {client} nft");
    sh(&format!("{nft} add table ip lossy"));
    sh(&format!("{nft} add chain ip lossy out '{{ type filter hook output priority 0; }}'"));
    sh(&format!("{nft} add rule ip lossy out tcp flags == ack drop"));

    let port = unique_port();
    let _accepted = inside(&client, || connected(SockType::Stream, port, called)).unwrap();
    let accepted = from_port(cluster, port, called);

    let wanted: [Ends; 2] = [accepted.ends(), unknown.ends()];
    let table = FlowTable::open(&cluster.pin_dir(1)).unwrap();
    assert_eq!(table.find(&wanted).unwrap(), [accepted]);
}
