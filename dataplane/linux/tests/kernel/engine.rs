//! Tests one node's data plane engine: repairs, restarts, rejected requests, and kernel objects of
//! other software.

mod outside;
mod repairs;
mod requirements;
mod shared_host;

use std::{net::Ipv4Addr, time::Instant};

use mesh_linux::Report;

use crate::{
    host::{count, ping, sh, timeout},
    net::{RequestLoop, Server, udp},
    node::{Damage, Node},
};

fn assert_converged(report: &Report) {
    assert!(report.is_converged(), "{:#?}", report.failures);
}

/// Runs `test` on a single-threaded runtime inside the node's namespace.
fn run(name: &str, test: impl AsyncFnOnce(&mut Node) + Send) {
    let mut net = Node::new(name);
    net.inside(async |net| test(net).await);
}

/// Two tasks on one network reach each other, and another reconciliation round finds nothing to
/// change.
#[test]
fn tasks_of_a_node_reach_each_other() {
    run("ping", async |net| {
        let mut engine = net.engine();
        let (a, b) = (net.task("a"), net.task("b"));
        engine.set_records(net.records());
        let started = Instant::now();
        let la = engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        println!("first attach: {:?}", started.elapsed());
        let started = Instant::now();
        engine.attach(&b, &[net.eth0(3), net.gw0(4)]).await.unwrap();
        println!("second attach: {:?}", started.elapsed());
        ping(&net.name("a"), "10.0.0.3");
        // The task must retry ARP every 100 ms, so that it soon finds a peer that starts just after
        // the first request.
        let command = format!("ip -n {} ntable show dev eth0", net.name("a"));
        assert_eq!(count(&command, "retrans 100 "), 1);
        let report = engine.round().await;
        assert_converged(&report);
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        let report = engine.detach(&la).await;
        assert_converged(&report);
        assert_eq!(count("ip -o link show type veth", "mv"), 2);
        assert_converged(&engine.teardown().await);
        net.assert_clean();
    });
}

/// `Engine::follow` reconciles against a cached copy of the BPF maps. The copy must stay correct,
/// and a full `Engine::round` must still find damage to the real maps.
#[test]
fn quick_rounds_leave_nothing_undone() {
    run("quick", async |net| {
        let mut engine = net.engine();
        let (a, interfaces) = (net.task("a"), [net.eth0(1), net.gw0(2)]);
        engine.set_records(net.records());
        let lease = engine.attach(&a, &interfaces).await.unwrap();
        assert_eq!(engine.follow().await.applied, [""; 0]);
        let plugged = net.dump("ADDRESSES");
        assert_converged(&engine.detach(&lease).await);
        assert_eq!(engine.follow().await.applied, [""; 0]);
        engine.attach(&a, &interfaces).await.unwrap();
        assert_eq!(net.dump("ADDRESSES"), plugged);
        assert_eq!(engine.round().await.applied, [""; 0]);
        net.damage("ADDRESSES", Damage::Erase);
        assert_converged(&engine.follow().await);
        assert_eq!(engine.round().await.healed, 1);
        assert_converged(&engine.teardown().await);
    });
}

/// A restarted daemon adopts the kernel state: the BPF maps keep their contents, the interfaces
/// stay unchanged, and no packet is lost.
#[test]
fn a_restart_cuts_nothing() {
    run("restart", async |net| {
        let (a, b) = (net.task("a"), net.task("b"));
        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        assert_converged(&engine.round().await);
        let leases = engine.leases().to_vec();
        let saved = serde_json::to_string(&leases).unwrap();
        // Ignore the carrier state, which the kernel updates with a delay.
        let links = || sh("ip -o link | sed -E 's/NO-CARRIER,|state [A-Z]+//g' | sort");
        let before = (net.dump("ENDPOINTS"), links());
        let server = Server::start("b", &net.name("b"), 80);
        let requests = RequestLoop::start(udp(&net.name("a"), Ipv4Addr::new(10, 0, 0, 3), 80));
        drop(engine);
        let mut engine = net.engine();
        engine.restore(serde_json::from_str(&saved).unwrap());
        engine.set_records(net.records());
        let report = engine.round().await;
        assert_converged(&report);
        // A restart may replace only the nftables table. The engine detects
        // changes to that table by comparing it with an earlier listing. A new engine has no such
        // listing, so it rewrites the table.
        let others: Vec<_> = report.applied.iter().filter(|op| !op.contains("nft")).collect();
        assert!(others.is_empty(), "{others:#?}");
        assert_eq!((net.dump("ENDPOINTS"), links()), before);
        let answers = requests.stop();
        assert!(answers > 10, "only {answers} replies");
        drop(server);
    });
}

