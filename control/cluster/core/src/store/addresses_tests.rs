//! Checks that a node behind NAT can join only if all nodes support NAT, and gets only tasks that
//! it can run. The tests apply commands and run the leader's loops on a small store.

use std::collections::BTreeSet;

use mesh_types::{
    Revision,
    record::{Record, Scope},
    spec::{NetworkSpec, ServiceMode, ServiceSpec},
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, network, new_node, node_id, old_worker, port, service},
    leader::why,
    model::{NodeSpec, NodeStatus, Silent},
    stream::RecordLog,
    warnings::{self, Kind, NodeWarning},
};

/// A worker behind NAT whose public address is 192.0.2.`public`. All such workers have the same
/// private address.
fn behind_nat(number: u8, public: u8, outbound_only: bool) -> NewNode {
    let (mut new, private) = (new_node(number, Role::Worker), IpAddr::from([192, 168, 1, 5]));
    new.vtep = [192, 0, 2, public].into();
    new.address.set_ip(new.vtep);
    new.description.level = Level::OWN;
    new.description.nat = Some(Nat { address: private, vtep: private, outbound_only });
    new
}

fn add(bench: &mut Bench, new: NewNode) -> Result<Outcome, Rejection> {
    bench.apply(Command::AddNode(Box::new(new)))
}

/// Node 1 is a manager, and node 2 is outbound-only.
fn with_outbound_only_node() -> Bench {
    let mut bench = Bench::with_nodes(1);
    add(&mut bench, behind_nat(2, 2, true)).unwrap();
    bench.node_state(2, NodeState::Ready);
    bench
}

#[track_caller]
fn assert_refused(outcome: Result<Outcome, Rejection>, fragments: &[&str]) {
    let message = outcome.unwrap_err().to_string();
    assert!(fragments.iter().all(|word| message.contains(word)), "{message}");
}

#[test]
fn nat_and_old_nodes_exclude_each_other() {
    for (outbound_only, expected) in [(true, "outbound-only"), (false, "1:1 NAT")] {
        let nat = behind_nat(4, 4, outbound_only);
        let mut bench = Bench::with_nodes(3);
        bench.node_level(2, Level::from(2));
        bench.node_level(3, Level::FIRST);
        assert_refused(add(&mut bench, nat.clone()), &[expected, "upgrade meshd on n2, n3"]);
        bench.node_level(2, Level::OWN);
        bench.set_node_status(3, NodeStatus::left());
        add(&mut bench, nat).unwrap();
        assert_refused(add(&mut bench, old_worker(5)), &["n5 is too old", "(n4)"]);
        bench.set_node_status(4, NodeStatus::left());
        add(&mut bench, old_worker(5)).unwrap();
    }
}

#[test]
fn outbound_only_nodes_share_their_routers_address() {
    let mut bench = with_outbound_only_node();
    add(&mut bench, behind_nat(3, 2, true)).unwrap();
    // A node that accepts connections, through port forwarding, may share the router's public
    // address with the outbound-only nodes. A second such node must be refused.
    add(&mut bench, behind_nat(4, 2, false)).unwrap();
    bench.node_state(4, NodeState::Ready);
    assert_refused(add(&mut bench, behind_nat(5, 2, false)), &["192.0.2.2 is that of node n4"]);
    let vtep = IpAddr::from([192, 0, 2, 1]);
    bench.apply(Command::MoveNode { id: node_id(3), address: (vtep, 2377).into(), vtep }).unwrap();
    let mut log = RecordLog::default();
    log.update(&bench.store);
    let all = log.delta(Revision::MIN, &BTreeSet::new(), &[Scope::Cluster].into()).upserts;
    assert_eq!(all.iter().filter(|record| matches!(record, Record::Node(_))).count(), 4);
    assert!(bench.store.nodes.values().all(|node| bench.store.conflicting_node(node).is_none()));
}

#[test]
fn an_outbound_only_node_cannot_be_a_manager() {
    let mut bench = with_outbound_only_node();
    let manager = NodeSpec { role: Role::Manager, ..NodeSpec::default() };
    let new = NewNode { spec: manager.clone(), ..behind_nat(3, 3, true) };
    assert_refused(add(&mut bench, new), &["n3 is outbound-only"]);
    add(&mut bench, behind_nat(3, 3, false)).unwrap();
    let mut promote = |number| {
        let (id, spec) = (node_id(number), manager.clone());
        let version = bench.store.nodes[&id].meta.version;
        bench.apply(Command::UpdateNode { id, version, spec })
    };
    assert_refused(promote(2), &["n2 is outbound-only"]);
    promote(3).unwrap();
}

#[test]
fn tasks_of_clear_networks_avoid_an_outbound_only_node() {
    let mut bench = with_outbound_only_node();
    let clear = bench.create_network(1, network("clear", None));
    let safe = bench.create_network(2, NetworkSpec { encrypted: true, ..network("safe", None) });
    let on_outbound_only = |bench: &Bench, service| {
        bench.live(service).iter().filter(|task| task.node == Some(node_id(2))).count()
    };
    let mut published = service("published", 2, &[safe]);
    published.ports = vec![port(8080)];
    // The fixtures' ingress network is unencrypted, so an outbound-only node cannot run tasks with
    // published ports.
    for (number, spec, name) in
        [(1, service("web", 2, &[clear]), "clear"), (2, published, "ingress")]
    {
        let id = bench.create_service(number, spec);
        bench.run();
        assert_eq!((bench.running(id), on_outbound_only(&bench, id)), (2, 0));
        let lacks = why(&bench.store, &bench.store.services[&id]).remove(1).lacks;
        assert_eq!(lacks, [format!("it is outbound-only, and network {name} is not encrypted")]);
    }
    let mut pinned = service("pinned", 1, &[clear]);
    pinned.task.constraints = vec!["node.role==worker".parse().unwrap()];
    let pinned = bench.create_service(3, pinned);
    bench.run();
    let err = &bench.live(pinned)[0].status.err;
    assert!(err.contains("no clear network clear (outbound-only) on 1 node"), "{err}");

    let global = ServiceSpec { mode: ServiceMode::Global, ..service("global", 0, &[safe]) };
    let global = bench.create_service(4, global);
    bench.run();
    assert_eq!((bench.running(global), on_outbound_only(&bench, global)), (2, 1));
    bench.update_service(global, |spec| spec.networks[0].network = clear).unwrap();
    for _ in 0..3 {
        bench.run();
        bench.now_ms += 60_000;
    }
    assert_eq!((bench.live(global).len(), on_outbound_only(&bench, global)), (1, 0));
}

