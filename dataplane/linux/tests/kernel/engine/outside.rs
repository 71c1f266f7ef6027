//! Tests the ways between tasks and the world outside the cluster.

use mesh_linux::{Engine, EngineConfig, PublishOn};

use super::{assert_converged, run};
use crate::{
    host::{count, ip, ping, sh},
    node::vni,
};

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
        // Each of these changes must be repaired. The first two also simulate a task that was
        // attached without routing rules for replies.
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
