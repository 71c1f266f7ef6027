//! Tests how the leader runs jobs.

use mesh_types::{ServiceId, spec::ServiceSpec};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, new_node, node_id, service, service_id},
    model::{Availability, ClusterSpec, NodeState, Role},
    stream::assignments,
};

fn job(max_concurrent: u64, completions: u64) -> ServiceSpec {
    let mode = ServiceMode::ReplicatedJob { max_concurrent, completions };
    ServiceSpec { mode, ..service("job", 0, &[]) }
}

/// Starts a job in a cluster whose task history limit is 0, to show that jobs do not depend on that
/// history.
fn started(nodes: u8, spec: ServiceSpec) -> (Bench, ServiceId) {
    let mut bench = Bench::with_nodes(nodes);
    let cluster = bench.store.cluster.clone().unwrap();
    let no_history = Box::new(ClusterSpec { task_history: 0, ..cluster.spec });
    bench
        .apply(Command::UpdateCluster { version: cluster.meta.version, spec: no_history })
        .unwrap();
    let id = bench.create_service(1, spec);
    bench.run();
    (bench, id)
}

/// Ends the live tasks, lets the restart delay pass, and returns their slots.
fn end_all(bench: &mut Bench, id: ServiceId, state: TaskState) -> Vec<u64> {
    let mut tasks: Vec<_> = bench.live(id).iter().map(|task| (task.slot, task.id)).collect();
    tasks.sort_unstable();
    tasks.iter().for_each(|(_, task)| bench.report(*task, state));
    bench.run();
    bench.now_ms += 10_000;
    bench.run();
    tasks.into_iter().filter_map(|(slot, _)| slot).collect()
}

/// The job's progress as `(completed, failed, total)`.
fn counts(bench: &Bench, id: ServiceId) -> (u64, u64, u64) {
    let progress = JobProgress::of(&bench.store, &bench.store.services[&id]).unwrap();
    (progress.completed, progress.failed, progress.total)
}

fn set_first_node(bench: &mut Bench, availability: Availability) {
    let node = bench.store.nodes[&node_id(1)].clone();
    let mut spec = node.spec;
    spec.availability = availability;
    bench.apply(Command::UpdateNode { id: node.id, version: node.meta.version, spec }).unwrap();
    bench.settle();
}

#[test]
fn slots_take_turns_and_run_once() {
    let (mut bench, id) = started(2, job(2, 5));
    for slots in [&[0, 1][..], &[2, 3], &[4], &[]] {
        assert_eq!(end_all(&mut bench, id, TaskState::Complete), slots);
    }
    assert_eq!(counts(&bench, id), (5, 0, 5));
    let (bench, id) = started(1, job(0, 4));
    assert_eq!(bench.running(id), 4, "zero is no limit");
}

#[test]
fn a_schedule_starts_runs_one_at_a_time() {
    const HOUR: u64 = 3_600_000;
    let mut spec = job(1, 1);
    spec.labels.insert(schedule::LABEL.into(), "@hourly".into());
    let (mut bench, id) = started(1, spec.clone());
    let update = |bench: &mut Bench, spec: &ServiceSpec| {
        let (version, spec) = (bench.version(id), Box::new(spec.clone()));
        bench.apply(Command::UpdateService { id, version, spec }).unwrap();
        bench.run();
    };
    let due_ms = (bench.now_ms / HOUR + 1) * HOUR;
    assert_eq!((bench.running(id), bench.settle()), (0, Some(due_ms)));
    bench.now_ms = due_ms;
    bench.run();
    let first = bench.live(id)[0].id;
    bench.now_ms += 3 * HOUR;
    update(&mut bench, &spec);
    assert_eq!(bench.live(id)[0].id, first, "neither an equal spec nor the time interrupts it");
    for slots in [&[0][..], &[0], &[]] {
        assert_eq!(end_all(&mut bench, id, TaskState::Complete), slots, "one run makes up for all");
    }
    spec.task.force_update += 1;
    update(&mut bench, &spec);
    assert_eq!(bench.running(id), 1);
    spec.task.args.push("other".into());
    update(&mut bench, &spec);
    assert_eq!(bench.running(id), 0);
}

#[test]
fn a_wrong_clock_neither_stops_nor_repeats_a_schedule() {
    const HOUR: u64 = 3_600_000;
    const NOON: u64 = 480_012 * HOUR;
    let mut bench = Bench::with_nodes(1);
    let mut spec = job(1, 1);
    spec.labels.insert(schedule::LABEL.into(), "@hourly".into());
    bench.now_ms = NOON - 1;
    let id = bench.create_service(1, spec);
    for (now_ms, runs, why) in [
        (NOON, true, "it is due"),
        (1000, false, "the clock is in 1970"),
        (NOON - HOUR, false, "the clock is behind"),
        (NOON + 60_000, false, "this run has been made"),
        (NOON + 1920 * HOUR, true, "the clock is ahead"),
        (NOON + 1921 * HOUR, true, "it is still ahead"),
        (1000, false, "the clock is in 1970 again"),
        (NOON + HOUR, false, "this run was made early"),
        (NOON + 2 * HOUR, true, "the schedule continues"),
        (NOON + 2 * HOUR + 60_000, false, "this run has been made too"),
        (NOON + 3 * HOUR, true, "it is due again"),
    ] {
        bench.now_ms = now_ms;
        bench.run();
        assert_eq!(end_all(&mut bench, id, TaskState::Complete).len(), usize::from(runs), "{why}");
    }
    assert_eq!(bench.warnings(), "");
    bench.now_ms = NOON;
    assert!(bench.warnings().contains("which is in the future"));
}

