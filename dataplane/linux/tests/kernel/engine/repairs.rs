//! Tests that a round repairs what other programs have done to our kernel objects.

use std::time::Instant;

use super::{assert_converged, run};
use crate::{
    host::{eventually, ip, ping, sh, timeout},
    node::Damage,
};

/// Damages each kind of kernel object in turn. One reconciliation round must repair it and count
/// the repair.
#[test]
fn corruption_heals() {
    run("heal", async |net| {
        let mut engine = net.engine();
        let a = net.task("a");
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        let ns = net.name("a");
        let tcx = engine.features().tcx;
        let links = net.pins.join(format!("v{}/links", mesh_ebpf_abi::SCHEMA));
        let cut_uplink = match tcx {
            true => format!("rm {}", links.join("uplink").display()),
            false => "tc qdisc del dev up0 clsact".to_owned(),
        };
        let forwarding = |link: &str| format!("sysctl -qw net.ipv4.conf.{link}.forwarding=0");
        for (damage, object) in [
            ("ip link del mv0000000001".to_owned(), "create link mv0000000001"),
            ("ip link set mv0000000001 down".to_owned(), "change link mv0000000001"),
            ("ip link set mv0000000002 mtu 900".to_owned(), "change link mv0000000002"),
            (format!("ip -n {ns} link set eth0 down"), "change link mv0000000001"),
            (format!("ip -n {ns} link set eth0 address 02:11:22:33:44:55"), "change link mv00"),
            (format!("ip -n {ns} addr flush dev eth0"), "create address 10.0.0.1/24"),
            (format!("ip -n {ns} route del default"), "create default route"),
            (format!("ip -n {ns} link set lo down"), "create link lo"),
            ("ip route del 172.30.0.2".to_owned(), "create route to 172.30.0.2"),
            ("ip neigh del 172.30.0.2 dev mv0000000002".to_owned(), "create neighbour 172.30.0.2"),
            (forwarding("up0"), "change sysctl net/ipv4/conf/up0/forwarding"),
            (forwarding("mv0000000002"), "change sysctl net/ipv4/conf/mv0000000002/forwarding"),
            ("ip link del mesh-vxlan".to_owned(), "create link mesh-vxlan"),
            ("ip link set mesh-vxlan down".to_owned(), "change link mesh-vxlan"),
            ("nft delete table ip mesh".to_owned(), "create nft table"),
            ("nft flush chain ip mesh forward".to_owned(), "change nft table"),
            (cut_uplink, "create program"),
            ("tc qdisc del dev mv0000000001 clsact".to_owned(), "create program"),
            (format!("ip netns exec {ns} tc qdisc del dev lo clsact"), "create program"),
        ] {
            sh(&damage);
            let mut report = engine.round().await;
            // Retry: the kernel releases an unpinned BPF link after a short delay, and only then
            // accepts the same program at the same hook.
            let deadline = Instant::now() + timeout();
            while !report.is_converged() && Instant::now() < deadline {
                assert!(report.failures[0].message.contains("File exists"), "{report:#?}");
                report = engine.round().await;
            }
            assert_converged(&report);
            let hit = report.applied.iter().any(|op| op.starts_with(object));
            assert!(hit, "`{damage}`: {:#?}", report.applied);
            assert!(report.healed > 0, "`{damage}` is not counted as healed");
            let report = engine.round().await;
            assert!(report.applied.is_empty(), "`{damage}`: not stable: {:#?}", report.applied);
        }
        for (map, damage) in [
            ("ENDPOINTS", Damage::Erase),
            ("PORTS", Damage::Erase),
            ("ADDRESSES", Damage::Erase),
            ("SERVICES", Damage::Erase),
            ("NODES", Damage::Clobber),
            ("ENDPOINTS", Damage::Clobber),
            ("SERVICES", Damage::Clobber),
            ("ADDRESSES", Damage::Clobber),
            ("VTEPS", Damage::Add),
            ("NODES", Damage::Add),
            ("PORTS", Damage::Add),
            ("PUBLISHED", Damage::Add),
            ("MAGLEV", Damage::Clobber),
            ("CONFIG", Damage::Clobber),
        ] {
            let before = net.dump(map);
            net.damage(map, damage);
            assert_ne!(net.dump(map), before, "{map} {damage:?} did nothing");
            let total = engine.healed();
            let report = engine.round().await;
            assert_converged(&report);
            assert!(report.healed > 0, "{map} {damage:?}: {:#?}", report.applied);
            assert_eq!(engine.healed(), total + report.healed as u64);
            let after = net.dump(map);
            assert_eq!(after.len(), before.len(), "{map} {damage:?}");
            let report = engine.round().await;
            assert!(report.applied.is_empty(), "{map} {damage:?}: {:#?}", report.applied);
        }
        ping(&ns, "192.0.2.1");
    });
}

