//! Tests IPv6 between tasks, through VIPs and published ports, and to external hosts. Also tests
//! the refusals that let a client fall back to IPv4.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv6Addr, SocketAddrV6, TcpStream},
};

use mesh_ebpf_abi::{Counter, GATEWAY_NODE, GATEWAY_PREFIX};
use nix::{
    net::if_::if_nametoindex,
    sys::socket::{setsockopt, sockopt::Ipv6RecvErr},
};

use super::{
    A, C, D, Fixture, OUTSIDE, assert_carries_bulk, assert_pings, assert_refused, assert_served,
    assert_udp_refused,
};
use crate::{
    cluster::{Cluster, Overlay},
    family::{
        Family::{V4, V6},
        on_overlay,
    },
    host::{eventually, inside, ip, timeout},
    net::{Connection, ENDPOINT, Server, exchange_udp, send_frame, udp},
    node::node,
    packet::{HOP_BY_HOP, Packet, Transport, framed, octets},
    udp_pair::{Order, Pair},
};

pub(super) fn between_tasks(cluster: &mut Cluster) {
    for (from, id) in [("c", C), ("d", D)] {
        assert_pings(cluster, from, V6.task(A));
        assert_served(cluster, from, V6.task(A), 80, V6.task(id));
        assert_carries_bulk(cluster, from, V6.task(A), 80);
    }
    assert_served(cluster, "d", V4.task(A), 80, V4.task(D));
}

pub(super) fn through_a_vip(cluster: &mut Cluster) {
    assert_pings(cluster, "d", V6.vip());
    assert_eq!(cluster.counted_in_step(2, Counter::EchoAnswered), 1);
    // A backend that reaches itself sees the VIP as its client.
    for (from, seen) in [("c", V6.task(C)), ("d", V6.task(D)), ("a", V6.vip())] {
        assert_served(cluster, from, V6.vip(), 80, seen);
        assert_carries_bulk(cluster, from, V6.vip(), 80);
    }
    for from in ["c", "d"] {
        assert_refused(cluster, from, V6.vip(), 81);
    }
}

pub(super) fn published_to_the_outside(cluster: &mut Cluster) {
    for to in [V6.node(1), V6.node(2)] {
        assert_served(cluster, "client", to, 8080, V6.client());
        assert_carries_bulk(cluster, "client", to, 8080);
        assert_refused(cluster, "client", to, 8081);
    }
}

/// Calls a published port from inside the cluster. The backend sees the caller's node as its
/// client.
pub(super) fn published_to_the_inside(cluster: &mut Cluster) {
    for (from, on) in [("n1", 1), ("n2", 2), ("a", 1), ("c", 1), ("d", 2)] {
        assert_served(cluster, from, V6.node(on), 8080, V6.node(on));
    }
    assert_served(cluster, "d", V6.node(1), 8080, V6.node(2));
    for (from, on) in [("n1", 1), ("n2", 2)] {
        let own = (u128::from(GATEWAY_PREFIX) << 64) | u128::from(GATEWAY_NODE | on);
        assert_served(cluster, from, V6.localhost(), 8080, Ipv6Addr::from_bits(own).into());
        assert_carries_bulk(cluster, from, V6.localhost(), 8080);
    }
}

/// Checks that an external host sees a task's connections as coming from the task's node. This
/// covers both kinds of gateway interface (`gw0`): task `a` has one on the ingress network, and
/// task `d` has a node-local one.
pub(super) fn masqueraded(cluster: &mut Cluster) {
    for (from, on) in [("a", 1), ("d", 2)] {
        assert_served(cluster, from, V6.client(), OUTSIDE, V6.node(on));
        assert_carries_bulk(cluster, from, V6.client(), OUTSIDE);
    }
    assert_pings(cluster, "d", V6.client());
}

/// Adds the task `r` to the first node, and returns its IPv6 address. That address is routed
/// instead of masqueraded, so hosts outside the cluster see it.
pub(super) fn add_routed(cluster: &mut Cluster) -> IpAddr {
    const R: u8 = 5;
    let own = V6.task(R);
    if !cluster.has_task("r") {
        let [eth0, mut gw0] = cluster.interfaces(R.into(), true);
        gw0.address6 = Some(format!("{own}/128").parse().unwrap());
        cluster.plug("r", 1, [eth0, gw0], false);
        cluster.settle();
    }
    own
}

