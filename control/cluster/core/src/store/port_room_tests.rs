//! Tests that only ports that cannot fit are refused.

use std::ops::Range;

use mesh_types::{
    binding::BINDINGS_LABEL,
    floating::{ADDRESS_LABEL, POOL_LABEL},
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, node_id, port, service, service_id},
    model::Interface,
};

/// Two nodes. Node N is on the LAN 198.18.N.0/24, where its `eth1` has the hosts 1 to 5.
fn two_sites() -> Bench {
    let mut bench = Bench::with_nodes(2);
    let cluster = bench.store.cluster.as_mut().unwrap();
    cluster.spec.labels.insert(POOL_LABEL.into(), "198.18.0.0/16".into());
    for site in [1, 2] {
        bench.describe(site, |node| {
            let own = |host| (IpAddr::from([198, 18, site, host]), "eth1".to_owned());
            node.zone.answering = (1..=5).map(own).collect();
            node.host_routes = [format!("198.18.{site}.0/24").parse().unwrap()].into();
        });
    }
    bench
}

fn addresses(site: u8, hosts: Range<u8>) -> String {
    Vec::from_iter(hosts.map(|host| format!("198.18.{site}.{host}"))).join(",")
}

fn publishing(ports: Range<u16>) -> ServiceSpec {
    let name = format!("s{}", ports.start);
    ServiceSpec { ports: ports.map(port).collect(), ..service(&name, 1, &[]) }
}

fn bound(ports: Range<u16>, label: &str, places: &str) -> ServiceSpec {
    ServiceSpec { labels: [(label.into(), places.into())].into(), ..publishing(ports) }
}

fn refusal(bench: &Bench, command: &Command) -> String {
    command.check(&bench.store).err().map(|why| why.to_string()).unwrap_or_default()
}

fn create(bench: &Bench, spec: ServiceSpec) -> String {
    refusal(bench, &Command::CreateService { id: service_id(99), spec: Box::new(spec) })
}

#[test]
fn pairs_are_summed_over_the_services_of_each_node() {
    let mut bench = two_sites();
    let full = bound(10_000..11_024, ADDRESS_LABEL, &addresses(1, 100..164));
    assert_eq!(create(&bench, full.clone()), "");
    bench.create_service(1, full);

    for (label, places, pairs) in [
        (ADDRESS_LABEL, "198.18.1.200", 65_537),
        (BINDINGS_LABEL, "198.18.1.1,198.18.2.1", 65_537),
        (BINDINGS_LABEL, "127.0.0.1", 65_537),
        (BINDINGS_LABEL, "eth1", 65_541),
        (BINDINGS_LABEL, "eth2", 65_537),
        (BINDINGS_LABEL, "192.0.2.1,192.0.2.2", 65_537),
    ] {
        let why = create(&bench, bound(80..81, label, places));
        assert!(why.contains(&format!("node n1 would answer at {pairs} pairs")), "{places}: {why}");
    }

    assert_eq!(create(&bench, bound(80..81, ADDRESS_LABEL, "198.18.2.200")), "");
    assert_eq!(create(&bench, bound(80..81, BINDINGS_LABEL, "0.0.0.0")), "");
    assert_eq!(create(&bench, publishing(80..81)), "");
}

#[test]
fn a_stored_excess_scales_shrinks_and_rolls_back() {
    let mut bench = two_sites();
    let on = |count: u8| bound(10_000..11_000, ADDRESS_LABEL, &addresses(1, 100..100 + count));
    let id = bench.create_service(1, on(70));
    let version = bench.version(id);
    let update = |spec| Command::UpdateService { id, version, spec: Box::new(spec) };

    let scaled = ServiceSpec { mode: ServiceMode::Replicated { replicas: 3 }, ..on(70) };
    assert_eq!(refusal(&bench, &update(scaled)), "");
    assert_eq!(refusal(&bench, &update(on(69))), "");
    assert!(refusal(&bench, &update(on(71))).contains("71000 pairs"));

    bench.apply(update(on(1))).unwrap();
    let back = Command::RollBackService { id, version: bench.version(id) };
    assert_eq!(refusal(&bench, &back), "");
    bench.apply(back).unwrap();
}

#[test]
fn published_ports_host_ports_and_containers_share_the_room() {
    let mut bench = two_sites();
    bench.create_service(1, publishing(10_000..26_384));
    bench.create_service(2, publishing(30_000..46_383));
    assert_eq!(create(&bench, publishing(80..81)), "");
    assert!(create(&bench, publishing(80..82)).contains("32769 ports"));

    let interface = Interface { ports: vec![port(80), port(81)], ..Interface::default() };
    let spec = Box::new(AttachmentSpec { interfaces: vec![interface], ..Default::default() });
    let attach = Command::Attach { node: node_id(1), id: TaskId::from_bits(7), spec };
    assert!(refusal(&bench, &attach).contains("32769 ports"));

    let on_host = |number: u16| {
        let mut spec = service(&format!("h{number}"), 1, &[]);
        spec.task.host_ports = vec![port(number)];
        spec
    };
    let first = bench.create_service(3, on_host(80));
    bench.settle();
    assert_eq!(create(&bench, on_host(81)), "", "the other node has room");
    assert_ne!(create(&bench, ServiceSpec { mode: ServiceMode::Global, ..on_host(81) }), "");
    assert_ne!(create(&bench, publishing(81..82)), "");

    bench.apply(Command::RemoveService { id: first }).unwrap();
    assert_eq!(create(&bench, publishing(80..81)), "", "the task is still stopping");
}
