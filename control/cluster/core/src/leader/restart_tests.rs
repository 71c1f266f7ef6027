//! The backoff of tasks that fail repeatedly.

use std::time::Duration;

use mesh_types::{
    ServiceId,
    spec::ServiceMode,
    task::{TaskState, TaskStatus},
};

use crate::{
    command::Command,
    fixtures::{Bench, node_id, service},
    leader::LeaderMemory,
    level::Level,
    model::{Availability, Task},
};

/// Creates a service with one starting task and the restart delay `delay`. The cluster keeps no
/// task history.
fn bench(delay: Duration) -> (Bench, ServiceId) {
    let mut bench = Bench::with_nodes(2);
    let cluster = bench.store.cluster.clone().unwrap();
    let spec = Box::new(crate::model::ClusterSpec { task_history: 0, ..cluster.spec });
    bench.apply(Command::UpdateCluster { version: cluster.meta.version, spec }).unwrap();
    let mut spec = service("web", 1, &[]);
    spec.task.restart.delay = delay;
    let web = bench.create_service(1, spec);
    bench.settle();
    (bench, web)
}

fn newest(bench: &Bench, service: ServiceId) -> Task {
    let live = bench.live(service).into_iter();
    live.max_by_key(|task| task.age()).unwrap().clone()
}

/// Fails the newest task with the state `end`, and returns the delay until its successor is
/// assigned. `LeaderMemory` is reset at every step, so the delay must survive a change of leader.
fn pause(bench: &mut Bench, service: ServiceId, end: TaskState) -> u64 {
    bench.settle();
    let failed = newest(bench, service);
    assert_eq!(failed.status.state, TaskState::Assigned, "{failed:#?}");
    let since_ms = bench.now_ms;
    let status = TaskStatus { state: end, err: "no room".into(), since_ms, ..Default::default() };
    let (node, statuses) = (failed.node.unwrap(), vec![(failed.id, status)]);
    bench.apply(Command::ReportTasks { node, statuses }).unwrap();
    loop {
        bench.memory = LeaderMemory::default();
        let wake = bench.settle();
        let next = newest(bench, service);
        assert_ne!(next.id, failed.id);
        if next.status.state == TaskState::Assigned {
            assert_eq!((next.desired, next.status.err.as_str()), (TaskState::Running, ""));
            return bench.now_ms - since_ms;
        }
        assert!(next.status.err.starts_with("no room: waits for "), "{next:#?}");
        bench.now_ms = wake.expect("a wake-up must be scheduled");
    }
}

#[test]
fn tasks_that_fail_before_running_back_off() {
    for (delay_ms, expected) in [
        (5_000, vec![5, 10, 20, 40, 80, 160, 300, 300]),
        (0, vec![1, 2, 4, 8]),
        (600_000, vec![600, 600]),
    ] {
        for end in [TaskState::Rejected, TaskState::Failed] {
            let (mut bench, web) = bench(Duration::from_millis(delay_ms));
            let pauses = expected.iter().map(|_| pause(&mut bench, web, end) / 1000);
            assert_eq!(pauses.collect::<Vec<_>>(), expected, "{delay_ms} ms, {end:?}");
        }
    }
}

#[test]
fn a_successful_start_or_a_new_spec_resets_the_backoff() {
    let (mut bench, web) = bench(Duration::from_secs(5));
    for expected in [5_000, 10_000, 20_000] {
        assert_eq!(pause(&mut bench, web, TaskState::Rejected), expected);
    }
    bench.run();
    bench.now_ms += 60_000;
    let ran = newest(&bench, web);
    bench.report(ran.id, TaskState::Failed);
    bench.settle();
    let next = newest(&bench, web);
    assert_eq!((next.status.state, next.desired), (TaskState::Assigned, TaskState::Ready));
    assert_eq!(next.start_at_ms, Some(bench.now_ms + 5_000), "prepared during Docker's delay");
    assert_eq!(pause(&mut bench, web, TaskState::Rejected), 10_000);
    assert_eq!(pause(&mut bench, web, TaskState::Rejected), 20_000);
    bench.report(newest(&bench, web).id, TaskState::Rejected);
    bench.settle();
    bench.update_service(web, |spec| spec.task.args = vec!["better".into()]).unwrap();
    bench.settle();
    let next = newest(&bench, web);
    assert_eq!((next.status.state, next.start_at_ms), (TaskState::Assigned, None), "at once");
    assert_eq!(pause(&mut bench, web, TaskState::Rejected), 5_000);
}

