//! Tests nodes behind 1:1 NAT, which all have the same private address.

use std::{collections::BTreeSet, net::Ipv4Addr};

use mesh_ebpf_abi::Counter;

use crate::{
    cluster::{CLIENT, Cluster, Encryption, Mode, VIP, vtep},
    host::eventually,
    net::{Connection, Server, exchange_udp, request_tcp, request_udp, udp, udp_from, unique_port},
    uplink::{PRIVATE, Uplink},
    vpn::assert_probed,
};

#[test]
fn clear_tunnels_and_probes_cross_nat() {
    let uplinks = [Uplink::Nat, Uplink::Nat, Uplink::Ethernet];
    let mut cluster = Cluster::over("nat", &[Mode::default(); 3], &uplinks);
    for (task, on, backend) in [("a", 1, true), ("b", 2, false), ("c", 3, false)] {
        cluster.add_task(task, on, on, backend);
    }
    cluster.settle();
    let _web = Server::start("a", &cluster.netns("a"), 80);
    for (own, from, peer) in [(1, PRIVATE, 2), (2, PRIVATE, 3), (3, vtep(3), 1)] {
        assert_probed(&cluster, (own, from.into()), peer);
    }
    let direct = ["b", "c"].map(|task| (task, VIP, 80));
    for (from, to, port) in (1..=3).map(|node| ("client", vtep(node), 8080)).chain(direct) {
        let connection = Connection::open(&cluster.netns(from), to, port).unwrap();
        assert_eq!(connection.answer.client, connection.answer.own, "{from} to {to}");
        connection.exchange(200_000).unwrap();
        assert_eq!(request_udp(&cluster.netns(from), to, port).server, "a");
    }
    for (from, to) in [("n2", PRIVATE), ("n2", Ipv4Addr::LOCALHOST), ("b", PRIVATE)] {
        assert_eq!(request_tcp(&cluster.netns(from), to, 8080).server, "a");
    }
    // A task sends to the VXLAN port of a host on the private network. That must be dropped: once
    // masqueraded, it would look like a tunnel packet from the task's node.
    udp(&cluster.netns("b"), Ipv4Addr::new(172, 20, 0, 6), 4789).send(b"forged").unwrap();
    eventually("it is dropped", || cluster.counted(2, Counter::DropNodePort) == 1);
}

/// A client calls all three nodes from one source port. After NAT the flows have identical
/// addresses and ports, so the backend's node must tell them apart by the node that was called.
#[test]
fn ingress_nodes_with_the_same_private_address_are_distinguished() {
    for (name, encryption) in [("same", Encryption::None), ("same-tap", Encryption::Tap)] {
        let mode = Mode { encryption, ..Mode::default() };
        let mut cluster = Cluster::over(name, &[mode; 3], &[Uplink::Nat; 3]);
        cluster.add_task("a", 3, 1, true);
        cluster.settle();
        let _web = Server::start("a", &cluster.netns("a"), 80);
        let client = cluster.netns("client");
        // The client connects to all three nodes from the same source port. Node 3 runs the
        // backend, so test connecting to it both last and first.
        for nodes in [[1, 2, 3], [3, 2, 1]] {
            let own = unique_port();
            let open = |node| Connection::open_from(&client, own, vtep(node), 8080).unwrap();
            let connections = nodes.map(open);
            let seen: BTreeSet<_> = connections.iter().map(|it| it.answer.client).collect();
            assert!(seen.len() == 3 && seen.iter().all(|it| it.ip() == CLIENT), "{seen:?}");
            // Each exchange closes its connection, which must not break the remaining ones.
            connections.into_iter().for_each(|connection| connection.exchange(100_000).unwrap());
            let sockets = nodes.map(|node| udp_from(&client, own, vtep(node), 8080));
            let answers = || sockets.each_ref().map(|it| exchange_udp(it, 5).unwrap().client);
            let first = answers();
            assert_eq!(BTreeSet::from(first).len(), 3, "{first:?}");
            assert_eq!([answers(), answers()], [first; 2]);
            // Each ICMP error must return to the socket that caused it.
            for socket in nodes.map(|node| udp_from(&client, own, vtep(node), 8081)) {
                let error = exchange_udp(&socket, 5).expect_err("nobody listens");
                assert_eq!(error.raw_os_error(), Some(libc::ECONNREFUSED), "{error}");
            }
        }
    }
}