/// Deleting a task's namespace deletes its interfaces too. The next reconciliation round must
/// report that, and remove the task's BPF map entries.
#[test]
fn a_namespace_that_ends_is_reported() {
    run("gone", async |net| {
        let (a, b) = (net.task("a"), net.task("b"));
        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        mesh_linux::netns::remove(&net.name("a")).unwrap();
        let deadline = Instant::now() + timeout();
        loop {
            let report = engine.round().await;
            assert_converged(&report);
            assert_eq!(report.gone.len(), 1);
            if count("ip -o link", "mv0") == 1 && net.dump("PORTS").len() == 1 {
                break;
            }
            assert!(Instant::now() < deadline, "{:#?}", report.applied);
        }
        let gone = engine.round().await.gone.remove(0);
        engine.detach(&gone).await;
        let report = engine.round().await;
        assert!(report.gone.is_empty() && report.applied.is_empty(), "{:#?}", report.applied);
        // A new task replaces the old one, under the same name.
        let a = net.task("a");
        engine.attach(&a, &[net.eth0(5)]).await.unwrap();
        ping(&net.name("a"), "10.0.0.3");
    });
}

/// An invalid request is rejected before anything is created.
#[test]
fn bad_attachments_are_refused() {
    run("bad", async |net| {
        let (a, b) = (net.task("a"), net.task("b"));
        let mut engine = net.engine();
        engine.set_records(net.records());
        let mut bad = net.eth0(1);
        bad.ifname = "a/b".to_owned();
        let error = engine.attach(&a, &[bad]).await.unwrap_err().to_string();
        assert!(error.contains("`a/b` is not a valid network interface name"), "{error}");
        let error = engine.attach(&a, &[net.eth0(1), net.eth0(3)]).await.unwrap_err().to_string();
        assert!(error.contains("two interfaces"), "{error}");
        engine.attach(&a, &[net.eth0(1)]).await.unwrap();
        engine.attach(&a, &[net.eth0(1)]).await.unwrap();
        let error = engine.attach(&b, &[net.eth0(1)]).await.unwrap_err().to_string();
        assert!(error.contains("endpoint 1 is plugged into"), "{error}");
        let error = engine.attach("/proc/none".as_ref(), &[]).await.unwrap_err().to_string();
        assert!(error.contains("/proc/none"), "{error}");
        // The namespace already has an `eth0`, so the kernel rejects the veth. The failed
        // attachment must leave nothing behind.
        sh(&format!("ip -n {} link add eth0 type veth peer name eth1", net.name("b")));
        let error = engine.attach(&b, &[net.eth0(3)]).await.unwrap_err().to_string();
        assert!(error.contains("mv0000000003"), "{error}");
        assert_eq!(engine.leases().len(), 1);
        assert_eq!(count("ip -o link", "mv0"), 1);
        assert_eq!(net.dump("PORTS").len(), 1);
    });
}

/// The collector removes flows that were idle for too long, and keeps the others.
#[test]
fn old_flows_are_collected() {
    run("flows", async |net| {
        let mut engine = net.engine();
        // `collect_flows` takes the time as an argument, so the test can invent one.
        let now = 1u64 << 50;
        // Build the flow entries from raw bytes. The key has the protocol (UDP) at offset 40 and
        // the kind (routing mesh) at 41. The value has the time of last use at 32 and the state at
        // 44. State 17 means that a reply was seen, and that the other direction has no entry.
        for (client, last) in [(1u8, 0), (2, now), (3, 0), (4, now)] {
            let mut key = vec![0; 44];
            (key[0], key[40], key[41]) = (client, 17, 3);
            let mut value = vec![0; size_of::<mesh_ebpf_abi::Flow>()];
            value[32..40].copy_from_slice(&last.to_ne_bytes());
            value[44] = 17;
            net.map("FLOWS").put(&key, &value).unwrap();
        }
        let mut removed = 0;
        for _ in 0..3 {
            removed += engine.collect_flows(now);
        }
        let left: Vec<u8> = net.dump("FLOWS").keys().map(|key| key[0]).collect();
        assert_eq!((removed, left), (2, vec![2, 4]));
    });
}