#[test]
fn programs_that_exit_at_once_are_throttled_without_a_restart_delay() {
    let (mut bench, web) = bench(Duration::ZERO);
    for _ in 0..5 {
        bench.run();
        let task = newest(&bench, web);
        bench.report(task.id, TaskState::Complete);
        bench.run();
        assert_eq!(newest(&bench, web).start_at_ms, Some(bench.now_ms + 1_000));
        bench.now_ms += 1_000;
    }
    bench.run();
    bench.now_ms += 1_000;
    bench.report(newest(&bench, web).id, TaskState::Failed);
    bench.run();
    assert_eq!(bench.running(web), 1, "a task that ran for longer restarts at once");
}

/// A task that fails before it runs must be retried on another node. Otherwise a broken node, such
/// as one with a full disk, would get every retry because it has the fewest tasks.
#[test]
fn a_task_that_never_ran_is_retried_on_another_node() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.settle();
    let failed = newest(&bench, web);
    assert_eq!(pause(&mut bench, web, TaskState::Rejected), 5_000);
    assert_ne!(newest(&bench, web).node, failed.node);
}

/// When start-first replacements keep failing, their delay must double each time, and the old task
/// must keep serving.
#[test]
fn attempts_to_take_over_are_paced_too() {
    let (mut bench, web) = bench(Duration::from_secs(5));
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    bench.run();
    let old = newest(&bench, web);
    let node = bench.store.nodes[&old.node.unwrap()].clone();
    let mut spec = node.spec;
    spec.availability = Availability::Drain;
    bench.apply(Command::UpdateNode { id: node.id, version: node.meta.version, spec }).unwrap();
    for expected in [5_000, 10_000, 20_000, 40_000] {
        assert_eq!(pause(&mut bench, web, TaskState::Rejected), expected);
        assert_eq!(bench.running(web), 1);
    }
    bench.run();
    let tasks = bench.live(web);
    assert_eq!((tasks.len(), bench.running(web)), (1, 1));
    assert_ne!(tasks[0].node, old.node);
}

#[test]
fn each_node_of_a_global_service_has_its_own_backoff() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("all", 1, &[]);
    spec.mode = ServiceMode::Global;
    let all = bench.create_service(1, spec);
    bench.settle();
    let on = |bench: &Bench, number| {
        let live = bench.live(all).into_iter();
        live.filter(|task| task.node == Some(node_id(number))).map(|task| task.id).next().unwrap()
    };
    for _ in 0..3 {
        bench.report(on(&bench, 1), TaskState::Rejected);
        bench.now_ms = bench.settle().unwrap();
        bench.settle();
    }
    let first_ms = bench.now_ms;
    bench.report(on(&bench, 1), TaskState::Rejected);
    bench.report(on(&bench, 2), TaskState::Rejected);
    bench.settle();
    let start_ms = |number| bench.store.tasks[&on(&bench, number)].start_at_ms;
    assert_eq!(start_ms(1), Some(first_ms + 40_000));
    assert_eq!(start_ms(2), Some(first_ms + 5_000));
}

/// The backoff must stay short enough for all attempts to fit into the restart policy's window.
/// Otherwise the attempt count would keep resetting.
#[test]
fn the_attempt_limit_is_reached_despite_the_backoff() {
    for (attempts, window) in [(3, 30), (5, 120), (2, 4)] {
        let mut bench = Bench::with_nodes(2);
        let mut spec = service("web", 1, &[]);
        spec.task.restart.max_attempts = Some(attempts);
        spec.task.restart.window = Duration::from_secs(window);
        spec.task.restart.delay = Duration::from_millis(500);
        let web = bench.create_service(1, spec);
        let mut tasks = 0;
        while tasks <= 100 {
            let wake = bench.settle();
            let live = bench.live(web);
            if let Some(task) = live.iter().find(|t| t.status.state == TaskState::Assigned) {
                bench.report(task.id, TaskState::Rejected);
                tasks += 1;
            } else if let Some(wake) = wake.filter(|_| !live.is_empty()) {
                bench.now_ms = wake;
            } else {
                break;
            }
        }
        assert_eq!(tasks, attempts + 1, "{attempts} attempts in {window} s");
    }
}
