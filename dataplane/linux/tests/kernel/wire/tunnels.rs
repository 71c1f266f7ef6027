//! Scenarios of the tunnels themselves: packets of every size, and probes.

use std::net::{IpAddr, UdpSocket};

use mesh_dataplane::probe;
use mesh_ebpf_abi::Counter;

use super::bulk;
use crate::{
    cluster::{Cluster, vtep},
    host::{eventually, inside, ip, ping, timeout},
    net::{Connection, exchange_udp, receive_within, request_tcp, request_udp, udp},
    node::node,
};

pub(super) fn overlay(cluster: &mut Cluster) {
    let (a, b, c, d) = (cluster.task("a"), cluster.task("b"), cluster.task("c"), cluster.task("d"));
    for (from, to) in [(&d, &a), (&c, &a), (&c, &b), (&a, &b)] {
        ping(&from.netns, &to.address.to_string());
        for answer in
            [request_tcp(&from.netns, to.address, 80), request_udp(&from.netns, to.address, 80)]
        {
            assert_eq!(answer.client, answer.own);
            assert_eq!(answer.client.ip(), from.address);
        }
    }
}

/// A GSO packet of up to 64 KiB must cross the BPF programs and the tunnel without being segmented.
pub(super) fn segments(cluster: &mut Cluster) {
    let (a, d) = (cluster.task("a"), cluster.task("d"));
    let counts = |cluster: &Cluster| {
        [(3, Counter::ToTunnel), (1, Counter::FromTunnel), (1, Counter::ToTunnel)]
            .map(|(node, counter)| cluster.counted(node, counter))
    };
    let before = counts(cluster);
    let connection = Connection::open(&d.netns, a.address, 80).unwrap();
    connection.exchange(bulk()).unwrap();
    let after = counts(cluster);
    if cluster.has_tun() {
        return;
    }
    // Without GSO, the data alone would take `single` packets in each direction. The tunnel's
    // packet counters must grow by less than that, even though they also count acknowledgements.
    let single = bulk() as u64 / 1398;
    for (before, after) in before.into_iter().zip(after) {
        assert!(after > before && after - before < single, "{before} to {after}: not {single}");
    }
}

/// A packet of the uplink's full MTU does not fit the tunnel. The node must send an ICMP error,
/// from which the client learns the path MTU.
pub(super) fn path_mtu(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    let before = cluster.counted(3, Counter::TooBigSent);
    let socket = udp(&client, vtep(3), 8080);
    // Linux sets the DF bit by default, and a connected socket reports the ICMP error as
    // `EMSGSIZE`.
    let error = exchange_udp(&socket, cluster.link_mtu().get() as usize - 28).expect_err("too big");
    assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
    assert_eq!(cluster.counted(3, Counter::TooBigSent), before + 1);
    let route = ip(&format!("-n {client} route get {}", vtep(3)));
    let mtu = cluster.mtu();

    // Linux 7.3 learns no MTU below 1280. It clears the DF bit instead, so the node must fragment.
    if mtu < 1280 && route.contains("mtu lock 1280") {
        exchange_udp(&socket, 1280 - 28).expect("an answer to the repeated packet");
    } else {
        assert!(route.contains(&format!("mtu {mtu}")), "{route}");
    }

    let answer = exchange_udp(&socket, mtu - 28).unwrap();
    assert_eq!(answer.client, answer.own);
    ip(&format!("-n {client} route flush cache"));
}

/// A node's BPF programs answer a path probe only if it is valid and comes from another node.
pub(super) fn probes(cluster: &mut Cluster) {
    let [end2, end3] = [2, 3].map(|number| cluster.end(number));
    let socket = |netns: &str, from: IpAddr, to: u64| {
        inside(&cluster.netns(netns), || {
            let socket = UdpSocket::bind((from, 0)).unwrap();
            socket.connect((cluster.end(to), 4789)).unwrap();
            socket
        })
    };
    for (own, peer) in [(1, 2), (2, 3), (3, 1)] {
        let before = cluster.counted(peer, Counter::ProbeReflected);
        let prober = socket(&format!("n{own}"), cluster.end(own), peer);
        for nonce in [1, u64::MAX] {
            prober.send(&probe::encode_request(node(own), node(peer), nonce)).unwrap();
            let answer = receive_within(&prober, timeout()).expect("an answer");
            assert_eq!(probe::decode_reply(&answer), Some((node(peer), nonce)));
        }
        prober.send(&probe::padded_request(node(own), node(peer), 2, 1000)).unwrap();
        let answer = receive_within(&prober, timeout()).expect("an answer to a padded one");
        assert_eq!(probe::decode_reply(&answer[..probe::LEN]), Some((node(peer), 2)));
        assert_eq!(cluster.counted(peer, Counter::ProbeReflected), before + 3);
    }
    let good = probe::encode_request(node(3), node(1), 7);
    let mut reply = good;
    reply[27] = 2;
    let corrupted = |at: usize| {
        let mut bytes = good;
        bytes[at] ^= 1;
        bytes.to_vec()
    };
    let cases = [
        ("n3", end3, reply.to_vec(), Counter::DropProbe),
        ("n3", end3, corrupted(6), Counter::DropProbe),
        ("n3", end3, corrupted(13), Counter::DropProbe),
        ("n3", end3, corrupted(22), Counter::DropProbe),
        ("n3", end3, good[..24].to_vec(), Counter::DropProbe),
        ("n2", end2, good.to_vec(), Counter::DropProbe),
        ("router", cluster.router_end(), good.to_vec(), Counter::DropTunnelSource),
    ];
    let answered = cluster.counted(1, Counter::ProbeReflected);
    for (netns, from, bytes, counter) in cases {
        let before = cluster.counted(1, counter);
        socket(netns, from, 1).send(&bytes).unwrap();
        let what = format!("{bytes:02x?} of {netns} counts as {}", counter.name());
        eventually(&what, || cluster.counted(1, counter) == before + 1);
    }
    assert_eq!(cluster.counted(1, Counter::ProbeReflected), answered);
}
