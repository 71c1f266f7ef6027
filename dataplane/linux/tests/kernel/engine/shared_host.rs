//! Tests that the engine leaves the host its own objects, settings and ports.

use std::sync::Arc;

use mesh_linux::{Engine, EngineConfig, MapSizes, obstacles};
use mesh_net_types::{
    net::Protocol,
    record::{Record, RecordSet},
    spec::PortSpec,
};

use super::{assert_converged, run};
use crate::{
    host::{count, ip, ping, sh},
    node::{INGRESS, OVERLAY, WEB},
};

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
