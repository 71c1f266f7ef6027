//! Tests that the mesh coexists with other software on a host: foreign filters, connections and
//! forwarding keep working.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener, UdpSocket},
    time::Duration,
};

use mesh_ebpf_abi::Counter;

use crate::{
    cluster::{CLIENT, Cluster, Encryption, Mode, ROUTER, vtep},
    host::{in_vm, inside, ip, sh, timeout},
    net::{Connection, Server, exchange_udp, receive_within, request_tcp, request_udp, udp_from},
    tun_link::TunLink,
};

/// The address of an external host that is connected only to the nodes' second interface, `up1`.
const SIDE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 99);

/// Returns a cluster name and a mode for each way of attaching BPF programs: the default (tcx where
/// available), and clsact filters.
///
/// Virtual machines are slow, so they test only the default. One that runs Linux 6.1 has no tcx,
/// and so covers clsact.
fn attach_modes(test: &str) -> impl Iterator<Item = (String, Mode)> {
    let clsact = (format!("{test}-cls"), Mode { clsact: true, ..Mode::default() });
    [(test.to_owned(), Mode::default())].into_iter().chain((!in_vm()).then_some(clsact))
}

/// An operator's tc filters on the uplink's ingress and egress still drop packets, because our BPF
/// programs pass unrelated traffic on to the next filter.
#[test]
fn filters_behind_ours_still_run() {
    for (name, mode) in attach_modes("filter") {
        // `Encryption::Broken` makes the node attach a program to the uplink's egress too.
        let mut cluster = Cluster::new(&name, &[Mode { encryption: Encryption::Broken, ..mode }]);
        cluster.round(1);
        let (node, router) = (cluster.netns("n1"), cluster.netns("router"));
        sh(&format!("tc -n {node} qdisc add dev up0 clsact 2>/dev/null || true"));
        for side in ["ingress", "egress"] {
            // The filter drops datagrams from port 9999, and passes other packets on to the next
            // filter.
            sh(&format!(
                "tc -n {node} filter add dev up0 {side} pref 60000 protocol ip bpf direct-action \
                 bytecode '4,40 0 0 34,21 0 1 9999,6 0 0 2,6 0 0 4294967295,'"
            ));
        }
        let inwards = (router.as_str(), node.as_str(), vtep(1));
        let outwards = (node.as_str(), router.as_str(), ROUTER);
        for (from, to, address) in [inwards, outwards] {
            let listener = inside(to, || UdpSocket::bind((address, 7000)).unwrap());
            for (port, text) in [(9999, "dropped"), (9998, "passes")] {
                udp_from(from, port, address, 7000).send(text.as_bytes()).unwrap();
            }
            assert_eq!(
                receive_within(&listener, timeout()).as_deref(),
                Some(&b"passes"[..]),
                "{name}"
            );
            assert_eq!(receive_within(&listener, Duration::from_millis(1)), None, "{name}");
        }
    }
}

/// When the node's processes or tasks send from a port number that is published, they receive their
/// replies, and the port keeps serving its clients.
#[test]
fn answers_to_published_ports_arrive() {
    for (name, mode) in attach_modes("answer") {
        let mut cluster = Cluster::new(&name, &[mode; 2]);
        cluster.add_task("a", 2, 2, true);
        cluster.add_task("c", 1, 3, false);
        cluster.settle();
        let _web = Server::start("a", &cluster.netns("a"), 80);
        let outside = cluster.netns("client");
        for node in [1, 2] {
            cluster.force_ephemeral_port(node, 8080);
        }
        // Start two external servers. Port 53 is the ordinary case. Port 8080 makes the source and
        // destination ports of a node's request equal, as in NTP.
        let _servers = [53, 8080].map(|port| Server::start("outside", &outside, port));
        for (from, own, expected) in
            [("n1", 0, (vtep(1), 8080)), ("c", 8081, (vtep(1), 8081)), ("n2", 0, (vtep(2), 8080))]
        {
            let (from, expected) = (cluster.netns(from), format!("{}:{}", expected.0, expected.1));
            for port in [53, 8080] {
                let socket = udp_from(&from, own, CLIENT, port);
                for _ in 0..3 {
                    let answer = exchange_udp(&socket, 5);
                    let answer = answer.unwrap_or_else(|error| panic!("{from} {port}: {error}"));
                    assert_eq!(answer.client.to_string(), expected);
                }
                drop(socket);
                let connection = Connection::open_from(&from, own, CLIENT, port);
                let connection =
                    connection.unwrap_or_else(|error| panic!("{from} {port}: {error}"));
                assert_eq!(connection.answer.client.to_string(), expected);
                connection.exchange(100_000).unwrap();
            }
            for node in [vtep(1), vtep(2)] {
                assert_eq!(request_tcp(&outside, node, 8080).server, "a");
                assert_eq!(request_udp(&outside, node, 8080).server, "a");
            }
        }
        assert!(cluster.counted(1, Counter::HostAnswer) > 0);
    }
}