/// Moves the pin of the uplink's `bpf_link` elsewhere, so that our program stays attached but the
/// engine no longer finds its pin. The engine must detach this stray copy, even after a restart.
/// Otherwise the copy would run instead of the current program.
#[test]
fn copies_of_programs_are_removed() {
    run("copies", async |net| {
        let mut engine = net.engine();
        if !engine.features().tcx {
            return;
        }
        let links = net.pins.join(format!("v{}/links", mesh_ebpf_abi::SCHEMA));
        engine.set_records(net.records());
        assert_converged(&engine.round().await);
        for restarts in [false, true] {
            let (pin, second) = (links.join("uplink"), net.pins.join("second"));
            let (pin, second) = (pin.display(), second.display());
            sh(&format!(
                "id=$(bpftool -j link show pinned {pin} | grep -oE '\"id\":[0-9]+' | cut -c6-)
                 bpftool link pin id $id {second} && rm {pin}"
            ));
            if restarts {
                drop(engine);
                engine = net.engine();
                engine.set_records(net.records());
            }
            let report = engine.round().await;
            assert_converged(&report);
            let removed = |op: &&String| op.starts_with("delete stray program");
            assert_eq!(report.applied.iter().filter(removed).count(), 1, "{:#?}", report.applied);
            // Expect no repair count after a restart, because a new engine's first changes are not
            // counted as repairs.
            assert!(restarts || report.healed >= 2, "{:#?}", report.applied);
            let report = engine.round().await;
            assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
            sh(&format!("rm {second}"));
        }
        assert_converged(&engine.teardown().await);
    });
}

/// An upgraded node may still have a pinned `bpf_link` for each task's veth. This test creates a
/// pin with such a name, but points it at the uplink's `bpf_link`. The engine must remove the pin.
#[test]
fn a_wrong_task_pin_is_removed() {
    run("pinned", async |net| {
        let mut engine = net.engine();
        if !engine.features().tcx {
            return;
        }
        let a = net.task("a");
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        let links = net.pins.join(format!("v{}/links", mesh_ebpf_abi::SCHEMA));
        let (task_pin, uplink_pin) = (links.join("mv0000000001"), links.join("uplink"));
        sh(&format!(
            "id=$(bpftool -j link show pinned {} | grep -oE '\"id\":[0-9]+' | cut -c6-)
             bpftool link pin id $id {}",
            uplink_pin.display(),
            task_pin.display()
        ));
        let report = engine.round().await;
        assert_converged(&report);
        assert!(!task_pin.exists(), "{:#?}", report.applied);
        ping(&net.name("a"), "192.0.2.1");
        let report = engine.round().await;
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        assert_converged(&engine.teardown().await);
    });
}

/// A reconciliation round normally rereads only a few of the tasks' namespaces. If all of them are
/// damaged at once, one round must still repair them all.
#[test]
fn many_namespaces_heal_at_once() {
    // The engine's pause between periodic reconciliation rounds is one second per 50 tasks, so 100
    // tasks give two seconds. That is longer than a round takes even on a busy machine, so the test
    // can see `is_round_due` return false.
    const TASKS: u64 = 100;
    run("many", async |net| {
        let mut engine = net.engine();
        engine.set_records(net.records());
        let wanted: Vec<_> = (1..=TASKS)
            .map(|id| (net.task(&format!("t{id}")), vec![net.eth0(id), net.gw0(100 + id)]))
            .collect();
        assert!(engine.attach_all(&wanted).await.iter().all(Result::is_ok));
        // Each reconciliation round rereads only a few of the tasks' namespaces. Nothing is damaged
        // yet, so these rounds must change nothing.
        for _ in 0..4 {
            let report = engine.round().await;
            assert_converged(&report);
            assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        }
        // The kernel may still be configuring IPv6 addresses, and each netlink notification makes a
        // reconciliation round due. Run rounds until the notifications stop.
        let deadline = Instant::now() + timeout();
        while engine.is_round_due() {
            assert!(Instant::now() < deadline, "rounds are due though nothing happens");
            assert_converged(&engine.round().await);
        }
        ip("link set wire0 alias changed");
        assert!(engine.is_round_due(), "the node's own links count");
        assert_converged(&engine.round().await);
        eventually("a round is due without notifications", || engine.is_round_due());
        for (damage, object) in [
            ("link set eth0 mtu 900", "change link mv"),
            ("addr flush dev gw0", "create address"),
            ("route del default", "create default route"),
            ("link set lo down", "create link lo"),
        ] {
            for id in 1..=TASKS {
                ip(&format!("-n {} {damage}", net.name(&format!("t{id}"))));
            }
            let report = engine.round().await;
            assert_converged(&report);
            let healed = report.applied.iter().filter(|op| op.starts_with(object)).count();
            assert_eq!(healed as u64, TASKS, "`{damage}`: {:#?}", report.applied);
        }
    });
}
