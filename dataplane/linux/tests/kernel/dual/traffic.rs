//! Tests that each connection is counted once, with the right client and server, even during
//! floods.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use mesh_ebpf_abi::traffic::{self as abi, EVENTS_CAPACITY, QUOTA};
use mesh_ebpf_core::wire::TCP_SYN;
use mesh_linux::{Balancer, Engine, RawMap, Traffic};
use mesh_net_types::{
    net::Protocol::{self, Tcp, Udp},
    record::EndpointState,
    spec::PortSpec,
    traffic::{Identity, Outcome, Peer, TrafficKey},
};

use super::{A, BACKEND, C, D, Fixture, OUTSIDE, assert_refused, ipv6::add_routed, request_both};
use crate::{
    cluster::{self, Cluster, Overlay},
    family::Family::{self, V4, V6},
    host::{eventually, in_vm, ip},
    net::{Connection, Server, exchange_udp, request_tcp, send_packets, udp, unique_port},
    node::{self, INGRESS, endpoint},
    packet::{Packet, Transport},
    udp_pair::{Order, Pair},
};

const WEB: Peer = Peer::Workload(Identity::of_service(node::WEB));
const OTHER: Peer = Peer::Workload(Identity::of_service(cluster::OTHER));

/// Connections and refusals by key.
pub(super) type Totals = BTreeMap<TrafficKey, (u64, u64)>;

pub(super) fn traffic(cluster: &Cluster, node: u64) -> Traffic {
    cluster.on(node, Engine::traffic)
}

pub(super) fn key(source: Peer, destination: Peer, protocol: Protocol, port: u16) -> TrafficKey {
    TrafficKey { source, destination, protocol, port: Some(port), violation: None }
}

/// The expected counts for one TCP and one UDP connection.
fn both(source: Peer, destination: Peer, port: u16, refused: u64) -> Totals {
    [Tcp, Udp].map(|protocol| (key(source, destination, protocol, port), (1, refused))).into()
}

pub(super) fn totals(cluster: &Cluster) -> Totals {
    let mut totals = Totals::new();
    for entry in [1, 2].into_iter().flat_map(|node| traffic(cluster, node).read().unwrap().entries)
    {
        let sum = totals.entry(entry.key).or_default();
        *sum = (sum.0 + entry.connections, sum.1 + entry.refused);
    }
    totals
}

/// Asserts that `work` raises the cluster's connection counts by exactly `expected`.
#[track_caller]
pub(super) fn assert_adds<T>(
    cluster: &Cluster,
    expected: impl Into<Totals>,
    work: impl FnOnce() -> T,
) {
    let (before, expected) = (totals(cluster), expected.into());
    work();
    let mut added = Totals::new();
    let total = |totals: &Totals| totals.values().map(|sum| sum.0 + sum.1).sum::<u64>();
    eventually(&format!("{expected:?} is counted"), || {
        added = totals(cluster);
        added.retain(|key, sum| {
            let old = before.get(key).copied().unwrap_or_default();
            *sum = (sum.0 - old.0, sum.1 - old.1);
            *sum != (0, 0)
        });
        total(&added) >= total(&expected)
    });
    assert_eq!(added, expected);
}

/// Sends the same SYN and the same datagram three times each.
pub(super) fn retransmit(cluster: &Cluster, (name, own): (&str, IpAddr), to: IpAddr, port: u16) {
    cluster.step(format!("retransmissions from {name} to port {port} of {to}"));
    for transport in [Transport::Tcp(TCP_SYN), Transport::Udp] {
        let packet = Packet::new((own, unique_port()), (to, port), transport, Vec::new());
        send_packets(&cluster.netns(name), to, &vec![packet.bytes(); 3]);
    }
}

