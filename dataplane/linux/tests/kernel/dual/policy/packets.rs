//! Tests ICMP, fragments, and packets that pretend to be something that the rules allow.

use std::net::IpAddr;

use mesh_ebpf_core::wire::{TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN};

use super::{
    C, CLOSED, ISOLATED, OPEN, SPARE, Site, all,
    connections::{assert_receives, udp_client, udp_server},
    named,
    paths::{
        Path,
        Target::{Gateway, Host, HostPort, Outside, Published, Routed, Task, Vip},
        paths,
    },
};
use crate::{
    cluster::NO_RATE_LIMITS,
    dual::{assert_carries_bulk, assert_pings, assert_refused},
    family::Family::{self, V4},
    host::{inside, ip},
    net::{Server, exchange_udp, send_packets, snmp, unique_port},
    packet::{DESTINATION_OPTIONS, Packet, Transport},
    udp_pair::{Order, PIECE, Pair},
};

#[test]
fn unusual_packets_follow_the_rules() {
    Site::new("policy-packets").run(named![
        stray_segments_reach_no_task,
        fragments_follow_the_first,
        hidden_ports_match_only_rules_without_ports,
        ping_needs_a_rule_without_ports,
        errors_about_no_connection_are_dropped,
        errors_about_denied_connections_are_dropped,
        a_third_task_sends_no_error_about_a_connection,
        an_outside_client_cannot_pose_as_the_node,
        closed_ports_refuse_allowed_clients,
        a_router_can_report_a_smaller_mtu,
    ]);
}

/// A packet along a path, from a new source port.
fn packet(site: &Site, path: &Path, port: u16, transport: Transport, payload: &[u8]) -> Packet {
    let from = udp_client(&site.cluster, path, port).local_addr().unwrap();
    Packet::new(from, path.to(port), transport, payload.to_vec())
}

fn send(site: &Site, path: &Path, packets: &[Vec<u8>]) {
    send_packets(&site.cluster.netns(path.from), path.to(0).ip(), packets);
}

fn assert_dropped(site: &Site, path: &Path, packet: &Packet) {
    let what = format!("{:?} of {path}", packet.transport);
    site.prober.assert_drops(&what, || send(site, path, &[packet.bytes()]));
}

/// TCP segments that belong to no connection must not reach a task of `web`. Its policy allows all
/// outbound connections, so the segments would pass if they were mistaken for replies.
fn stray_segments_reach_no_task(site: &mut Site) {
    site.enforce(&[("web", "any:82/udp", "any")]);
    let (server, netns) = (udp_server(&site.cluster, "a"), site.cluster.netns("a"));
    let calls = [("c", Task("a")), ("d", Vip), ("client", Published(2)), ("n1", Gateway("a"))];
    for path in &paths(&calls) {
        let before = snmp(&netns, "Tcp", "InSegs");
        // All segments use the same ports. So if an earlier segment wrongly created a
        // connection-tracking entry, the final SYN would match it and reach the task, which fails
        // the test.
        let stray = packet(site, path, 80, Transport::Udp, b"");
        let flags = [TCP_ACK, TCP_SYN | TCP_ACK, TCP_FIN, TCP_RST, 0, TCP_SYN | TCP_FIN, TCP_SYN];
        let segment = |flags| Packet { transport: Transport::Tcp(flags), ..stray.clone() }.bytes();
        let sentinel = packet(site, path, SPARE, Transport::Udp, b"sentinel").bytes();
        send(site, path, &[&flags.map(segment)[..], &[sentinel]].concat());
        assert_receives(path, &server, "sentinel");
        assert_eq!(snmp(&netns, "Tcp", "InSegs"), before, "{path}");
    }
}

fn fragments_follow_the_first(site: &mut Site) {
    let paths = paths(&[
        ("c", Task("a")),
        ("d", Task("a")),
        ("d", Vip),
        ("a", Vip),
        ("client", Published(1)),
        ("client", Published(2)),
        ("client", Routed),
        ("d", Published(2)),
        ("n1", Gateway("a")),
        ("d", Outside),
    ]);
    site.enforce(&all("any:82/udp", "any:82/udp"));
    for path in &paths {
        let to = path.to(SPARE);
        let pair =
            Pair::open(&site.cluster, path.from, (to.ip(), to.port()), (path.server(), SPARE));
        // Do not send fragments in reverse on paths through the host's network stack. When
        // fragments arrive before the one at offset 0, the BPF programs store them, and never pass
        // them on to that stack. This is harmless, because a real task sends its fragments in
        // order.
        if !matches!(path.target, Gateway(_) | Outside) {
            pair.exchange(3000, Order::Reversed);
        }
        pair.exchange(9000, Order::Stack);
    }
    site.enforce(&[("web", "any:82/udp", OPEN), ("api", "any:82/udp", OPEN)]);
    for path in paths.iter().filter(|path| path.target != Outside) {
        let server = udp_server(&site.cluster, path.server());
        let before = counted_by_server(site, path, "Ip", "ReasmReqds");
        for is_reversed in [false, true] {
            let mut pieces = packet(site, path, 80, Transport::Udp, &[7; 3000]).fragments(PIECE);
            if is_reversed {
                pieces.reverse();
            }
            site.prober.assert_drops(&format!("fragments of {path}"), || send(site, path, &pieces));
        }
        send(site, path, &[packet(site, path, SPARE, Transport::Udp, b"sentinel").bytes()]);
        assert_receives(path, &server, "sentinel");
        // If the host is the sender, network policy drops only a datagram's first fragment. The
        // later fragments reach the server, but cannot be reassembled without the first.
        let later = if path.from == "n1" { 4 } else { 0 };
        assert!(counted_by_server(site, path, "Ip", "ReasmReqds") <= before + later, "{path}");
    }
}

