//! Tests fragmented datagrams, and packets that exceed the tunnel's MTU.

use std::net::IpAddr;

use mesh_ebpf_abi::Counter;
use mesh_net_types::net::Mtu;

use super::{A, BACKEND, D, Fixture, PUBLISHED, assert_carries_bulk};
use crate::{
    cluster::{Cluster, Encryption, Overlay},
    family::Family,
    host::{count, eventually, ip},
    net::{exchange_udp, send_packets, udp},
    node::node,
    packet::{Packet, Transport},
    udp_pair::{DATAGRAM_MAX, Order, PIECE, Pair, forget_path_mtus},
    uplink::Uplink,
};

/// Exchanges datagrams of several sizes in both directions. Their fragments are sent in order,
/// reversed or shuffled.
fn assert_carries_all(cluster: &Cluster, from: &str, to: (IpAddr, u16), server: (&str, u16)) {
    let pair = Pair::open(cluster, from, to, server);
    // Send the flow's first datagram in reverse, so that the fragment with the ports arrives last.
    pair.exchange(3000, Order::Reversed);
    for len in [1400, 3000, DATAGRAM_MAX] {
        pair.exchange(len, Order::Stack);
    }
    // The last fragment of this datagram has a single byte.
    pair.exchange(2 * PIECE - 7, Order::Forward);
    pair.exchange(9000, Order::Shuffled);
    pair.exchange(DATAGRAM_MAX, Order::Reversed);
}

pub(super) fn large_between_tasks(cluster: &mut Cluster) {
    for family in Family::BOTH {
        for from in ["c", "d"] {
            assert_carries_all(cluster, from, (family.task(A), BACKEND.1), BACKEND);
        }
    }
}

pub(super) fn large_through_a_vip(cluster: &mut Cluster) {
    for family in Family::BOTH {
        for from in ["c", "d", "a"] {
            assert_carries_all(cluster, from, (family.vip(), BACKEND.1), BACKEND);
        }
    }
}

pub(super) fn large_through_a_published_port(cluster: &mut Cluster) {
    for family in Family::BOTH {
        for (from, number) in [("client", 1), ("client", 2), ("d", 2)] {
            assert_carries_all(cluster, from, (family.node(number), PUBLISHED), BACKEND);
        }
    }
}

pub(super) fn large_to_the_outside(cluster: &mut Cluster) {
    for family in Family::BOTH {
        for from in ["a", "d"] {
            assert_carries_all(cluster, from, (family.client(), 9000), ("client", 9000));
        }
    }
}

/// A node's own large datagrams must get through the BPF programs on its uplink and on `lo`.
pub(super) fn large_of_the_host(cluster: &mut Cluster) {
    for family in Family::BOTH {
        assert_carries_all(cluster, "client", (family.node(1), 9000), ("n1", 9000));
        let pair = Pair::open(cluster, "n1", (family.localhost(), 9000), ("n1", 9000));
        pair.exchange(DATAGRAM_MAX, Order::Stack);
        // Send large datagrams to the published port on localhost, where `lo` does not fragment
        // them. They must reach the backend both from `n1`, where it runs, and from `n2` through
        // the tunnel.
        for node in ["n1", "n2"] {
            let pair = Pair::open(cluster, node, (family.localhost(), PUBLISHED), BACKEND);
            for len in [1500, 9000] {
                pair.exchange(len, Order::Stack);
            }
        }
    }
}

/// A client sends packets that fit its 1,500-byte link, but not the tunnel from node 2 to the
/// backend. Node 2 must fragment them or answer with an ICMP error.
pub(super) fn too_big_for_the_tunnel(cluster: &mut Cluster) {
    let (client, mtu) = (cluster.netns("client"), cluster.mtu());
    let sizes = |cluster: &Cluster| {
        [Counter::TooBigSent, Counter::TunnelFragmented].map(|it| cluster.counted_in_step(2, it))
    };
    for family in Family::BOTH {
        let (to, headers) = (family.node(2), family.header_len() + 8);
        forget_path_mtus(&client, family);
        let pair = Pair::open(cluster, "client", (to, PUBLISHED), BACKEND);
        pair.request(mtu - headers, Order::Stack);
        assert_eq!(sizes(cluster), [0, 0], "the packet fits");
        pair.request(2000, Order::Stack);
        assert_eq!(sizes(cluster), [0, 1], "a fragment is carried");

        cluster.step(format!("a packet to {to} that forbids fragmenting"));
        let error = exchange_udp(&udp(&client, to, 8080), mtu + 1 - headers).expect_err("too big");
        assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
        assert_eq!(sizes(cluster), [1, 0]);
        assert_eq!(count(&format!("ip -n {client} route get {to}"), &format!("mtu {mtu}")), 1);
        forget_path_mtus(&client, family);
    }
    cluster.step("an IPv4 packet that allows fragmenting");
    let socket = udp(&client, Family::V4.node(2), 8080);
    let (from, to) = (socket.local_addr().unwrap(), socket.peer_addr().unwrap());
    send_packets(&client, to.ip(), &[Packet::new(from, to, Transport::Udp, vec![7; 1472]).bytes()]);
    socket.recv(&mut [0; 100]).expect("an answer");
    assert_eq!(sizes(cluster), [0, 1]);
}

