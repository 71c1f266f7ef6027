//! Tests what real NICs, switches and hosts do, and a bare veth does not.

use std::{
    net::UdpSocket,
    os::fd::{AsRawFd, OwnedFd},
};

use mesh_ebpf_abi::Counter;
use mesh_linux::{Engine, EngineConfig, MapSizes};
use mesh_net_types::balance::Algorithm;

use crate::{
    bare::{self, pair},
    cluster::{CLIENT, Cluster, Encryption, Mode, VIP, vtep},
    family::Family,
    host::{in_vm, inside, ip, sh, timeout},
    net::{Connection, Forged, Server, receive_within, request_tcp, send_frame},
    node::Node,
    packet::framed,
};

/// Makes the switch segment, and the nodes receive with GRO.
pub(crate) fn use_wires(cluster: &Cluster, nodes: u64) {
    for number in 1..=nodes {
        let [router, node] = ["router", &format!("n{number}")].map(|it| cluster.netns(it));
        ip(&format!("netns exec {router} ethtool -K p{number} tx off"));
        ip(&format!("netns exec {node} ethtool -K up0 gro on"));
    }
}

/// The task `g` passes connections from one remote task on to another, as a VPN gateway does.
#[test]
fn a_task_forwards_between_remote_tasks() {
    for (name, encryption) in [("fwd", Encryption::None), ("fwd6", Encryption::NoneV6)] {
        for has_wires in [false, true] {
            let name = format!("{name}-{}", u8::from(has_wires));
            let mut cluster = Cluster::new(&name, &[Mode { encryption, ..Mode::default() }; 2]);
            for (task, on, id) in [("c", 1, 1), ("g", 2, 2), ("a", 1, 3)] {
                cluster.add_task(task, on, id, false);
            }
            cluster.settle();
            use_wires(&cluster, if has_wires { 2 } else { 0 });
            let [a, c, g] = ["a", "c", "g"].map(|it| cluster.task(it));
            let _web = Server::start("a", &a.netns, 80);
            sh(&format!(
                "ip netns exec {} sh -ec 'echo 1 >/proc/sys/net/ipv4/ip_forward; nft -f -' <<END
                table ip nat {{
                    chain in {{ type nat hook prerouting priority -100; tcp dport 80 dnat to {}; }}
                    chain out {{ type nat hook postrouting priority 100; masquerade; }}
                }}\nEND",
                g.netns, a.address
            ));
            Connection::open(&c.netns, g.address, 80).unwrap().exchange(2_000_000).unwrap();
            assert_eq!(cluster.counted(2, Counter::DropHelper), 0, "{name}");
        }
    }
}

/// Some switches tag all frames with VLAN 0, only to give them a priority.
#[test]
fn a_priority_tagged_client_reaches_a_remote_backend() {
    for (name, encryption) in [("pcp", Encryption::None), ("pcp-tap", Encryption::Tap)] {
        let mut cluster = Cluster::new(name, &[Mode { encryption, ..Mode::default() }; 2]);
        cluster.add_task("a", 2, 2, true);
        cluster.settle();
        use_wires(&cluster, 2);
        let backend = inside(&cluster.netns("a"), || UdpSocket::bind("0.0.0.0:80").unwrap());
        let mac = ip(&format!("netns exec {} cat /sys/class/net/up0/address", cluster.netns("n1")));
        let mac =
            Vec::from_iter(mac.trim().split(':').map(|it| u8::from_str_radix(it, 16).unwrap()));
        let datagram =
            Forged { source: (CLIENT, 9000), target: (vtep(1), 8080), ..Forged::direct("pcp") };
        let packet = &datagram.bytes()[8 + 14..];
        let mut frame = framed([2, 0, 0, 0, 0, 9], mac.try_into().unwrap(), Family::V4, packet);
        frame.splice(12..12, [0x81, 0x00, 0xa0, 0x00]);
        send_frame(&cluster.netns("router"), "p1", &frame);
        assert_eq!(receive_within(&backend, timeout()).as_deref(), Some(&b"pcp"[..]), "{name}");
    }
}

/// Routed data centres announce IPv4 addresses with link-local IPv6 next hops (RFC 8950).
#[test]
fn a_peer_is_behind_an_ipv6_next_hop() {
    let mut cluster = Cluster::new("via6", &[Mode::default(); 2]);
    for (own, peer) in [(1, 2), (2, 1)] {
        sh(&format!(
            "ip netns exec {} sh -ec 'echo 0 >/proc/sys/net/ipv6/conf/up0/disable_ipv6
            ip addr add fe80::{own}/64 dev up0 nodad
            ip route add {} via inet6 fe80::{peer} dev up0
            ip neigh replace {1} lladdr 02:00:00:00:00:99 dev up0'",
            cluster.netns(&format!("n{own}")),
            vtep(peer)
        ));
    }
    cluster.add_task("c", 1, 1, false);
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    use_wires(&cluster, 2);
    let (a, c) = (cluster.task("a"), cluster.task("c"));
    let _web = Server::start("a", &a.netns, 80);
    Connection::open(&c.netns, a.address, 80).unwrap().exchange(200_000).unwrap();
}

