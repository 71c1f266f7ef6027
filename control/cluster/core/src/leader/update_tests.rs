//! Tests the progress deadline of updates, and that a failed task stays in the store while it
//! delays or pauses an update.

use std::time::Duration;

use mesh_types::{
    Cause, NodeId, ServiceId,
    canary::CANARY_LABEL,
    spec::{ServiceSpec, Spread},
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, network, node_id, service},
    level::Level,
    model::{CanaryDecision, NodeSpec, Promotion, UpdateStatus},
};

/// Starts an update whose tasks fit on no node. Its progress deadline is one minute.
fn stuck(on_failure: FailureAction, order: UpdateOrder) -> (Bench, ServiceId) {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.run();
    let updated = bench.update_service(web, |spec| {
        spec.task.constraints.push("node.labels.zone==none".parse().unwrap());
        (spec.update.on_failure, spec.update.order) = (on_failure, order);
        spec.update.deadline = Some(Duration::from_secs(60));
    });
    updated.unwrap();
    bench.run();
    (bench, web)
}

fn after(bench: &mut Bench, web: ServiceId, ms: u64) -> UpdateStatus {
    bench.now_ms += ms;
    bench.run();
    bench.store.services[&web].update.clone().unwrap()
}

#[test]
fn a_missed_deadline_pauses_and_starts_anew_on_resuming() {
    let (mut bench, web) = stuck(FailureAction::Pause, UpdateOrder::StopFirst);
    for _ in 0..2 {
        assert_eq!(bench.settle(), Some(bench.now_ms + 60_000));
        assert_eq!(after(&mut bench, web, 59_999).state, UpdateState::Updating);
        let UpdateStatus { state, message, .. } = after(&mut bench, web, 1);
        assert_eq!((state, bench.running(web)), (UpdateState::Paused, 1));
        assert!(message.contains("progress deadline: no suitable node"), "{message}");
        bench.update_service(web, |_| {}).unwrap();
    }
}

#[test]
fn the_delay_follows_a_failed_task_too() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    let updated = bench.update_service(web, |spec| {
        spec.task.constraints.push("node.labels.zone!=none".parse().unwrap());
        spec.update.on_failure = FailureAction::Continue;
        spec.update.delay = Duration::from_secs(3);
    });
    updated.unwrap();
    let version = bench.store.services[&web].spec_version;
    let untouched = |bench: &Bench| {
        let old = |task: &&Task| task.spec_version != version && task.desired == TaskState::Running;
        bench.store.tasks.values().filter(old).count()
    };
    bench.settle();
    let new = bench.store.tasks.values().find(|task| task.spec_version == version).unwrap().id;
    bench.report(new, TaskState::Rejected);
    // The delay before the update's next step counts from a timestamp in the failed task. So the
    // store must keep that task even with a history limit of 0, and the next old task must stop
    // only after 3 s.
    bench.store.cluster.as_mut().unwrap().spec.task_history = 0;
    for (ms, left) in [(0, 2), (2999, 2), (1, 1)] {
        bench.now_ms += ms;
        bench.settle();
        assert_eq!(untouched(&bench), left, "{ms} ms later");
    }
}

#[test]
fn a_missed_deadline_rolls_back_in_either_order() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let (mut bench, web) = stuck(FailureAction::Rollback, order);
        after(&mut bench, web, 60_000);
        assert_eq!(after(&mut bench, web, 5_000).state, UpdateState::RollbackCompleted);
        assert_eq!((bench.running(web), bench.live(web).len()), (2, 2));
    }
}

#[test]
fn a_failure_outlasts_changes_of_scale_until_an_update() {
    let (mut bench, web) = stuck(FailureAction::Rollback, UpdateOrder::StopFirst);
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();

    for (ms, replicas) in [(60_000, 3), (5_000, 4)] {
        bench.now_ms += ms;
        bench.run();
        bench.update_service(web, |spec| spec.mode = service("web", replicas, &[]).mode).unwrap();

        let reason = bench.store.services[&web].update_failure().unwrap();
        assert!(reason.contains("progress deadline"), "{reason}");
    }

    bench.update_service(web, |_| {}).unwrap();
    assert_eq!(bench.store.services[&web].update_failure(), None);
}

