//! Tests networks with IPv6: their subnets, their IPv4 and IPv6 leases and records, and what they
//! require of nodes.

use mesh_types::{NetworkId, ServiceId, TaskId, ipv6::Ipv6Spec, spec::NetworkSpec};

use super::*;
use crate::{
    command::{Command, Rejection},
    fixtures::{Bench, Follower, network, network_id, node_id, service},
    leader::why,
    model::{AttachmentSpec, ClusterSpec, Interface},
};

fn bench() -> Bench {
    Bench::with_ipv6_nodes(2, ClusterSpec::default())
}

fn with_ipv6(name: &str, ipv6: Ipv6Spec) -> NetworkSpec {
    NetworkSpec { ipv6: Some(ipv6), attachable: true, ..network(name, None) }
}

fn named(subnet: &str) -> Ipv6Spec {
    Ipv6Spec { subnet: Some(subnet.parse().unwrap()), ..Ipv6Spec::default() }
}

fn addresses_of(leases: &[EndpointLease]) -> Vec<String> {
    let show = |lease: &EndpointLease| {
        lease.addresses().map(|address| address.to_string()).collect::<Vec<_>>().join(" ")
    };
    leases.iter().map(show).collect()
}

fn held(bench: &Bench, network: NetworkId) -> Vec<String> {
    bench.store.networks[&network].leases.keys().map(ToString::to_string).collect()
}

fn remove(bench: &mut Bench, id: ServiceId) {
    bench.apply(Command::RemoveService { id }).unwrap();
    bench.run();
}

fn attach(bench: &mut Bench, interfaces: Vec<Interface>) -> Result<Vec<String>, Rejection> {
    let (id, container, name) = (TaskId::from_bits(7), "c".to_owned(), "box".to_owned());
    let spec = Box::new(AttachmentSpec { container, name, way_out: true, interfaces });
    bench.apply(Command::Attach { node: node_id(2), id, spec })?;
    Ok(addresses_of(&bench.store.attachments[&id].leases))
}

fn on(network: &str, address: &str, address6: &str) -> Interface {
    Interface {
        ifname: format!("to-{network}"),
        network: network.into(),
        address: address.parse().ok(),
        address6: address6.parse().ok(),
        ..Interface::default()
    }
}

#[test]
fn tasks_and_services_hold_an_address_of_each_family() {
    let mut bench = bench();
    let dual = bench.create_network(1, with_ipv6("dual", Ipv6Spec::default()));
    let only = Ipv6Spec { only: true, ..Ipv6Spec::default() };
    let only = bench.create_network(2, with_ipv6("only", only));
    let web = bench.create_service(1, service("web", 1, &[dual, only]));
    bench.run();
    let leases = bench.live(web)[0].leases.clone();
    assert_eq!(addresses_of(&leases)[..2], ["10.0.1.3/24 fd00:0:1::3/64", "fd00:0:1:1::3/64"]);
    assert_eq!((leases[2].kind, leases[2].address6), (InterfaceKind::LocalGateway, None));

    let mut follower = Follower::default();
    let records = follower.follow(&bench.store);
    let vips = |on: NetworkId| {
        Vec::from_iter(records.services[&(on, web)].vips().map(|it| it.to_string()))
    };
    assert_eq!(vips(dual), ["10.0.1.2", "fd00:0:1::2"]);
    assert_eq!(vips(only), ["fd00:0:1:1::2"]);
    assert_eq!(records.endpoints[&(dual, leases[0].endpoint)].address6, "fd00:0:1::3".parse().ok());
    assert_eq!(records.networks[&dual].more_subnets[0].gateway.to_string(), "fd00:0:1::1");

    remove(&mut bench, web);
    assert_eq!(held(&bench, dual), ["10.0.1.1", "fd00:0:1::1"]);
    assert_eq!(held(&bench, only), ["fd00:0:1:1::1"]);
    // The next service must not get the addresses that were just freed. The search for a free
    // address resumes after the last one leased, and IPv4 and IPv6 must each remember that
    // position.
    bench.create_service(2, service("next", 0, &[dual]));
    assert_eq!(held(&bench, dual), ["10.0.1.1", "10.0.1.4", "fd00:0:1::1", "fd00:0:1::4"]);
}

#[test]
fn the_ipv6_subnet_has_its_own_gateway_range_and_reserved_addresses() {
    let mut bench = bench();
    let (gateway, ip_range) = ("fd01::fe".parse().ok(), "fd01::10/126".parse().ok());
    let mut spec = with_ipv6("app", Ipv6Spec { gateway, ip_range, ..named("fd01::/64") });
    spec.aux_addresses.insert("printer".into(), "fd01::10".parse().unwrap());
    let app = bench.create_network(1, spec);
    let web = bench.create_service(1, service("web", 3, &[app]));
    bench.run();
    assert_eq!((bench.running(web), bench.store.networks[&app].usage()), (2, (253, 3)));
    let message = bench.warnings();
    assert!(message.contains("no free address on network app (fd01::10/126): 4 of 4"), "{message}");
    assert!(message.contains("app (fd01::10/126): at least 90 % of its 4 addresses"), "{message}");
    remove(&mut bench, web);
    assert_eq!(held(&bench, app), ["10.0.1.1", "fd01::10", "fd01::fe"]);
    assert_eq!(bench.warnings(), "");
}

