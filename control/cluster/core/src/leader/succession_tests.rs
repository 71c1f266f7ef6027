//! Checks that a task and its successor never run at the same time, unless the service allows it.

use mesh_types::{
    ServiceId,
    spec::{ServiceMode, ServiceSpec},
    task::TaskStatus,
};

use super::*;
use crate::{
    fixtures::{Bench, fail_over, node_id, service, target_state, volume},
    leader::tests::availability,
    model::{NodeState, NodeStatus, UpdateState},
    warnings::{Kind, of_service},
};

const HOUR_MS: u64 = 3_600_000;

/// Starts a service in a cluster of three nodes. They run the current release, so they support
/// mounts.
fn running(spec: ServiceSpec) -> (Bench, ServiceId) {
    let mut bench = Bench::with_nodes(3);
    let id = bench.create_service(1, spec);
    bench.run();
    (bench, id)
}

/// A service that may leave its writable volume, and has a grace period of two minutes.
fn database(replicas: u64) -> ServiceSpec {
    let mut spec = service("db", replicas, &[]);
    fail_over(&mut spec);
    spec.task.container.mounts = vec![volume(false)];
    spec.task.stop_grace_period = Some(Duration::from_secs(120));
    spec
}

/// Advances time by `ms`. Nodes start the tasks that they are told to start, but no task finishes
/// stopping.
fn stop_slowly(bench: &mut Bench, ms: u64) {
    for step_ms in [0, 0, ms, 0, 0] {
        bench.now_ms += step_ms;
        bench.settle();
        let starts = |task: &&Task| {
            let is_behind =
                task.status.state < target_state(task) && target_state(task) <= TaskState::Running;
            assigned_node(task).is_some() && !bench.is_daemon_silent(task) && is_behind
        };
        let tasks = bench.store.tasks.values().filter(starts);
        for (id, state) in tasks.map(|task| (task.id, target_state(task))).collect::<Vec<_>>() {
            bench.report(id, state);
        }
    }
}

fn running_ids(bench: &Bench, id: ServiceId) -> Vec<TaskId> {
    let tasks = bench.live(id).into_iter();
    tasks.filter(|task| task.status.state == TaskState::Running).map(|task| task.id).collect()
}

fn force_update(bench: &mut Bench, id: ServiceId) {
    bench.update_service(id, |spec| spec.task.force_update += 1).unwrap();
    bench.settle();
}

fn scale(bench: &mut Bench, id: ServiceId, replicas: u64) {
    bench.update_service(id, |spec| spec.mode = ServiceMode::Replicated { replicas }).unwrap();
    bench.settle();
}

/// The number of the node that has the service's first task.
fn node_number(bench: &Bench, id: ServiceId) -> u8 {
    u8::try_from(bench.live(id)[0].node.unwrap().bits()).unwrap()
}

fn drain(bench: &mut Bench, id: ServiceId) {
    let node = node_number(bench, id);
    availability(bench, node.into(), Availability::Drain);
    bench.settle();
}

/// The service's warnings about tasks that wait.
fn waiting_warnings(bench: &Bench, id: ServiceId) -> String {
    let all = of_service(&bench.store, &bench.store.services[&id], bench.now_ms).into_iter();
    all.filter(|it| it.kind == Kind::TasksWaiting.name()).map(|it| it.text).collect()
}

#[test]
fn a_successor_waits_however_long_the_old_task_takes_to_stop() {
    type Change = fn(&mut Bench, ServiceId);
    let one = ServiceMode::Replicated { replicas: 1 };
    let job = ServiceMode::ReplicatedJob { max_concurrent: 1, completions: 1 };
    let cases: [(&str, ServiceMode, Change); 10] = [
        ("update", one, force_update),
        ("rollback", one, |bench, id| {
            force_update(bench, id);
            bench.apply(Command::RollBackService { id, version: bench.version(id) }).unwrap();
        }),
        ("drain", one, drain),
        ("scale down and up", one, |bench, id| {
            scale(bench, id, 0);
            scale(bench, id, 1);
        }),
        ("cut off", one, |bench, id| bench.cut_off(node_number(bench, id), true)),
        ("global update", ServiceMode::Global, force_update),
        ("global drain and return", ServiceMode::Global, |bench, id| {
            let node = node_number(bench, id);
            drain(bench, id);
            availability(bench, node.into(), Availability::Active);
        }),
        ("job run", job, force_update),
        ("job drain", job, drain),
        ("global job run", ServiceMode::GlobalJob, force_update),
    ];
    for (case, mode, change) in cases {
        let (mut bench, db) = running(ServiceSpec { mode, ..database(1) });
        let old = running_ids(&bench, db);
        change(&mut bench, db);
        stop_slowly(&mut bench, HOUR_MS);
        assert_eq!(running_ids(&bench, db), old, "{case}");
        bench.run();
        let new = running_ids(&bench, db);
        assert!(new.len() == old.len() && new != old, "{case}: {:#?}", bench.live(db));
    }
}

