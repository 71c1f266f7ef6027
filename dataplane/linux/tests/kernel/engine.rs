//! Tests one node's data plane engine: repairs, restarts, rejected requests, and kernel objects of
//! other software.

use std::{net::Ipv4Addr, sync::Arc, time::Instant};

use mesh_linux::{Engine, EngineConfig, MapSizes, PublishOn, Report, obstacles};
use mesh_types::{
    net::Protocol,
    record::{Record, RecordSet},
    spec::PortSpec,
};

use crate::{
    host::{count, eventually, ip, ping, sh, timeout},
    net::{RequestLoop, Server, udp},
    node::{Damage, INGRESS, Node, OVERLAY, WEB, vni},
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

/// Earlier releases pinned a `bpf_link` for each task's veth. This test creates a pin with such a
/// name, but points it at the uplink's `bpf_link`. The engine must remove the pin.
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

/// Links, routes and nftables tables of other software stay unchanged, even if their names resemble
/// ours. They do not make reconciliation fail either.
#[test]
fn foreign_objects_are_untouched() {
    run("foreign", async |net| {
        let a = net.task("a");
        sh("ip link add mv00000000ff type veth peer name other0");
        sh("ip link add mv1 type veth peer name other1");
        sh("ip link add mesh-foo type veth peer name other2");
        sh("ip route add 198.18.0.0/15 via 192.0.2.9");
        sh("nft add table ip mesher; nft add chain ip mesher c");
        sh("tc qdisc add dev up0 clsact");
        let seen = || {
            let links =
                sh("ip -o link show type veth | sed 's/state.*//' | grep -v 'mv000000000[0-9]'");
            [links, sh("ip route | grep -v 'proto 109'"), sh("nft list table ip mesher")]
        };
        let before = seen();
        let mut engine = net.engine();
        engine.set_records(net.records());
        let lease = engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        assert_converged(&engine.round().await);
        assert_eq!(seen(), before);
        assert_converged(&engine.detach(&lease).await);
        assert_converged(&engine.teardown().await);
        assert_eq!(seen(), before);
        assert_eq!(count("tc qdisc show dev up0", "clsact"), 1);
    });
}

/// A teardown turns off the sysctls of `lo` that the engine enabled, but keeps those that the host
/// had enabled itself.
#[test]
fn settings_of_the_host_stay() {
    run("settings", async |net| {
        let all = || sh("cd /proc/sys/net/ipv4/conf/lo && cat accept_local route_localnet");
        sh("sysctl -qw net.ipv4.conf.lo.accept_local=1");
        let before = all();
        let mut engine = net.engine();
        engine.set_records(net.records());
        assert_converged(&engine.round().await);
        assert!(all().lines().all(|value| value != "0"), "{}", all());
        let report = engine.round().await;
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        assert_converged(&engine.teardown().await);
        assert_eq!(all(), before);
    });
}

/// A published port is never assigned as an ephemeral port. The host's own reservations stay
/// unchanged, whatever happens to ours.
#[test]
fn published_ports_are_reserved() {
    const LIST: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
    run("reserved", async |net| {
        let list = || sh(&format!("cat {LIST}")).trim_end().to_owned();
        let range = |ports: &str| sh(&format!("sysctl -qw net.ipv4.ip_local_port_range='{ports}'"));
        range("40000 50000");
        sh(&format!("echo 40005,50000-50002 > {LIST}"));
        let publish = |ports: &[u16]| {
            let mut set = RecordSet::clone(&net.records());
            let mut web = set.services[&(OVERLAY, WEB)].clone();
            let port = |published: &u16| PortSpec {
                protocol: Protocol::Tcp,
                target: 80,
                published: *published,
            };
            (web.network, web.vip) = (INGRESS, None);
            web.ports = ports.iter().map(port).collect();
            set.insert(Record::Service(web));
            Arc::new(set)
        };
        let open = || {
            let maps = MapSizes { services: 32_768, ..net.config().maps };
            Engine::open(EngineConfig { maps, ..net.config() }).unwrap()
        };
        let mut engine = open();
        engine.set_records(publish(&[8080, 40004, 40005, 40006, 40007]));
        assert_converged(&engine.round().await);
        assert_eq!(list(), "40004-40007,50000-50002");
        let report = engine.round().await;
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        // A restarted daemon must still tell its own port reservations from the host's, and release
        // only its own. It must also restore a reservation of its own that someone has removed.
        drop(engine);
        let mut engine = open();
        engine.set_records(publish(&[40006]));
        assert_converged(&engine.round().await);
        assert_eq!(list(), "40005-40006,50000-50002");
        sh(&format!("echo 50000 > {LIST}"));
        assert_eq!(engine.round().await.healed, 1);
        assert_eq!(list(), "40006,50000");
        // Publish ports that cover nearly the whole ephemeral range. The engine must leave some of
        // them unreserved for the host's outgoing connections, even after that range shrinks.
        let many: Vec<u16> = (39_999..50_000).collect();
        engine.set_records(publish(&many));
        assert_converged(&engine.round().await);
        assert_eq!(list(), "40000-47498,50000");
        assert!(engine.unreserved().is_some_and(|why| why.contains("ip_local_port_range")));
        range("44000 45999");
        drop(engine);
        mesh_linux::leave_free_ports(&net.pins);
        assert_eq!(list(), "44000-45499,50000");
        // Publish every other port, so that no two merge into a range. The list of reserved ports
        // is then longer than the kernel accepts in one write, but must still be set in full.
        range("30000 65535");
        let mut engine = open();
        let odd: Vec<u16> = (30_001..50_000).step_by(2).collect();
        engine.set_records(publish(&odd));
        assert_converged(&engine.round().await);
        // The host's own reservation, 50000, adds no entry to the list, because it merges into a
        // range with our port 49999.
        assert_eq!(list().split(',').count(), odd.len());
        assert!(engine.unreserved().is_none());
        assert_converged(&engine.teardown().await);
        assert_eq!(list(), "50000");
        net.assert_clean();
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
        // A restart may replace only the BPF programs and the nftables table. The engine detects
        // changes to that table by comparing it with an earlier listing. A new engine has no such
        // listing, so it rewrites the table.
        let others: Vec<_> = report
            .applied
            .iter()
            .filter(|op| !op.starts_with("change program") && !op.contains("nft"))
            .collect();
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

/// The uplink may already have an `ingress` qdisc instead of `clsact`, for example to limit
/// incoming traffic. That qdisc has no egress hook, so attaching our egress program would replace
/// our ingress program. The engine must leave the egress program out.
#[test]
fn an_ingress_qdisc_gets_no_egress_program() {
    run("ingress", async |net| {
        net.clsact = true;
        sh("tc qdisc add dev up0 ingress");
        let mut engine = net.engine();
        engine.set_records(net.records());
        assert_converged(&engine.round().await);
        let report = engine.round().await;
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        assert_eq!(count("tc filter show dev up0 ingress", "from_uplink"), 1);
    });
}

/// Kernels before 6.6 lack tcx, so the BPF programs are attached as clsact filters. A restart must
/// replace each filter rather than add a second one, and a deleted filter must be restored.
#[test]
fn clsact_filters_work_without_tcx() {
    run("clsact", async |net| {
        net.clsact = true;
        let (a, b) = (net.task("a"), net.task("b"));
        let mut engine = net.engine();
        assert!(!engine.features().tcx);
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), net.gw0(2)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        let leases = engine.leases().to_vec();
        drop(engine);
        let mut engine = net.engine();
        engine.restore(leases);
        engine.set_records(net.records());
        assert_converged(&engine.round().await);
        let report = engine.round().await;
        assert!(report.applied.is_empty(), "not stable: {:#?}", report.applied);
        assert_eq!(count("tc filter show dev mv0000000001 ingress", "from_task"), 1);
        sh("tc qdisc del dev mv0000000001 clsact");
        let report = engine.round().await;
        assert_eq!(report.healed, 1, "{:#?}", report.applied);
        ping(&net.name("a"), "10.0.0.3");
        assert_converged(&engine.teardown().await);
        net.assert_clean();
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

/// Traffic leaving by `gw0` is masqueraded, so a host without a route to the task can reply.
#[test]
fn the_way_out_is_masqueraded() {
    run("out", async |net| {
        let (a, _) = (net.task("a"), net.task("host"));
        let host = net.name("host");
        ip(&format!("link set wire0 netns {host}"));
        ip(&format!("-n {host} addr add 192.0.2.9/24 dev wire0"));
        ip(&format!("-n {host} link set wire0 up"));
        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&a, &[net.gw0(2)]).await.unwrap();
        ping(&net.name("a"), "192.0.2.9");
        let addresses = |link| format!("ip -n {} -o -4 address show dev {link}", net.name("a"));
        assert_eq!(["gw0", "lo"].map(|link| count(&addresses(link), " brd ")), [1, 0]);
        ip("route add 10.44.0.0/16 via 192.0.2.9 table 52");
        assert_converged(&engine.round().await);
        let (main, extra) =
            (engine.host_routes().unwrap(), engine.all_host_routes().unwrap().extra);
        assert!(main.contains(&"192.0.2.0/24".parse().unwrap()), "{main:?}");
        for used in ["192.0.2.1/32", "192.0.2.9/32", "10.44.0.0/16"].map(|it| it.parse().unwrap()) {
            assert!(extra.contains(&used) && !main.contains(&used), "{used}: {main:?} {extra:?}");
        }
        let routes = &main | &extra;
        assert!(routes.iter().all(|route| !route.to_string().starts_with("172.30")), "{routes:?}");
    });
}

/// A task's replies to clients of a published port come from its address on the `ingress` network.
/// They must leave by `gw0`, even if the client's address lies in the subnet of the task's `eth0`.
#[test]
fn replies_of_published_ports_have_their_own_route() {
    run("reply", async |net| {
        let (a, name) = (net.task("a"), net.name("a"));
        let mut gw0 = net.gw0(2);
        (gw0.address, gw0.vni) = ("10.255.0.2/24".parse().unwrap(), Some(vni(4096)));
        gw0.gateway = "10.255.0.254".parse().unwrap();
        let leaves_by = |from: &str, link: &str| {
            count(&format!("ip -n {name} route get 10.0.0.77 {from}"), &format!("dev {link}")) == 1
        };
        let rules = || count(&format!("ip -n {name} rule"), "28005");
        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1), gw0.clone()]).await.unwrap();
        assert!(leaves_by("from 10.255.0.2", "gw0"));
        assert!(leaves_by("from 10.0.0.1", "eth0") && leaves_by("", "eth0"));
        // Replies from the task's ingress address must go via the gateway, even if the client's
        // address happens to lie in the ingress network's subnet.
        let route_get = |to: &str| format!("ip -n {name} route get {to} from 10.255.0.2");
        assert_eq!(count(&route_get("10.255.0.77"), "via 10.255.0.254"), 1);
        // Links that the task creates itself, for example for nested containers, keep their routes.
        ip(&format!("-n {name} link add nested0 type veth peer name nested1"));
        ip(&format!("-n {name} address add 172.17.0.1/16 dev nested0"));
        ip(&format!("-n {name} link set nested0 up"));
        assert_eq!(count(&route_get("172.17.0.2"), "dev nested0"), 1);
        // Each of these changes must be repaired. The first two also simulate a task from an
        // earlier release, which had no routing rules for replies.
        for damage in ["rule del priority 32765", "route flush table 28005", "link set gw0 down"] {
            ip(&format!("-n {name} {damage}"));
            assert_converged(&engine.round().await);
            assert!(leaves_by("from 10.255.0.2", "gw0"), "after `{damage}`");
            assert_eq!(engine.round().await.applied, [""; 0], "after `{damage}`");
        }
        // A namespace that is attached through CNI may keep running after it loses its published
        // ports, or after it is detached. In both cases the engine must remove its routing rules
        // from the namespace.
        engine.attach(&a, &[net.eth0(1), net.gw0(3)]).await.unwrap();
        assert_eq!(rules(), 0);
        let lease = engine.attach(&a, &[net.eth0(1), gw0]).await.unwrap();
        assert_eq!(rules(), 2);
        assert_converged(&engine.detach(&lease).await);
        assert_eq!(rules(), 0);
    });
}

#[test]
fn a_gateway_with_another_name_is_also_gw0() {
    run("altname", async |net| {
        let (a, name) = (net.task("a"), net.name("a"));
        let mut gateway = net.gw0(2);
        gateway.ifname = "eth0".to_owned();
        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&a, &[gateway]).await.unwrap();
        for damage in ["link property del dev eth0 altname gw0", "link del gw0"] {
            ip(&format!("-n {name} {damage}"));
            assert_converged(&engine.round().await);
            assert_eq!(count(&format!("ip -n {name} -o link show gw0"), ": eth0@"), 1, "{damage}");
            assert_eq!(engine.round().await.applied, [""; 0], "after `{damage}`");
        }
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

/// A task reaches external hosts through every link of its node. The node routes between those
/// links only while the host itself has forwarding enabled.
#[test]
fn no_host_becomes_a_router() {
    run("router", async |net| {
        let a = net.task("a");
        sh("ip link add up1 type veth peer name wire1");
        sh("ip addr add 198.51.100.1/24 dev up1; ip link set up1 up");
        for (host, wire, own, far) in [
            ("left", "wire0", "192.0.2", "198.51.100.0/24"),
            ("right", "wire1", "198.51.100", "192.0.2.0/24"),
        ] {
            net.task(host);
            let host = net.name(host);
            ip(&format!("link set {wire} netns {host}"));
            ip(&format!("-n {host} addr add {own}.9/24 dev {wire}"));
            ip(&format!("-n {host} link set {wire} up"));
            ip(&format!("-n {host} route add {far} via {own}.1"));
        }
        let (left, task) = (net.name("left"), net.name("a"));
        let is_router = || {
            let ping = format!("ip netns exec {left} ping -n -c3 -i0.2 -W1 198.51.100.9");
            count(&format!("{ping} || true"), "bytes from") > 0
        };
        let forward = |on: u8| sh(&format!("sysctl -qw net.ipv4.ip_forward={on}"));
        for was_router in [false, true] {
            forward(was_router.into());
            assert_eq!(is_router(), was_router);
            let mut engine = net.engine();
            engine.set_records(net.records());
            let lease = engine.attach(&a, &[net.gw0(2)]).await.unwrap();
            for now in [was_router, !was_router, was_router] {
                forward(now.into());
                assert_converged(&engine.round().await);
                assert_eq!(is_router(), now, "was a router before: {was_router}");
                ping(&task, "192.0.2.9");
                ping(&task, "198.51.100.9");
            }
            assert_converged(&engine.detach(&lease).await);
            assert_converged(&engine.teardown().await);
            assert_eq!(is_router(), was_router, "after the teardown");
        }
    });
}

/// Depending on `publish_on`, published ports answer at all addresses, only at the listed ones, or
/// only on the uplink.
#[test]
fn ports_answer_where_they_should() {
    run("places", async |net| {
        sh("ip link add up1 type veth peer name wire1");
        sh("ip addr add 198.51.100.1/24 dev up1; ip link set up1 up");
        let index: u32 = sh("ip -o link show up1 | cut -d: -f1").trim().parse().unwrap();
        let (first, second) = ("192.0.2.1".parse().unwrap(), "198.51.100.1".parse().unwrap());
        let only = |place: &str| PublishOn::Only([place.to_owned()].into());
        for (publish_on, answers, entrances) in [
            (PublishOn::All, [true, true], vec![index]),
            (PublishOn::Uplink, [true, true], vec![]),
            (only("up0"), [true, false], vec![]),
            (only("up1"), [false, true], vec![index]),
            (only("198.51.100.1"), [false, true], vec![index]),
        ] {
            let config = EngineConfig { publish_on, ..net.config() };
            let mut engine = Engine::open(config).unwrap();
            let underlay = engine.underlay().unwrap();
            assert_eq!([first, second].map(|at| underlay.addresses[&at]), answers);
            assert!(underlay.entrances.iter().eq(&entrances), "{:?}", underlay.entrances);
            engine.set_records(net.records());
            assert_converged(&engine.round().await);
            // Allow a few reconciliation rounds, because BPF programs that the previous engine
            // detached may linger for a moment.
            let mut rounds = 0;
            while !engine.round().await.applied.is_empty() {
                rounds += 1;
                assert!(rounds < 5, "not stable after {rounds} rounds");
            }
            let applied = engine.round().await.applied;
            assert!(applied.is_empty(), "not stable: {applied:#?}");
        }
    });
}

/// A firewall that drops forwarded packets is reported until it lets the tasks' packets pass.
#[test]
fn a_firewall_in_the_way_is_named() {
    run("firewall", async |net| {
        let mut engine = net.engine();
        engine.set_records(net.records());
        assert_converged(&engine.round().await);
        assert_eq!(obstacles(&engine.gateway_ranges()), []);
        sh("nft add table ip theirs; \
            nft 'add chain ip theirs f { type filter hook forward priority 0; policy drop; }'");
        let found = obstacles(&engine.gateway_ranges());
        assert!(found.len() == 1 && found[0].what.contains("(table ip theirs)"), "{found:?}");
        assert!(found[0].remedy.contains("mv*"), "{found:?}");
        for range in ["172.30.0.0/20", "10.255.0.0/24"] {
            sh(&format!("nft add rule ip theirs f ip saddr {range} accept"));
        }
        assert_eq!(obstacles(&engine.gateway_ranges()), []);
    });
}

/// If another device already uses the VXLAN port, the error names the conflict, and the rest of the
/// state is still applied.
#[test]
fn a_taken_port_is_reported() {
    run("port", async |net| {
        sh("ip link add taken type vxlan external dstport 4789; ip link set taken up");
        let mut engine = net.engine();
        engine.set_records(net.records());
        let report = engine.round().await;
        let message = &report.failures[0].message;
        assert!(message.contains("mesh-vxlan: UDP port 4789 is taken"), "{message}");
        assert!(!net.dump("ENDPOINTS").is_empty());
        sh("ip link del taken");
        assert_converged(&engine.round().await);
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

/// If the pin directory is not on a bpffs, `Engine::open` must fail with the remedy, and must not
/// create the directory.
#[test]
fn a_missing_bpffs_is_reported() {
    run("missing", async |net| {
        let directory = std::env::temp_dir().join(net.name("pins"));
        let config = EngineConfig { pin_dir: directory.clone(), ..net.config() };
        let error = Engine::open(config).unwrap_err().to_string();
        assert!(error.contains("a bpffs at") && error.contains("mount -t bpf"), "{error}");
        assert!(!directory.exists());
    });
}
