//! Tests the progress deadline of updates, and that a failed task stays in the store while it
//! delays or pauses an update.

use std::time::Duration;

use mesh_types::ServiceId;

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, network, service},
    level::Level,
    model::UpdateStatus,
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
    let spec = Box::new(bench.store.services[&web].spec.clone());
    assert!(Command::CreateService { id: web, spec }.fit(Level::FIRST).is_err());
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
