//! Tests when a nearly full network gets another subnet, which subnet it gets, and the errors if it
//! cannot get one.

use mesh_types::{
    ServiceId, TaskId,
    spec::{NetworkSpec, ServiceSpec},
};

use super::*;
use crate::{
    command::{Command, Proposal},
    fixtures::{Bench, Follower, network, node_id, old_worker, port, service, service_id},
    model::{AttachmentSpec, ClusterSpec, Interface},
};

/// A cluster whose subnets have five addresses for tasks and VIPs.
fn small(pool: &str) -> Bench {
    let address_pools = vec![pool.parse().unwrap()];
    Bench::with_ipv6_nodes(
        2,
        ClusterSpec { address_pools, subnet_len: 29, ..ClusterSpec::default() },
    )
}

fn publish(bench: &mut Bench, replicas: u64) -> ServiceId {
    bench.create_service(1, ServiceSpec { ports: vec![port(80)], ..service("web", replicas, &[]) })
}

fn ranges(network: &Network) -> Vec<String> {
    network.subnets().map(|subnet| subnet.range.to_string()).collect()
}

#[test]
fn ingress_takes_1000_tasks_of_one_service() {
    let mut bench = Bench::with_ipv6_nodes(2, ClusterSpec::default());
    let mut follower = Follower::default();
    follower.follow(&bench.store);
    let web = publish(&mut bench, 1000);
    bench.settle();
    let ingress = bench.store.ingress().unwrap();
    assert_eq!(ranges(ingress), ["10.0.0.0/24", "10.0.1.0/24", "10.0.2.0/23", "10.0.4.0/22"]);
    assert_eq!(ingress.usage(), (2036, 1001));
    for task in bench.live(web) {
        let address = task.leases[0].address;
        let subnet = ingress.subnets().find(|it| it.range.contains(address.ip())).unwrap();
        assert!(address.prefix() == subnet.range.prefix() && address.ip() != subnet.gateway);
    }
    assert_eq!(
        follower.follow(&bench.store).networks[&ingress.id].more_subnets,
        ingress.more_subnets
    );
}

#[test]
fn ingress_takes_2000_services() {
    // Use the store directly, because `Bench::apply` would copy it for each command.
    let mut store = Bench::with_ipv6_nodes(1, ClusterSpec::default()).store;
    for number in 0..2000_u16 {
        let mut spec = Box::new(service(&format!("s{number}"), 0, &[]));
        spec.ports = vec![port(10_000 + number)];
        let command = Command::CreateService { id: service_id(number.into()), spec };
        let revision = store.revision.next().unwrap();
        store.apply(revision, &Proposal { now_ms: 0, command }).unwrap();
    }
    assert!(store.services.values().all(|service| service.vips.len() == 1));
}

#[test]
fn a_full_network_grows_once_the_last_node_is_upgraded() {
    let mut bench = small("10.0.0.0/8");
    bench.node_level(2, Level::from(2));
    let web = publish(&mut bench, 8);
    bench.run();
    assert_eq!(bench.running(web), 5);
    let message = bench.warnings();
    assert!(
        message.contains("growing needs this version on all nodes: upgrade meshd on n2"),
        "{message}"
    );
    bench.node_level(2, Level::OWN);
    bench.run();
    assert_eq!((bench.running(web), bench.warnings()), (8, String::new()));
    let old = Command::AddNode(Box::new(old_worker(3)));
    let message = bench.apply(old).unwrap_err().to_string();
    assert!(
        message.contains("too old for a cluster with networks that have grown (ingress)"),
        "{message}"
    );
}

#[test]
fn a_network_grows_inside_a_wide_route_but_not_into_a_link() {
    let mut bench = small("10.0.0.0/27");
    let routes = ["10.0.0.0/8", "10.0.0.8/29"].map(|route| route.parse::<IpNetwork>().unwrap());
    bench.describe(2, |description| description.host_routes.extend(routes));
    let web = publish(&mut bench, 20);
    bench.run();
    let expected = ["10.0.0.0/29", "10.0.0.16/29", "10.0.0.24/29"];
    assert_eq!(ranges(bench.store.ingress().unwrap()), expected);
    assert_eq!(bench.running(web), 15);
    assert!(bench.warnings().contains("the address pools have no free subnet"));
}

#[test]
fn a_network_does_not_grow_over_a_node_that_reports_no_route_to_itself() {
    let mut bench = small("10.0.0.0/8");
    let address: std::net::SocketAddr = "10.0.0.9:2377".parse().unwrap();
    bench.apply(Command::MoveNode { id: node_id(2), address, vtep: address.ip() }).unwrap();
    publish(&mut bench, 4);
    bench.run();
    assert_eq!(ranges(bench.store.ingress().unwrap()), ["10.0.0.0/29", "10.0.0.16/29"]);
}

#[test]
fn a_named_subnet_warns_and_does_not_grow() {
    let mut bench = small("10.0.0.0/8");
    let named = bench.create_network(1, network("named", Some("10.9.0.0/28")));
    let leased = bench.create_network(2, network("leased", None));
    bench.create_service(1, service("web", 10, &[named, leased]));
    bench.run();
    assert_eq!(bench.warnings(), "");
    bench.create_service(2, service("api", 0, &[named]));
    let message = "network named (10.9.0.0/28): at least 90 % of its 13 addresses are in use";
    assert!(bench.warnings().starts_with(message), "{}", bench.warnings());
    assert_eq!([named, leased].map(|id| bench.store.networks[&id].more_subnets.len()), [0, 2]);
}

#[test]
fn attachments_make_their_network_and_ingress_grow() {
    let mut bench = small("10.0.0.0/8");
    bench.create_network(1, NetworkSpec { attachable: true, ..network("app", None) });
    for number in 1..=12_u16 {
        let (ifname, network, ports) = ("eth0".to_owned(), "app".to_owned(), vec![port(number)]);
        let interfaces = vec![Interface { ifname, network, ports, ..Interface::default() }];
        let (container, name) = (format!("c{number}"), "box".to_owned());
        let spec = Box::new(AttachmentSpec { container, name, way_out: true, interfaces });
        let id = TaskId::from_bits(number.into());
        bench.apply(Command::Attach { node: node_id(2), id, spec }).unwrap();
    }
    assert!(bench.store.networks.values().all(|network| network.usage() == (23, 12)));
}
