//! Tests how the store handles attachments (containers that join a cluster network without being
//! tasks), and the records that it derives from them.

use mesh_types::{
    Revision,
    record::{EndpointState, NO_SERVICE, RecordSet},
    spec::NetworkSpec,
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, network, node_id, port, service, service_id},
    level::Level,
    model::{NodeState, NodeStatus, Silent},
    stream::{NodeTasks, RecordLog},
};

/// Two nodes, and the attachable networks `app` (five free addresses) and `db`.
fn bench() -> (Bench, NetworkId) {
    let mut bench = Bench::with_nodes(2);
    let open = |name, subnet| NetworkSpec { attachable: true, ..network(name, Some(subnet)) };
    let app = bench.create_network(1, open("app", "10.9.0.0/29"));
    bench.create_network(2, NetworkSpec { internal: true, ..open("db", "10.9.1.0/24") });
    (bench, app)
}

fn on(network: &str) -> Interface {
    Interface { ifname: format!("to-{network}"), network: network.into(), ..Interface::default() }
}

fn id(number: u128) -> TaskId {
    TaskId::from_bits(0xa77a << 64 | number)
}

fn command(node: u128, number: u128, interfaces: Vec<Interface>) -> Command {
    let (container, name) = (format!("c{number}"), format!("box{number}"));
    let spec = Box::new(AttachmentSpec { container, name, way_out: true, interfaces });
    Command::Attach { node: node_id(node), id: id(number), spec }
}

fn attach(bench: &mut Bench, number: u128, interfaces: Vec<Interface>) -> Vec<EndpointLease> {
    bench.apply(command(2, number, interfaces)).unwrap();
    bench.store.attachments[&id(number)].leases.clone()
}

#[track_caller]
fn assert_refused(bench: &mut Bench, command: Command, expected: &str) {
    let before = bench.store.clone();
    let message = bench.apply(command).unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
    assert_eq!(Store { revision: before.revision, ..bench.store.clone() }, before);
}

/// The records that a node receives.
fn records(store: &Store, node: u128) -> RecordSet {
    let (mut log, mut set) = (RecordLog::default(), RecordSet::default());
    log.update(store);
    let scopes = NodeTasks::new(node_id(node)).scopes(store);
    set.apply(log.delta(Revision::MIN, &BTreeSet::new(), &scopes));
    set
}

#[test]
fn interfaces_keep_their_leases_while_others_come_and_go() {
    let (mut bench, app) = bench();
    let inside = attach(&mut bench, 1, vec![on("db")]);
    assert_eq!(inside.len(), 1, "an internal network has no way out");
    let both = attach(&mut bench, 1, vec![on("db"), on("app")]);
    let names: Vec<String> = both.iter().map(EndpointLease::ifname).collect();
    assert_eq!(
        (&both[0], names),
        (&inside[0], ["to-db", "to-app", "gw0"].map(String::from).into())
    );
    assert_eq!(attach(&mut bench, 1, vec![on("db"), on("app")]), both);
    let rest = attach(&mut bench, 1, vec![on("app")]);
    assert_eq!((rest[0].endpoint, &rest[1]), (both[1].endpoint, &both[2]));
    assert_refused(
        &mut bench,
        Command::RemoveNetwork { id: app },
        "in use by container box1 on node",
    );
    for _ in 0..2 {
        bench.apply(Command::Detach { node: node_id(2), id: id(1) }).unwrap();
    }
    assert!(bench.store.networks.values().all(|network| network.usage().1 == 0));
    assert!(bench.store.local_gateways.is_empty() && bench.store.attachments.is_empty());
}

#[test]
fn attachments_belong_to_one_node_and_are_removed_with_it() {
    let (mut bench, app) = bench();
    attach(&mut bench, 1, vec![on("app")]);
    assert_refused(&mut bench, command(1, 1, vec![on("db")]), "is not an attachment of node");
    bench.apply(Command::Detach { node: node_id(1), id: id(1) }).unwrap();
    assert_eq!(bench.store.attached_to(app).count(), 1);
    bench.apply(Command::RemoveNode { id: node_id(2), force: true }).unwrap();
    assert_eq!((bench.store.attachments.len(), bench.store.networks[&app].usage().1), (0, 0));
}

#[test]
fn invalid_attachments_are_rejected_with_the_remedy() {
    let (mut bench, _) = bench();
    bench.create_network(3, network("closed", None));
    bench.create_service(1, service("elsewhere", 0, &[]));
    let with_address = |address: &str| Interface { address: address.parse().ok(), ..on("app") };
    let serving = |service: &str| Interface { service: Some(service.into()), ..on("app") };
    assert_eq!(
        attach(&mut bench, 1, vec![with_address("10.9.0.4")])[0].address.to_string(),
        "10.9.0.4/29"
    );
    for (interfaces, expected) in [
        (vec![on("nosuch")], "network create --attachable nosuch"),
        (vec![on("closed")], "not manually attachable"),
        (vec![on("ingress")], "carries the published ports"),
        (vec![on("db"), with_address("10.9.0.4")], "taken by a task or a container"),
        (vec![with_address("10.9.0.1")], "taken by the gateway"),
        (vec![with_address("10.9.0.7")], "not a host address"),
        (vec![with_address("::a09:3")], "not a host address"),
        (vec![serving("nosuch")], "service nosuch not found"),
        (vec![serving("elsewhere")], "--network-add app elsewhere"),
        (vec![Interface { aliases: vec!["a b".into()], ..on("app") }], "`a b` is not a valid name"),
        (vec![Interface { aliases: vec!["a".into(); 33], ..on("app") }], "at most 32"),
        (
            vec![Interface { mac: "01:00:5e:00:00:01".parse().ok(), ..on("app") }],
            "not a unicast MAC",
        ),
        (vec![Interface { ifname: "gw0".into(), ..on("app") }], "gw0 is taken"),
        (vec![on("app"), on("APP")], "only one interface there"),
        (vec![Interface { aliases: vec!["web.app".into()], ..on("app") }], "without dots"),
        (Vec::new(), "needs a network"),
    ] {
        assert_refused(&mut bench, command(2, 2, interfaces), expected);
    }
    (2..6).for_each(|number| drop(attach(&mut bench, number, vec![on("app")])));
    assert_refused(&mut bench, command(2, 6, vec![on("app")]), "no free address on network app");
    assert!(matches!(bench.store.takes_attachments("app", None), Err(Rejection::Exhausted(_))));
}