pub(super) fn each_connection_is_counted_once(cluster: &mut Cluster) {
    let routed = add_routed(cluster);
    let cluster = &*cluster;
    for family in Family::BOTH {
        let outside = Peer::Outside(family.client());
        for (from, source, to, port) in [
            ("c", OTHER, family.task(A), 80),
            ("d", OTHER, family.task(A), 80),
            ("c", OTHER, family.vip(), 80),
            ("d", OTHER, family.vip(), 80),
            ("client", outside, family.node(1), 8080),
            ("client", outside, family.node(2), 8080),
        ] {
            assert_adds(cluster, both(source, WEB, 80, 0), || {
                request_both(cluster, from, to, port)
            });
            let closed = || assert_refused(cluster, from, to, port + 1);
            assert_adds(cluster, both(source, WEB, 81, 1), closed);
        }
        // More clients, each of which calls an open port and then the closed port above it. They
        // call the closed port only with TCP, because the ICMP error that refuses a UDP datagram
        // does not reach them.
        for (from, source, to, port) in [
            ("a", WEB, family.vip(), 80),
            ("a", WEB, family.node(1), 8080),
            ("d", OTHER, family.node(2), 8080),
            ("n1", Peer::Node, family.node(1), 8080),
            ("n2", Peer::Node, family.localhost(), 8080),
        ] {
            assert_adds(cluster, both(source, WEB, 80, 0), || {
                request_both(cluster, from, to, port)
            });
            let closed = || Connection::open(&cluster.netns(from), to, port + 1);
            assert_adds(cluster, [(key(source, WEB, Tcp, 81), (1, 1))], closed);
        }
        let out = || request_both(cluster, "d", family.client(), OUTSIDE);
        assert_adds(cluster, both(OTHER, outside, OUTSIDE, 0), out);
        assert_adds(cluster, [(key(OTHER, WEB, Udp, BACKEND.1), (1, 0))], || {
            let pair = Pair::open(cluster, "d", (family.vip(), BACKEND.1), BACKEND);
            pair.exchange(4000, Order::Reversed);
            pair.exchange(5, Order::Stack);
        });
    }
    let (router, outside) = (cluster.netns("router"), Peer::Outside(V6.client()));
    for via in [1, 2].map(|number| V6.node(number)) {
        ip(&format!("-n {router} route replace {}/64 via {via}", V6.task(0)));
        let closed = || assert_refused(cluster, "client", routed, 81);
        assert_adds(cluster, both(outside, OTHER, 81, 1), closed);
        let out = || request_both(cluster, "r", V6.client(), OUTSIDE);
        assert_adds(cluster, both(OTHER, outside, OUTSIDE, 0), out);
    }
}

/// Tests the counts for calls that involve a host, a host port, or a service without backends. Node
/// 2 uses IPVS if the kernel has it.
#[test]
fn hosts_host_ports_and_missing_backends() {
    let Fixture { cluster, .. } = &mut Fixture::new("traffic-edge", Overlay::DualStack);
    let gw0 = cluster.records_mut().endpoints.get_mut(&(INGRESS, endpoint(101))).unwrap();
    gw0.host_ports =
        [Tcp, Udp].map(|protocol| PortSpec { protocol, target: 80, published: 90 }).into();
    cluster.engine(2).set_balancer(Balancer::Ipvs);
    cluster.settle();
    assert!(!in_vm() || cluster.on(2, Engine::balancer) == Balancer::Ipvs);
    let _server = Server::start_dual("n2", &cluster.netns("n2"), 70);
    for family in Family::BOTH {
        for (to, port) in [(family.node(1), 90), (family.node(2), 8080)] {
            let expected = both(Peer::Outside(family.client()), WEB, 80, 0);
            assert_adds(cluster, expected, || request_both(cluster, "client", to, port));
        }
        let to_host = || request_both(cluster, "d", family.node(2), 70);
        assert_adds(cluster, both(OTHER, Peer::Node, 70, 0), to_host);
        let again = || retransmit(cluster, ("d", family.task(D)), family.task(A), 80);
        assert_adds(cluster, both(OTHER, WEB, 80, 0), again);
    }
    let from_host = || request_tcp(&cluster.netns("n1"), V4.gw0(A), 80);
    assert_adds(cluster, [(key(Peer::Node, WEB, Tcp, 80), (1, 0))], from_host);

    cluster.set_state("a", EndpointState::Starting);
    cluster.settle();
    for family in Family::BOTH {
        let (client, outside) = (("client", family.client()), Peer::Outside(family.client()));
        for (from, source, to, port) in [
            (("d", family.task(D)), OTHER, family.vip(), 80),
            (("a", family.gw0(A)), WEB, family.node(1), 8080),
            (client, outside, family.node(1), 8080),
            (client, outside, family.node(2), 8080),
        ] {
            assert_adds(cluster, both(source, WEB, 80, 1), || retransmit(cluster, from, to, port));
        }
    }
}