/// The uplink's egress program tracks outgoing connections whose source port is also a published
/// port, so that their replies do not go to the service. It skips packets that our BPF programs
/// have marked in `tc_index`. A task can forge that mark, and it survives the veth, but the task's
/// connection must still be tracked.
#[test]
fn a_mark_from_elsewhere_does_not_count() {
    let mut cluster = Cluster::new("mark", &[Mode::default()]);
    cluster.add_task("a", 1, 1, true);
    cluster.add_task("c", 1, 3, false);
    cluster.settle();
    let task = cluster.netns("c");
    // Make the task forge the `tc_index` value with which the BPF programs mark their own packets.
    // This filter matches every packet and sets `tc_index` to its class id.
    sh(&format!(
        "tc -n {task} qdisc add dev gw0 clsact &&
         tc -n {task} filter add dev gw0 egress bpf bytecode '1,6 0 0 4294967295,' classid :6d65"
    ));
    let _server = Server::start("outside", &cluster.netns("client"), 53);
    let answer = exchange_udp(&udp_from(&task, 8081, CLIENT, 53), 5).unwrap();
    assert_eq!(answer.client, (vtep(1), 8081).into());
    assert_eq!(cluster.counted(1, Counter::HostAnswer), 1);
}

/// The host has an outgoing connection from port 9000, and then a service publishes that port. The
/// connection must survive, even if its next packet comes from the peer and so looks like traffic
/// for the service.
#[test]
fn publishing_a_port_cuts_no_connection_from_it() {
    let mut cluster = Cluster::new("publish", &[Mode::default()]);
    cluster.settle();
    let (node, outside) = (cluster.netns("n1"), cluster.netns("client"));
    let listener = inside(&outside, || TcpListener::bind((CLIENT, 7000)).unwrap());
    let served = std::thread::spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        stream.write_all(b"peer 192.0.2.11:9000\n").unwrap();
        stream
    });
    let mut own = Connection::open_from(&node, 9000, CLIENT, 7000).unwrap().into_stream();
    let mut peer = served.join().unwrap();
    cluster.publish(9000);
    cluster.round(1);
    peer.write_all(b"late").unwrap();
    let mut text = [0; 4];
    own.read_exact(&mut text).unwrap();
    assert_eq!(&text, b"late");
}

/// The host sends from a port number that is published. It must get the replies even if they are
/// fragmented, or if they answer a broadcast, as in DHCP.
#[test]
fn replies_to_broadcasts_and_fragmented_replies_arrive() {
    let mut cluster = Cluster::new("stranger", &[Mode::default()]);
    cluster.settle();
    let (node, router) = (cluster.netns("n1"), cluster.netns("router"));
    cluster.force_ephemeral_port(1, 8080);
    let own = inside(&node, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap());
    own.set_broadcast(true).unwrap();
    own.set_read_timeout(Some(timeout())).unwrap();
    let server = inside(&router, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 67)).unwrap());
    server.set_read_timeout(Some(timeout())).unwrap();
    let mut buffer = [0; 4096];
    for (to, len) in [(ROUTER, 3000), (Ipv4Addr::BROADCAST, 5)] {
        own.send_to(b"?", (to, 67)).unwrap();
        let (_, from) = server.recv_from(&mut buffer).unwrap();
        server.send_to(&vec![b'!'; len], from).unwrap();
        let got = own.recv(&mut buffer);
        assert_eq!(got.unwrap_or_else(|error| panic!("asked {to}: {error}")), len);
    }
}