#[test]
fn the_warning_of_cut_connections_outlasts_its_task_for_a_while() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    let mut task = bench.store.tasks.of(web).next().unwrap().clone();
    bench.update_service(web, |spec| spec.mode = service("web", 0, &[]).mode).unwrap();
    bench.settle();

    task.status.state = TaskState::Shutdown;
    task.status.cause = Some(Cause::CutConnections);
    let report = Command::ReportTasks { node: node_id(1), statuses: vec![(task.id, task.status)] };
    bench.apply(report).unwrap();
    bench.run();

    let warnings = |ms| crate::warnings::of_service(&bench.store, &bench.store.services[&web], ms);
    assert_eq!(warnings(bench.now_ms)[0].kind, "cut_connections");
    assert!(warnings(bench.now_ms + 120_000).is_empty());
}

#[test]
fn a_task_without_an_address_misses_the_deadline() {
    let mut bench = Bench::with_nodes(1);
    let small = bench.create_network(7, network("small", Some("10.77.0.0/29")));
    let web = bench.create_service(1, service("web", 8, &[]));
    bench.run();
    let updated = bench.update_service(web, |spec| {
        *spec = service("web", 8, &[small]);
        spec.update.deadline = Some(Duration::from_secs(60));
    });
    updated.unwrap();
    bench.run();
    assert_eq!(after(&mut bench, web, 60_000).state, UpdateState::Paused);
    assert_eq!(bench.running(web), 7);
}

#[test]
fn the_task_that_paused_an_update_outlasts_the_history() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    bench.run();
    let first = bench.live(web)[0].id;
    for _ in 0..10 {
        bench.report(bench.live(web)[0].id, TaskState::Failed);
        bench.run();
        after(&mut bench, web, 5_000);
    }
    assert!(bench.store.services[&web].paused_by(&bench.store.tasks[&first]).is_some());
    bench.update_service(web, |_| {}).unwrap();
    bench.run();
    assert!(!bench.store.tasks.contains_key(&first));
}

fn nodes_of(bench: &Bench, service: ServiceId) -> Vec<NodeId> {
    let mut nodes = Vec::from_iter(bench.live(service).iter().filter_map(|task| task.node));
    nodes.sort_unstable();
    nodes
}

/// Runs a whole update on three nodes, the first of which has the fewest other tasks. Returns the
/// nodes of the service's tasks before and after it.
fn update_beside_others(replicas: u64, change: impl Fn(&mut ServiceSpec)) -> [Vec<NodeId>; 2] {
    let mut bench = Bench::with_nodes(3);
    for number in 1..=3 {
        let (id, labels) = (node_id(number), [("zone".into(), number.to_string())].into());
        let node = &bench.store.nodes[&id];
        let (version, spec) = (node.meta.version, NodeSpec { labels, ..node.spec.clone() });
        bench.apply(Command::UpdateNode { id, version, spec }).unwrap();
    }
    let mut others = service("others", 8, &[]);
    others.task.constraints.push(format!("node.id!={}", node_id(1)).parse().unwrap());
    bench.create_service(2, others);
    bench.run();
    let web = bench.create_service(1, service("web", replicas, &[]));
    bench.run();
    let before = nodes_of(&bench, web);
    let updated = bench.update_service(web, |spec| {
        spec.task.args = vec!["2".into()];
        change(spec);
    });
    updated.unwrap();
    bench.run();
    if bench.store.services[&web].canary.is_some() {
        let (version, decision) = (bench.version(web), CanaryDecision::Promote(Promotion::Rolling));
        bench.apply(Command::DecideCanary { id: web, version, decision }).unwrap();
        bench.run();
    }
    assert_eq!(after(&mut bench, web, 60_000).state, UpdateState::Completed);
    [before, nodes_of(&bench, web)]
}

#[test]
fn an_update_keeps_a_service_evenly_spread() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        for (replicas, parallelism) in [(3, 1), (3, 2), (6, 1), (6, 4), (9, 0)] {
            for share in [None, Some("20%"), Some("50%")] {
                let [before, after] = update_beside_others(replicas, |spec| {
                    (spec.update.order, spec.update.parallelism) = (order, parallelism);
                    spec.labels.extend(share.map(|it| (CANARY_LABEL.into(), it.into())));
                });
                assert_eq!(before, after, "{order:?}, {parallelism} at a time, canary {share:?}");
            }
        }
    }
}

#[test]
fn a_successor_prefers_a_free_node_to_its_predecessors() {
    for spread in [None, Some(Spread { label: "zone".into() })] {
        let [before, after] = update_beside_others(1, |spec| {
            spec.update.order = UpdateOrder::StartFirst;
            spec.task.spread.extend(spread.clone());
        });
        assert_ne!(before, after, "{spread:?}");
    }
}
