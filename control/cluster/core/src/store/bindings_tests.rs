//! Tests when the store accepts port bindings and `publish_ipv6`, and how they appear in the
//! records that nodes receive.

use mesh_types::{
    record::RecordSet,
    spec::{Labels, NetworkSpec, ServiceMode},
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, Follower, network, node_id, old_worker, port, service},
    model::{Interface, NodeSpec},
};

/// Checks and applies a command as a manager does. Returns the refusal, or an empty string.
fn propose(bench: &mut Bench, command: Command) -> String {
    let outcome = command.check(&bench.store).and_then(|()| bench.apply(command));
    outcome.err().map(|refusal| refusal.to_string()).unwrap_or_default()
}

fn update(bench: &mut Bench, id: ServiceId, change: impl FnOnce(&mut ServiceSpec)) -> String {
    let (version, mut spec) = (bench.version(id), bench.store.services[&id].spec.clone());
    change(&mut spec);
    propose(bench, Command::UpdateService { id, version, spec: Box::new(spec) })
}

fn bind(bench: &mut Bench, id: ServiceId, label: &str) -> String {
    update(bench, id, |spec| drop(spec.labels.insert(BINDINGS_LABEL.into(), label.into())))
}

fn publish_ipv6(bench: &mut Bench, publish_ipv6: bool) -> String {
    let cluster = bench.store.cluster.clone().unwrap();
    let spec = Box::new(ClusterSpec { publish_ipv6, ..cluster.spec });
    propose(bench, Command::UpdateCluster { version: cluster.meta.version, spec })
}

fn web(bench: &mut Bench) -> ServiceId {
    bench.create_service(1, ServiceSpec { ports: vec![port(8080)], ..service("web", 1, &[]) })
}

/// The bindings of all records that have ports.
fn sent(records: &RecordSet) -> Vec<String> {
    let services = records.services.values().map(|it| &it.bindings);
    let endpoints = records.endpoints.values().filter(|it| !it.host_ports.is_empty());
    services.chain(endpoints.map(|it| &it.bindings)).map(ToString::to_string).collect()
}

#[test]
fn bindings_and_old_nodes_exclude_each_other() {
    let mut bench = Bench::at_level(2, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(3))).unwrap();
    bench.node_level(1, Level::OWN);
    let refused = web(&mut bench);
    for message in [bind(&mut bench, refused, "127.0.0.1"), publish_ipv6(&mut bench, true)] {
        assert!(message.contains("on all nodes: upgrade meshd on n2"), "{message}");
    }

    let mut bench = Bench::with_nodes(1);
    let web = web(&mut bench);
    assert_eq!(bind(&mut bench, web, "127.0.0.1"), "");
    let join = Command::AddNode(Box::new(old_worker(2)));
    assert!(
        bench
            .apply(join.clone())
            .unwrap_err()
            .to_string()
            .contains("ports on chosen addresses (web)")
    );
    assert_eq!(update(&mut bench, web, |spec| spec.labels.clear()), "");
    bench.apply(join).unwrap();
    let rollback = Command::RollBackService { id: web, version: bench.version(web) };
    assert!(propose(&mut bench, rollback).contains("upgrade meshd on n2"));
}

/// Attaches the container `box` on the first node, and publishes port 8080 on the addresses or
/// links in `places`.
fn attachment(places: &str) -> Command {
    let interface = Interface {
        ifname: "eth0".into(),
        network: "app".into(),
        ports: vec![port(8080)],
        bindings: places.parse().unwrap(),
        ..Interface::default()
    };
    let (container, name) = ("c1".to_owned(), "box".to_owned());
    let spec = AttachmentSpec { container, name, way_out: true, interfaces: vec![interface] };
    Command::Attach { node: node_id(1), id: TaskId::from_bits(0xa77a << 64), spec: Box::new(spec) }
}

fn attachable(bench: &mut Bench) {
    bench.create_network(1, NetworkSpec { attachable: true, ..network("app", None) });
}

#[test]
fn an_attachment_keeps_its_address_or_is_refused() {
    let mut bench = Bench::at_level(2, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(3))).unwrap();
    bench.node_level(1, Level::OWN);
    attachable(&mut bench);
    for places in ["127.0.0.1:8080", "[::]:8080"] {
        let message = propose(&mut bench, attachment(places));
        assert!(message.contains("on all nodes: upgrade meshd on n2"), "{message}");
    }
    assert_eq!(propose(&mut bench, attachment("0.0.0.0:8080")), "");
}

#[test]
fn a_bound_attachment_keeps_old_nodes_out_and_ipv6_on() {
    let mut bench = Bench::with_nodes(1);
    attachable(&mut bench);
    assert!(propose(&mut bench, attachment("[::1]")).contains("container box cannot publish on"));
    assert_eq!(publish_ipv6(&mut bench, true), "");
    assert_eq!(propose(&mut bench, attachment("[::1]")), "");
    assert_eq!(sent(Follower::default().follow(&bench.store)), ["[::1]"]);
    assert!(publish_ipv6(&mut bench, false).ends_with("first stop the containers box"));
    let join = Command::AddNode(Box::new(old_worker(2)));
    assert!(
        bench
            .apply(join.clone())
            .unwrap_err()
            .to_string()
            .contains("ports on chosen addresses (box)")
    );
    assert_eq!(propose(&mut bench, attachment("0.0.0.0")), "");
    bench.apply(join).unwrap();
}