/// A task on node 1 talks to external hosts under its own IPv6 address. This must work whether the
/// router delivers packets for that address to node 1 or to node 2.
pub(super) fn routed(cluster: &mut Cluster) {
    let own = add_routed(cluster);
    let _server = Server::start_dual("r", &cluster.netns("r"), 9000);
    for via in [V6.node(1), V6.node(2)] {
        println!("the router sends to {via}");
        let router = cluster.netns("router");
        ip(&format!("-n {router} route replace {}/64 via {via}", on_overlay(0)));
        assert_served(cluster, "client", own, 9000, V6.client());
        assert_served(cluster, "r", V6.client(), OUTSIDE, own);
        assert_pings(cluster, "client", own);
        assert_carries_bulk(cluster, "client", own, 9000);
        let pair = Pair::open(cluster, "client", (own, 9001), ("r", 9001));
        pair.exchange(9000, Order::Reversed);
        pair.exchange(9000, Order::Stack);
    }
    assert_served(cluster, "d", own, 9000, V6.task(D));
}

#[test]
fn a_masqueraded_task_reaches_a_routed_one_on_its_node() {
    let Fixture { cluster, .. } = &mut Fixture::new("v6-both", Overlay::DualStack);
    let routed = add_routed(cluster);
    let _server = Server::start_dual("r", &cluster.netns("r"), 9000);
    // Route task `c`'s packets for task `r` through `c`'s gateway interface (`gw0`) instead of the
    // overlay, as if they shared no network. `r` must then see the node's address as the source.
    ip(&format!("-n {} route add {routed} via fe80::1 dev gw0", cluster.netns("c")));
    assert_served(cluster, "c", routed, 9000, V6.node(1));
    assert_carries_bulk(cluster, "c", routed, 9000);
}

#[test]
fn a_routed_task_is_refused_where_its_node_has_no_route() {
    let Fixture { cluster, .. } = &mut Fixture::new("v6-no-route", Overlay::DualStack);
    add_routed(cluster);
    ip(&format!("-6 -n {} route del default", cluster.netns("n1")));
    let result = Connection::open(&cluster.netns("r"), V6.client(), OUTSIDE).map(drop);
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
}

#[test]
fn a_listener_on_ipv4_alone_refuses() {
    let Fixture { cluster, .. } = &Fixture::new("v4-listener", Overlay::V4);
    let _server = Server::start("a", &cluster.netns("a"), 81);
    for number in [1, 2] {
        assert_refused(cluster, "client", V6.node(number), 8081);
        assert_served(cluster, "client", V4.node(number), 8081, V4.client());
    }
}

#[test]
fn a_backend_without_ipv6_refuses() {
    let Fixture { cluster, .. } = &mut Fixture::new("v4-backend", Overlay::V4);
    cluster.records_mut().nodes.get_mut(&node(1)).unwrap().ipv6 = false;
    cluster.round(2);
    assert_refused(cluster, "client", V6.node(2), 8080);
    assert_eq!(cluster.counted(1, Counter::FromTunnel), 0, "the ingress node refuses");
    assert_served(cluster, "client", V4.node(2), 8080, V4.client());
}

#[test]
fn an_idle_service_refuses() {
    let Fixture { cluster, .. } = &mut Fixture::new("v6-idle", Overlay::DualStack);
    cluster.detach("a");
    cluster.records_mut().endpoints.retain(|_, endpoint| endpoint.task_name != "a");
    cluster.settle();
    // Test only UDP: a TCP client would react to the ICMP error only at its second SYN, a second
    // later.
    assert_udp_refused(cluster, "d", V6.vip(), 80);
    assert_eq!(cluster.counted_in_step(2, Counter::DropNoBackend), 1);
    assert_refused(cluster, "client", V6.node(2), 8080);
}

