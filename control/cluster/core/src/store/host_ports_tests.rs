//! Host ports: placement, updates and conflicts.

use mesh_types::{spec::UpdateOrder, task::TaskState};

use super::*;
use crate::{
    command::{Command, NodeReport},
    fixtures::{Bench, port, service, service_id},
    level::Level,
    model::{Node, NodeDescription},
};

fn cluster(nodes: u8) -> Bench {
    let mut bench = Bench::at_level(nodes, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    let report = |node: &Node| {
        let description = NodeDescription { level: Level::OWN, ..node.description.clone() };
        NodeReport { id: node.id, status: None, description: Some(description) }
    };
    bench.apply(Command::ReportNodes(bench.store.nodes.values().map(report).collect())).unwrap();
    bench
}

fn publishing(name: &str, replicas: u64, published: u16) -> ServiceSpec {
    let mut spec = service(name, replicas, &[]);
    spec.task.host_ports.push(port(published));
    spec.update.order = UpdateOrder::StartFirst;
    spec
}

fn held(bench: &Bench, id: ServiceId) -> BTreeSet<u16> {
    bench.live(id).iter().flat_map(|task| &task.host_ports).map(|port| port.published).collect()
}

#[test]
fn a_port_has_one_place_on_each_node() {
    let mut bench = cluster(3);
    let first = bench.create_service(1, publishing("first", 2, 80));
    let second = bench.create_service(2, publishing("second", 3, 80));
    bench.run();
    assert_eq!((bench.running(first), bench.running(second)), (2, 1));
    let waiting = bench.live(second).into_iter().find(|task| task.node.is_none()).unwrap();
    assert_eq!(waiting.status.err, "no suitable node (host-mode port already in use on 3 nodes)");
    bench.apply(Command::RemoveService { id: first }).unwrap();
    bench.run();
    assert_eq!(bench.running(second), 3);
    bench.apply(Command::RemoveService { id: second }).unwrap();
    bench.run();
    assert!(bench.store.host_ports.is_empty());
}

#[test]
fn a_successor_starts_first_unless_it_binds_the_port_itself() {
    for host_network in [false, true] {
        let mut bench = cluster(1);
        let mut spec = publishing("web", 1, 80);
        spec.task.host_network = host_network;
        let web = bench.create_service(1, spec);
        bench.run();
        let old = bench.live(web)[0].id;
        assert_eq!(bench.store.tasks[&old].leases.is_empty(), host_network);
        bench.update_service(web, |spec| spec.task.force_update = 1).unwrap();
        bench.settle();
        let new = bench.live(web).into_iter().find(|task| task.id != old).unwrap().clone();
        assert_eq!(new.node.is_none(), host_network);
        assert_eq!(bench.store.tasks[&old].desired > TaskState::Running, host_network);
        bench.run();
        assert_eq!((bench.running(web), bench.live(web)[0].id), (1, new.id));
    }
}

#[test]
fn a_task_serves_on_while_its_successors_port_is_in_use() {
    let mut bench = cluster(1);
    let web = bench.create_service(1, publishing("web", 1, 80));
    bench.create_service(2, publishing("other", 1, 81));
    bench.run();
    bench.update_service(web, |spec| spec.task.host_ports = vec![port(81)]).unwrap();
    bench.run();
    assert_eq!((bench.running(web), held(&bench, web)), (1, [80].into()));
}

#[test]
fn chosen_ports_differ_and_outlast_an_update() {
    let mut bench = cluster(1);
    let web = bench.create_service(1, publishing("web", 3, 0));
    bench.run();
    let before = held(&bench, web);
    assert!(
        before.len() == 3 && before.iter().all(|port| DYNAMIC_PORTS.contains(port)),
        "{before:?}"
    );
    bench.update_service(web, |spec| spec.task.force_update = 1).unwrap();
    bench.run();
    assert!(bench.live(web).iter().all(|task| task.spec.force_update == 1));
    assert_eq!(held(&bench, web), before);
}

#[test]
fn tasks_wait_when_no_port_is_left_to_choose() {
    let mut bench = cluster(1);
    let ports = DYNAMIC_PORTS.skip(2).map(port).collect();
    bench.create_service(1, ServiceSpec { ports, ..service("wide", 0, &[]) });
    let web = bench.create_service(2, publishing("web", 3, 0));
    bench.run();
    assert_eq!((bench.running(web), held(&bench, web)), (2, [61_000, 61_001].into()));
}

#[test]
fn the_mesh_and_a_host_never_have_the_same_port() {
    let mut bench = cluster(1);
    let on_mesh = |name, at| ServiceSpec { ports: vec![port(at)], ..service(name, 0, &[]) };
    bench.create_service(1, publishing("host", 0, 30_000));
    let mesh = bench.create_service(2, on_mesh("mesh", 0));
    assert_eq!(bench.store.services[&mesh].ports, [port(30_001)]);
    for (spec, expected) in [
        (on_mesh("x", 30_000), "as a host-published port"),
        (publishing("x", 1, 30_001), "as an ingress port"),
        (publishing("x", 1, 2377), "used by mesh itself"),
        (ServiceSpec { ports: vec![port(80)], ..publishing("x", 1, 80) }, "duplicate"),
    ] {
        let create = Command::CreateService { id: service_id(3), spec: Box::new(spec) };
        let message = bench.apply(create).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn the_mesh_cannot_take_a_dynamic_host_port_until_its_task_ends() {
    let mut bench = cluster(1);
    let host = bench.create_service(1, publishing("host", 1, 0));
    bench.run();
    let chosen = bench.live(host)[0].host_ports[0];
    let spec = Box::new(ServiceSpec { ports: vec![chosen], ..service("mesh", 0, &[]) });
    let create = Command::CreateService { id: service_id(2), spec };
    let message = bench.apply(create.clone()).unwrap_err().to_string();
    assert!(message.contains("in use by service 'host'"), "{message}");
    bench.update_service(host, |spec| spec.task.host_ports.clear()).unwrap();
    bench.run();
    bench.apply(create).unwrap();
}
