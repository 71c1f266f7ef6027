//! Tests what a change of network policy rules does to open connections.

use std::{
    collections::BTreeMap,
    net::{IpAddr, UdpSocket},
};

use mesh_ebpf_abi::policy::{self as abi, Name, Resolved};
use mesh_linux::{ResolvedNames, monotonic_ns};
use mesh_net_types::policy::{Mode, NamePattern};
use nix::{sched::sched_getcpu, unistd::gettid};

use super::{
    HIGH, ISOLATED, OPEN, SPARE, Site, all,
    connections::{End, Streams, assert_receives, udp_client, udp_server},
    identity, named,
    paths::{Path, Target, each_kind, paths},
    record,
};
use crate::{
    family::Family,
    host::{block_on, in_vm, inside, sh, timeout},
};

#[test]
fn open_connections_follow_the_rules() {
    Site::new("policy-changes").run(named![
        a_first_label_resets_only_forbidden_connections,
        removing_a_rule_resets_its_connections,
        removing_the_last_label_keeps_connections,
        evicted_connections_continue,
        audited_connections_end_when_rules_are_enforced,
        forbidden_udp_flows_end,
        an_audited_reply_does_not_reverse_its_flow,
        a_connection_to_a_name_outlives_the_answer,
    ]);
}

/// A kernel worker frees a task's tcx link after its last rule is removed. Until then the kernel
/// refuses the same program, but a rule that returns must still be applied by its first round.
#[test]
fn rules_that_return_at_once_are_applied() {
    let mut site = Site::new("policy-return");
    let isolated = ISOLATED.map(|labels| record(labels, Mode::Enforce));

    let repetitions = if in_vm() { 2 } else { 20 };
    if !in_vm() {
        delay_kernel_workers();
    }

    for _ in 0..repetitions {
        for records in [&[][..], &isolated] {
            site.stage(records.iter().cloned());
            let report = site.cluster.drive(1, |engine| block_on(engine.follow()));
            assert!(report.is_converged() && report.policy_failures.is_empty(), "{report:#?}");
        }
    }

    site.cluster.round(2);
    assert_eq!(site.check(&each_kind()), 0);
}

/// Binds this thread and its later children to one processor, at real-time priority. The kernel's
/// workers there then run only while these threads wait, as they would on a busy host.
fn delay_kernel_workers() {
    let thread = gettid();
    let processor = sched_getcpu().unwrap();
    sh(&format!("taskset --cpu-list --pid {processor} {thread}"));

    // A cgroup without a real-time budget refuses the priority. The race is then only rarer.
    sh(&format!("chrt --fifo --pid 1 {thread} || true"));
}

/// When a service gets its first network policy, only the open connections that the policy forbids
/// may be reset. The BPF programs tracked no connections before, so they must infer which end of
/// each is the server. A wrong guess would match the rule against the client's port.
pub(super) fn a_first_label_resets_only_forbidden_connections(site: &mut Site) {
    let paths = each_kind();
    for (from, to, ports, first) in [
        ("any:50051", OPEN, [HIGH, SPARE], End::Client),
        ("any:82", OPEN, [SPARE, HIGH], End::Server),
        (OPEN, "any:82", [SPARE, HIGH], End::Client),
        (OPEN, "any:50051", [HIGH, SPARE], End::Server),
    ] {
        let [mut allowed, mut forbidden] = ports.map(|it| Streams::open(&site.cluster, &paths, it));
        site.enforce(&all(from, to));
        assert_eq!(allowed.check(&site.cluster, first), paths.len());
        assert!(forbidden.check(&site.cluster, first) < paths.len() / 2);
        site.enforce(&[]);
    }
}

fn removing_a_rule_resets_its_connections(site: &mut Site) {
    let paths = each_kind();
    for first in [End::Client, End::Server] {
        site.enforce(&all("any:82, any:50051", "any:82, any:50051"));
        let mut streams = [SPARE, HIGH].map(|port| Streams::open(&site.cluster, &paths, port));
        site.enforce(&all("any:50051", "any:50051"));
        assert_eq!(streams.each_mut().map(|it| it.check(&site.cluster, first)), [0, paths.len()]);
    }
}

fn removing_the_last_label_keeps_connections(site: &mut Site) {
    let paths = each_kind();
    site.enforce(&all("any:82", "any:82"));
    let mut streams = Streams::open(&site.cluster, &paths, SPARE);
    site.enforce(&[]);
    assert_eq!(streams.check(&site.cluster, End::Server), paths.len());
    assert_eq!(site.check(&paths), 4 * paths.len());
}

fn evicted_connections_continue(site: &mut Site) {
    let paths = each_kind();
    site.enforce(&all("any:50051", "any:50051"));
    let mut streams = Streams::open(&site.cluster, &paths, HIGH);
    for first in [End::Server, End::Client] {
        site.empty(abi::STREAMS);
        assert_eq!(streams.check(&site.cluster, first), paths.len());
    }
}