#[test]
fn a_port_of_a_node_has_one_owner() {
    let (mut bench, _) = bench();
    let with_port = |number| vec![Interface { ports: vec![port(number)], ..on("app") }];
    let leases = attach(&mut bench, 1, with_port(8080));
    assert!(matches!(leases[1].kind, InterfaceKind::IngressGateway { .. }));
    assert_eq!(attach(&mut bench, 1, with_port(8080)), leases);
    assert_refused(&mut bench, command(2, 2, with_port(8080)), "in use by container box1");
    assert_refused(&mut bench, command(2, 2, with_port(2377)), "in use by mesh itself");
    bench.apply(command(1, 2, with_port(8080))).unwrap();
    let mut web = service("web", 0, &[]);
    web.ports = vec![port(8080)];
    let create = Command::CreateService { id: service_id(1), spec: Box::new(web.clone()) };
    assert_refused(&mut bench, create, "in use by container box");
    web.ports = vec![port(81)];
    bench.create_service(1, web);
    assert_refused(&mut bench, command(2, 3, with_port(81)), "in use by service web");
}

#[test]
fn records_have_the_attachments_names_and_service() {
    let (mut bench, app) = bench();
    let web = bench.create_service(1, service("web", 0, &[app]));
    let serving = Interface { service: Some("web".into()), aliases: vec!["a".into()], ..on("app") };
    for (starting, state) in [(true, EndpointState::Starting), (false, EndpointState::Ready)] {
        attach(&mut bench, 1, vec![Interface { starting, ..serving.clone() }]);
        let known = records(&bench.store, 2);
        let backends: Vec<_> = known.backends(app, web).map(|it| (it.state, &it.aliases)).collect();
        assert_eq!(backends, [(state, &vec!["box1".to_owned(), "a".to_owned()])]);
    }
    assert!(records(&bench.store, 1).endpoints.is_empty(), "it has nothing on that network");
    attach(&mut bench, 2, vec![on("app")]);
    assert_eq!(records(&bench.store, 2).backends(app, NO_SERVICE).count(), 1);
    bench.apply(Command::RemoveService { id: web }).unwrap();
    attach(&mut bench, 1, vec![serving, on("db")]);
}

#[test]
fn ports_are_inactive_while_all_networks_are_internal() {
    let (mut bench, _) = bench();
    let mapped = |network| Interface { ports: vec![port(80)], ..on(network) };
    let inside = attach(&mut bench, 1, vec![mapped("db")]);
    assert_eq!(attach(&mut bench, 1, vec![mapped("db"), mapped("app")]).len(), 3);
    assert_eq!((inside.len(), attach(&mut bench, 1, vec![mapped("db")])), (1, inside));
}

#[test]
fn half_of_the_ingress_network_stays_for_services() {
    let (mut bench, _) = bench();
    // At this level the ingress network cannot grow.
    bench.store.level = Level::from(2);
    let wide = NetworkSpec { attachable: true, ..network("wide", Some("10.8.0.0/16")) };
    bench.create_network(3, wide);
    let mapped = |number: u16| vec![Interface { ports: vec![port(1000 + number)], ..on("wide") }];
    (0..127).for_each(|number| drop(attach(&mut bench, number.into(), mapped(number))));
    assert_refused(&mut bench, command(2, 127, mapped(127)), "the rest is for services");
    attach(&mut bench, 0, mapped(0));
    attach(&mut bench, 127, vec![on("wide")]);
}

#[test]
fn attachments_drain_when_their_packets_stop_and_not_when_their_daemon_does() {
    let (mut bench, _) = bench();
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    attach(&mut bench, 1, vec![on("db")]);
    let (mut log, mut set) = (RecordLog::default(), RecordSet::default());
    let (scopes, mut held) = (NodeTasks::new(node_id(2)).scopes(&bench.store), BTreeSet::new());
    for (state, silent, expected) in [
        (NodeState::Ready, Silent::Nothing, EndpointState::Ready),
        (NodeState::Disconnected, Silent::Daemon, EndpointState::Ready),
        (NodeState::Disconnected, Silent::Both, EndpointState::Draining),
        (NodeState::Down, Silent::Both, EndpointState::Draining),
        (NodeState::Disconnected, Silent::DataPath, EndpointState::Draining),
        (NodeState::Ready, Silent::Nothing, EndpointState::Ready),
    ] {
        let lost = state == NodeState::Down;
        bench.set_node_status(2, NodeStatus { state, lost, silent, ..NodeStatus::default() });
        log.update(&bench.store);
        set.apply(log.delta(set.revision, &held, &scopes));
        held.clone_from(&scopes);
        assert_eq!(set.endpoints.values().map(|it| it.state).collect::<Vec<_>>(), [expected]);
        assert_eq!(set.nodes.values().filter(|node| node.lost).count(), usize::from(lost));
    }
}
