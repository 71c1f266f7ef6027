//! A task uses one source port both for a VIP and for the backend's own address.

use std::net::{SocketAddr, UdpSocket};

use mesh_ebpf_abi::Counter;

use super::A;
use crate::{
    cluster::Cluster,
    family::Family,
    host::{inside, timeout},
    net::{Connection, unique_port},
    random::{Random, seed},
};

/// Opens and ends connections at random, from two source ports. Each must reach the server, and
/// still work at its end. The callers are on the backend's node and on another.
pub(super) fn connections_share_source_ports(cluster: &mut Cluster) {
    let mut random = Random::new(seed());
    for (from, family) in ["c", "d"].into_iter().flat_map(|it| Family::BOTH.map(|f| (it, f))) {
        let (netns, targets) = (cluster.netns(from), [family.vip(), family.task(A)]);
        for _ in 0..2 {
            // A connection that has ended keeps its port for a while, so each round has new ports.
            let ports = [unique_port(), unique_port()];
            let mut waiting: Vec<_> =
                ports.iter().flat_map(|it| targets.map(|to| (*it, to))).collect();
            let mut open = Vec::new();
            while !waiting.is_empty() || !open.is_empty() {
                if open.is_empty() || !waiting.is_empty() && random.below(4) != 0 {
                    let (own, to) = waiting.swap_remove(random.below(waiting.len()));
                    cluster.step(format!("{from} connects from port {own} to {to}"));
                    open.push((own, to, Connection::open_from(&netns, own, to, 80).unwrap()));
                } else {
                    let (own, to, connection) = open.swap_remove(random.below(open.len()));
                    cluster.step(format!("{from} uses its connection from port {own} to {to}"));
                    connection.exchange(5000).unwrap();
                }
            }
        }
    }
    assert!((1..=2).all(|node| cluster.counted(node, Counter::FlowPortChanged) > 0));
}

/// One socket sends to both addresses. Each reply must come from the address that was called, and
/// the direct datagrams must keep their source port.
pub(super) fn datagrams_share_a_socket(cluster: &mut Cluster) {
    for (from, family) in ["c", "d"].into_iter().flat_map(|it| Family::BOTH.map(|f| (it, f))) {
        let [vip, direct] = [family.vip(), family.task(A)].map(|it| SocketAddr::new(it, 80));
        for order in [[vip, direct, vip, direct], [direct, vip, direct, vip]] {
            let own = SocketAddr::new(family.unspecified(), unique_port());
            let socket = inside(&cluster.netns(from), || UdpSocket::bind(own).unwrap());
            socket.set_read_timeout(Some(timeout())).unwrap();
            for to in order {
                cluster.step(format!("{from} sends from {own} to {to}"));
                socket.send_to(b"hello", to).unwrap();
                let mut buffer = [0; 128];
                let (len, source) = socket.recv_from(&mut buffer).unwrap();
                let answer = String::from_utf8_lossy(&buffer[..len]);
                assert_eq!(source, to);
                assert!(to == vip || answer.ends_with(&format!(":{}\n", own.port())), "{answer}");
            }
        }
    }
}
