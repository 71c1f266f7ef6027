//! Tests when the level rises, and which releases may take part in a cluster.

use mesh_types::spec::ServiceSpec;

use super::*;
use crate::{
    fixtures::{Bench, network, new_node, node_id, port, service, service_id},
    model::{NodeState, NodeStatus},
    warnings::{self, Kind},
};

const TOO_OLD: Level = Level(Level::OLDEST.0 - 1);

fn members(levels: &[(u64, Level)]) -> BTreeMap<NodeNumber, Level> {
    let member = |(number, level): &(u64, Level)| (NodeNumber::new(*number).unwrap(), *level);
    levels.iter().map(member).collect()
}

fn set_hold(bench: &mut Bench, is_held: bool) {
    let cluster = bench.store.cluster.clone().unwrap();
    let mut spec = Box::new(cluster.spec);
    spec.labels.insert(HOLD_LABEL.into(), is_held.to_string());
    bench.apply(Command::UpdateCluster { version: cluster.meta.version, spec }).unwrap();
}

/// A cluster of the last release, whose only manager has been upgraded.
fn upgrading(nodes: u8) -> Bench {
    let mut bench = Bench::at_level(nodes, Level::OLDEST);
    bench.node_level(1, Level::OWN);
    bench.memory.members = members(&[(1, Level::OWN)]);
    bench
}

#[test]
fn the_level_rises_once_every_node_has_it() {
    let mut bench = upgrading(3);
    bench.node_level(2, Level::OWN);
    bench.node_state(3, NodeState::Down);
    bench.settle();
    assert_eq!(bench.store.level, Level::OLDEST, "a worker that is down may return");

    bench.set_node_status(3, NodeStatus::left());
    bench.settle();
    assert_eq!(bench.store.level, Level::OWN);

    bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
    assert_eq!(bench.store.level, Level::OWN, "the level never falls");
}

#[test]
fn what_is_new_is_refused_with_what_keeps_the_level_down() {
    let mut bench = upgrading(3);
    let refusal = |bench: &Bench| bench.store.check_current("this").unwrap_err().to_string();
    assert!(refusal(&bench).contains(": upgrade meshd on n2, n3. See"), "{}", refusal(&bench));

    set_hold(&mut bench, true);
    bench.node_level(2, Level::OWN);
    bench.node_level(3, Level::OWN);
    bench.settle();
    assert!(refusal(&bench).contains(": release the hold"), "{}", refusal(&bench));

    set_hold(&mut bench, false);
    bench.settle();
    assert_eq!(bench.store.check_current("this"), Ok(()));
}

#[test]
fn the_level_waits_for_each_member_of_raft() {
    let mut bench = upgrading(2);
    bench.node_level(2, Level::OWN);
    bench.apply(Command::AddNode(Box::new(new_node(3, Role::Manager)))).unwrap();
    let next = |levels| next(&bench.store, &members(levels));
    let old = Level::OLDEST;
    let new = Level::OWN;

    let all = [(1, new), (3, new)];
    assert_eq!(next(&all), Some(new));

    let downgraded = [(1, new), (3, old)];
    assert_eq!(next(&downgraded), None, "the store does not show the downgrade yet");

    let joining = [(1, new)];
    assert_eq!(next(&joining), None, "a manager has yet to join raft");

    let leaving = [(1, new), (2, new), (3, new)];
    assert_eq!(next(&leaving), None, "a leaving manager still gets the log");
}

#[test]
fn a_held_level_rises_only_after_its_release() {
    let mut bench = upgrading(1);
    set_hold(&mut bench, true);
    bench.settle();
    assert_eq!(bench.store.level, Level::OLDEST);

    set_hold(&mut bench, false);
    bench.settle();
    assert_eq!(bench.store.level, Level::OWN);

    set_hold(&mut bench, true);
    assert_eq!(bench.store.held_level(), Some(Level::OWN), "a late hold lowers nothing");
}

#[test]
fn an_old_store_takes_no_write_until_most_managers_are_upgraded() {
    let mut bench = Bench::at_level(2, Level::FIRST);
    set_hold(&mut bench, true);
    let web = bench.create_service(1, service("web", 1, &[]));
    let write = Command::CreateService { id: service_id(2), spec: Box::new(service("a", 1, &[])) };

    bench.memory.members = members(&[(1, Level::OWN), (2, TOO_OLD), (3, TOO_OLD)]);
    bench.settle();
    assert_eq!(bench.store.level, Level::FIRST);
    assert!(bench.live(web).is_empty(), "the leader has written a task");
    let refusal = bench.store.check_writable(&write).unwrap_err().to_string();
    assert!(refusal.contains("most managers run 0.5 or later"), "{refusal}");

    bench.memory.members = members(&[(1, Level::OWN), (2, Level::OLDEST), (3, TOO_OLD)]);
    bench.settle();
    assert_eq!(bench.store.level, Level::OLDEST, "no hold keeps a store below the last release");
    assert_eq!(bench.store.check_writable(&write), Ok(()));
}