/// Toggling `publish_ipv6` takes effect for running tasks, even if their overlay network has no
/// IPv6.
#[test]
fn ports_answer_on_ipv6_only_while_that_is_set() {
    let Fixture { cluster, .. } = &mut Fixture::new("v6-setting", Overlay::V4);
    cluster.publish_ipv6(false);
    cluster.settle();
    for (from, to) in [("client", V6.node(1)), ("client", V6.node(2)), ("n2", V6.localhost())] {
        assert_refused(cluster, from, to, 8080);
    }
    assert_eq!([1, 2].map(|number| cluster.counted(number, Counter::MeshIn)), [0, 0]);
    assert_served(cluster, "client", V4.node(2), 8080, V4.client());

    cluster.publish_ipv6(true);
    cluster.settle();
    for to in [V6.node(1), V6.node(2)] {
        assert_served(cluster, "client", to, 8080, V6.client());
    }
    cluster.step("a link-local address does not answer");
    let result = inside(&cluster.netns("router"), || {
        let link = if_nametoindex("switch").unwrap();
        let to = SocketAddrV6::new("fe80::1:1".parse().unwrap(), 8080, 0, link);
        TcpStream::connect_timeout(&to.into(), timeout()).map(drop)
    });
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));

    cluster.step("the backend gets an ICMPv6 error for other IPv6 destinations");
    let socket = udp(&cluster.netns("a"), V6.client(), OUTSIDE);
    // Without `IPV6_RECVERR`, a UDP socket does not report some kinds of ICMPv6 errors.
    setsockopt(&socket, Ipv6RecvErr, &true).unwrap();
    let error = exchange_udp(&socket, 5).expect_err("no way out");
    assert_ne!(error.kind(), ErrorKind::WouldBlock);
}

/// Sends a frame from task `c`'s `eth0`, and waits until `counter` rises on that task's node.
fn assert_counts(cluster: &Cluster, what: &str, to: [u8; 6], packet: &Packet, counter: Counter) {
    cluster.step(what);
    let frame = framed([ENDPOINT, 0, 0, 0, 0, C], to, V6, &packet.bytes());
    send_frame(&cluster.netns("c"), "eth0", &frame);
    eventually(counter.name(), || cluster.counted_in_step(1, counter) > 0);
}

fn to_a(from: IpAddr) -> Packet {
    Packet::new((from, 4000), (V6.task(A), 80), Transport::Udp, vec![0; 8])
}

const MAC_OF_A: [u8; 6] = [ENDPOINT, 0, 0, 0, 0, A];

#[test]
fn packets_that_are_not_carried_are_counted_by_reason() {
    const SOLICITATION: u8 = 135;
    const LISTENER_REPORT: u8 = 143;
    let Fixture { cluster, .. } = &Fixture::new("v6-names", Overlay::DualStack);
    for (what, host, counter) in [
        ("a solicitation for a remote task", D, Counter::NeighbourAnswered),
        ("a solicitation for the VIP", 200, Counter::NeighbourAnswered),
        ("a solicitation for the gateway", 254, Counter::NeighbourAnswered),
        ("a solicitation for nobody", 77, Counter::DropNeighbour),
    ] {
        let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, host.into());
        let own_mac = vec![1, 1, ENDPOINT, 0, 0, 0, 0, C];
        let payload = [vec![0; 4], octets(V6.task(host)), own_mac].concat();
        let packet =
            Packet::new((V6.task(C), 0), (group, 0), Transport::Icmp(SOLICITATION), payload);
        let packet = Packet { hop_limit: 255, ..packet };
        assert_counts(cluster, what, [0x33, 0x33, 0xff, 0, 0, host], &packet, counter);
    }
    let [own, routers] = ["fe80::3", "ff02::16"].map(|text| text.parse::<IpAddr>().unwrap());
    let report = Packet::new((own, 0), (routers, 0), Transport::Icmp(LISTENER_REPORT), vec![0; 24]);
    let report = Packet { hop_limit: 1, extension: Some(HOP_BY_HOP), ..report };
    let group = [0x33, 0x33, 0, 0, 0, 0x16];
    assert_counts(cluster, "a listener report", group, &report, Counter::NeighbourIgnored);
    assert_counts(cluster, "a wrong source", MAC_OF_A, &to_a(V6.task(D)), Counter::DropSourceAddr);
}

#[test]
fn an_interface_without_ipv6_sends_none() {
    let Fixture { cluster, .. } = &Fixture::new("v6-none", Overlay::V4);
    assert_counts(cluster, "a datagram", MAC_OF_A, &to_a(V6.task(C)), Counter::DropIpv6);
}