/// A client on a link other than the uplink reaches published ports and gets its replies on that
/// link. The node's own requests from such a port get their replies too.
#[test]
fn every_link_has_the_published_ports() {
    for (name, mode) in attach_modes("links") {
        let mut cluster = Cluster::new(&name, &[mode; 2]);
        cluster.add_task("a", 2, 2, true);
        let side = cluster.second_link();
        cluster.settle();
        let _web = Server::start("a", &cluster.netns("a"), 80);
        for node in [1, 2].map(|number| Ipv4Addr::new(203, 0, 113, number)) {
            let answer = request_tcp(&side, node, 8080);
            assert_eq!((&*answer.server, answer.client.ip()), ("a", SIDE.into()));
            assert_eq!(request_udp(&side, node, 8080).server, "a");
        }
        let _server = Server::start("side", &side, 53);
        cluster.force_ephemeral_port(1, 8080);
        let own = udp_from(&cluster.netns("n1"), 0, SIDE, 53);
        assert_eq!(exchange_udp(&own, 5).unwrap().server, "side");
    }
}

/// Published ports also work on a link without Ethernet headers, such as a VPN's.
#[test]
fn links_without_ethernet_have_the_published_ports() {
    let (own, client) = (Ipv4Addr::new(10, 9, 0, 1), Ipv4Addr::new(10, 9, 0, 2));
    for (name, mode) in attach_modes("l3-link") {
        let mut cluster = Cluster::new(&name, &[mode; 2]);
        cluster.add_task("a", 1, 1, true);
        cluster.add_task("b", 2, 2, true);
        let (node, side) = (cluster.netns("n1"), cluster.second_link());
        let _tun = TunLink::new([(&node, "10.9.0.1/24"), (&side, "10.9.0.2/24")]);
        cluster.settle();
        let _servers = ["a", "b"].map(|task| Server::start(task, &cluster.netns(task), 80));
        // Both the local backend and the one on the other node must answer.
        let mut seen = BTreeSet::new();
        for _ in 0..40 {
            for answer in [request_tcp(&side, own, 8080), request_udp(&side, own, 8080)] {
                assert_eq!(answer.client, answer.own);
                seen.insert(answer.server);
            }
        }
        assert_eq!(seen.len(), 2, "{seen:?}");
        Connection::open(&side, own, 8080).unwrap().exchange(1_000_000).unwrap();
        // The node sends a request whose source port happens to be the published port 8080. The
        // reply must reach the node's socket, not the service.
        let _server = Server::start("side", &side, 53);
        cluster.force_ephemeral_port(1, 8080);
        let requester = udp_from(&node, 0, client, 53);
        assert_eq!(exchange_udp(&requester, 5).unwrap().server, "side");
    }
}

/// Replies to a task's outgoing connections must be accepted on any link that the host has a route
/// through, even one without an address.
#[test]
fn tasks_are_answered_by_links_without_an_address() {
    let mut cluster = Cluster::new("nameless", &[Mode::default()]);
    cluster.add_task("c", 1, 3, false);
    let (node, side) = (cluster.netns("n1"), cluster.second_link());
    // Remove the address of `up1`, which is the only interface that reaches the host `SIDE`. The
    // route to `SIDE` then takes its source address from the uplink.
    ip(&format!("-n {node} addr flush dev up1"));
    ip(&format!("-n {node} route add {SIDE}/32 dev up1 src {}", vtep(1)));
    ip(&format!("-n {side} route add {}/32 dev up1", vtep(1)));
    cluster.settle();
    let _server = Server::start("side", &side, 53);
    for answer in
        [request_tcp(&cluster.netns("c"), SIDE, 53), request_udp(&cluster.netns("c"), SIDE, 53)]
    {
        assert_eq!((&*answer.server, answer.client.ip()), ("side", vtep(1).into()));
    }
}
