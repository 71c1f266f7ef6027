//! A cluster never admits both a feature and a node that is too old for it, and warns if a
//! downgrade brings the two together.

use mesh_types::{
    Protocol, TaskId,
    spec::{NetworkSpec, PortSpec},
};

use super::*;
use crate::{
    command::{Command, Outcome},
    fixtures::{Bench, network, node_id, old_worker, service, service_id},
    model::{AttachmentSpec, Interface},
};

const SCTP: PortSpec = PortSpec { protocol: Protocol::Sctp, target: 3868, published: 3868 };

#[track_caller]
fn assert_refused(outcome: Result<Outcome, Rejection>, expected: &str) {
    let message = outcome.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

fn join_old(bench: &mut Bench) -> Result<Outcome, Rejection> {
    bench.apply(Command::AddNode(Box::new(old_worker(3))))
}

fn attach(port: PortSpec) -> Command {
    let (ifname, network) = ("eth0".to_owned(), "app".to_owned());
    let interfaces = vec![Interface { ifname, network, ports: vec![port], ..Interface::default() }];
    let (container, name) = ("c".to_owned(), "box".to_owned());
    let spec = Box::new(AttachmentSpec { container, name, way_out: true, interfaces });
    Command::Attach { node: node_id(1), id: TaskId::from_bits(7), spec }
}

#[test]
fn sctp_and_old_nodes_exclude_each_other() {
    let mut on_mesh = service("web", 1, &[]);
    let mut on_host = on_mesh.clone();
    (on_mesh.ports, on_host.task.host_ports) = (vec![SCTP], vec![SCTP]);
    let create = |spec| Command::CreateService { id: service_id(1), spec: Box::new(spec) };
    for command in [create(on_mesh), create(on_host), attach(SCTP)] {
        let mut bench = Bench::with_nodes(2);
        bench.create_network(1, NetworkSpec { attachable: true, ..network("app", None) });
        assert_refused(bench.apply(attach(PortSpec { published: 1, ..SCTP })), "checksum");
        bench.node_level(2, Level::from(2));
        let expected = "an SCTP port needs this version on all nodes: upgrade meshd on n2";
        assert_refused(bench.apply(command.clone()), expected);
        bench.node_level(2, Level::OWN);
        bench.apply(command).unwrap();
        assert_refused(join_old(&mut bench), "n3 is too old for a cluster with SCTP ports");
    }
}

#[test]
fn old_nodes_wait_for_the_last_sctp_task_and_then_prevent_a_rollback() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("web", 1, &[]);
    spec.task.host_ports = vec![SCTP];
    let id = bench.create_service(1, spec);
    bench.run();
    bench.update_service(id, |spec| spec.task.host_ports.clear()).unwrap();
    assert_refused(join_old(&mut bench), "SCTP ports (web)");
    bench.run();
    join_old(&mut bench).unwrap();
    let version = bench.version(id);
    assert_refused(bench.apply(Command::RollBackService { id, version }), "upgrade meshd on n3");
}
