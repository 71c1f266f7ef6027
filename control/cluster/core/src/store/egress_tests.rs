//! Tests the leases of outgoing addresses.

use mesh_types::{
    Cause,
    egress::RANGES_MAX,
    spec::{FailureAction, ServiceMode},
    task::{TaskState, TaskStatus},
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, Follower, node_id, service, service_id},
    model::NodeStatus,
    store::floating::tests::{deploy, propose, set_pool},
};

fn leave_by(bench: &mut Bench, address: &str) -> String {
    deploy(bench, 1, &[(EGRESS_LABEL, address)])
}

fn roll_back(bench: &mut Bench) {
    let id = service_id(1);
    let version = bench.version(id);
    assert_eq!(propose(bench, Command::RollBackService { id, version }), "");
}

#[test]
fn unusable_values_are_refused() {
    let mut bench = Bench::with_nodes(2);
    assert_eq!(set_pool(&mut bench, "192.0.2.2-192.0.2.101,routed:198.18.0.1"), "");

    for (address, to, words) in [
        ("auto", "0.0.0.0/0", "not an address"),
        ("192.0.2.100,192.0.2.101", "0.0.0.0/0", "at most one"),
        ("198.18.0.1", "0.0.0.0/0", "is routed"),
        ("192.0.2.2", "0.0.0.0/0", "belongs to node n2"),
        ("203.0.113.1", "0.0.0.0/0", "neither"),
        ("192.0.2.100", "", "not a range"),
        ("192.0.2.100", "2001:db8::/32", "IP version"),
        ("192.0.2.100", "203.0.113.0/24,192.0.2.1", "inside the cluster"),
        ("192.0.2.100", "10.0.0.8/30", "inside the cluster"),
    ] {
        let refusal = deploy(&mut bench, 1, &[(EGRESS_LABEL, address), (EGRESS_TO_LABEL, to)]);
        assert!(refusal.contains(words), "{address} to {to}: {refusal}");
    }
    assert!(deploy(&mut bench, 1, &[(EGRESS_TO_LABEL, "0.0.0.0/0")]).contains("set one too"));

    bench.node_level(2, Level::from(4));
    assert!(leave_by(&mut bench, "192.0.2.100").contains("upgrade meshd on n2"));
}

#[test]
fn a_rollback_restores_an_address_that_has_left_the_pool() {
    let mut bench = Bench::with_nodes(2);
    let mut follower = Follower::default();
    assert_eq!(set_pool(&mut bench, "192.0.2.100"), "");
    assert_eq!(leave_by(&mut bench, "192.0.2.100"), "");
    assert!(set_pool(&mut bench, "192.0.2.101").contains("service s1"));

    assert_eq!(leave_by(&mut bench, "192.0.2.2"), "");
    assert_eq!(set_pool(&mut bench, "192.0.2.101"), "");
    roll_back(&mut bench);
    assert!(bench.warnings().contains("192.0.2.100 is neither"));
    assert!(follower.follow(&bench.store).ingress().unwrap().floating.is_empty());

    assert_eq!(set_pool(&mut bench, "192.0.2.100"), "");
    assert_eq!(follower.follow(&bench.store).ingress().unwrap().floating.len(), 1);
}

#[test]
fn a_label_from_before_the_upgrade_stays_ignored() {
    let mut bench = Bench::at_level(1, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(4))).unwrap();
    let mut spec = service("s1", 1, &[]);
    spec.labels.insert(EGRESS_LABEL.into(), "yes".into());
    let id = bench.create_service(1, spec);

    bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
    bench.node_level(1, Level::OWN);
    assert_eq!(leave_by(&mut bench, "yes"), "");
    assert!(bench.warnings().contains("--label-rm mesh.egress s1"));

    assert_eq!(leave_by(&mut bench, "192.0.2.1"), "");
    assert!(bench.store.egress_of(id).is_some());
    roll_back(&mut bench);
    assert_eq!(bench.store.egress_of(id), None);
}

#[test]
fn nobody_takes_the_room_that_a_rollback_needs() {
    let mut bench = Bench::with_nodes(1);
    let ranges =
        Vec::from_iter((0..=RANGES_MAX / 2).map(|n| format!("11.{}.{}.0", n / 99, n % 99)));
    let ranges = ranges.join(",");
    let labels = [(EGRESS_LABEL, "192.0.2.1"), (EGRESS_TO_LABEL, ranges.as_str())];

    assert_eq!(deploy(&mut bench, 1, &labels), "");
    assert_eq!(deploy(&mut bench, 1, &[]), "");
    assert!(deploy(&mut bench, 2, &labels).contains("that a rollback would restore"));
    roll_back(&mut bench);
}

#[test]
fn running_tasks_switch_only_to_an_address_that_can_work_and_are_replaced() {
    let mut bench = Bench::with_nodes(2);
    assert_eq!(set_pool(&mut bench, "203.0.113.1"), "");
    assert_eq!(leave_by(&mut bench, "192.0.2.1"), "");
    bench.run();
    let first = bench.live(service_id(1))[0].id;

    assert!(leave_by(&mut bench, "203.0.113.1").contains("no connected node is on its subnet"));
    assert_eq!(leave_by(&mut bench, "192.0.2.2"), "");
    bench.run();
    assert_ne!(bench.live(service_id(1))[0].id, first);
}

