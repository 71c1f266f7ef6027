//! Tests that neighbours find each other at reused, routed and link-local addresses.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};

use mesh_ebpf_abi::Counter;
use mesh_net_types::{Mac, policy::Mode, task::InterfaceSpec};
use nix::net::if_::if_nametoindex;

use super::{
    A, C, D, Fixture, assert_carries_bulk, assert_pings, policy,
    reassigned::{BLOG, pass_to_blog},
    request_both,
};
use crate::{
    cluster::{Cluster, Encryption, OTHER, Overlay},
    family::{Family, on_overlay},
    host::{eventually, inside, ip, timeout},
    net::{ENDPOINT, Server, exchange_udp, send_frame, udp, udp_from},
    node::{OVERLAY, WEB},
    packet::{DESTINATION_OPTIONS, Packet, Transport, framed},
    udp_pair::{Order, Pair},
    uplink::Uplink,
};

/// The host part of the address that passes from owner to owner.
const REUSED: u8 = 50;
/// The host part of the fixture's VIP.
const VIP: u8 = 200;
const CALLERS: [&str; 2] = ["c", "d"];

/// A task's interfaces, with this host part in the overlay's addresses.
fn interfaces_at(cluster: &Cluster, id: u64, host: u8) -> [InterfaceSpec; 2] {
    let [at_host, _] = cluster.interfaces(host.into(), false);
    let mut interfaces = cluster.interfaces(id, false);
    interfaces[0].address = at_host.address;
    interfaces[0].address6 = at_host.address6;
    interfaces
}

/// Starts a server of `api` on node 1.
fn serve_at(cluster: &mut Cluster, name: &'static str, id: u64, host: u8) -> Server {
    cluster.plug(name, 1, interfaces_at(cluster, id, host), false);
    cluster.settle();
    Server::start_dual(name, &cluster.netns(name), 80)
}

fn remove(cluster: &mut Cluster, name: &str) {
    cluster.detach(name);
    cluster.records_mut().endpoints.retain(|_, record| record.task_name != name);
}

fn move_vip(cluster: &mut Cluster, host: u8) {
    let web = cluster.records_mut().services.get_mut(&(OVERLAY, WEB)).unwrap();
    web.vip = Some(Family::V4.task(host));
    web.vip6 = Some(on_overlay(host.into()));
    cluster.settle();
}

/// Gives the callers a MAC for the address that never expires. The id 0 is that of a VIP.
fn cache(cluster: &Cluster, host: u8, id: u8) {
    for netns in CALLERS.map(|name| cluster.netns(name)) {
        for to in Family::BOTH.map(|family| family.task(host)) {
            ip(&format!("-n {netns} neigh replace {to} lladdr 02:00:00:00:00:{id:02x} dev eth0"));
        }
    }
}

fn assert_owner(cluster: &Cluster, host: u8, owner: &str) {
    for from in CALLERS {
        for to in Family::BOTH.map(|family| family.task(host)) {
            assert_eq!(request_both(cluster, from, to, 80).map(|it| it.server), [owner; 2]);
            assert_pings(cluster, from, to);
            assert_carries_bulk(cluster, from, to, 80);
            Pair::open(cluster, from, (to, 82), (owner, 82)).exchange(9000, Order::Reversed);
        }
    }
}

/// Asserts that the inbound rules of `api` judge each datagram to the address.
fn assert_filtered(cluster: &mut Cluster, host: u8) {
    let rules = policy::record(("api", "web", policy::OPEN), Mode::Enforce);
    cluster.records_mut().policies.insert(rules.workload, rules.into());
    cluster.settle();

    cluster.step("datagrams that the new owner's rules deny");
    for from in CALLERS {
        for family in Family::BOTH {
            udp(&cluster.netns(from), family.task(host), 80).send(b"?").unwrap();
        }
    }
    eventually("four denials", || cluster.counted_in_step(1, Counter::DropPolicyInbound) == 4);

    cluster.records_mut().policies.clear();
}

#[test]
fn a_tasks_address_passes_to_a_task_and_to_a_vip() {
    let Fixture { cluster, .. } = &mut Fixture::new("reused", Overlay::DualStack);
    let _old = serve_at(cluster, "old", 7, REUSED);
    cache(cluster, REUSED, 7);
    assert_owner(cluster, REUSED, "old");

    remove(cluster, "old");
    let _new = serve_at(cluster, "new", 8, REUSED);
    assert_owner(cluster, REUSED, "new");
    assert_filtered(cluster, REUSED);

    remove(cluster, "new");
    move_vip(cluster, REUSED);
    assert_owner(cluster, REUSED, "a");
}