#[test]
fn a_label_of_an_earlier_release_has_no_effect_until_it_is_set_again() {
    for label in ["true", "no such thing", "[::1]:1"] {
        let mut bench = Bench::at_level(2, Level::FIRST);
        let mut spec = ServiceSpec { ports: vec![port(8080)], ..service("web", 1, &[]) };
        spec.labels.insert(BINDINGS_LABEL.into(), label.into());
        let web = bench.create_service(1, spec);
        for (level, replicas) in [(Level::from(2), 2), (Level::OLDEST, 3)] {
            bench.apply(Command::RaiseLevel(level)).unwrap();
            let mode = ServiceMode::Replicated { replicas };
            assert_eq!(update(&mut bench, web, |spec| spec.mode = mode), "");
        }
        assert!(bench.warnings().contains("--label-rm mesh.publish-on web"));
        (1..=2).for_each(|number| bench.node_level(number, Level::OWN));
        let mut follower = Follower::default();
        assert_eq!(sent(follower.follow(&bench.store)), [""]);
        assert_eq!(bind(&mut bench, web, "eth1"), "");
        assert_eq!(sent(follower.follow(&bench.store)), ["eth1"]);
        let rollback = Command::RollBackService { id: web, version: bench.version(web) };
        assert_eq!(propose(&mut bench, rollback), "");
        assert_eq!(sent(follower.follow(&bench.store)), [""]);
    }
}

#[test]
fn host_ports_follow_the_label_and_stay_bound_until_their_task_ends() {
    for is_removed in [false, true] {
        let (mut bench, mut follower) = (Bench::with_nodes(1), Follower::default());
        let mut spec = service("web", 1, &[]);
        spec.task.host_ports = vec![port(8080)];
        let id = bench.create_service(1, spec);
        bench.run();
        assert_eq!(sent(follower.follow(&bench.store)), [""]);
        assert_eq!(bind(&mut bench, id, "127.0.0.1:8080"), "");
        assert_eq!(sent(follower.follow(&bench.store)), ["127.0.0.1:8080"]);
        let message = match is_removed {
            true => propose(&mut bench, Command::RemoveService { id }),
            false => update(&mut bench, id, |spec| {
                spec.task.host_ports = vec![port(9090)];
                spec.labels.insert(BINDINGS_LABEL.into(), "127.0.0.1:9090".into());
            }),
        };
        assert_eq!(message, "");
        assert_eq!(sent(follower.follow(&bench.store)), ["127.0.0.1:8080"]);
        bench.run();
        let expected = Vec::from_iter((!is_removed).then_some("127.0.0.1:9090"));
        assert_eq!(sent(follower.follow(&bench.store)), expected);
    }
}

#[test]
fn publish_ipv6_reaches_the_ingress_record_and_guards_ipv6_bindings() {
    let (mut bench, mut follower) = (Bench::with_nodes(1), Follower::default());
    let web = web(&mut bench);
    let mut is_sent = |bench: &Bench| follower.follow(&bench.store).ingress().unwrap().publish_ipv6;
    assert!(!is_sent(&bench));
    assert!(bind(&mut bench, web, "[::1]").contains("`meshctl swarm update --publish-ipv6`"));
    assert_eq!(publish_ipv6(&mut bench, true), "");
    assert!(is_sent(&bench));
    assert_eq!(bind(&mut bench, web, "[::1]"), "");
    assert!(publish_ipv6(&mut bench, false).ends_with("label mesh.publish-on of web"));
    assert_eq!(update(&mut bench, web, |spec| spec.labels.clear()), "");

    assert_eq!(publish_ipv6(&mut bench, false), "");
    assert!(!is_sent(&bench));
}

#[test]
fn a_node_record_has_ipv6_and_the_labels_of_both_kinds() {
    let mut bench = Bench::with_ipv6_nodes(1, ClusterSpec::default());
    let labels = |pairs: &[(&str, &str)]| {
        Labels::from_iter(pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())))
    };
    bench.describe(1, |description| {
        description.engine_labels = labels(&[("zone", "a"), ("disk", "ssd")])
    });
    let node = bench.store.nodes[&node_id(1)].clone();
    let spec = NodeSpec { labels: labels(&[("zone", "b")]), ..node.spec };
    bench.apply(Command::UpdateNode { id: node.id, version: node.meta.version, spec }).unwrap();
    let mut follower = Follower::default();
    let record = &follower.follow(&bench.store).nodes[&node.number];
    assert_eq!((record.ipv6, &record.labels), (true, &labels(&[("zone", "b"), ("disk", "ssd")])));
}

#[test]
fn a_service_that_disables_ipv6_is_published_on_ipv4_alone() {
    let mut bench = Bench::with_ipv6_nodes(1, ClusterSpec::default());
    let spec = ServiceSpec { ports: vec![port(8080)], ..service("vpn", 1, &[]) };
    let id = bench.create_service(1, spec);
    let mut published = bench.store.services[&id].clone();
    assert!(published.answers_at().is_empty());
    let name = "net.ipv6.conf.all.disable_ipv6".to_owned();
    published.spec.task.container.sysctls.insert(name, "1".to_owned());
    assert_eq!(published.answers_at(), "0.0.0.0".parse::<Bindings>().unwrap());
    published.binds = true;
    for (label, places) in [("127.0.0.1:9", "127.0.0.1:9,0.0.0.0"), ("127.0.0.1", "127.0.0.1")] {
        published.spec.labels.insert(BINDINGS_LABEL.to_owned(), label.to_owned());
        assert_eq!(published.answers_at().to_string(), places);
    }
}
