//! Tests that each policy violation is counted once, with the right client, server and rule
//! direction.

use std::{net::IpAddr, time::Duration};

use mesh_ebpf_abi::{Counter, traffic as abi};
use mesh_ebpf_core::wire::TCP_SYN;
use mesh_net_types::{
    net::Protocol::{Tcp, Udp},
    policy::{
        Direction::{self, Inbound, Outbound},
        Mode, Violation,
    },
    traffic::{Outcome, Peer, TrafficKey},
};

use super::{
    CLOSED, ISOLATED, OPEN, SPARE, Site, all,
    connections::udp_client,
    named,
    paths::{
        Path,
        Target::{Outside, Published, Task, Vip},
        each_kind, paths, workload,
    },
};
use crate::{
    dual::{
        request_both,
        traffic::{Totals, assert_adds, key, retransmit, totals, traffic},
    },
    family::Family::V4,
    host::eventually,
    net::{Server, exchange_udp, send_packets},
    packet::{Packet, Transport},
};

#[test]
fn violations_are_counted() {
    Site::new("policy-counts").run(named![
        a_denial_is_counted_once,
        a_listener_gets_denials,
        audit_passes_and_counts,
        expected_probes_are_not_counted,
        denials_survive_a_flood,
    ]);
}

/// The expected counts for one TCP and one UDP connection along `path` to the port [`SPARE`].
fn both(path: &Path, violation: Option<Violation>) -> Totals {
    let peer = |name| match workload(name) {
        Some(identity) => Peer::Workload(identity),
        None if name == "client" => Peer::Outside(path.family.client()),
        None => Peer::Node,
    };
    let key = |protocol| key(peer(path.from), peer(path.server()), protocol, SPARE);
    [Tcp, Udp].map(|protocol| (TrafficKey { violation, ..key(protocol) }, (1, 0))).into()
}

/// Sends a TCP SYN and a UDP datagram along `path`, three times each. Asserts that all six packets
/// are dropped, but are counted as only two denied connections.
fn assert_denied(site: &Site, path: &Path, direction: Direction) {
    let own = udp_client(&site.cluster, path, SPARE).local_addr().unwrap().ip();
    let counter = match direction {
        Inbound => Counter::DropPolicyInbound,
        Outbound => Counter::DropPolicyOutbound,
    };
    let (to, before) = (path.to(SPARE), site.prober.counted(counter));
    let expected = both(path, Some(Violation { direction, mode: Mode::Enforce }));
    assert_adds(&site.cluster, expected, || {
        retransmit(&site.cluster, (path.from, own), to.ip(), to.port());
        eventually("each packet is dropped", || site.prober.counted(counter) >= before + 6);
    });
}

fn a_denial_is_counted_once(site: &mut Site) {
    site.enforce(&all("none", OPEN));
    for path in each_kind().iter().filter(|path| workload(path.server()).is_some()) {
        assert_denied(site, path, Inbound);
    }
    site.enforce(&all(OPEN, "none"));
    for path in each_kind().iter().filter(|path| workload(path.from).is_some()) {
        assert_denied(site, path, Outbound);
    }
}

fn a_listener_gets_denials(site: &mut Site) {
    site.enforce(&all("none", OPEN));
    let mut listener = traffic(&site.cluster, 1).subscribe().unwrap();
    for path in &paths(&[("d", Task("a"))]) {
        assert_denied(site, path, Inbound);
        let (events, lost) = listener.take().unwrap();
        let seen: Vec<_> = events.iter().map(|event| (event.server, event.outcome)).collect();
        assert_eq!((seen, lost), (vec![(path.to(SPARE), Outcome::Denied); 2], 0));
    }
}

fn audit_passes_and_counts(site: &mut Site) {
    site.apply(&ISOLATED, Mode::Audit);
    let Site { cluster, prober } = &*site;
    let _servers = ["a", "client"].map(|it| Server::start_dual(it, &cluster.netns(it), SPARE));
    let (drops, audited) = (prober.drops(), prober.counted(Counter::PolicyAudited));
    for path in &paths(&[
        ("c", Task("a")),
        ("d", Vip),
        ("a", Vip),
        ("client", Published(2)),
        ("d", Published(2)),
        ("n1", Published(1)),
        ("d", Outside),
    ]) {
        let (to, mut expected) = (path.to(SPARE), both(path, None));
        for (end, direction) in [(path.from, Outbound), (path.server(), Inbound)] {
            if workload(end).is_some() {
                expected.extend(both(path, Some(Violation { direction, mode: Mode::Audit })));
            }
        }
        assert_adds(cluster, expected, || request_both(cluster, path.from, to.ip(), to.port()));
    }
    assert_eq!(prober.drops(), drops);
    assert!(prober.counted(Counter::PolicyAudited) > audited);
}

/// The traffic statistics skip connections that are marked as probes, but only for a while after
/// `expect_probes` is called. At other times they must be counted, or a task could hide its
/// connections by marking its packets.
fn expected_probes_are_not_counted(site: &mut Site) {
    site.enforce(&[("web", "db", OPEN)]);
    let Site { cluster, prober } = &*site;
    let _server = Server::start_dual("a", &cluster.netns("a"), SPARE);
    let total = || totals(cluster).values().map(|sum| sum.0).sum::<u64>();
    let counted_probes = || {
        let before = total();
        for path in &paths(&[("d", Vip), ("c", Vip)]) {
            let socket = udp_client(cluster, path, SPARE);
            mesh_linux::mark_as_probe(&socket, path.family != V4).unwrap();
            if path.from == "d" {
                exchange_udp(&socket, 5).unwrap();
            } else {
                prober.assert_drops("a forbidden probe", || socket.send(b"probe").unwrap());
            }
        }
        total() - before
    };
    assert_eq!(counted_probes(), 4);
    for node in [1, 2] {
        traffic(cluster, node).expect_probes(Duration::from_secs(60));
    }
    assert_eq!(counted_probes(), 0);
}

/// Denied connections must still be counted during a flood of allowed ones. The test first uses up
/// the service's quota of per-client counters, and then fills the whole BPF map that counts allowed
/// connections.
fn denials_survive_a_flood(site: &mut Site) {
    site.enforce(&[("web", "outside:83", OPEN)]);
    let first = traffic(&site.cluster, 1);
    first.expire(Duration::ZERO).unwrap();
    let calls = paths(&[("client", Published(1))]);
    assert_denied(site, &calls[0], Inbound);
    let before = totals(&site.cluster);

    let to = calls[0].to(CLOSED);
    let syn = |host| {
        let from = (IpAddr::from([198, 18, 0, host]), 5000);
        Packet::new(from, to, Transport::Tcp(TCP_SYN), Vec::new()).bytes()
    };
    send_packets(&site.cluster.netns("router"), to.ip(), &(1..=200).map(syn).collect::<Vec<_>>());
    eventually("the flood is folded", || first.read().unwrap().folded >= 200 - abi::QUOTA);
    let table = site.map(1, abi::COUNTS);
    for nth in 0..u128::from(abi::CAPACITY) {
        let _ = table.put(&[nth.to_ne_bytes(), [0; 16]].concat(), &[0; 32]);
    }
    assert_denied(site, &calls[1], Inbound);
    let after = totals(&site.cluster);
    assert!(before.iter().all(|(key, sum)| after.get(key) == Some(sum)), "{before:?} changed");
}
