//! What the leader does when a node reports that an operation hangs, or its daemon is silent.

use std::time::Duration;

use mesh_types::{
    ServiceId,
    spec::{ServiceMode, ServiceSpec, UpdateOrder},
    task::TaskState,
};

use super::homes::spreading_separates_writers;
use crate::{
    fixtures::{Bench, node_id, service, volume},
    model::{NodeState, UpdateState},
    warnings::{Kind, NodeWarning},
};

fn stall(bench: &mut Bench, number: u8) {
    bench.describe(number, |node| node.warnings = vec![NodeWarning::new(Kind::Stalled, "hangs")]);
    bench.run();
}

fn recover(bench: &mut Bench, number: u8) {
    bench.describe(number, |node| node.warnings.clear());
    bench.run();
}

fn database(replicas: u64) -> ServiceSpec {
    let mut spec = service("db", replicas, &[]);
    spec.task.container.mounts = vec![volume(false)];
    spec
}

fn on_second_node(bench: &Bench, id: ServiceId) -> usize {
    let wanted = bench.live(id).into_iter().filter(|task| task.desired <= TaskState::Running);
    wanted.filter(|task| task.node == Some(node_id(2))).count()
}

fn is_open_later(bench: &mut Bench, id: ServiceId) -> bool {
    bench.run();
    bench.now_ms += 60_000;
    bench.run();
    bench.store.services[&id].active_rollout().is_some()
}

#[test]
fn unstarted_tasks_move_unless_they_may_write_to_a_volume() {
    let mut bench = Bench::with_nodes(2);
    let old = bench.create_service(1, service("old", 2, &[]));
    bench.run();
    let web = bench.create_service(2, service("web", 2, &[]));
    let db = bench.create_service(3, database(2));
    bench.settle();

    stall(&mut bench, 2);
    assert_eq!([old, web, db].map(|id| on_second_node(&bench, id)), [1, 0, 1]);
    assert_eq!([old, web, db].map(|id| bench.running(id)), [2, 2, 1]);

    recover(&mut bench, 2);
    assert_eq!(bench.running(db), 2);
}

#[test]
fn a_new_task_waits_for_the_only_node_and_says_why() {
    let mut bench = Bench::with_nodes(1);
    stall(&mut bench, 1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    assert!(bench.live(web)[0].status.err.contains("1 stalled"));

    recover(&mut bench, 1);
    assert_eq!(bench.running(web), 1);
}

#[test]
fn an_update_leaves_a_task_in_service_that_cannot_be_stopped() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.run();
    stall(&mut bench, 2);

    bench.update_service(web, |spec| spec.task.env.push("A=1".to_owned())).unwrap();
    bench.run();
    assert_eq!(on_second_node(&bench, web), 1);
    assert!(bench.warnings().contains("but it is stalled"), "{}", bench.warnings());
}

#[test]
fn a_replica_waits_for_the_node_with_its_data() {
    let mut bench = Bench::with_nodes(2);
    let db = bench.create_service(1, database(2));
    bench.run();
    let task = bench.live(db).iter().find(|task| task.node == Some(node_id(2))).unwrap().id;

    bench.report(task, TaskState::Failed);
    stall(&mut bench, 2);
    bench.now_ms += 60_000;
    bench.run();
    assert_eq!(bench.running(db), 1);

    recover(&mut bench, 2);
    assert_eq!(on_second_node(&bench, db), 1);
}

#[test]
fn a_global_service_or_job_is_not_complete_without_the_node() {
    for mode in [ServiceMode::Global, ServiceMode::GlobalJob] {
        let mut bench = Bench::with_nodes(2);
        stall(&mut bench, 2);
        let each = bench.create_service(1, ServiceSpec { mode, ..service("each", 0, &[]) });
        bench.run();
        assert!(bench.live(each).iter().any(|task| task.status.err.contains("1 stalled")));
        let warnings = bench.warnings();
        assert!(warnings.contains("is for node n2, but it is stalled"), "{warnings}");

        recover(&mut bench, 2);
        assert_eq!(bench.running(each), 2);
    }
}

#[test]
fn a_global_update_waits_for_the_node_and_leaves_its_task_in_service() {
    let mut bench = Bench::with_nodes(2);
    let spec = ServiceSpec { mode: ServiceMode::Global, ..service("each", 0, &[]) };
    let each = bench.create_service(1, spec);
    bench.run();
    stall(&mut bench, 2);

    bench.update_service(each, |spec| spec.task.env.push("A=1".to_owned())).unwrap();
    assert!(is_open_later(&mut bench, each));
    assert!(bench.warnings().contains("but it is stalled"), "{}", bench.warnings());

    let old = Vec::from_iter(bench.live(each).into_iter().filter(|task| task.spec.env.is_empty()));
    assert_eq!(old.len(), 1);
    assert_eq!((old[0].node, old[0].desired), (Some(node_id(2)), TaskState::Running));

    recover(&mut bench, 2);
    assert!(!is_open_later(&mut bench, each));
}

#[test]
fn a_stall_of_the_spare_node_allows_no_second_writer() {
    let mut bench = Bench::with_nodes(2);
    stall(&mut bench, 2);
    let db = bench.create_service(1, database(1));
    bench.run();

    assert!(spreading_separates_writers(&bench.store, &bench.store.services[&db]));
}

#[test]
fn a_global_update_waits_for_a_silent_daemon_until_it_answers_or_its_node_is_down() {
    for (order, has_begun, outcome, running) in [
        (UpdateOrder::StopFirst, false, NodeState::Ready, 3),
        (UpdateOrder::StartFirst, false, NodeState::Down, 2),
        (UpdateOrder::StopFirst, true, NodeState::Down, 2),
    ] {
        let mut bench = Bench::with_nodes(3);
        let mut spec = ServiceSpec { mode: ServiceMode::Global, ..service("each", 0, &[]) };
        spec.update.order = order;
        let each = bench.create_service(1, spec);
        bench.run();

        let updated = |bench: &Bench| {
            let new = bench.live(each).into_iter().filter(|task| !task.spec.env.is_empty());
            new.filter(|task| task.status.state == TaskState::Running).count()
        };
        bench.update_service(each, |spec| spec.task.env.push("A=1".to_owned())).unwrap();
        if has_begun {
            bench.settle();
        }
        bench.node_state(1, NodeState::Disconnected);
        assert!(is_open_later(&mut bench, each));
        assert_eq!(updated(&bench), 2);
        assert!(bench.warnings().contains("waits for node n1"), "{}", bench.warnings());

        bench.node_state(1, outcome);
        assert!(!is_open_later(&mut bench, each));
        assert_eq!(updated(&bench), running);

        bench.node_state(1, NodeState::Ready);
        bench.run();
        assert_eq!((updated(&bench), bench.live(each).len()), (3, 3));
    }
}

#[test]
fn a_new_global_task_on_a_silent_node_misses_its_deadline() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = ServiceSpec { mode: ServiceMode::Global, ..service("each", 0, &[]) };
    spec.update.deadline = Some(Duration::from_secs(30));
    let each = bench.create_service(1, spec);
    bench.run();

    bench.update_service(each, |spec| spec.task.env.push("A=1".to_owned())).unwrap();
    bench.settle();
    bench.node_state(1, NodeState::Disconnected);

    assert!(!is_open_later(&mut bench, each));
    assert_eq!(bench.store.services[&each].update.as_ref().unwrap().state, UpdateState::Paused);
}
