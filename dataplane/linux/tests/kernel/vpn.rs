//! Tests nodes that reach some peers or clients through a VPN interface, which has no Ethernet
//! headers. The `wire` module tests clusters in which the uplink itself is such an interface.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, UdpSocket},
    time::Duration,
};

use mesh_dataplane::probe;
use mesh_ebpf_abi::Counter;
use mesh_linux::PublishOn;
use mesh_net_types::trace::{Action, Filter, Kind, Transport};

use crate::{
    cluster::{CLIENT, Cluster, Encryption, Mode, vtep},
    host::{eventually, in_vm, inside, ip, sh, timeout},
    net::{Connection, Server, exchange_udp, receive_within, request_tcp, request_udp, udp},
    node::node,
    places::assert_refused,
    tun_link::{TUN_NAME, TunLink},
    uplink::Uplink,
};

/// Sends an unencrypted probe from the address `from` of node `own`, and expects a reply from node
/// `peer`.
pub(crate) fn assert_probed(cluster: &Cluster, (own, from): (u64, IpAddr), peer: u64) {
    let socket = inside(&cluster.netns(&format!("n{own}")), || UdpSocket::bind((from, 0)).unwrap());
    socket.connect((cluster.end(peer), 4789)).unwrap();
    socket.send(&probe::encode_request(node(own), node(peer), 7)).unwrap();
    let reply = receive_within(&socket, timeout()).expect("a reply");
    assert_eq!(probe::decode_reply(&reply), Some((node(peer), 7)));
}