#[test]
fn a_retry_does_not_wait_for_the_time_of_a_clock_that_was_ahead() {
    let (mut bench, id) = started(1, job(1, 1));
    let right_ms = bench.now_ms;
    bench.now_ms += 80 * 24 * 3_600_000;
    bench.report(bench.live(id)[0].id, TaskState::Failed);
    bench.run();
    assert_eq!(bench.running(id), 0, "the restart is delayed");
    bench.now_ms = right_ms;
    bench.run();
    assert_eq!(bench.running(id), 1);
}

#[test]
fn a_schedule_waits_for_no_late_node_and_no_unplaced_task() {
    let hourly = |mut spec: ServiceSpec| {
        spec.labels.insert(schedule::LABEL.into(), "@hourly".into());
        spec
    };
    let advance_an_hour = |bench: &mut Bench| {
        bench.now_ms += 3_600_000;
        bench.run();
    };
    let (mut bench, id) =
        started(2, hourly(ServiceSpec { mode: ServiceMode::GlobalJob, ..job(1, 1) }));
    set_first_node(&mut bench, Availability::Drain);
    advance_an_hour(&mut bench);
    end_all(&mut bench, id, TaskState::Complete);
    set_first_node(&mut bench, Availability::Active);
    assert_eq!((counts(&bench, id), bench.live(id).len()), ((1, 0, 1), 0));
    advance_an_hour(&mut bench);
    assert_eq!(bench.running(id), 2);

    let (mut bench, id) = started(1, hourly(job(1, 1)));
    set_first_node(&mut bench, Availability::Drain);
    for run in 1..3 {
        advance_an_hour(&mut bench);
        assert_eq!(bench.store.services[&id].job.unwrap().iteration, run);
    }
}

#[test]
fn a_permanently_failed_slot_does_not_block_the_next() {
    let mut spec = job(1, 2);
    spec.task.restart.max_attempts = Some(1);
    let (mut bench, id) = started(1, spec);
    for _run in 0..2 {
        assert_eq!(end_all(&mut bench, id, TaskState::Failed), [0]);
        assert_eq!(end_all(&mut bench, id, TaskState::Failed), [0]);
        assert_eq!(end_all(&mut bench, id, TaskState::Complete), [1]);
        assert_eq!((counts(&bench, id), bench.live(id).len()), ((1, 1, 2), 0));
        bench.update_service(id, |_| {}).unwrap();
        bench.run();
    }
}

#[test]
fn a_new_run_waits_until_the_last_one_has_stopped() {
    let (mut bench, id) = started(1, job(1, 2));
    end_all(&mut bench, id, TaskState::Complete);
    let live = |bench: &Bench| -> Vec<_> {
        bench.live(id).iter().map(|task| (task.iteration.unwrap(), task.slot.unwrap())).collect()
    };
    bench.node_status(1, NodeState::Disconnected, false);
    bench.update_service(id, |spec| spec.task.force_update += 1).unwrap();
    bench.settle();
    assert_eq!((live(&bench), counts(&bench, id)), (vec![(0, 1)], (0, 0, 2)));
    bench.node_state(1, NodeState::Ready);
    bench.run();
    assert_eq!(live(&bench), [(1, 0)]);
    bench.apply(Command::RollBackService { id, version: bench.version(id) }).unwrap();
    bench.run();
    assert_eq!(live(&bench), [(2, 0)]);
    assert_eq!(bench.store.services[&id].update, None);
}

#[test]
fn a_task_of_a_drained_node_runs_again_unless_it_completes_first() {
    for (end, reruns) in [(TaskState::Shutdown, 1), (TaskState::Complete, 0)] {
        let (mut bench, id) = started(2, job(1, 1));
        let first = bench.live(id)[0].id;
        set_first_node(&mut bench, Availability::Drain);
        assert_eq!(bench.live(id).len(), 2);
        bench.report(first, end);
        bench.run();
        assert_eq!((bench.running(id) as u64, counts(&bench, id).0), (reruns, 1 - reruns));
    }
}

#[test]
fn a_global_job_runs_once_on_each_existing_or_new_node() {
    let (mut bench, id) = started(2, ServiceSpec { mode: ServiceMode::GlobalJob, ..job(0, 0) });
    end_all(&mut bench, id, TaskState::Complete);
    set_first_node(&mut bench, Availability::Drain);
    set_first_node(&mut bench, Availability::Active);
    bench.apply(Command::AddNode(Box::new(new_node(3, Role::Worker)))).unwrap();
    bench.node_state(3, NodeState::Ready);
    bench.run();
    assert_eq!((bench.running(id), counts(&bench, id)), (1, (2, 0, 3)));
    bench.apply(Command::RemoveNode { id: node_id(2), force: true }).unwrap();
    bench.run();
    assert_eq!((bench.store.tasks.of(id).count(), counts(&bench, id)), (2, (1, 0, 2)));
}

#[test]
fn a_node_restarts_only_failed_job_tasks() {
    let (bench, _) = started(1, job(1, 1));
    let policy = assignments(&bench.store, node_id(1))[0].spec.restart;
    assert!(
        policy.should_restart(TaskState::Failed) && !policy.should_restart(TaskState::Complete)
    );
}

#[test]
fn a_job_has_a_limit() {
    let create = |spec| Command::CreateService { id: service_id(1), spec: Box::new(spec) };
    let refusal = Bench::with_nodes(1).apply(create(job(1, 10_001))).unwrap_err().to_string();
    assert!(refusal.contains("too many"), "{refusal}");
}