#[test]
fn floods_are_folded_and_displace_no_services() {
    const FLOOD: u16 = 400;
    let Fixture { cluster, .. } = &mut Fixture::new("traffic-flood", Overlay::V4);
    let first = traffic(cluster, 1);
    assert_refused(cluster, "d", V4.vip(), 81);
    let flow = udp(&cluster.netns("d"), V4.vip(), 80);
    exchange_udp(&flow, 5).unwrap();
    let before = totals(cluster);

    let syn = |from: IpAddr, to: IpAddr, port| {
        Packet::new((from, 5000), (to, port), Transport::Tcp(TCP_SYN), Vec::new()).bytes()
    };
    // Make one ordinary connection on each path before flooding it, which fills the neighbour
    // caches. The kernel would drop most of a burst while the next hop's address is unresolved.
    request_tcp(&cluster.netns("router"), V4.node(1), 8080);
    request_tcp(&cluster.netns("c"), V4.task(A), 80);
    let spoofed = |nth: u16| Ipv4Addr::from_bits(0xc612_0000 + u32::from(nth)).into();
    let clients: Vec<_> = (1..FLOOD).map(|nth| syn(spoofed(nth), V4.node(1), 8081)).collect();
    send_packets(&cluster.netns("router"), V4.node(1), &clients);
    let scan: Vec<_> = (1..=FLOOD).map(|port| syn(V4.task(A), V4.task(C), port)).collect();
    send_packets(&cluster.netns("a"), V4.task(C), &scan);
    let rest = u64::from(FLOOD) - QUOTA;
    let folded = [
        key(Peer::OtherOutside, WEB, Tcp, 81),
        TrafficKey { port: None, ..key(WEB, OTHER, Tcp, 0) },
    ];
    eventually("the floods are folded", || {
        folded.iter().all(|key| totals(cluster).get(key) == Some(&(rest, rest)))
    });
    exchange_udp(&flow, 5).unwrap();
    let (after, counts) = (totals(cluster), first.read().unwrap());
    assert!(before.iter().all(|(key, sum)| after[key] == *sum), "{before:?} became {after:?}");
    assert_eq!(after.len(), before.len() + 1 + 2 * (QUOTA as usize + 1));
    assert_eq!((counts.folded, counts.overflow), (2 * rest, 0));
    assert_adds(cluster, both(WEB, WEB, 80, 0), || request_both(cluster, "a", V4.vip(), 80));

    // Entries that survive expiry must still count against their quota, and expired entries must
    // not.
    let call = || request_both(cluster, "client", V4.node(1), 8080);
    assert_eq!(first.expire(Duration::from_secs(3600)).unwrap(), 0);
    assert_adds(cluster, both(Peer::OtherOutside, WEB, 80, 0), call);
    assert!(first.expire(Duration::ZERO).unwrap() >= after.len());
    assert_adds(cluster, both(Peer::Outside(V4.client()), WEB, 80, 0), call);

    // Fill the map of counts. New connections must still work, and must be reported as overflow.
    let table = RawMap::open(&cluster.pin(1, abi::COUNTS)).unwrap();
    for nth in 0..u128::from(abi::CAPACITY) {
        let _ = table.put(&[nth.to_ne_bytes(), [0; 16]].concat(), &[0; 32]);
    }
    request_both(cluster, "c", V4.vip(), 80);
    assert_eq!(first.read().unwrap().overflow, 2);
}

#[test]
fn counts_outlive_the_daemon_and_events_need_a_listener() {
    let Fixture { cluster, .. } = &mut Fixture::new("traffic-events", Overlay::DualStack);
    let client = cluster.netns("d");
    let open = Connection::open(&client, V4.vip(), 80).unwrap();
    let before = traffic(cluster, 1).read().unwrap();
    cluster.restart(1);
    cluster.round(1);
    let first = traffic(cluster, 1);
    let entry = || first.read().unwrap().entries[0];
    eventually("the connection is idle", || entry().idle > Duration::from_millis(1200));
    assert!(first.read().unwrap().counting_for > entry().idle);
    let idle = entry().idle;
    open.exchange(5).unwrap();
    assert!(entry().idle < idle);
    assert_eq!((entry().connections, entry().created_ns), (1, before.entries[0].created_ns));

    let queue = cluster.pin(1, abi::EVENTS);
    let is_queue_empty = || {
        let map = aya::maps::Map::Queue(aya::maps::MapData::from_pin(&queue).unwrap());
        let queue = aya::maps::Queue::<_, [u8; size_of::<abi::Event>()]>::try_from(map);
        matches!(queue.unwrap().pop(0), Err(aya::maps::MapError::ElementNotFound))
    };
    assert!(is_queue_empty());
    let mut listener = first.subscribe().unwrap();
    assert_eq!(first.subscribe().unwrap_err().kind(), ErrorKind::ResourceBusy);
    for family in Family::BOTH {
        let own = SocketAddr::new(family.task(D), unique_port());
        assert!(Connection::open_from(&client, own.port(), family.vip(), 81).is_err());
        let (events, lost) = listener.take().unwrap();
        let seen: Vec<_> =
            events.iter().map(|it| (it.key, it.client, it.server, it.outcome)).collect();
        let event = |outcome| (key(OTHER, WEB, Tcp, 81), own, (family.task(A), 81).into(), outcome);
        assert_eq!((seen, lost), (vec![event(Outcome::Opened), event(Outcome::Refused)], 0));
    }

    // Each connection causes two events, opened and refused, so this burst overflows the event
    // queue by ten.
    let syn =
        |port| Packet::new((V4.task(D), port), (V4.vip(), 81), Transport::Tcp(TCP_SYN), vec![]);
    let burst: Vec<_> =
        (1..=EVENTS_CAPACITY as u16 / 2 + 5).map(|port| syn(port).bytes()).collect();
    let all = [(key(OTHER, WEB, Tcp, 81), (burst.len() as u64, burst.len() as u64))];
    assert_adds(cluster, all, || send_packets(&client, V4.vip(), &burst));
    let (events, lost) = listener.take().unwrap();
    assert_eq!((events.len(), lost), (EVENTS_CAPACITY as usize, 10));
    assert_eq!(listener.take().unwrap(), (Vec::new(), 0));
    drop(listener);
    request_tcp(&client, V4.vip(), 80);
    assert!(is_queue_empty() && first.subscribe().is_ok());
}