#[test]
fn another_workload_inherits_no_way_past_the_rules() {
    let Fixture { cluster, .. } = &mut Fixture::new("heir", Overlay::DualStack);
    let rules = policy::record(("web", "none", policy::OPEN), Mode::Enforce);
    cluster.records_mut().policies.insert(rules.workload, rules.into());
    let old = serve_at(cluster, "old", 7, REUSED);
    let sockets = Family::BOTH.map(|family| udp(&cluster.netns("a"), family.task(REUSED), 80));
    await_server(&sockets, "old");

    drop(old);
    remove(cluster, "old");
    cluster.plug_as("new", 1, interfaces_at(cluster, 8, REUSED), BLOG);
    cluster.settle();

    cluster.step("the new owner continues the old one's flows");
    for socket in &sockets {
        let to = socket.local_addr().unwrap();
        udp_from(&cluster.netns("new"), 80, to.ip(), to.port()).send(b"?").unwrap();
    }
    eventually("two denials", || cluster.counted_in_step(1, Counter::DropPolicyInbound) == 2);

    let _new = Server::start_dual("new", &cluster.netns("new"), 80);
    await_server(&sockets, "new");
}

#[test]
fn no_way_past_the_rules_passes_between_a_task_and_a_routed_address() {
    let Fixture { cluster, .. } = &mut Fixture::new("routed-heir", Overlay::DualStack);
    let rules = policy::record(("web", "none", policy::OPEN), Mode::Enforce);
    cluster.records_mut().policies.insert(rules.workload, rules.into());
    let reused = Family::V4.task(REUSED);
    let bind = |netns: &str| {
        let socket = inside(netns, || UdpSocket::bind((reused, 82))).unwrap();
        socket.set_read_timeout(Some(timeout())).unwrap();
        socket
    };

    // Both owners have the address at once, and the caller's neighbour entry chooses one.
    let gateway = cluster.netns("c");
    let route = [(reused.into(), OTHER)];
    cluster.records_mut().networks.get_mut(&OVERLAY).unwrap().routes = route.into();
    ip(&format!("-n {gateway} addr add {reused}/32 dev lo"));
    let routed = bind(&gateway);
    cluster.plug("task", 1, interfaces_at(cluster, 8, REUSED), false);
    cluster.settle();
    let task = bind(&cluster.netns("task"));

    let caller = cluster.netns("a");
    for (id, called, other) in [(8, &task, &routed), (C, &routed, &task)] {
        cluster.step("the address's other owner continues a flow");
        ip(&format!("-n {caller} neigh replace {reused} lladdr 02:00:00:00:00:{id:02x} dev eth0"));
        let socket = udp(&caller, reused, 82);
        socket.send(b"?").unwrap();
        let (_, client) = called.recv_from(&mut [0]).unwrap();

        other.send_to(b"other", client).unwrap();
        eventually("a denial", || cluster.counted_in_step(1, Counter::DropPolicyInbound) == 1);
        called.send_to(b"!", client).unwrap();
        assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 1);
    }
}

/// Waits until each of these UDP flows is answered by `server`.
fn await_server(sockets: &[UdpSocket], server: &str) {
    for socket in sockets {
        let what = format!("{server} answers {socket:?}");
        eventually(&what, || exchange_udp(socket, 5).unwrap().server == server);
    }
}

#[test]
fn a_vip_passes_to_a_task() {
    let Fixture { cluster, .. } = &mut Fixture::new("was-vip", Overlay::DualStack);
    cache(cluster, VIP, 0);
    let sockets = Family::BOTH.map(|family| udp(&cluster.netns("d"), family.vip(), 80));
    await_server(&sockets, "a");

    move_vip(cluster, REUSED);
    let _new = serve_at(cluster, "new", 8, VIP);
    assert_owner(cluster, VIP, "new");
    await_server(&sockets, "new");
    assert_filtered(cluster, VIP);
}

#[test]
fn datagrams_follow_a_vip_to_another_service() {
    let Fixture { cluster, .. } = &mut Fixture::new("reassigned", Overlay::DualStack);
    cluster.plug_as("blog", 1, cluster.interfaces(8, true), BLOG);
    let _blog = Server::start_dual("blog", &cluster.netns("blog"), 80);
    let sockets = Family::BOTH.map(|family| udp(&cluster.netns("d"), family.vip(), 80));
    await_server(&sockets, "a");

    pass_to_blog(cluster);
    await_server(&sockets, "blog");
}

#[test]
fn a_gateway_answers_at_its_own_address_in_its_range() {
    let Fixture { cluster, .. } = &mut Fixture::new("own-range", Overlay::DualStack);
    let ranges = ["192.168.50.0/24", "fd00:50::/64"].map(|range| (range.parse().unwrap(), WEB));
    cluster.records_mut().networks.get_mut(&OVERLAY).unwrap().routes = ranges.into();
    cluster.settle();

    // IPv6 solicits from a packet's source only if that address is on the same link.
    let gateway = cluster.netns("a");
    ip(&format!("-n {gateway} addr add 192.168.50.1/32 dev lo"));
    ip(&format!("-n {gateway} addr add fd00:50::1/128 dev eth0 nodad"));
    for from in CALLERS {
        for to in ["192.168.50.1", "fd00:50::1"] {
            assert_pings(cluster, from, to.parse().unwrap());
        }
    }

    cluster.step("another task asks from the gateway's range");
    let other = cluster.netns("c");
    ip(&format!("-n {other} addr add 192.168.50.3/32 dev lo"));
    let socket = inside(&other, || UdpSocket::bind("192.168.50.3:0")).unwrap();
    socket.send_to(b"?", (Family::V4.task(D), 80)).unwrap();
    eventually("a drop", || cluster.counted_in_step(1, Counter::DropSourceAddr) > 0);
    assert!(!ip(&format!("-n {other} neigh show {}", Family::V4.task(D))).contains("lladdr"));
}

