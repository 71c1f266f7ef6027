//! Scenarios of VIPs and published ports.

use std::{collections::BTreeSet, net::Ipv4Addr};

use mesh_ebpf_abi::Counter;

use super::{bulk, until_both_answer};
use crate::{
    cluster::{CLIENT, Cluster, VIP, vtep},
    host::ping,
    net::{
        Answer, Connection, Server, exchange_udp, request_tcp, request_udp, udp, udp_from,
        unique_port,
    },
};

pub(super) fn vip(cluster: &mut Cluster) {
    for task in [cluster.task("c"), cluster.task("d")] {
        let check = |answer: &Answer| {
            assert_eq!(answer.client, answer.own);
            assert_eq!(answer.client.ip(), task.address);
        };
        until_both_answer("VIP over TCP", || request_tcp(&task.netns, VIP, 80), check);
        until_both_answer("VIP over UDP", || request_udp(&task.netns, VIP, 80), check);
        let before = cluster.counted(task.on, Counter::EchoAnswered);
        ping(&task.netns, &VIP.to_string());
        assert_eq!(cluster.counted(task.on, Counter::EchoAnswered), before + 1);
    }
    let d = cluster.task("d");
    Connection::open(&d.netns, VIP, 80).unwrap().exchange(bulk()).unwrap();
}

/// A backend connects to its own service's VIP. If the connection is balanced back to that backend,
/// the source address must be rewritten to the VIP. Otherwise the backend would reply directly to
/// itself, and the reply would not be translated back.
pub(super) fn hairpin(cluster: &mut Cluster) {
    let a = cluster.task("a");
    let check = |answer: &Answer| {
        let seen = if answer.server == "a" { VIP } else { a.address };
        assert_eq!(answer.client, (seen, answer.own.port()).into());
    };
    until_both_answer("hairpin over TCP", || request_tcp(&a.netns, VIP, 80), check);
    until_both_answer("hairpin over UDP", || request_udp(&a.netns, VIP, 80), check);
}

pub(super) fn mesh(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    let check = |answer: &Answer| {
        assert_eq!(answer.client, answer.own);
        assert_eq!(answer.client.ip(), CLIENT);
    };
    for node in 1..=3 {
        let before = cluster.counted(node, Counter::MeshIn);
        until_both_answer("mesh over TCP", || request_tcp(&client, vtep(node), 8080), check);
        until_both_answer("mesh over UDP", || request_udp(&client, vtep(node), 8080), check);
        Connection::open(&client, vtep(node), 8080).unwrap().exchange(bulk() / 4).unwrap();
        assert!(cluster.counted(node, Counter::MeshIn) > before);
    }
}

/// A client connects to a published port on all three nodes, from one source port. There are two
/// backends, so at least two flows reach the same backend, where their addresses and ports would be
/// identical. The later flow must therefore get a translated source port.
pub(super) fn one_port(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    let own = unique_port();
    let check = |answers: Vec<&Answer>| {
        let seen: BTreeSet<_> = answers.iter().map(|a| (&a.server, a.client)).collect();
        assert_eq!(seen.len(), 3, "{answers:?}");
        assert!(answers.iter().all(|answer| answer.client.ip() == CLIENT), "{answers:?}");
        assert!(answers.iter().any(|answer| answer.client.port() != own), "{answers:?}");
    };
    let connections =
        [1, 2, 3].map(|node| Connection::open_from(&client, own, vtep(node), 8080).unwrap());
    check(connections.iter().map(|connection| &connection.answer).collect());
    for connection in connections {
        connection.exchange(100_000).unwrap();
    }
    let sockets = [1, 2, 3].map(|node| udp_from(&client, own, vtep(node), 8080));
    let answers = || sockets.each_ref().map(|socket| exchange_udp(socket, 5).unwrap());
    let first = answers();
    check(first.iter().collect());
    assert_eq!(answers(), first);
}

/// Tasks connect to a published port on every node. The backend must always see the caller's node
/// as the client.
///
/// If a task calls its own node, the BPF programs translate the source address. If it calls another
/// node, the host masquerades it. Task `a` is also a backend, so it may reach itself.
pub(super) fn mesh_from_inside(cluster: &mut Cluster) {
    for task in [cluster.task("a"), cluster.task("c"), cluster.task("d")] {
        for node in 1..=3 {
            let own = vtep(task.on);
            let check = |answer: &Answer| assert_eq!(answer.client.ip(), own, "{answer:?}");
            until_both_answer(
                "from inside, TCP",
                || request_tcp(&task.netns, vtep(node), 8080),
                check,
            );
            until_both_answer(
                "from inside, UDP",
                || request_udp(&task.netns, vtep(node), 8080),
                check,
            );
        }
    }
}

/// Nodes call their own published ports, at their address and at 127.0.0.1. The backend sees the
/// node's address as the client's, and replies come from the address that was called.
pub(super) fn mesh_from_nodes(cluster: &mut Cluster) {
    for node in 1..=3 {
        let netns = cluster.netns(&format!("n{node}"));
        let check = |answer: &Answer| assert_eq!(answer.client.ip(), vtep(node), "{answer:?}");
        for to in [vtep(node), Ipv4Addr::LOCALHOST] {
            until_both_answer("from a node, TCP", || request_tcp(&netns, to, 8080), check);
            until_both_answer("from a node, UDP", || request_udp(&netns, to, 8080), check);
            Connection::open(&netns, to, 8080).unwrap().exchange(bulk() / 4).unwrap();
            let refused = Connection::open(&netns, to, 8081).map(|_| ()).expect_err("no listener");
            assert_eq!(refused.raw_os_error(), Some(libc::ECONNREFUSED), "{refused}");
        }
        // A connection to an unpublished port reaches the node's own socket without translation.
        let _own = Server::start("own", &netns, 9999);
        assert_eq!(request_tcp(&netns, Ipv4Addr::LOCALHOST, 9999).client.ip(), Ipv4Addr::LOCALHOST);
    }
}

/// If nothing listens on the backend's port, its TCP reset or ICMP error must reach the client,
/// through a VIP as well as a published port.
pub(super) fn errors(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let refused = |netns: &str, to: Ipv4Addr, port: u16| {
        let error = Connection::open(netns, to, port).map(|_| ()).expect_err("nobody listens");
        assert_eq!(error.raw_os_error(), Some(libc::ECONNREFUSED), "TCP {to}:{port}: {error}");
        let error = exchange_udp(&udp(netns, to, port), 5).expect_err("nobody listens");
        assert_eq!(error.raw_os_error(), Some(libc::ECONNREFUSED), "UDP {to}:{port}: {error}");
    };
    for (node, other) in [(1, 2), (3, 1)] {
        // Repeat with different client ports, to reach both local and remote backends.
        for _ in 0..6 {
            refused(&client, vtep(node), 8081);
            refused(&d.netns, vtep(other), 8081);
        }
    }
    for _ in 0..6 {
        refused(&d.netns, VIP, 81);
    }
}