/// Reads an SNMP counter in the server's namespace, for the path's address family.
fn counted_by_server(site: &Site, path: &Path, layer: &str, counter: &str) -> u64 {
    let netns = site.cluster.netns(path.server());
    if path.family == V4 {
        return snmp(&netns, layer, counter);
    }
    let text = inside(&netns, || std::fs::read_to_string("/proc/thread-self/net/snmp6")).unwrap();
    let name = format!("{layer}6{counter}");
    text.lines().find_map(|line| line.strip_prefix(&name)?.trim().parse().ok()).unwrap()
}

fn hidden_ports_match_only_rules_without_ports(site: &mut Site) {
    let hidden = |site: &Site, path: &Path, text: &[u8]| Packet {
        extension: Some(DESTINATION_OPTIONS),
        ..packet(site, path, SPARE, Transport::Udp, text)
    };
    let inbound = paths(&[("c", Task("a")), ("d", Task("a")), ("n1", Gateway("a"))]);
    let outbound = paths(&[("d", Task("a")), ("d", Outside)]);
    for (paths, from, to) in [(inbound, "any:1-65535/udp", OPEN), (outbound, OPEN, "any:82/udp")] {
        site.enforce(&all(from, to));
        paths.iter().for_each(|path| assert_dropped(site, path, &hidden(site, path, b"denied")));
        site.enforce(&all("any", "any"));
        for path in &paths {
            let server = udp_server(&site.cluster, path.server());
            send(site, path, &[hidden(site, path, b"allowed").bytes()]);
            assert_receives(path, &server, "allowed");
        }
    }
}

fn ping_needs_a_rule_without_ports(site: &mut Site) {
    let assert_no_ping = |site: &Site, path: &Path| {
        let echo = Transport::Icmp(if path.family == V4 { 8 } else { 128 });
        assert_dropped(site, path, &packet(site, path, 80, echo, &[0; 12]));
    };
    let calls =
        paths(&[("d", Task("a")), ("d", Outside), ("n1", Gateway("a")), ("client", Routed)]);
    site.enforce(&[
        ("web", "db, own-node", "none"),
        ("api", "outside", "none"),
        ("db", "none", "any"),
    ]);
    calls.iter().for_each(|path| assert_pings(&site.cluster, path.from, path.to(0).ip()));
    // An allowed ping in one direction must not allow pings in the opposite direction.
    paths(&[("a", Task("d")), ("a", Host(1))]).iter().for_each(|path| assert_no_ping(site, path));
    let all_ports = "any:1-65535, any:1-65535/udp";
    site.enforce(&all(all_ports, all_ports));
    calls.iter().for_each(|path| assert_no_ping(site, path));
}

/// An ICMP error that matches no connection must be dropped. Otherwise the packet that it quotes
/// could carry data to or from an isolated task.
fn errors_about_no_connection_are_dropped(site: &mut Site) {
    site.enforce(&ISOLATED[..1]);
    for path in &paths(&[("c", Task("a")), ("d", Task("a")), ("a", Task("d")), ("a", Outside)]) {
        let error = error_about_reply(&packet(site, path, 80, Transport::Udp, b""));
        assert_dropped(site, path, &error);
    }
}

/// A denied connection to a published port leaves a flow entry, because the routing mesh creates
/// the entry before the policy is checked. ICMP errors that match this entry must still be dropped.
fn errors_about_denied_connections_are_dropped(site: &mut Site) {
    site.enforce(&[("web", "any:82/udp", "none")]);
    let server = udp_server(&site.cluster, "a");
    for path in &paths(&[("client", Published(1)), ("client", Published(2))]) {
        let errors = || counted_by_server(site, path, "Icmp", "InDestUnreachs");
        let (denied, before) = (packet(site, path, 80, Transport::Udp, b"denied"), errors());
        assert_dropped(site, path, &denied);
        let sentinel = packet(site, path, SPARE, Transport::Udp, b"sentinel");
        send(site, path, &[error_about_reply(&denied).bytes(), sentinel.bytes()]);
        assert_receives(path, &server, "sentinel");
        assert_eq!(errors(), before, "{path}");
    }
}