fn link_local(id: u8) -> IpAddr {
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0xff, 0xfe00, id.into()).into()
}

const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

#[test]
fn multicast_is_answered_at_a_link_local_address() {
    const ROUTER_ADVERTISEMENT: Transport = Transport::Icmp(134);
    let Fixture { cluster, .. } = &mut Fixture::new("link-local", Overlay::DualStack);
    cluster.records_mut().networks.get_mut(&OVERLAY).unwrap().multicast = 1000.try_into().ok();
    let mut interfaces = cluster.interfaces(8, false);
    interfaces[0].fixed_mac = Some(Mac([0x92, 0, 0, 0, 0, 7]));
    cluster.plug_as("chosen", 2, interfaces, OTHER);
    cluster.settle();

    for from in ["c", "d", "chosen"] {
        cluster.step(format!("{from} asks all nodes"));
        let netns = cluster.netns(from);
        eventually("a link-local address", || {
            ip(&format!("-6 -n {netns} addr show dev eth0 -tentative")).contains("fe80::")
        });
        let link = inside(&netns, || if_nametoindex("eth0")).unwrap();
        let socket = inside(&netns, || UdpSocket::bind("[::]:0")).unwrap();
        socket.set_read_timeout(Some(timeout())).unwrap();
        socket.send_to(b"?", SocketAddrV6::new(ALL_NODES, 80, 0, link)).unwrap();
        assert_eq!(socket.recv_from(&mut [0; 99]).unwrap().1.ip(), link_local(A));

        cluster.step(format!("{from} calls a link-local address that has asked nobody"));
        let drops = || {
            let reasons = [Counter::DropSourceAddr, Counter::DropTunnelOwner];
            reasons.map(|reason| cluster.counted_in_step(1, reason)).iter().sum::<u64>()
        };
        let unasked = format!("[{}%{link}]:80", link_local(A));
        socket.send_to(b"?", unasked.parse::<SocketAddr>().unwrap()).unwrap();
        eventually("a drop", || drops() == 1);
    }

    let of_a = (SocketAddr::new(link_local(A), 80), [ENDPOINT, 0, 0, 0, 0, A]);
    let of_all = (SocketAddr::new(ALL_NODES.into(), 80), [0x33, 0x33, 0, 0, 0, 1]);
    for (what, from, (to, mac), transport, extension) in [
        ("a neighbour's address", D, of_a, Transport::Udp, None),
        ("a neighbour's address to a group", D, of_all, Transport::Udp, None),
        ("a router's message", C, of_a, ROUTER_ADVERTISEMENT, None),
        ("a hidden one", C, of_a, ROUTER_ADVERTISEMENT, Some(DESTINATION_OPTIONS)),
    ] {
        cluster.step(what);
        let packet = Packet::new((link_local(from), 9), to, transport, vec![0; 12]);
        let bytes = Packet { extension, ..packet }.bytes();
        let frame = framed([ENDPOINT, 0, 0, 0, 0, C], mac, Family::V6, &bytes);
        send_frame(&cluster.netns("c"), "eth0", &frame);
        eventually(what, || cluster.counted_in_step(1, Counter::DropSourceAddr) == 1);
    }

    cluster.step("to a VIP, by the MAC of an endpoint that is gone");
    let packet = Packet::new((link_local(C), 9), (Family::V6.vip(), 80), Transport::Udp, vec![0]);
    let gone = [ENDPOINT, 0, 0, 0, 0, 99];
    let frame = framed([ENDPOINT, 0, 0, 0, 0, C], gone, Family::V6, &packet.bytes());
    send_frame(&cluster.netns("c"), "eth0", &frame);
    eventually("a drop", || cluster.counted_in_step(1, Counter::DropSourceAddr) == 1);
}

/// Only older kernels, such as 6.1 and 6.12, can lose this packet.
#[test]
fn the_hosts_first_packet_waits_for_the_next_hop() {
    for (name, tunnel) in [("first-v4", Encryption::None), ("first-v6", Encryption::NoneV6)] {
        let Fixture { cluster, .. } = &Fixture::over(name, Overlay::V4, tunnel, Uplink::Ethernet);
        for family in Family::BOTH {
            ip(&format!("-n {} neigh flush dev up0", cluster.netns("n2")));
            request_both(cluster, "n2", family.localhost(), 8080);
        }
    }
}
