//! Scenarios of backends that leave, and what becomes of their connections.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
    time::Duration,
};

use mesh_ebpf_abi::Counter;
use mesh_linux::Withdrawn;
use mesh_net_types::record::EndpointState;

use super::bulk;
use crate::{
    cluster::{Cluster, Mode, VIP, vtep},
    host::{eventually, in_vm, inside, ip},
    net::{
        Connection, LAST_ACK, Server, count_tcp, exchange_udp, forge_reset, forge_segment,
        receive_within, request_tcp, request_udp, resets, udp,
    },
    node::node,
};

/// When a backend's node is withdrawn from load balancing, a flow that has had no reply moves to
/// another backend. Established flows stay.
pub(super) fn withdrawn(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let (a, b) = (cluster.netns("a"), cluster.netns("b"));
    // These sockets receive but never reply.
    let silent = ["a", "b"].map(|task| {
        let bound = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 81)).unwrap();
        (task, inside(&cluster.netns(task), bound))
    });
    let goes_to = |socket: &UdpSocket| {
        socket.send(b"hello").unwrap();
        let mut arrival = None;
        eventually("a backend receives the datagram", || {
            let a_moment = Duration::from_millis(1);
            arrival = silent.iter().find(|(_, socket)| receive_within(socket, a_moment).is_some());
            arrival.is_some()
        });
        arrival.map(|(task, _)| *task).unwrap()
    };
    for (netns, to, silent_port, port) in [(&client, vtep(3), 8081, 8080), (&d.netns, VIP, 81, 80)]
    {
        let established = (0..40)
            .map(|_| Connection::open(netns, to, port).unwrap())
            .find(|connection| connection.answer.server == "a")
            .expect("a flow to `a`");
        let half_open = (0..40)
            .map(|_| udp(netns, to, silent_port))
            .find(|socket| goes_to(socket) == "a")
            .expect("a flow to `a`");
        assert_eq!(goes_to(&half_open), "a");
        cluster.set_withdrawn(3, &[1]);
        assert_eq!(goes_to(&half_open), "b");
        // New flows now go to `b`, but the established connection must stay with `a`. That includes
        // the final ACK, which comes after both sides have closed. If `b` got that ACK, it would
        // send a reset.
        let before = resets(&b);
        established.exchange(100_000).unwrap();
        eventually("`a` receives the last ACK", || count_tcp(&a, LAST_ACK) == 0);
        assert_eq!(resets(&b), before, "`b` got packets of a connection to `a`");
        cluster.set_withdrawn(3, &[]);
    }
}

/// A withdrawal needs no round, outlasts one that does not know it, and ends with one that does.
pub(super) fn patched(cluster: &mut Cluster) {
    let client = cluster.netns("d");
    let reaches_a = || (0..24).any(|_| request_tcp(&client, VIP, 80).server == "a");
    let nodes = Withdrawn { clear: [node(1)].into(), encrypted: [node(1)].into() };

    let withdrawals = cluster.engine(3).withdrawals();
    assert!(withdrawals.add(cluster.records(), &nodes).unwrap());
    assert!(!reaches_a());

    assert_eq!(cluster.round(3).healed, 0);
    assert!(!reaches_a());

    cluster.engine(3).follow_withdrawn(Withdrawn::default);
    assert_eq!(cluster.round(3).healed, 0);
    assert!(reaches_a());
}

/// A backend that drains keeps its flows and gets no new ones.
pub(super) fn draining(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let places = [(client.as_str(), vtep(1), 8080), (&client, vtep(3), 8080), (&d.netns, VIP, 80)];
    let to_a = |(netns, to, port): (&str, Ipv4Addr, u16)| {
        let connection = (0..40)
            .map(|_| Connection::open(netns, to, port).unwrap())
            .find(|connection| connection.answer.server == "a")
            .expect("a flow to `a`");
        let socket = (0..40)
            .map(|_| udp(netns, to, port))
            .find(|socket| exchange_udp(socket, 5).unwrap().server == "a")
            .expect("a flow to `a`");
        (connection, socket)
    };
    let old = places.map(to_a);
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    for (netns, to, port) in places {
        for _ in 0..8 {
            assert_eq!(request_tcp(netns, to, port).server, "b");
            assert_eq!(request_udp(netns, to, port).server, "b");
        }
    }
    for ((netns, to, port), (connection, socket)) in places.into_iter().zip(old) {
        // A forged reset neither ends the connection nor changes its backend.
        let own = connection.answer.own.port();
        forge_reset(netns, own, SocketAddrV4::new(to, port));
        assert_eq!(exchange_udp(&socket, 5).unwrap().server, "a");
        connection.exchange(100_000).unwrap();
    }
    cluster.set_state("a", EndpointState::Ready);
    cluster.settle();
}