/// `d` calls `web`, and accepts no connections. `c` knows the tuple, and quotes it in an error.
fn a_third_task_sends_no_error_about_a_connection(site: &mut Site) {
    site.enforce(&[("db", "none", OPEN)]);
    let server = udp_server(&site.cluster, "a");
    for forged in &paths(&[("c", Task("d"))]) {
        let called = Path { from: "d", target: Task("a"), ..*forged };
        let request = packet(site, &called, SPARE, Transport::Udp, b"request");
        send(site, &called, &[request.bytes()]);
        assert_receives(&called, &server, "request");
        let reply = Packet::new(request.to, request.from, Transport::Udp, Vec::new());
        let from = (forged.family.task(C), 0).into();
        assert_dropped(site, forged, &Packet { from, ..error_about_reply(&reply) });
    }
}

/// Builds an ICMP "destination unreachable" error, as the sender of `request` would send it on
/// receiving a reply. The error quotes that reply.
fn error_about_reply(request: &Packet) -> Packet {
    let unreachable = Transport::Icmp(if request.family() == V4 { 3 } else { 1 });
    let reply = Packet::new(request.to, request.from, Transport::Udp, vec![0; 8]);
    Packet::new(request.from, request.to, unreachable, [vec![0; 4], reply.bytes()].concat())
}

/// An external packet that spoofs a node's address must not match an `own-node` rule. This
/// protection does not block real clients on the node: their source is translated to the node's
/// address only after the rules are checked.
fn an_outside_client_cannot_pose_as_the_node(site: &mut Site) {
    site.enforce(&[("web", "own-node, api, db, 198.51.100.7, 2001:db8:c::7", OPEN)]);
    let (server, router) = (udp_server(&site.cluster, "a"), site.cluster.netns("router"));
    for path in &paths(&[Published(1), Published(2), HostPort].map(|to| ("client", to))) {
        let (to, family) = (path.to(SPARE), path.family);
        let from = |source: IpAddr| {
            let text = source.to_string().into_bytes();
            Packet::new((source, unique_port()), to, Transport::Udp, text).bytes()
        };
        let sources = [family.node(1), family.node(2), family.task(C), family.client()];
        send_packets(&router, to.ip(), &sources.map(from));
        assert_receives(path, &server, &family.client().to_string());
    }
}

fn closed_ports_refuse_allowed_clients(site: &mut Site) {
    site.enforce(&all("any:83, any:83/udp", "any:83, any:83/udp"));
    ip(&format!("netns exec {} sysctl -qw {NO_RATE_LIMITS}", site.cluster.netns("client")));
    for path in paths(&[
        ("c", Task("a")),
        ("d", Task("a")),
        ("c", Vip),
        ("d", Vip),
        ("client", Published(1)),
        ("client", Published(2)),
        ("client", Routed),
        ("n1", Gateway("a")),
        ("d", Host(2)),
        ("d", Outside),
    ]) {
        let to = path.to(CLOSED);
        assert_refused(&site.cluster, path.from, to.ip(), to.port());
    }
}

/// The router's "packet too big" errors must pass although no rule allows the router. This scenario
/// must run last, because it leaves a low MTU on the route to the client.
fn a_router_can_report_a_smaller_mtu(site: &mut Site) {
    let rules = "198.51.100.7:82, 198.51.100.7:82/udp, [2001:db8:c::7]:82, [2001:db8:c::7]:82/udp";
    site.enforce(&[("web", rules, "none"), ("api", "none", rules), ("db", "none", rules)]);
    let (cluster, router) = (&site.cluster, site.cluster.netns("router"));
    ip(&format!("netns exec {router} sysctl -qw {NO_RATE_LIMITS}"));
    for family in Family::BOTH {
        ip(&format!("-n {router} route add {} dev out0 mtu lock 1280", family.client()));
    }
    for path in &paths(&[("d", Outside), ("r", Outside)]) {
        let socket = udp_client(cluster, path, SPARE);
        let error = exchange_udp(&socket, 1300).expect_err("the datagram is too big");
        assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{path}: {error}");
    }
    for path in paths(&[("client", Published(1)), ("client", Published(2))]) {
        let to = path.to(SPARE);
        Pair::open(cluster, "client", (to.ip(), to.port()), ("a", SPARE))
            .exchange(1300, Order::Stack);
    }
    let _server = Server::start_dual("client", &cluster.netns("client"), SPARE);
    for family in Family::BOTH {
        assert_carries_bulk(cluster, "c", family.client(), SPARE);
    }
}
