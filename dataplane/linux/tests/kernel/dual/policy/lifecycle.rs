//! Tests that network policy stays enforced while tasks start, daemons stop, and BPF maps fill up
//! or are damaged.

use mesh_ebpf_abi::policy as abi;
use mesh_net_types::{policy::Mode, traffic::Identity};

use super::{
    DB, HIGH, OPEN, SPARE, Site, all,
    connections::{End, Streams, udp_client},
    named,
    paths::{
        NEW,
        Target::{Gateway, Outside, Published, Task, Vip},
        each_kind, paths,
    },
    record,
    table::MIXED,
};
use crate::{
    cluster::{Cluster, POLICY_RULES},
    host::block_on,
    net::{RequestLoop, Server, exchange_udp},
};

#[test]
fn rules_hold_at_all_times() {
    Site::new("policy-life").run(named![
        a_new_task_is_filtered_and_answered_at_once,
        changes_lose_no_allowed_packet,
        rules_need_no_daemon,
        damaged_maps_heal,
        a_full_map_is_reported,
    ]);
}

/// A node gets a new task and its network policy rules at the same time. The rules must be in force
/// as soon as the task is attached, without a further reconciliation.
fn a_new_task_is_filtered_and_answered_at_once(site: &mut Site) {
    let labels = [("db", "api:80", "web:80, outside:81/udp"), ("web", "db", "none")];
    site.stage(labels.map(|labels| record(labels, Mode::Enforce)));
    site.cluster.plug_as("new", 1, site.cluster.interfaces(NEW.into(), false), DB);
    site.prober.listen(&site.cluster.netns("new"));
    let calls = [Task("a"), Task("c"), Vip, Published(1), Outside].map(|to| ("new", to));
    assert!(site.check(&paths(&calls)) >= 8);
    assert_eq!(site.check(&paths(&[("c", Task("new")), ("n1", Gateway("new"))])), 2);
}

/// An allowed UDP flow must lose no packet while the policy rules change.
///
/// The BPF programs have to guess which end opened a flow that is older than the rules. The rules
/// that allow this flow name no port, so it passes with either guess.
fn changes_lose_no_allowed_packet(site: &mut Site) {
    let _server = Server::start_dual("a", &site.cluster.netns("a"), SPARE);
    let socket = udp_client(&site.cluster, &paths(&[("d", Vip)])[0], SPARE);
    exchange_udp(&socket, 5).unwrap();
    let requests = RequestLoop::start(socket);
    for rules in ["web, db", "any", "web, stack=back, outside:443", "web, db"] {
        site.enforce(&all(rules, rules));
    }
    site.enforce(&[]);
    assert!(requests.stop() > 0);
}

fn rules_need_no_daemon(site: &mut Site) {
    let (paths, rules) = (each_kind(), "any:80, any:81/udp, any:50051");
    site.enforce(&all(rules, rules));
    let Site { cluster, prober } = site;
    let mut streams = Streams::open(cluster, &paths, HIGH);
    let mut check = |cluster: &Cluster| {
        assert_eq!(prober.check(cluster, &paths), 2 * paths.len());
        assert_eq!(streams.check(cluster, End::Server), paths.len());
    };
    cluster.restart_after(1, &mut check);
    check(cluster);
    cluster.round(1);
    check(cluster);
    site.enforce(&MIXED);
    site.check(&paths);
}

fn damaged_maps_heal(site: &mut Site) {
    site.enforce(&MIXED);
    for name in [abi::POLICIES, abi::RULES, abi::NAMESPACES] {
        let map = site.map(1, name);
        for is_erased in [true, false] {
            for (key, value) in map.dump(100_000).unwrap() {
                let wrong: Vec<_> = value.iter().map(|byte| byte ^ 0x5a).collect();
                if is_erased { map.delete(&key) } else { map.put(&key, &wrong) }.unwrap();
            }
            if is_erased {
                // With the map emptied, forbidden connections must still be denied.
                assert_eq!(site.check(&paths(&[("a", Task("c")), ("b", Task("c"))])), 0);
            }
            assert!(site.cluster.round(1).healed > 0, "nothing of {name} was repaired");
            site.check(&each_kind());
        }
    }
    // Check that the repaired `NAMESPACES` map works. The BPF programs read it only for an open
    // connection that has no tracking entry. So open some connections, erase their entries, and
    // check that they survive.
    site.enforce(&all("any:50051", "any:50051"));
    let mut streams = Streams::open(&site.cluster, &each_kind(), HIGH);
    site.empty(abi::STREAMS);
    streams.check(&site.cluster, End::Server);
}

/// If a service's new rules do not fit in the BPF map, its earlier rules stay in force. If it had
/// none, its connections are denied.
fn a_full_map_is_reported(site: &mut Site) {
    let too_many = |service| {
        let mut record = record((service, "db:81", OPEN), Mode::Enforce);
        let peers = (1..=POLICY_RULES).map(|nth| Identity::from_bits(nth.into()));
        record.inbound.as_mut().unwrap()[0].workloads.extend(peers);
        record
    };
    let in_force = [("web", "db:80", OPEN), ("api", "none", OPEN)];
    site.enforce(&in_force[..1]);
    site.stage(["web", "api"].map(too_many));
    let failures = site.cluster.drive(1, |engine| block_on(engine.round())).policy_failures;
    for service in ["web", "api"] {
        assert!(failures.iter().any(|it| it.starts_with(service)), "{service}: {failures:?}");
    }
    // The oversized rules were refused. So `web` must keep its earlier rules, and `api`, which had
    // none, must be denied its connections. Stage equivalent records, because `check` derives its
    // expectations from them. No reconciliation follows, so the nodes never see these records.
    site.stage(in_force.map(|labels| record(labels, Mode::Enforce)));
    let paths = paths(&[("d", Task("a")), ("d", Task("c"))]);
    assert_eq!(site.check(&paths), 2);
    site.enforce(&all("db:81", OPEN));
    assert_eq!(site.check(&paths), 4);
}