/// Both uplinks are Ethernet, but the nodes reach each other only through a VPN. The VPN has a
/// lower MTU, and its routes are outside the main routing table.
#[test]
fn peers_are_routed_through_a_link_without_ethernet() {
    let mut cluster = Cluster::new("detour", &[Mode::default(); 2]);
    let [n1, n2, router, client] = ["n1", "n2", "router", "client"].map(|it| cluster.netns(it));
    let _tun = TunLink::named([(&n1, TUN_NAME), (&n2, TUN_NAME)]);
    for (netns, own, peer) in [(&n1, 1, 2), (&n2, 2, 1)] {
        sh(&format!(
            "set -e
            ip -n {netns} link set {TUN_NAME} mtu 1280
            ip -n {netns} route add {} dev {TUN_NAME} table 52
            ip -n {netns} rule add lookup 52
            bridge -n {router} link set dev p{own} isolated on",
            vtep(peer)
        ));
    }
    cluster.add_task("c", 1, 1, false);
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    let (a, c) = (cluster.task("a"), cluster.task("c"));
    let _web = Server::start("a", &a.netns, 80);
    for (own, peer) in [(1, 2), (2, 1)] {
        assert_probed(&cluster, (own, cluster.end(own)), peer);
    }
    for (from, to, port) in [(&c.netns, a.address, 80), (&client, vtep(1), 8080)] {
        let connection = Connection::open(from, to, port).unwrap();
        assert_eq!(connection.answer.client, connection.answer.own);
        connection.exchange(200_000).unwrap();
        let route = ip(&format!("-n {from} route get {to}"));
        assert!(route.contains("mtu 1230"), "{route}");
    }

    // The tunnel's packets pass the host's conntrack here, which a task must not fill.
    let sender = inside(&c.netns, || UdpSocket::bind("0.0.0.0:0").unwrap());
    for port in 20_000..22_000 {
        sender.send_to(b"?", (a.address, port)).unwrap();
    }
    let count = inside(&n1, || fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count"));
    let entries: usize = count.unwrap().trim().parse().unwrap();
    assert!((100..600).contains(&entries), "2,000 flows have taken {entries} entries");

    let refusal = cluster.engine(1).throttle_error();
    assert!(refusal.is_none(), "the kernel has refused the limit on floods: {refusal:?}");
}

/// A client behind a VPN may announce a larger MSS than the VPN carries. The backend must learn the
/// VPN's MTU, whether the VPN ends on the backend's node or on another node.
#[test]
fn replies_adapt_to_a_low_mtu_link() {
    for (name, encryption) in [("vpn-mtu", Encryption::None), ("vpn-mtu-tap", Encryption::Tap)] {
        let mut cluster = Cluster::new(name, &[Mode { encryption, ..Mode::default() }; 2]);
        cluster.add_task("a", 2, 2, true);
        let (side, task) = (cluster.second_link(), cluster.netns("a"));
        let _web = Server::start("a", &task, 80);
        for number in [1, 2] {
            let node = cluster.netns(&format!("n{number}"));
            let name = format!("tun{number}");
            let _tun = TunLink::named([(&node, &name), (&side, &name)]);
            let [own, client] = [1, 2].map(|last| Ipv4Addr::new(10, 9, number, last));
            ip(&format!("-n {node} addr add {own}/24 dev {name}"));
            ip(&format!("-n {side} addr add {client}/24 dev {name}"));
            ip(&format!("-n {node} link set {name} mtu 1280"));
            cluster.settle();
            Connection::open(&side, own, 8080).unwrap().exchange(200_000).unwrap();
            let route = ip(&format!("-n {task} route get {client}"));
            assert!(route.contains("mtu 1280"), "through n{number}: {route}");
        }
    }
}

/// A packet from GRO or from a veth is marked for checksum offload. If it exceeds the MTU, the BPF
/// programs rewrite it in place into an ICMP error. The outgoing interface must not corrupt that
/// error by filling in the original packet's checksum.
#[test]
fn an_error_about_an_offloaded_packet_is_intact() {
    if in_vm() {
        return;
    }
    let mut cluster = Cluster::new("offload", &[Mode::default(); 2]);
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    let client = cluster.netns("client");
    ip(&format!("netns exec {} ethtool -K up0 tx off", cluster.netns("n1")));
    let error = exchange_udp(&udp(&client, vtep(1), 8080), 1472).expect_err("too big");
    assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
    let route = ip(&format!("-n {client} route get {}", vtep(1)));
    assert!(route.contains("mtu 1450"), "{route}");
}

/// With kernel encryption, UDP port 4790 carries the VXLAN packets inside ESP. Cleartext packets to
/// that port must be dropped on a VPN interface too, in both directions.
#[test]
fn the_port_inside_esp_does_not_cross_a_vpn() {
    let mode = Mode { encryption: Encryption::Broken, ..Mode::default() };
    let mut cluster = Cluster::over("tun-4790", &[mode], &[Uplink::Tun(1280)]);
    cluster.settle();
    for (count, (from, to)) in (1..).zip([("client", vtep(1)), ("n1", CLIENT)]) {
        // Ignore the result, because `send` may fail when the egress program drops the packet.
        let _ = udp(&cluster.netns(from), to, 4790).send(b"clear");
        eventually("it is dropped", || cluster.counted(1, Counter::DropClearPort) == count);
    }
}

/// With `PublishOn::Assigned`, published ports at the address of a VPN uplink refuse remote
/// clients, but answer the host itself. So an upgrade exposes no port.
#[test]
fn an_upgrade_leaves_a_vpn_uplink_closed() {
    let mut cluster = Cluster::over("tun-old", &[Mode::default(); 2], &[Uplink::Tun(1280); 2]);
    cluster.add_task("a", 1, 1, true);
    cluster.publish_on(1, PublishOn::Assigned);
    cluster.settle();
    let _web = Server::start("a", &cluster.netns("a"), 80);
    assert_refused(&cluster.netns("client"), vtep(1));
    let withheld = cluster.drive(1, |engine| engine.withheld_addresses());
    assert_eq!(withheld, [IpAddr::from(vtep(1)).into()].into());
    assert_eq!(request_tcp(&cluster.netns("n1"), vtep(1), 8080).server, "a");
    assert_eq!(request_tcp(&cluster.netns("client"), vtep(2), 8080).server, "a");
    assert_probed(&cluster, (2, cluster.end(2)), 1);
}

/// On an uplink without Ethernet headers, a trace must show the client's packet before and after
/// the BPF program adds such a header, and the reply inside its tunnel. This also passes both the
/// normal and the tracing programs through the verifier.
#[test]
fn a_trace_follows_packets_without_ethernet() {
    let mut cluster = Cluster::over("tun-trace", &[Mode::default(); 2], &[Uplink::Tun(1280); 2]);
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    let _web = Server::start("a", &cluster.netns("a"), 80);
    let mut tap = cluster.drive(1, |engine| {
        let (traced, tap) = engine.load_traced()().unwrap();
        engine.set_traced(Some(traced)).unwrap();
        tap
    });
    cluster.round(1);
    let flows = [("0.0.0.0:0".parse().unwrap(), "0.0.0.0:8080".parse().unwrap()); 2];
    let filter = Filter { transport: Transport::Udp, flows, arp: None };
    tap.set_filter(&filter, Duration::from_secs(600)).unwrap();
    request_udp(&cluster.netns("client"), vtep(1), 8080);
    let seen = inside(&cluster.netns("n1"), || tap.take().unwrap().0);
    let mut arrivals = seen.iter().filter(|it| it.program == "from_bare");
    let (request, reply) = (arrivals.next().unwrap(), arrivals.next().unwrap());
    assert_eq!((request.before.kind, request.before.src.ip()), (Kind::Datagram, CLIENT.into()));
    assert_eq!((request.action, request.after.to_mac.0[0]), (Action::Redirect, 0x06));
    assert_eq!((reply.before.tunnelled, reply.before.dst.ip()), (true, CLIENT.into()));
    assert_eq!((reply.action, reply.after.tunnelled), (Action::Pass, true));
    assert_probed(&cluster, (2, cluster.end(2)), 1);
}
