//! What the leader does when a node reports that an operation hangs.

use mesh_types::{
    ServiceId,
    spec::{ServiceMode, ServiceSpec},
    task::TaskState,
};

use super::homes::spreading_separates_writers;
use crate::{
    fixtures::{Bench, node_id, service, volume},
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

#[test]
fn unstarted_tasks_move_unless_they_may_write_to_a_volume() {
    let mut bench = Bench::with_current_nodes(2);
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
    let mut bench = Bench::with_current_nodes(1);
    stall(&mut bench, 1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    assert!(bench.live(web)[0].status.err.contains("1 stalled"));

    recover(&mut bench, 1);
    assert_eq!(bench.running(web), 1);
}

#[test]
fn an_update_leaves_a_task_in_service_that_cannot_be_stopped() {
    let mut bench = Bench::with_current_nodes(2);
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
    let mut bench = Bench::with_current_nodes(2);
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
        let mut bench = Bench::with_current_nodes(2);
        stall(&mut bench, 2);
        let each = bench.create_service(1, ServiceSpec { mode, ..service("each", 0, &[]) });
        bench.run();
        assert!(bench.live(each).iter().any(|task| task.status.err.contains("1 stalled")));

        recover(&mut bench, 2);
        assert_eq!(bench.running(each), 2);
    }
}

#[test]
fn a_global_update_waits_for_the_node_and_leaves_its_task_in_service() {
    let mut bench = Bench::with_current_nodes(2);
    let spec = ServiceSpec { mode: ServiceMode::Global, ..service("each", 0, &[]) };
    let each = bench.create_service(1, spec);
    bench.run();
    stall(&mut bench, 2);

    let is_open_later = |bench: &mut Bench| {
        bench.run();
        bench.now_ms += 60_000;
        bench.run();
        bench.store.services[&each].active_rollout().is_some()
    };
    bench.update_service(each, |spec| spec.task.env.push("A=1".to_owned())).unwrap();
    assert!(is_open_later(&mut bench));
    assert!(bench.warnings().contains("but it is stalled"), "{}", bench.warnings());

    let old = Vec::from_iter(bench.live(each).into_iter().filter(|task| task.spec.env.is_empty()));
    assert_eq!(old.len(), 1);
    assert_eq!((old[0].node, old[0].desired), (Some(node_id(2)), TaskState::Running));

    recover(&mut bench, 2);
    assert!(!is_open_later(&mut bench));
}

#[test]
fn a_stall_of_the_spare_node_allows_no_second_writer() {
    let mut bench = Bench::with_current_nodes(2);
    stall(&mut bench, 2);
    let db = bench.create_service(1, database(1));
    bench.run();

    assert!(spreading_separates_writers(&bench.store, &bench.store.services[&db]));
}