#[test]
fn the_advice_about_a_node_that_has_left_names_the_label_that_it_loses() {
    for (address, needs_label) in [("192.0.2.2", false), ("203.0.113.9", true)] {
        let mut bench = Bench::with_nodes(2);
        let id = node_id(2);
        let Node { meta, mut spec, .. } = bench.store.nodes[&id].clone();
        spec.labels.insert(EGRESS_LABEL.to_owned(), "203.0.113.9,2001:db8::9".to_owned());
        bench.apply(Command::UpdateNode { id, version: meta.version, spec }).unwrap();
        assert_eq!(leave_by(&mut bench, address), "");

        bench.set_node_status(2, NodeStatus::left());

        let warnings = bench.warnings();
        assert!(warnings.contains("belongs to node n2, which has left"), "{warnings}");

        let names_label = warnings.contains("label mesh.egress=203.0.113.9,2001:db8::9,");
        assert_eq!(names_label, needs_label, "{warnings}");
    }
}

#[test]
fn an_update_stops_no_task_without_a_holder_and_then_pauses() {
    let mut bench = Bench::with_nodes(2);
    let id = service_id(1);
    assert_eq!(set_pool(&mut bench, "192.0.2.100"), "");
    assert_eq!(leave_by(&mut bench, "192.0.2.100"), "");
    bench.run();
    let first = bench.live(id)[0].id;

    bench.update_service(id, |spec| spec.task.args = vec!["2".into()]).unwrap();
    bench.run();
    bench.now_ms += 31_000;
    bench.run();

    let update = bench.store.services[&id].update.as_ref().unwrap();
    assert!(update.message.starts_with("update paused because its outgoing address"));
    assert_eq!(bench.live(id)[0].id, first);
}

/// A service with a published port, whose task leaves by the address of node 1.
fn running_sender() -> (Bench, ServiceId) {
    let mut bench = Bench::with_nodes(2);
    assert_eq!(leave_by(&mut bench, "192.0.2.1"), "");
    bench.run();
    (bench, service_id(1))
}

#[test]
fn removing_the_label_replaces_tasks_with_a_published_port() {
    let (mut bench, id) = running_sender();
    let first = bench.live(id)[0].id;

    assert_eq!(deploy(&mut bench, 1, &[]), "");
    bench.run();
    assert_ne!(bench.live(id)[0].id, first);
}

#[test]
fn a_scheduled_job_keeps_its_run_when_the_ranges_change() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = service("s1", 1, &[]);
    spec.mode = ServiceMode::GlobalJob;
    spec.labels.insert(crate::schedule::LABEL.into(), "@hourly".into());
    spec.labels.insert(EGRESS_LABEL.into(), "192.0.2.1".into());
    let id = bench.create_service(1, spec);
    let first = bench.store.services[&id].job.unwrap().iteration;

    let narrow = |spec: &mut ServiceSpec| {
        spec.labels.insert(EGRESS_TO_LABEL.into(), "203.0.113.0/24".into());
    };
    bench.update_service(id, narrow).unwrap();
    assert_eq!(bench.store.services[&id].job.unwrap().iteration, first);
}

#[test]
fn each_update_changes_a_record_that_the_holder_must_acknowledge() {
    let (mut bench, id) = running_sender();
    let mut follower = Follower::default();
    let before = follower.follow(&bench.store).ingress().unwrap().egress.clone();

    bench.update_service(id, |spec| spec.task.args = vec!["2".into()]).unwrap();
    assert_ne!(follower.follow(&bench.store).ingress().unwrap().egress, before);
}

#[test]
fn a_rollback_that_the_holder_does_not_acknowledge_pauses() {
    let (mut bench, id) = running_sender();
    bench.update_service(id, |spec| spec.task.args = vec!["2".into()]).unwrap();
    bench.run();

    bench.manual_acks = true;
    roll_back(&mut bench);
    bench.now_ms += 31_000;
    bench.run();

    let update = bench.store.services[&id].update.as_ref().unwrap();
    assert!(update.message.contains("rollback paused because"), "{}", update.message);
}

#[test]
fn a_task_that_waits_for_its_address_fails_the_update_but_a_slow_pull_does_not() {
    assert_waiting_task_pauses(FailureAction::Pause);
    assert_waiting_task_pauses(FailureAction::Continue);
}

fn assert_waiting_task_pauses(on_failure: FailureAction) {
    let (mut bench, id) = running_sender();
    let first = bench.live(id)[0].id;
    let edit = |spec: &mut ServiceSpec| {
        spec.task.args = vec!["2".into()];
        spec.update.on_failure = on_failure;
    };
    bench.update_service(id, edit).unwrap();
    bench.settle();
    bench.report(first, TaskState::Shutdown);
    bench.settle();
    bench.now_ms += 600_000;
    bench.settle();

    let task = bench.live(id)[0].id;
    let node = bench.store.tasks.get(&task).unwrap().node.unwrap();
    let status = TaskStatus {
        state: TaskState::Preparing,
        err: "waiting for outgoing address".into(),
        cause: Some(Cause::Network),
        ..TaskStatus::default()
    };
    bench.apply(Command::ReportTasks { node, statuses: vec![(task, status)] }).unwrap();
    bench.settle();
    assert!(bench.store.services[&id].active_rollout().is_some());

    bench.now_ms += 31_000;
    bench.settle();
    let update = bench.store.services[&id].update.as_ref().unwrap();
    assert!(update.message.starts_with("update paused"), "{}", update.message);
}