fn audited_connections_end_when_rules_are_enforced(site: &mut Site) {
    let paths = each_kind();
    let older = Streams::open(&site.cluster, &paths, SPARE);
    site.apply(&ISOLATED, Mode::Audit);
    let mut streams = [older, Streams::open(&site.cluster, &paths, HIGH)];
    assert_eq!(streams.each_mut().map(|it| it.check(&site.cluster, End::Server)), [paths.len(); 2]);
    site.enforce(&ISOLATED);
    assert_eq!(streams.each_mut().map(|it| it.check(&site.cluster, End::Client)), [0; 2]);
}

fn forbidden_udp_flows_end(site: &mut Site) {
    let allowing = all("any:82/udp", "any:82/udp");
    let servers = ["a", "d", "r", "n1", "client"].map(|it| (it, udp_server(&site.cluster, it)));
    let servers = BTreeMap::from(servers);
    let open = |path| (path, udp_client(&site.cluster, &path, SPARE), &servers[path.server()]);
    let flows: Vec<_> = each_kind().into_iter().map(open).collect();
    let exchange = |text: &str| {
        let sources = flows.iter().map(|(path, client, server)| {
            client.send(text.as_bytes()).unwrap();
            let source = assert_receives(path, server, text);
            server.send_to(text.as_bytes(), source).unwrap();
            assert_receives(path, client, text);
            source
        });
        sources.collect::<Vec<_>>()
    };
    exchange("without rules");
    site.enforce(&allowing);
    let sources = exchange("allowed");
    site.enforce(&ISOLATED);
    for ((path, client, server), source) in flows.iter().zip(sources) {
        let reply = || server.send_to(b"forbidden", source).unwrap();
        site.prober.assert_drops(&format!("the reply of {path}"), reply);
        let request = || client.send(b"forbidden").unwrap();
        site.prober.assert_drops(&format!("the request of {path}"), request);
    }
    site.enforce(&allowing);
    exchange("allowed again");
}

fn an_audited_reply_does_not_reverse_its_flow(site: &mut Site) {
    let (rules, path) = (all("any:82/udp", "any:82/udp"), &paths(&[("d", Target::Task("a"))])[0]);
    let server = udp_server(&site.cluster, "a");
    let client = inside(&site.cluster.netns("d"), || UdpSocket::bind("0.0.0.0:0")).unwrap();
    client.set_read_timeout(Some(timeout())).unwrap();
    let request = |text: &str| {
        client.send_to(text.as_bytes(), path.to(SPARE)).unwrap();
        assert_receives(path, &server, text)
    };
    let source = request("without rules");
    site.apply(&rules, Mode::Audit);
    server.send_to(b"audited", source).unwrap();
    assert_receives(path, &client, "audited");
    site.enforce(&rules);
    request("enforced");
}

fn a_connection_to_a_name_outlives_the_answer(site: &mut Site) {
    const NAME: &str = "api.example.com";
    const RULES: &str = "api.example.com:80, *.example.com:81/udp, api.example.com:82";
    let mut names = ResolvedNames::default();
    names.follow(&site.cluster.pin_dir(2)).unwrap();
    let now = (monotonic_ns() / 1_000_000_000) as u32;
    let answer = |address: IpAddr, until_secs| {
        let mut resolved = Resolved::default();
        for (slot, pattern) in resolved.iter_mut().zip(["*.example.com", NAME]) {
            *slot = Name { id: pattern.parse::<NamePattern>().unwrap().id(), until_secs };
        }
        names.put(identity("db"), address, &resolved).unwrap();
    };
    let by_address = paths(&[("d", Target::Outside)]);
    let by_name: Vec<_> = by_address.iter().map(|it| Path { name: Some(NAME), ..*it }).collect();

    site.enforce(&all(OPEN, RULES));
    assert_eq!(site.check(&by_address), 0);
    Family::BOTH.iter().for_each(|family| answer(family.client(), now + 3600));
    assert_eq!(site.check(&by_name), 4);
    // A DNS answer has allowed service `d` to reach one external address. Service `b` must still be
    // denied that address, and `d` must still be denied other addresses.
    assert_eq!(site.check(&paths(&[("b", Target::Outside), ("d", Target::Host(1))])), 0);

    let mut streams = Streams::open(&site.cluster, &by_name, SPARE);
    (0..1000_u16).map(u16::to_be_bytes).for_each(|[x, y]| answer([198, 18, x, y].into(), now + 60));
    Family::BOTH.iter().for_each(|family| answer(family.client(), now - 2));
    assert_eq!(site.check(&by_address), 0);
    assert_eq!(streams.check(&site.cluster, End::Client), 2);
    site.empty(abi::RESOLVED);
    site.enforce(&all(OPEN, "api.example.com:82"));
    assert_eq!(streams.check(&site.cluster, End::Server), 2);
    site.enforce(&all(OPEN, "api.example.com:80"));
    assert_eq!(streams.check(&site.cluster, End::Client), 0);
}