#[test]
fn scaling_up_waits_for_a_writer_that_stops_in_another_slot() {
    let (mut bench, db) = running(database(2));
    let first = bench.live(db).iter().find(|task| task.slot == Some(1)).unwrap().id;
    bench.report(first, TaskState::Failed);
    scale(&mut bench, db, 1);
    bench.run();
    let old = running_ids(&bench, db);
    assert_eq!(bench.store.tasks[&old[0]].slot, Some(2));
    scale(&mut bench, db, 0);
    // With recorded homes, the new task would take the writer's own slot.
    bench.store.homes = Default::default();
    scale(&mut bench, db, 1);
    stop_slowly(&mut bench, HOUR_MS);
    assert_eq!(running_ids(&bench, db), old);
    let node = node_number(&bench, db);
    bench.node_status(node, NodeState::Disconnected, false);
    assert!(waiting_warnings(&bench, db).contains(&format!("1 new task waits for node n{node}")));
    bench.node_state(node, NodeState::Ready);
    bench.run();
    let [task] = bench.live(db)[..] else { panic!("{:#?}", bench.live(db)) };
    assert_eq!((task.slot, task.status.state), (Some(1), TaskState::Running));
}

#[test]
fn a_replica_serves_on_until_its_silent_daemon_answers_or_is_presumed_dead() {
    type Outcome = fn(&mut Bench);
    let outcomes: [Outcome; 3] = [
        |bench| bench.node_state(3, NodeState::Ready),
        |bench| bench.node_state(3, NodeState::Down),
        |bench| drop(bench.apply(Command::RemoveNode { id: node_id(3), force: true }).unwrap()),
    ];
    for outcome in outcomes {
        let (mut bench, web) = running(service("web", 3, &[]));
        let state = |bench: &Bench| bench.store.services[&web].update.as_ref().unwrap().state;
        bench.node_status(3, NodeState::Disconnected, false);
        force_update(&mut bench, web);
        bench.run();
        bench.now_ms += HOUR_MS;
        bench.run();
        let mut old = bench.live(web);
        assert_eq!((old.len(), state(&bench)), (3, UpdateState::Updating));
        old.retain(|task| bench.store.services[&web].outdates(task));
        let [old] = old[..] else { panic!("the other replicas are updated: {old:#?}") };
        assert!(old.desired == TaskState::Running && replacement_deferred(&bench.store, old));
        assert!(waiting_warnings(&bench, web).contains("1 new task waits for node n3"));
        outcome(&mut bench);
        bench.run();
        bench.now_ms += 5_000;
        bench.run();
        assert_eq!(state(&bench), UpdateState::Completed);
    }
}

#[test]
fn a_daemon_that_falls_silent_during_a_stop_is_named_until_it_answers_or_is_presumed_dead() {
    type Change = fn(&mut Bench, ServiceId);
    type Outcome = fn(&mut Bench, u8);
    let changes: [Change; 3] = [force_update, drain, |bench, id| {
        scale(bench, id, 0);
        scale(bench, id, 1);
    }];
    let outcomes: [Outcome; 3] = [
        |bench, node| bench.node_state(node, NodeState::Ready),
        |bench, node| bench.node_state(node, NodeState::Down),
        |bench, node| {
            bench.apply(Command::RemoveNode { id: node_id(node.into()), force: true }).unwrap();
        },
    ];
    for (change, outcome) in changes.into_iter().flat_map(|it| outcomes.map(|end| (it, end))) {
        let mut spec = database(1);
        spec.task.constraints = vec!["node.role==worker".parse().unwrap()];
        let (mut bench, db) = running(spec);
        let (old, node) = (running_ids(&bench, db), node_number(&bench, db));
        change(&mut bench, db);
        assert_eq!(waiting_warnings(&bench, db), "", "a slow stop causes no warning");
        bench.node_status(node, NodeState::Disconnected, false);
        stop_slowly(&mut bench, HOUR_MS);
        assert_eq!(running_ids(&bench, db), old);
        let expected = format!(
            "service db: 1 new task waits for node n{node} to stop the old task, but its daemon \
             does not answer; start meshd there, or if no task runs there any more, `meshctl node \
             rm -f n{node}`"
        );
        assert_eq!(waiting_warnings(&bench, db), expected);
        outcome(&mut bench, node);
        bench.run();
        assert!(running_ids(&bench, db).iter().any(|id| *id != old[0]), "{:#?}", bench.live(db));
        assert_eq!(waiting_warnings(&bench, db), "");
    }
}

#[test]
fn a_writer_on_a_leaving_node_gets_its_time_to_stop() {
    for (reports_the_end, lost_before) in [(true, false), (false, false), (false, true)] {
        let (mut bench, db) = running(database(1));
        let (old, node) = (running_ids(&bench, db), node_number(&bench, db));
        if lost_before {
            bench.cut_off(node, true);
            bench.now_ms += HOUR_MS;
        }
        bench.set_node_status(node, NodeStatus::left());
        let deadline_ms = bench.now_ms + 2 * (10_000 + 120_000 + 15_000);
        stop_slowly(&mut bench, 130_000);
        assert_eq!((running_ids(&bench, db), bench.settle()), (old.clone(), Some(deadline_ms)));
        if reports_the_end {
            bench.report(old[0], TaskState::Shutdown);
        } else {
            bench.now_ms = deadline_ms;
        }
        bench.run();
        assert!(running_ids(&bench, db).iter().any(|id| *id != old[0]));
    }
}