/// A fragment that arrives before its datagram's first fragment waits in a BPF map. This test
/// overflows that map with orphans: fragments whose first fragment never comes. Other flows must
/// keep working.
#[test]
fn a_flood_of_orphans_harms_no_flow() {
    // How many orphans to send: fragments whose first fragment never arrives. The host's network
    // stack gets copies of some of them, so the number must stay below its reassembly limit.
    const ORPHANS: u64 = 1000;
    let Fixture { cluster, .. } = &Fixture::new("orphans", Overlay::DualStack);
    for family in Family::BOTH {
        for (from, source, to) in [
            ("client", family.client(), (family.node(2), PUBLISHED)),
            ("d", family.task(D), (family.vip(), BACKEND.1)),
        ] {
            let established = Pair::open(cluster, from, to, BACKEND);
            established.exchange(5, Order::Stack);
            established.exchange(5, Order::Stack);
            let flows = cluster.counted(2, Counter::FlowNew);

            cluster.step(format!("{ORPHANS} orphans from {from} to {}", to.0));
            let orphan = |_| {
                let payload = vec![0; 2 * PIECE];
                let packet =
                    Packet::new((source, 4000), to, Transport::UdpWithoutChecksum, payload);
                packet.fragments(PIECE).swap_remove(1)
            };
            send_packets(&cluster.netns(from), to.0, &(0..ORPHANS).map(orphan).collect::<Vec<_>>());
            let counted = |counter| cluster.counted_in_step(2, counter);
            eventually("each orphan is counted", || {
                counted(Counter::FragmentHeld) + counted(Counter::DropFragment) >= ORPHANS
            });

            established.exchange(5, Order::Stack);
            assert_eq!(cluster.counted(2, Counter::FlowNew), flows, "the flow was evicted");
            drop(established);
            // Fragment these datagrams in the test, not in the kernel. The kernel could pick the
            // same IP identification as a fragment left over from the flood, which would then be
            // taken for part of the new datagram.
            let new = Pair::open(cluster, from, to, BACKEND);
            new.exchange(DATAGRAM_MAX, Order::Forward);
            new.exchange(DATAGRAM_MAX, Order::Shuffled);
        }
    }
}

#[test]
fn ipv6_crosses_a_low_mtu_ipv4_underlay() {
    cross_a_low_mtu_underlay("lowmtu-v4", Encryption::None);
}

#[test]
fn ipv6_crosses_a_low_mtu_ipv6_underlay() {
    cross_a_low_mtu_underlay("lowmtu-v6", Encryption::NoneV6);
}

/// The underlay's MTU leaves the tunnel less than IPv6's minimum of 1280 bytes. IPv6 packets of
/// that size must still arrive, so the nodes must fragment the outer packets.
fn cross_a_low_mtu_underlay(name: &str, encryption: Encryption) {
    let Fixture { cluster, .. } =
        &Fixture::over(name, Overlay::DualStack, encryption, Uplink::LowMtu);
    assert_eq!(count(&format!("ip -n {} link show eth0", cluster.netns("d")), " mtu 1280 "), 1);
    let paths = [
        ("d", Family::V6.task(A), BACKEND.1, 80),
        ("d", Family::V6.vip(), BACKEND.1, 80),
        ("client", Family::V6.node(2), PUBLISHED, 8080),
    ];
    for (from, to, port, _) in paths {
        let pair = Pair::open(cluster, from, (to, port), BACKEND);
        pair.request(1280 - 48, Order::Stack);
        assert_eq!(cluster.counted_in_step(2, Counter::TunnelFragmented), 1);
        pair.reply(1280 - 48, Order::Stack);
        assert_eq!(cluster.counted_in_step(1, Counter::TunnelFragmented), 1);
        pair.exchange(9000, Order::Shuffled);
    }
    assert_eq!([1, 2].map(|number| cluster.counted(number, Counter::TooBigSent)), [0, 0]);
    // TCP must work too. That is a separate case: its segments reach the BPF programs as large GSO
    // packets. No ICMP error can make them fit the tunnel, because the sender never goes below
    // IPv6's minimum MTU.
    for (from, to, _, port) in paths {
        assert_carries_bulk(cluster, from, to, port);
    }
    // An IPv4 sender learns that the path MTU is below its interface's MTU.
    assert_carries_bulk(cluster, "d", Family::V4.task(A), 80);
}

/// Makes the switch drop larger frames from and to node 1 in silence, and tells the engines what
/// their probes would find.
fn narrow_the_path(cluster: &mut Cluster, mtu: u32) {
    // A bridge follows its lowest port until its own MTU has been changed.
    for (link, mtu) in [("switch", 1499), ("switch", 1500), ("p1", mtu)] {
        ip(&format!("-n {} link set {link} mtu {mtu}", cluster.netns("router")));
    }

    for (own, other) in [(1, 2), (2, 1)] {
        let inside = Mtu::new(mtu - 50).unwrap();
        cluster.engine(own).set_clear_path_mtu([(node(other), inside)].into());
    }
    cluster.settle();
}

/// The senders of these packets cannot be told the path MTU.
#[test]
fn oversized_packets_cross_an_ipv4_path_with_a_low_mtu() {
    let Fixture { cluster, .. } = &mut Fixture::new("lowpath", Overlay::DualStack);
    narrow_the_path(cluster, 1200);

    for family in Family::BOTH {
        let paths = [
            ("d", family.task(A), BACKEND.1),
            ("d", family.vip(), BACKEND.1),
            ("client", family.node(2), PUBLISHED),
        ];

        for (from, to, port) in paths {
            let pair = Pair::open(cluster, from, (to, port), BACKEND);

            // Over IPv6, this datagram is whole and has an offloaded checksum.
            pair.exchange(1280 - 48, Order::Stack);
            pair.exchange(9000, Order::Stack);
            pair.exchange(9000, Order::Shuffled);
        }

        // `lo` does not fragment, so this is one packet, and eight fragments in the tunnel.
        let own = Pair::open(cluster, "n2", (family.localhost(), PUBLISHED), BACKEND);
        own.exchange(9000, Order::Stack);

        assert_carries_bulk(cluster, "d", family.task(A), 80);
    }
}