#[test]
fn a_node_joins_only_with_the_level_of_the_cluster() {
    for (cluster, node, is_admitted) in [
        (Level::OLDEST, TOO_OLD, false),
        (Level::OLDEST, Level::OLDEST, true),
        (Level::OLDEST, Level::OWN, true),
        (Level::OWN, Level::OLDEST, false),
        (Level::OWN, Level::OWN, true),
    ] {
        let mut worker = new_node(2, Role::Worker);
        worker.description.level = node;
        let checked = Command::AddNode(Box::new(worker)).check(&Bench::at_level(1, cluster).store);

        assert_eq!(checked.is_ok(), is_admitted, "a node of {node} at level {cluster}");
        if let Err(refusal) = checked {
            let expected = format!("node n2 is too old: this cluster needs release 0.{cluster}");
            assert!(refusal.to_string().contains(&expected), "{refusal}");
        }
    }
}

#[test]
fn a_member_that_is_too_old_is_named_and_keeps_its_tasks_but_gets_no_more() {
    let mut bench = Bench::at_level(2, Level::OLDEST);
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.run();
    let on_second = |bench: &Bench, id| {
        bench.live(id).iter().filter(|task| task.node == Some(node_id(2))).count()
    };

    bench.node_level(2, TOO_OLD);
    let later = bench.create_service(2, service("later", 2, &[]));
    bench.run();
    assert_eq!([on_second(&bench, web), on_second(&bench, later)], [1, 0]);

    let warnings = warnings::of_nodes(&bench.store, None);
    let warning = warnings.iter().find(|warning| warning.kind == Kind::OldNode.name()).unwrap();
    assert!(warning.text.contains("node n2 is too old"), "{}", warning.text);
}

#[test]
fn a_service_keeps_the_gateway_interface_of_the_level_that_created_it() {
    let published =
        |name, number| ServiceSpec { ports: vec![port(number)], ..service(name, 1, &[]) };
    let vpn = |name, network, env: &str| {
        let mut spec = service(name, 1, &[network]);
        spec.task.container.cap_add.insert("CAP_NET_ADMIN".into());
        spec.task.env.push(env.into());
        spec
    };
    let names = |bench: &mut Bench, id| {
        bench.run();
        let leases = &bench.live(id)[0].leases;
        leases.iter().map(|lease| lease.ifname()).collect::<Vec<_>>().join(" ")
    };

    let mut bench = Bench::at_level(1, Level(2));
    let app = bench.create_network(1, network("app", None));
    let old = bench.create_service(1, published("old", 8080));
    bench.apply(Command::RaiseLevel(Level(3))).unwrap();
    let old_vpn = bench.create_service(2, vpn("old-vpn", app, "A=b"));
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    bench.node_level(1, Level::OWN);

    assert_eq!(names(&mut bench, old_vpn), "eth0 gw0");
    assert_eq!(names(&mut bench, old), "gw0");
    bench.update_service(old, |spec| spec.task.force_update += 1).unwrap();
    assert_eq!(names(&mut bench, old), "gw0");
    let version = bench.store.services[&old].meta.version;
    bench.apply(Command::RollBackService { id: old, version }).unwrap();
    assert_eq!(names(&mut bench, old), "gw0");

    let mut tuned = service("tuned", 1, &[]);
    tuned.task.container.sysctls.insert("net.ipv4.conf.gw0.arp_ignore".into(), "1".into());
    let cases = [
        (published("ports", 8081), "eth0"),
        (service("alone", 1, &[]), "eth0"),
        (service("joined", 1, &[app]), "eth0 gw0"),
        (tuned, "gw0"),
        (vpn("vpn", app, "A=b"), "eth0 eth1"),
        (vpn("adapted", app, "DEVICE=gw0"), "eth0 gw0"),
    ];
    for (number, (spec, expected)) in (3..).zip(cases) {
        let id = bench.create_service(number, spec);
        assert_eq!(names(&mut bench, id), expected, "service {number}");
    }
}