#[test]
fn a_node_whose_join_never_finished_is_removed() {
    let mut bench = Bench::with_nodes(3);
    bench.describe(3, |it| it.joining = true);
    for number in [2, 3] {
        bench.node_state(number, NodeState::Down);
    }
    bench.settle();
    assert_eq!(bench.store.nodes.len(), 3, "a slow machine may still be starting");
    bench.now_ms += 60_000;
    bench.settle();
    assert_eq!(bench.store.nodes.keys().copied().collect::<Vec<_>>(), [node_id(1), node_id(2)]);
}

#[test]
fn two_nodes_with_one_address_get_a_conflict_warning() {
    let texts = |bench: &Bench| -> Vec<String> {
        let all = warnings::of_nodes(&bench.store, None);
        all.into_iter().map(|it| format!("{}: {}", it.kind, it.text)).collect()
    };
    let silent = NodeStatus {
        state: NodeState::Down,
        message: "no heartbeat".into(),
        silent: Silent::Both,
        ..NodeStatus::default()
    };
    let vtep = IpAddr::from([192, 0, 2, 2]);
    let conflict = |bench: &Bench| {
        let [text] = &texts(bench)[..] else { panic!("{:?}", texts(bench)) };
        let start = "address_conflict: nodes n2 and n3 have the same address 192.0.2.2";
        assert!(text.starts_with(start), "{text}");
        assert!(!text.contains("firewall") && !text.contains("rm -f"), "{text}");
    };
    // Node 3 reports that its machine has the address of node 2, and the managers refuse its
    // session. The warning must name the conflict.
    let mut bench = Bench::with_nodes(3);
    bench.describe(3, |it| it.conflict = Some(vtep));
    bench.set_node_status(3, silent.clone());
    conflict(&bench);

    // Node 3 takes the address of node 2 while node 2 is unreachable. Node 2's machine may simply
    // have rejoined as node 3, so the warning must suggest removing node 2 rather than report a
    // conflict.
    let mut bench = Bench::with_nodes(3);
    bench.set_node_status(2, silent);
    bench.apply(Command::MoveNode { id: node_id(3), address: (vtep, 2377).into(), vtep }).unwrap();
    let [text] = &texts(&bench)[..] else { panic!("{:?}", texts(&bench)) };
    assert!(text.starts_with("node_away") && text.contains("node n3 has the same"), "{text}");
    assert!(text.contains("`meshctl node rm n2`"), "{text}");
    bench.cut_off(2, false);
    conflict(&bench);
    bench.set_node_status(2, NodeStatus { state: NodeState::Ready, ..NodeStatus::default() });
    conflict(&bench);
}

#[test]
fn a_remedy_never_names_the_node_that_joined_in_its_place() {
    let mut bench = Bench::with_nodes(3);
    bench.describe(3, |it| it.hostname = "n2".into());
    let (state, message) = (NodeState::Down, "no heartbeat".to_owned());
    let silent = NodeStatus { state, message, silent: Silent::Both, ..NodeStatus::default() };
    for status in [silent, NodeStatus::left()] {
        bench.set_node_status(2, status);
        let text = warnings::of_nodes(&bench.store, None).remove(0).text;
        assert!(text.contains("node rm") && text.contains(&format!(" {}`", node_id(2))), "{text}");
    }
}

#[test]
fn a_private_address_is_blamed_instead_of_firewalls() {
    let mut bench = with_outbound_only_node();
    for number in [3, 4] {
        let mut new = behind_nat(number, number, false);
        new.vtep = [172, 20, 1, number].into();
        new.address.set_ip(new.vtep);
        new.description.nat = None;
        add(&mut bench, new).unwrap();
        bench.node_state(number, NodeState::Ready);
    }
    for (node, peer) in [(2, 3), (3, 2), (4, 3)] {
        let mut silent = NodeWarning::new(Kind::PathSilent, "let firewalls pass");
        silent.peer = Some(node_id(peer));
        bench.describe(node, |it| it.warnings = vec![silent]);
    }
    let texts = |bench: &Bench| -> Vec<String> {
        warnings::of_nodes(&bench.store, None).into_iter().map(|it| it.text).collect()
    };
    assert!(texts(&bench).iter().all(|it| it.contains("firewalls")), "no manager is behind NAT");

    let manager = bench.store.nodes.get_mut(&node_id(1)).unwrap();
    manager.description.nat = behind_nat(1, 1, false).description.nat;
    let join_at = format!("join again at {} ", manager.address);
    let [cause, other] = &texts(&bench)[..] else { panic!("{:?}", texts(&bench)) };
    assert!(cause.starts_with("node n3 and node n2 do not reach"), "{cause}");
    assert!(cause.contains("address 172.20.1.3") && cause.contains(&join_at), "{cause}");
    assert_eq!(other, "node n4: let firewalls pass", "both are in the private network");
}