#[test]
fn a_long_stop_delays_nothing_in_a_start_first_service() {
    let mut spec = service("web", 1, &[]);
    spec.update.order = UpdateOrder::StartFirst;
    let (mut bench, web) = running(spec);
    let old = running_ids(&bench, web);
    let newest = |bench: &Bench| running_ids(bench, web).into_iter().find(|id| *id != old[0]);
    force_update(&mut bench, web);
    stop_slowly(&mut bench, 10_000);
    bench.report(newest(&bench).unwrap(), TaskState::Failed);
    stop_slowly(&mut bench, 5_000);
    assert_eq!(bench.running(web), 2, "the new task is restarted beside the old one");
    scale(&mut bench, web, 0);
    scale(&mut bench, web, 1);
    stop_slowly(&mut bench, 0);
    assert_eq!(bench.running(web), 3, "scaling up does not wait either");
}

/// Starts a service on the workers, which report that its mount is on a file server.
fn on_file_server(replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> (Bench, ServiceId) {
    let mut spec = service("db", replicas, &[]);
    spec.task.container.mounts = vec![volume(false)];
    spec.task.constraints = vec!["node.role==worker".parse().unwrap()];
    change(&mut spec);
    let (mut bench, db) = running(spec);

    for task in Vec::from_iter(bench.live(db).into_iter().cloned()) {
        let portable_sources = vec!["data".to_owned()];
        let status = TaskStatus { portable_sources, writes_file_server: true, ..task.status };
        let statuses = vec![(task.id, status)];
        bench.apply(Command::ReportTasks { node: task.node.unwrap(), statuses }).unwrap();
    }
    (bench, db)
}

#[test]
fn the_only_writer_on_a_file_server_is_not_replaced_on_a_presumption() {
    let outcomes: [fn(&mut Bench); 3] = [
        |bench| bench.node_state(2, NodeState::Ready),
        |bench| drop(bench.apply(Command::RemoveNode { id: node_id(2), force: true }).unwrap()),
        |bench| {
            let command = confirm_off(&bench.store, &bench.store.nodes[&node_id(2)]).unwrap();
            bench.apply(command).unwrap();
        },
    ];
    for (outcome, is_rescaled) in outcomes.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (mut bench, db) = on_file_server(1, |_| ());
        let old = running_ids(&bench, db);
        assert!(confirm_off(&bench.store, &bench.store.nodes[&node_id(2)]).is_err());

        bench.node_state(2, NodeState::Down);
        if is_rescaled {
            scale(&mut bench, db, 0);
            scale(&mut bench, db, 1);
        }
        stop_slowly(&mut bench, 48 * HOUR_MS);
        assert_eq!(running_ids(&bench, db), old);
        assert!(waiting_warnings(&bench, db).contains("`meshctl node confirm-off n2`"));

        outcome(&mut bench);
        bench.run();
        let new = running_ids(&bench, db);
        assert!(new.len() == 1 && new != old, "{:#?}", bench.live(db));
    }
}

#[test]
fn writers_that_may_overlap_on_a_file_server_fail_over_at_once() {
    type Change = fn(&mut ServiceSpec);
    let cases: [(u64, Change); 3] =
        [(1, fail_over), (1, |spec| spec.update.order = UpdateOrder::StartFirst), (2, |_| ())];
    for (replicas, change) in cases {
        let (mut bench, db) = on_file_server(replicas, change);
        bench.node_state(2, NodeState::Down);
        bench.run();

        let mut wanted = bench.live(db);
        wanted.retain(|task| task.desired == TaskState::Running);
        assert_eq!(wanted.len() as u64, replicas);
        assert!(wanted.iter().all(|task| task.status.state == TaskState::Running));
    }
}

#[test]
fn a_new_deployment_waits_for_the_removed_writer_on_a_file_server() {
    for is_confirmed in [true, false] {
        let (mut bench, old) = on_file_server(1, |_| ());
        let spec = bench.store.services[&old].spec.clone();
        bench.node_state(2, NodeState::Down);
        bench.apply(Command::RemoveService { id: old }).unwrap();

        let new = bench.create_service(2, spec);
        stop_slowly(&mut bench, 48 * HOUR_MS);
        assert_eq!(bench.running(new), 0);
        assert!(waiting_warnings(&bench, new).contains("`meshctl node confirm-off n2`"));

        if is_confirmed {
            let command = confirm_off(&bench.store, &bench.store.nodes[&node_id(2)]).unwrap();
            bench.apply(command).unwrap();
        } else {
            bench.node_state(2, NodeState::Ready);
        }
        bench.run();
        assert_eq!((bench.running(old), bench.running(new)), (0, 1));
    }
}