/// Connections to a backend must end once its node is declared lost, and not before. Their packets
/// then go to another backend, which does not know the connections and resets them. If there is no
/// other backend, the BPF programs send the reset.
pub(super) fn lost(cluster: &mut Cluster) {
    let [client, task, host] = ["client", "d", "n3"].map(|name| cluster.netns(name));
    let places = [
        (client.as_str(), vtep(3), 8080),
        (&task, VIP, 80),
        (&task, vtep(3), 8080),
        (&host, Ipv4Addr::LOCALHOST, 8080),
    ];
    let open_to = |server: &str| {
        places.map(|(netns, to, port)| {
            let mut all = (0..40).map(|_| Connection::open(netns, to, port).unwrap());
            all.find(|connection| connection.answer.server == server).expect("a connection")
        })
    };
    let [surviving, to_a, to_b, offloaded, complete] = ["a", "a", "b", "b", "b"].map(open_to);
    let sockets = places.map(|(netns, to, port)| {
        let mut all = (0..40).map(|_| udp(netns, to, port));
        all.find(|socket| exchange_udp(socket, 5).unwrap().server == "a").expect("a flow to `a`")
    });
    let datagrams_go_to = |server: &str| {
        for socket in &sockets {
            assert_eq!(exchange_udp(socket, 5).unwrap().server, server, "{socket:?}");
        }
    };

    cluster.set_state("a", EndpointState::Draining);
    cluster.set_withdrawn(3, &[1]);
    datagrams_go_to("a");
    surviving.into_iter().for_each(|connection| connection.exchange(5).unwrap());

    cluster.set_lost(1, true);
    cluster.round(3);
    datagrams_go_to("b");
    to_a.into_iter().for_each(assert_reset);
    assert_eq!(cluster.counted(3, Counter::DropBackendGone), 0);

    cluster.set_state("b", EndpointState::Draining);
    cluster.set_lost(2, true);
    cluster.set_withdrawn(3, &[1, 2]);
    to_b.into_iter().for_each(assert_reset);
    assert!(cluster.counted(3, Counter::DropBackendGone) >= places.len() as u64);
    // Check that the TCP resets that the BPF programs build have valid checksums. The client
    // verifies them only if checksum offload is off on the node's uplink, so turn that off first.
    // Then turn it off on the client too. That covers both inputs from which a reset is built: a
    // packet with an offloaded checksum, and one with a complete checksum.
    if !in_vm() && !cluster.has_tun() {
        let links = [(&host, "up0"), (&client, "eth0")];
        let offload =
            |(netns, link), to| ip(&format!("netns exec {netns} ethtool -K {link} tx {to}"));
        for (link, [from_client, ..]) in links.into_iter().zip([offloaded, complete]) {
            offload(link, "off");
            assert_reset(from_client);
        }
        links.into_iter().for_each(|link| drop(offload(link, "on")));
    }

    for (task, node) in [("a", 1), ("b", 2)] {
        cluster.set_state(task, EndpointState::Ready);
        cluster.set_lost(node, false);
    }
    cluster.set_withdrawn(3, &[]);
}

/// Builds two nodes. Node 1 has the task `caller`, and node 2 has the only backend of `web`.
fn one_backend(name: &str) -> (Cluster, Server) {
    let mut cluster = Cluster::new(name, &[Mode::default(); 2]);
    cluster.add_task("caller", 1, 1, false);
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    let server = Server::start("a", &cluster.netns("a"), 80);
    (cluster, server)
}

#[test]
fn a_lost_backend_of_a_removed_service_resets() {
    let (mut cluster, _server) = one_backend("removed");
    let connection = Connection::open(&cluster.netns("caller"), VIP, 80).unwrap();
    cluster.set_state("a", EndpointState::Draining);
    cluster.remove_service();
    cluster.set_lost(2, true);
    cluster.set_withdrawn(1, &[2]);
    assert_reset(connection);
}

/// A node receives a TCP segment for which it has no flow entry, while the only backend is
/// draining. The segment may belong to a live connection to that backend, so the node must drop it
/// without sending a reset.
#[test]
fn a_draining_backend_prevents_the_reset() {
    const ACK: u8 = 0x10;
    let (mut cluster, _server) = one_backend("drains");
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    for (from, to, port) in [("client", vtep(1), 8080), ("caller", VIP, 80)] {
        forge_segment(&cluster.netns(from), 40_000, SocketAddrV4::new(to, port), ACK);
    }
    eventually("two drops", || cluster.counted(1, Counter::DropNoBackend) == 2);
    assert_eq!(cluster.counted(1, Counter::DropBackendGone), 0);
}

/// Sends several segments at once, and expects a reset.
fn assert_reset(connection: Connection) {
    let mut stream = connection.into_stream();
    let ends = format!("{stream:?}");
    let read = stream.write_all(&[0; 4000]).and_then(|()| stream.read(&mut [0]));
    assert_eq!(read.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "{ends}");
}

/// A detached task is no longer reached, and everything else keeps working.
pub(super) fn unplugged(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let old = (0..40)
        .map(|_| udp(&client, vtep(3), 8080))
        .find(|socket| exchange_udp(socket, 5).unwrap().server == "a")
        .expect("a flow to `a`");
    exchange_udp(&old, 5).unwrap();
    // Node 3 does not know yet that `a` is gone, and still sends packets for it to node 1. Node 1
    // must pass them on to `b`.
    cluster.detach("a");
    let before = cluster.counted(1, Counter::MeshRebalanced);
    // The UDP flow `old` was established with `a`. Node 1 must move it to `b` and remember that, so
    // that the next datagram does not count as a new flow.
    assert_eq!(exchange_udp(&old, 5).unwrap().server, "b");
    let new = cluster.counted(1, Counter::FlowNew);
    assert_eq!(exchange_udp(&old, 5).unwrap().server, "b");
    assert_eq!(cluster.counted(1, Counter::FlowNew), new);
    for _ in 0..40 {
        for answer in [request_tcp(&client, vtep(3), 8080), request_udp(&client, vtep(3), 8080)] {
            assert_eq!((answer.server.as_str(), answer.client), ("b", answer.own));
        }
    }
    Connection::open(&client, vtep(3), 8080).unwrap().exchange(bulk() / 4).unwrap();
    assert!(cluster.counted(1, Counter::MeshRebalanced) > before);
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    for _ in 0..8 {
        assert_eq!(request_tcp(&d.netns, VIP, 80).server, "b");
        assert_eq!(request_tcp(&cluster.netns("client"), vtep(1), 8080).server, "b");
    }
    let links = ip(&format!("-n {} -o link", cluster.netns("a")));
    assert!(!links.contains("eth0") && !links.contains("gw0"), "{links}");
}