fn conflicts(cluster: &mut Cluster) -> String {
    let netns = cluster.netns("n1");
    let engine = cluster.engine(1);
    inside(&netns, || engine.conflicts()).into_iter().map(|it| it.what).collect()
}

#[test]
fn a_host_with_ipsec_is_warned() {
    let mut cluster = Cluster::new("ipsec", &[Mode::default()]);
    cluster.settle();
    let add = |node: &str, more| {
        let template = "tmpl src 192.0.2.11 dst 198.51.100.9 proto esp mode tunnel";
        ip(&format!("-n {node} xfrm policy add dst 10.99.0.0/16 dir out {more} {template}"))
    };
    add(&cluster.netns("n1"), "if_id 7");
    assert_eq!(conflicts(&mut cluster), "");
    add(&cluster.netns("n1"), "");
    assert!(conflicts(&mut cluster).contains("IPsec"));
}

/// The foreign program passes every packet straight to the stack.
#[test]
fn a_foreign_tcx_program_is_overtaken_or_named() {
    let mut cluster = Cluster::new("ahead", &[Mode::default()]);
    let node = cluster.netns("n1");
    // Linux has tcx from 6.6 on.
    let Some(_earlier) = inside(&node, || attach_first("earlier")) else { return };
    cluster.add_task("a", 1, 2, true);
    cluster.settle();
    use_wires(&cluster, 1);
    let _web = Server::start("a", &cluster.netns("a"), 80);
    request_tcp(&cluster.netns("client"), vtep(1), 8080);
    assert_eq!(conflicts(&mut cluster), "");
    let _later = inside(&node, || attach_first("later"));
    assert!(conflicts(&mut cluster).contains("\"later\""));
}

/// Puts a program that returns `TCX_PASS` first on the uplink, and returns its link.
fn attach_first(name: &str) -> Option<OwnedFd> {
    // r0 = 0; exit
    let program = bare::load(name, &[0xb7, 0x95]);
    let uplink = nix::net::if_::if_nametoindex("up0").unwrap();
    let (link_create, tcx_ingress, before) = (28, 46, 8);
    let attr = &mut [pair(program.as_raw_fd() as u32, uplink), pair(tcx_ingress, before)];
    bare::create(link_create, attr).ok()
}

#[test]
fn a_small_machine_has_small_maps() {
    // The virtual machines have no `bpftool`.
    if in_vm() {
        return;
    }
    Node::new("small").inside(async |net| {
        let maps = MapSizes::for_memory(470 << 20);
        let config = EngineConfig { maps, encrypt_in_bpf: true, ..net.config() };
        let engine = Engine::open(config).unwrap();
        let list = format!(
            "for pin in {}/v*/maps/*; do bpftool map show pinned $pin; done |
             grep -o 'memlock [0-9]*' | cut -d' ' -f2",
            net.pins.display()
        );
        let pinned: u64 = sh(&list).lines().map(|bytes| bytes.parse::<u64>().unwrap()).sum();
        println!("{} KiB are pinned", pinned >> 10);
        assert!(engine.teardown().await.is_converged());
        // The maps that are not pinned take 2.5 MiB, nearly all for fragments.
        assert!((10 << 20..22 << 20).contains(&pinned));
    });
}

/// A node whose daemon is dead keeps a backend that is gone. Its callers wait a second for their
/// retransmission, and then reach another backend.
#[test]
fn an_ignored_syn_goes_to_another_backend() {
    let mut cluster = Cluster::new("ignored", &[Mode::default(); 2]);
    cluster.add_task("c", 1, 1, false);
    cluster.add_task("a", 2, 2, true);
    let gone = ["b", "d", "e", "f"];
    (3..).zip(gone).for_each(|(id, name)| cluster.add_task(name, 2, id, true));
    cluster.settle();
    let (_server, caller) = (Server::start("a", &cluster.netns("a"), 80), cluster.netns("c"));
    let connect = || Connection::open(&caller, VIP, 80).unwrap();
    // These stay open, so the backends that are gone are always the least loaded ones.
    let mut open = Vec::new();
    for algorithm in [Algorithm::Maglev, Algorithm::LeastConnections] {
        cluster
            .records_mut()
            .services
            .values_mut()
            .for_each(|it| it.balancing.algorithm = algorithm);
        cluster.settle();
        for name in gone {
            ip(&format!("-n {} link set eth0 down", cluster.netns(name)));
        }
        std::thread::scope(|scope| {
            open.extend([(); 16].map(|()| scope.spawn(connect)).map(|it| it.join().unwrap()));
        });
    }
    // The node remembers who is silent. Blind retries would take five flows for each connection.
    assert!(cluster.counted(1, Counter::FlowNew) <= 3 * open.len() as u64);
    open.into_iter().for_each(|connection| connection.exchange(100).unwrap());
}