#[test]
fn unusable_ipv6_subnets_are_refused() {
    let mut bench = bench();
    bench.create_network(1, with_ipv6("app", named("fd01::/64")));
    let gateway = "fd03::1".parse().ok();
    for (ipv6, expected) in [
        (named("fd01::/48"), "overlaps fd01::/64 of network app"),
        (named("fe80::/64"), "link-local"),
        (named("ff02::/64"), "multicast"),
        (named("::ffff:0:0/112"), "IPv4-mapped"),
        (named("fd7c:91e3:5b26::/48"), "a gateway range"),
        (named("fd02::1/64"), "host bits"),
        (named("fd02::/127"), "1..=126"),
        (Ipv6Spec { gateway, ..named("fd02::/64") }, "not a host address"),
        (Ipv6Spec { gateway, ..Ipv6Spec::default() }, "needs a subnet"),
    ] {
        let create = Command::CreateNetwork { id: network_id(2), spec: with_ipv6("db", ipv6) };
        let message = bench.apply(create).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn only_nodes_with_ipv6_get_its_tasks_and_attachments() {
    let mut bench = bench();
    bench.describe(1, |description| description.ipv6 = false);
    bench.describe(2, |description| description.ipv6 = false);
    let app = bench.create_network(1, with_ipv6("app", Ipv6Spec::default()));
    let web = bench.create_service(1, service("web", 2, &[app]));
    bench.run();
    let off = "no IPv6 in the kernel for network app";
    let expected = format!("no suitable node ({off} on 2 nodes)");
    assert_eq!(bench.live(web)[0].status.err, expected);
    let fits = why(&bench.store, &bench.store.services[&web]);
    assert_eq!(Vec::from_iter(fits.iter().map(|fit| fit.lacks.join("|"))), [off, off]);
    let message = attach(&mut bench, vec![on("app", "", "")]).unwrap_err().to_string();
    assert!(message.contains(off), "{message}");
    bench.describe(1, |description| description.ipv6 = true);
    bench.run();
    assert_eq!(Vec::from_iter(bench.live(web).iter().map(|it| it.node)), [Some(node_id(1)); 2]);
}

#[test]
fn a_routed_network_puts_gw0_on_ingress_with_the_same_address() {
    let mut bench = bench();
    let ingress = bench.store.ingress().unwrap().id;
    let plain = bench.create_network(1, with_ipv6("plain", named("fd01::/64")));
    let routed = Ipv6Spec { routed: true, only: true, ..named("2001:db8::/64") };
    let routed = bench.create_network(2, with_ipv6("routed", routed));
    let web = bench.create_service(1, service("web", 1, &[plain, routed]));
    bench.run();
    let leases = bench.live(web)[0].leases.clone();
    assert_eq!(addresses_of(&leases)[1..], ["2001:db8::3/64", "10.0.0.2/24 2001:db8::3/128"]);
    assert_eq!(held(&bench, ingress), ["10.0.0.1", "10.0.0.2"]);
    let mut follower = Follower::default();
    let record = &follower.follow(&bench.store).endpoints[&(ingress, leases[2].endpoint)];
    assert_eq!(record.address6, "2001:db8::3".parse().ok());

    let both = attach(&mut bench, vec![on("plain", "", ""), on("routed", "", "")]).unwrap();
    assert_eq!(both[2], "10.0.0.3/24 2001:db8::4/128");
    let rest = attach(&mut bench, vec![on("plain", "", "")]).unwrap();
    assert!(rest[0] == both[0] && !rest[1].contains(':'), "{rest:?}");
    remove(&mut bench, web);
    assert_eq!([held(&bench, ingress), held(&bench, routed)], [["10.0.0.1"], ["2001:db8::1"]]);
}

#[test]
fn an_attachment_asks_for_an_ipv6_address_in_either_field() {
    let mut bench = bench();
    let dual = bench.create_network(1, with_ipv6("dual", named("fd01::/64")));
    bench.create_network(2, with_ipv6("only", Ipv6Spec { only: true, ..named("fd02::/64") }));
    for (interface, expected) in [
        (on("only", "fd02::9", ""), "fd02::9/64"),
        (on("only", "", "fd02::9"), "fd02::9/64"),
        (on("dual", "10.0.1.9", "fd01::9"), "10.0.1.9/24 fd01::9/64"),
        (on("dual", "fd01::9", ""), "10.0.1.9/24 fd01::9/64"),
        (on("dual", "", "fd01::1"), "taken by the gateway"),
        (on("dual", "", "fd02::9"), "choose one in 10.0.1.0/24 or fd01::/64"),
        (on("only", "10.0.1.8", ""), "not a host address"),
        (on("only", "fd02::8", "fd02::9"), "one IPv6 address"),
    ] {
        let result = attach(&mut bench, vec![interface]);
        let message = result.map_or_else(|refusal| refusal.to_string(), |leases| leases.join("|"));
        assert!(message.contains(expected), "{message}");
    }
    bench.apply(Command::Detach { node: node_id(2), id: TaskId::from_bits(7) }).unwrap();
    assert_eq!(held(&bench, dual), ["10.0.1.1", "fd01::1"]);
}
