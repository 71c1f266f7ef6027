//! The leader's decisions, case by case. `crate::sim` tests whole histories.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::{
    NodeId, ServiceId, TaskId,
    spec::{FailureAction, RestartCondition, ServiceMode, ServiceSpec, UpdateOrder},
    task::TaskState,
};

use crate::{
    command::{Command, Rejection},
    fixtures::{Bench, fail_over, node_id, service, target_state, volume},
    leader::{LeaderMemory, decide, round::CHANGES_MAX},
    model::{Availability, NodeState, NodeStatus, Silent, Stop, Task, UpdateState},
    stream::assignments,
};

fn replicas(count: u64) -> ServiceMode {
    ServiceMode::Replicated { replicas: count }
}

fn spread(bench: &Bench, id: ServiceId) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for task in bench.live(id) {
        *counts.entry(task.node.unwrap()).or_default() += 1;
    }
    counts
}

pub(super) fn availability(bench: &mut Bench, number: u128, availability: Availability) {
    let id = node_id(number);
    let node = bench.store.nodes[&id].clone();
    let mut spec = node.spec;
    spec.availability = availability;
    bench.apply(Command::UpdateNode { id, version: node.meta.version, spec }).unwrap();
}

#[test]
fn tasks_spread_and_scaling_keeps_them_spread() {
    let mut bench = Bench::with_nodes(3);
    let web = bench.create_service(1, service("web", 7, &[]));
    bench.run();
    assert_eq!(bench.running(web), 7);
    assert!(spread(&bench, web).values().all(|count| (2..=3).contains(count)));
    bench.update_service(web, |spec| spec.mode = replicas(3)).unwrap();
    bench.run();
    assert!(spread(&bench, web).values().all(|count| *count == 1));
    // The tasks that the scale-down removed must be deleted, not kept as task history.
    assert_eq!(bench.store.tasks.len(), 3);
}

#[test]
fn scaling_down_removes_tasks_that_are_not_running_first() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    let failed = bench.live(web)[0].id;
    bench.report(failed, TaskState::Failed);
    bench.settle();
    let survivors: Vec<_> = bench
        .live(web)
        .iter()
        .filter(|t| t.status.state == TaskState::Running)
        .map(|t| t.id)
        .collect();
    bench.update_service(web, |spec| spec.mode = replicas(2)).unwrap();
    bench.run();
    let mut remaining: Vec<_> = bench.live(web).iter().map(|t| t.id).collect();
    remaining.sort_unstable();
    assert_eq!(remaining, survivors);
}

/// Scaling down must remove tasks from nodes that send heartbeats. A task on an unreachable node
/// could not be stopped, and would keep running.
#[test]
fn scaling_down_prefers_responsive_nodes() {
    let mut bench = Bench::with_nodes(3);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    let highest = bench.live(web).into_iter().max_by_key(|task| task.slot).unwrap();
    let (id, node) = (highest.id, highest.node.unwrap());
    bench.memory.silent.insert(node);
    bench.update_service(web, |spec| spec.mode = replicas(2)).unwrap();
    bench.run();
    assert_eq!((bench.running(web), bench.live(web).len()), (2, 2));
    assert!(bench.live(web).iter().any(|task| task.id == id));
    bench.update_service(web, |spec| spec.mode = replicas(0)).unwrap();
    bench.run();
    assert_eq!(bench.live(web).len(), 0);
}

#[test]
fn a_successor_waits_until_the_task_before_has_ended() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    let old = bench.live(web)[0].id;
    assert!(!bench.store.tasks.waits(&bench.store.tasks[&old]));
    bench.update_service(web, |spec| spec.task.force_update = 1).unwrap();
    bench.settle();
    let new = bench.live(web).iter().map(|task| task.id).find(|id| *id != old).unwrap();
    assert!(bench.store.tasks.waits(&bench.store.tasks[&new]));
    bench.report(old, TaskState::Shutdown);
    assert!(!bench.store.tasks.waits(&bench.store.tasks[&new]));
}

#[test]
fn a_failing_command_is_paced() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    let mut starts = Vec::new();
    for _ in 0..4 {
        bench.run();
        starts.push(bench.now_ms);
        let task = bench.live(web)[0].id;
        assert_eq!(bench.store.tasks[&task].status.state, TaskState::Running);
        bench.report(task, TaskState::Failed);
        bench.run();
        let waiting = bench.live(web)[0];
        assert_eq!((waiting.status.state, waiting.desired), (TaskState::Ready, TaskState::Ready));
        assert_ne!(waiting.id, task);
        assert_eq!(waiting.slot, Some(1));
        let wake = bench.settle().unwrap();
        bench.now_ms = wake - 1;
        bench.run();
        assert_eq!(bench.running(web), 0);
        bench.now_ms = wake;
    }
    assert!(starts.windows(2).all(|pair| pair[1] - pair[0] == 5_000), "{starts:?}");
}

#[test]
fn history_is_bounded() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    for _ in 0..12 {
        bench.run();
        let task = bench.live(web)[0].id;
        bench.report(task, TaskState::Failed);
        bench.run();
        bench.now_ms += 5_000;
    }
    bench.run();
    assert_eq!(bench.store.tasks.len(), 1 + 5);
}

#[test]
fn the_restart_policy_limits_restarts() {
    let cases = [
        (RestartCondition::Any, None, TaskState::Complete, 9),
        (RestartCondition::OnFailure, None, TaskState::Complete, 0),
        (RestartCondition::OnFailure, None, TaskState::Failed, 9),
        (RestartCondition::None, None, TaskState::Failed, 0),
        (RestartCondition::Any, Some(3), TaskState::Failed, 3),
        (RestartCondition::Any, Some(0), TaskState::Failed, 9),
        (RestartCondition::Any, Some(7), TaskState::Rejected, 7),
    ];
    for (condition, max_attempts, end, expected) in cases {
        let mut bench = Bench::with_nodes(1);
        let mut spec = service("web", 1, &[]);
        spec.task.restart.condition = condition;
        spec.task.restart.max_attempts = max_attempts;
        let web = bench.create_service(1, spec);
        let mut restarts = 0;
        while restarts < 9 {
            bench.run();
            bench.report(bench.live(web)[0].id, end);
            bench.now_ms += 5_000;
            bench.run();
            if bench.live(web).is_empty() {
                break;
            }
            restarts += 1;
            bench.now_ms += 5_000;
        }
        assert_eq!(restarts, expected, "{condition:?} {max_attempts:?} {end:?}");
    }
}

#[test]
fn attempts_count_within_the_window() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = service("web", 1, &[]);
    spec.task.restart.max_attempts = Some(2);
    spec.task.restart.window = Duration::from_secs(60);
    let web = bench.create_service(1, spec);
    for _ in 0..6 {
        bench.run();
        bench.now_ms += 61_000;
        bench.report(bench.live(web)[0].id, TaskState::Failed);
        bench.run();
        bench.now_ms += 5_000;
        bench.run();
        assert_eq!(bench.running(web), 1, "old attempts do not count");
    }
    for remaining in [1, 0] {
        bench.report(bench.live(web)[0].id, TaskState::Failed);
        bench.run();
        bench.now_ms += 5_000;
        bench.run();
        assert_eq!(bench.running(web), remaining);
        if remaining == 0 {
            break;
        }
    }
}

#[test]
fn a_drained_node_is_left_without_delay() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 4, &[]));
    let global = bench.create_service(2, {
        let mut spec = service("every", 0, &[]);
        spec.mode = ServiceMode::Global;
        spec
    });
    bench.run();
    assert_eq!((bench.running(web), bench.running(global)), (4, 2));
    availability(&mut bench, 2, Availability::Drain);
    bench.run();
    assert_eq!(spread(&bench, web), BTreeMap::from([(node_id(1), 4)]));
    assert_eq!(spread(&bench, global), BTreeMap::from([(node_id(1), 1)]));
    availability(&mut bench, 2, Availability::Active);
    bench.run();
    assert_eq!(bench.running(global), 2);
}

/// The old task must stop before its successor starts, because both may write the same files. An
/// example is a database whose volume is on a file server.
#[test]
fn a_task_that_writes_files_is_replaced_stop_first() {
    for (read_only, is_exclusive) in [(false, true), (true, false)] {
        let mut bench = Bench::with_nodes(2);
        let mut spec = service("db", 1, &[]);
        spec.task.container.mounts = vec![volume(read_only)];
        fail_over(&mut spec);
        let db = bench.create_service(1, spec);
        bench.run();
        let node = bench.live(db)[0].node.unwrap();
        availability(&mut bench, if node == node_id(1) { 1 } else { 2 }, Availability::Drain);
        bench.run();
        let [task] = bench.live(db)[..] else { panic!("one task") };
        assert_ne!(task.node, Some(node));
        assert_eq!(task.replaces.is_none(), is_exclusive, "read-only: {read_only}");
    }
}

#[test]
fn a_lost_nodes_tasks_are_replaced_and_end_when_it_is_back() {
    let mut bench = Bench::with_nodes(3);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    bench.node_state(3, NodeState::Down);
    bench.settle();
    let on_node = bench.live(web).into_iter().filter(|t| t.node == Some(node_id(3)));
    let stray: Vec<_> = on_node.map(|task| (task.id, task.desired, task.leases.len())).collect();
    assert_eq!(stray.len(), 1);
    assert_eq!((stray[0].1, stray[0].2), (TaskState::Shutdown, 1), "it still holds its leases");
    let fresh: Vec<_> = bench
        .live(web)
        .iter()
        .filter(|t| t.status.state == TaskState::Assigned)
        .map(|t| (t.id, t.desired))
        .collect();
    assert_eq!(fresh.len(), 1);
    assert_eq!(fresh[0].1, TaskState::Running, "a lost node is not waited for");
    bench.node_state(3, NodeState::Ready);
    bench.run();
    assert_eq!((bench.live(web).len(), bench.running(web)), (3, 3));
}

#[test]
fn an_unschedulable_task_reports_the_reason() {
    let mut bench = Bench::with_nodes(2);
    availability(&mut bench, 1, Availability::Pause);
    bench.node_state(2, NodeState::Down);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.settle();
    let task = bench.live(web)[0];
    assert_eq!(task.status.state, TaskState::Pending);
    assert_eq!(
        task.status.err,
        "no suitable node (2 nodes not available for new tasks: 1 down, 1 paused)"
    );
    bench.node_state(2, NodeState::Ready);
    bench.run();
    assert_eq!(bench.live(web)[0].status.err, "");
    assert_eq!(bench.running(web), 1);
}

#[test]
fn an_update_replaces_one_task_at_a_time() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 4, &[]));
    bench.run();
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    let mut min_running = 4;
    for _ in 0..40 {
        bench.settle();
        min_running = min_running.min(bench.running(web));
        let next = bench.store.tasks.values().find_map(|task| {
            let goal = target_state(task);
            (task.status.state >= TaskState::Assigned
                && !task.status.state.is_final()
                && task.status.state < goal)
                .then_some((task.id, goal))
        });
        let Some((task, goal)) = next else { break };
        bench.report(task, goal);
    }
    assert_eq!(min_running, 3);
    let version = bench.store.services[&web].spec_version;
    assert_eq!(bench.running(web), 4);
    assert!(bench.live(web).iter().all(|task| task.spec_version == version));
}

#[test]
fn an_update_heals_a_service_that_cannot_start() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.settle();
    for task in bench.live(web).iter().map(|t| t.id).collect::<Vec<_>>() {
        bench.report(task, TaskState::Failed);
    }
    bench.settle();
    bench.update_service(web, |spec| spec.task.command = vec!["better".into()]).unwrap();
    bench.run();
    assert_eq!(bench.running(web), 3);
}

#[test]
fn global_tasks_are_created_in_one_transaction() {
    let mut bench = Bench::with_nodes(5);
    let mut spec = service("every", 0, &[]);
    spec.mode = ServiceMode::Global;
    let global = bench.create_service(1, spec);
    bench.round();
    assert_eq!(bench.live(global).len(), 5);
    bench.run();
    assert_eq!(bench.running(global), 5);
}

#[test]
fn a_huge_service_is_created_in_several_transactions() {
    let mut bench = Bench::with_nodes(3);
    let huge = bench.create_service(1, service("huge", 5000, &[]));
    let mut next = 1 << 64;
    let mut fresh = || {
        next += 1;
        next
    };
    let decision = decide(&bench.store, &mut LeaderMemory::default(), 0, &mut fresh);
    let sizes: Vec<usize> = decision
        .commands
        .iter()
        .map(|command| match command {
            Command::ChangeTasks(changes) => changes.len(),
            other => panic!("{other:?}"),
        })
        .collect();
    // Each of the 5,000 tasks takes two changes: its creation and its assignment. They must be
    // split into commands of at most `CHANGES_MAX` changes.
    let [max, last] = [CHANGES_MAX, 2 * 5000 - 4 * CHANGES_MAX];
    assert_eq!(sizes, [max, max, max, max, last]);
    for command in decision.commands {
        bench.apply(command).unwrap();
    }
    assert_eq!(bench.live(huge).len(), 5000);
    assert!(bench.live(huge).iter().all(|task| task.node.is_some()));
}

#[test]
fn a_large_deployment_takes_several_rounds() {
    let mut bench = Bench::with_nodes(3);
    for number in 1..=12 {
        bench.create_service(number, service(&format!("s{number}"), 128, &[]));
    }

    let mut ids = 1_000_000..;
    let mut tasks_after_a_round = || {
        let mut new_id = || ids.next().unwrap();
        for command in decide(&bench.store, &mut bench.memory, bench.now_ms, &mut new_id).commands {
            bench.apply(command).unwrap();
        }
        bench.store.tasks.len()
    };

    assert_eq!(tasks_after_a_round(), CHANGES_MAX / 2);
    assert_eq!(tasks_after_a_round(), 12 * 128);
}

/// The service's tasks that have not ended and have not been asked to stop.
fn wanted(bench: &Bench, id: ServiceId) -> Vec<&Task> {
    let live = bench.live(id).into_iter();
    live.filter(|task| task.desired <= TaskState::Running).collect()
}

#[test]
fn a_draining_task_stops_once_all_nodes_have_acknowledged() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.run();
    bench.manual_acks = true;
    bench.update_service(web, |spec| spec.mode = replicas(1)).unwrap();
    let wake = bench.settle().unwrap();
    assert_eq!(wake, bench.now_ms + 10_000);
    let old = bench.live(web).into_iter().find(|t| t.desired == TaskState::Remove).unwrap().clone();
    let Stop::Draining { at, .. } = old.stop else { panic!("{old:?}") };
    let assigned_state = |bench: &Bench| {
        let assigned = assignments(&bench.store, old.node.unwrap());
        assigned.iter().find(|task| task.id == old.id).unwrap().desired
    };
    assert_eq!(assigned_state(&bench), TaskState::Running);
    bench.memory.acked.insert(node_id(1), at);
    bench.settle();
    assert_eq!(assigned_state(&bench), TaskState::Running, "one of two nodes knows");
    // Node 2 stops sending heartbeats before it has acknowledged that the task is draining. A newly
    // elected leader (`listening`) cannot yet tell that the node is silent, so it must keep the
    // task running. An established leader must stop the task without waiting for node 2.
    bench.memory.silent.insert(node_id(2));
    bench.memory.listening = true;
    bench.settle();
    assert_eq!(assigned_state(&bench), TaskState::Running, "a new leader waits for heartbeats");
    bench.memory.listening = false;
    bench.settle();
    assert_eq!(assigned_state(&bench), TaskState::Remove);
}

#[test]
fn the_wait_for_acknowledgements_times_out() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    bench.manual_acks = true;
    bench.memory.acked.clear();
    bench.update_service(web, |spec| spec.mode = replicas(0)).unwrap();
    let wake = bench.settle().unwrap();
    bench.now_ms = wake - 1;
    bench.run();
    assert_eq!(bench.running(web), 1);
    bench.now_ms = wake;
    bench.run();
    assert_eq!(bench.live(web).len(), 0);
}

#[test]
fn tasks_of_a_removed_service_end_at_once() {
    let mut bench = Bench::with_nodes(1);
    bench.manual_acks = true;
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    bench.update_service(web, |spec| spec.mode = replicas(0)).unwrap();
    bench.settle();
    assert!(matches!(bench.live(web)[0].stop, Stop::Draining { .. }));
    bench.apply(Command::RemoveService { id: web }).unwrap();
    assert_eq!(bench.live(web)[0].stop, Stop::Released);
    let assigned = &assignments(&bench.store, node_id(1))[0];
    assert_eq!((assigned.desired, assigned.drain), (TaskState::Remove, Duration::ZERO));
}

#[test]
fn a_node_whose_daemon_alone_is_silent_keeps_its_tasks() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.run();
    let before = bench.live(web).into_iter().cloned().collect::<Vec<_>>();
    bench.node_status(2, NodeState::Down, false);
    bench.run();
    assert_eq!(bench.live(web), before.iter().collect::<Vec<_>>());
    bench.node_status(2, NodeState::Down, true);
    bench.settle();
    assert_eq!(wanted(&bench, web).len(), 2);
    assert!(wanted(&bench, web).iter().all(|task| task.node == Some(node_id(1))));
    // A day later the node's tasks are orphaned, and their leases are released.
    bench.now_ms += 24 * 3600 * 1000;
    bench.run();
    assert_eq!((bench.live(web).len(), bench.running(web)), (2, 2));
    assert!(bench.store.tasks.values().any(|t| t.status.state == TaskState::Orphaned));
}

#[test]
fn tasks_leave_a_cut_off_node_only_if_they_fit_elsewhere() {
    let mut bench = Bench::with_nodes(3);
    let on_node = Some(node_id(3));
    let web = bench.create_service(1, service("web", 3, &[]));
    let global =
        bench.create_service(2, ServiceSpec { mode: ServiceMode::Global, ..service("x", 0, &[]) });
    let mut pinned = service("pinned", 1, &[]);
    pinned.task.constraints.push("node.hostname==n3".parse().unwrap());
    let pinned = bench.create_service(3, pinned);
    bench.run();
    let live = |bench: &Bench, id| {
        bench.live(id).into_iter().map(|task| (task.id, task.node)).collect::<BTreeSet<_>>()
    };
    let before = [web, global, pinned].map(|id| live(&bench, id));
    bench.cut_off(3, false);
    bench.run();
    assert_eq!([web, global, pinned].map(|id| live(&bench, id)), before, "nothing moves yet");
    let new = bench.create_service(4, service("new", 4, &[]));
    bench.run();
    assert!(live(&bench, new).iter().all(|(_, node)| *node != on_node));

    bench.cut_off(3, true);
    bench.run();
    assert_eq!((bench.live(web).len(), bench.running(web)), (3, 3));
    assert!(live(&bench, web).iter().all(|(_, node)| *node != on_node));
    assert_eq!(live(&bench, global), before[1], "no other node could have it");
    // The task that is pinned to the unreachable node keeps running, because no other node accepts
    // its successor.
    assert_eq!(bench.running(pinned), 1);
    let err = wanted(&bench, pinned).into_iter().find_map(|task| {
        (task.status.state == TaskState::Pending).then(|| task.status.err.clone())
    });
    assert!(err.is_some_and(|err| err.contains("1 down")), "{:?}", bench.live(pinned));
    // A day later, the tasks on the unreachable node must still be running.
    bench.now_ms += 25 * 3600 * 1000;
    bench.run();
    assert_eq!((bench.running(pinned), bench.running(global)), (1, 3));
    bench.node_state(3, NodeState::Ready);
    bench.run();
    assert_eq!((bench.live(pinned).len(), bench.running(pinned)), (1, 1));
    assert_eq!(live(&bench, pinned), before[2], "the repair restarts nothing");
    assert!(!bench.warnings().contains("pinned"), "{}", bench.warnings());
}

/// A daemon that is away only briefly, for example for an upgrade, keeps the tasks that were
/// assigned to it.
#[test]
fn a_daemon_that_comes_back_soon_starts_its_tasks() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.settle();
    let (state, since_ms) = (NodeState::Disconnected, Some(bench.now_ms));
    let status = NodeStatus { state, since_ms, silent: Silent::Daemon, ..NodeStatus::default() };
    bench.set_node_status(2, status);
    let on_node = |bench: &Bench| {
        let on = |task: &&&Task| task.node == Some(node_id(2));
        wanted(bench, web).iter().filter(on).count()
    };
    let wake = bench.settle().expect("a wake-up is scheduled");
    assert_eq!(on_node(&bench), 1);
    bench.now_ms = wake;
    bench.run();
    assert_eq!((on_node(&bench), bench.running(web)), (0, 2));
}

/// Tasks on a node whose daemon is down keep serving, and it may never be possible to stop them.
/// The update must complete without waiting for them.
#[test]
fn a_rollout_skips_a_node_whose_daemon_is_down() {
    // Stop-first and global updates do wait: see `succession_tests` and `stall_tests`.
    let mut bench = Bench::with_nodes(3);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    bench.node_status(3, NodeState::Down, false);
    bench
        .update_service(web, |spec| {
            spec.task.force_update += 1;
            spec.update.order = UpdateOrder::StartFirst;
        })
        .unwrap();
    let begin_ms = bench.now_ms;
    bench.run();
    while status(&bench, web).0 != UpdateState::Completed {
        bench.now_ms = bench.settle().expect("an end of the update");
        bench.run();
    }
    let took_ms = bench.now_ms - begin_ms;
    assert!(took_ms < 10_000, "took {took_ms} ms");
    let old: Vec<_> = (bench.live(web).into_iter())
        .filter(|task| bench.store.services[&web].outdates(task))
        .map(|task| (task.status.state, target_state(task)))
        .collect();
    assert_eq!(old, [(TaskState::Running, TaskState::Shutdown)]);
    bench.node_state(3, NodeState::Ready);
    finish(&mut bench);
    assert_eq!((bench.live(web).len(), bench.running(web)), (3, 3));
    let service = &bench.store.services[&web];
    assert!(bench.live(web).iter().all(|task| !service.outdates(task)));
}

#[test]
fn a_failing_update_pauses_with_a_message() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    assert_eq!(status(&bench, web), (UpdateState::Updating, "update in progress".into()));
    let failed = fail_next(&mut bench, web);
    bench.settle();
    let message = format!("update paused due to failure or early termination of task {failed}");
    assert_eq!(status(&bench, web), (UpdateState::Paused, message));
    bench.run();
    assert_eq!(bench.running(web), 2);
    // A corrected update resumes the rollout.
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    finish(&mut bench);
    assert_eq!(status(&bench, web), (UpdateState::Completed, "update completed".into()));
    assert_eq!(bench.running(web), 3);
}

#[test]
fn a_failing_update_rolls_back() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut bench = Bench::with_nodes(2);
        let mut spec = service("web", 3, &[]);
        spec.update.order = order;
        spec.update.on_failure = FailureAction::Rollback;
        let web = bench.create_service(1, spec);
        bench.run();
        let untouched: Vec<_> = bench.live(web).iter().map(|task| task.id).collect();
        bench.update_service(web, |spec| spec.task.command = vec!["bad".into()]).unwrap();
        let failed = fail_next(&mut bench, web);
        bench.settle();
        let message =
            format!("update rolled back due to failure or early termination of task {failed}");
        // Only a stop-first update has stopped an old task, so only its rollback is still in
        // progress. A start-first rollback has no task to restore.
        if order == UpdateOrder::StopFirst {
            assert_eq!(status(&bench, web), (UpdateState::RollbackStarted, message));
        }
        finish(&mut bench);
        let done = (UpdateState::RollbackCompleted, "rollback completed".into());
        assert_eq!(status(&bench, web), done);
        assert_eq!(bench.running(web), 3);
        assert!(bench.live(web).iter().all(|task| task.spec.command == ["server"]));
        let survivors = bench.live(web).iter().filter(|task| untouched.contains(&task.id)).count();
        // Old tasks that the update never reached must survive. With start-first, all old tasks
        // survive.
        assert_eq!(survivors, if order == UpdateOrder::StartFirst { 3 } else { 2 });
    }
}

#[test]
fn a_manual_rollback_follows_the_rollback_policy() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("web", 3, &[]);
    spec.update.parallelism = 1;
    spec.rollback.parallelism = 2;
    spec.rollback.delay = Duration::from_secs(20);
    let web = bench.create_service(1, spec);
    bench.run();
    let roll_back = |bench: &mut Bench| {
        let version = bench.version(web);
        bench.apply(Command::RollBackService { id: web, version })
    };
    let none = roll_back(&mut bench).unwrap_err().to_string();
    assert_eq!(none, "service web does not have a previous spec");
    bench.update_service(web, |spec| spec.task.command = vec!["new".into()]).unwrap();
    let stale = bench.version(web);
    finish(&mut bench);
    let late = bench.apply(Command::RollBackService { id: web, version: stale });
    assert_eq!(late.unwrap_err(), Rejection::OutOfSequence);
    roll_back(&mut bench).unwrap();
    let started = (UpdateState::RollbackStarted, "manually requested rollback".into());
    assert_eq!(status(&bench, web), started);
    bench.run();
    let old = |bench: &Bench| {
        bench.live(web).iter().filter(|task| task.spec.command == ["server"]).count()
    };
    assert_eq!((old(&bench), bench.running(web)), (2, 3));
    assert_eq!(status(&bench, web), started);
    bench.now_ms += 20_000;
    finish(&mut bench);
    let done = (UpdateState::RollbackCompleted, "rollback completed".into());
    assert_eq!((old(&bench), status(&bench, web)), (3, done.clone()));
    // A second rollback restores the new spec.
    roll_back(&mut bench).unwrap();
    finish(&mut bench);
    assert_eq!((old(&bench), status(&bench, web)), (0, done));
}

#[test]
fn a_failing_rollback_pauses_until_the_next_update() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.run();
    bench.update_service(web, |spec| spec.task.command = vec!["new".into()]).unwrap();
    finish(&mut bench);
    let version = bench.version(web);
    bench.apply(Command::RollBackService { id: web, version }).unwrap();
    let failed = fail_next(&mut bench, web);
    bench.settle();
    let message = format!("rollback paused due to failure or early termination of task {failed}");
    assert_eq!(status(&bench, web), (UpdateState::RollbackPaused, message));
    bench.update_service(web, |spec| spec.labels.extend([("a".into(), "b".into())])).unwrap();
    assert_eq!(status(&bench, web).0, UpdateState::RollbackStarted);
    finish(&mut bench);
    assert_eq!(status(&bench, web).0, UpdateState::RollbackCompleted);
    assert!(bench.live(web).iter().all(|task| task.spec.command == ["server"]));
}

#[test]
fn batches_are_separated_by_the_delay() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("web", 4, &[]);
    spec.update.parallelism = 2;
    spec.update.delay = Duration::from_secs(20);
    let web = bench.create_service(1, spec);
    bench.run();
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    bench.run();
    let fresh = |bench: &Bench| {
        let service = &bench.store.services[&web];
        bench.live(web).iter().filter(|task| !service.outdates(task)).count()
    };
    assert_eq!((fresh(&bench), bench.running(web)), (2, 4));
    bench.now_ms += 19_999;
    bench.run();
    assert_eq!(fresh(&bench), 2);
    bench.now_ms += 1;
    bench.run();
    assert_eq!((fresh(&bench), bench.running(web)), (4, 4));
}

#[test]
fn constraints_choose_nodes_and_are_enforced() {
    let mut bench = Bench::with_nodes(3);
    let mut spec = service("web", 1, &[]);
    let constraints = ["node.labels.zone==a", "node.labels.disk!=slow", "node.role==worker"];
    spec.task.constraints = constraints.map(|text| text.parse().unwrap()).into();
    let web = bench.create_service(1, spec);
    bench.settle();
    assert_eq!(
        bench.live(web)[0].status.err,
        "no suitable node (scheduling constraints not satisfied on 3 nodes): \
         node.labels.zone==a fails on 3 nodes, node.role==worker fails on 1 node"
    );
    label(&mut bench, 2, "a");
    bench.run();
    assert_eq!(spread(&bench, web), BTreeMap::from([(node_id(2), 1)]));
    label(&mut bench, 3, "a");
    label(&mut bench, 2, "b");
    bench.run();
    assert_eq!(spread(&bench, web), BTreeMap::from([(node_id(3), 1)]));
    let mut spec = service("every", 0, &[]);
    spec.mode = ServiceMode::Global;
    spec.task.constraints = vec!["node.role!=manager".parse().unwrap()];
    let global = bench.create_service(2, spec);
    bench.run();
    assert_eq!(spread(&bench, global), BTreeMap::from([(node_id(2), 1), (node_id(3), 1)]));
}

fn label(bench: &mut Bench, number: u128, zone: &str) {
    let id = node_id(number);
    let node = bench.store.nodes[&id].clone();
    let mut spec = node.spec;
    spec.labels.insert("zone".into(), zone.into());
    bench.apply(Command::UpdateNode { id, version: node.meta.version, spec }).unwrap();
}

fn status(bench: &Bench, id: ServiceId) -> (UpdateState, String) {
    let update = bench.store.services[&id].update.clone().unwrap();
    (update.state, update.message)
}

/// Runs until the first task of the new spec is about to start, and fails that task.
fn fail_next(bench: &mut Bench, id: ServiceId) -> TaskId {
    for _ in 0..20 {
        bench.settle();
        let version = bench.store.services[&id].spec_version;
        let live: Vec<Task> = bench.live(id).into_iter().cloned().collect();
        for task in live {
            let assigned = task.status.state >= TaskState::Assigned;
            if task.spec_version == version && assigned && task.desired == TaskState::Running {
                bench.report(task.id, TaskState::Failed);
                return task.id;
            }
            if assigned && task.status.state < target_state(&task) {
                bench.report(task.id, target_state(&task));
            }
        }
    }
    panic!("no new task");
}

/// Advances time until no wake-up is pending.
fn finish(bench: &mut Bench) {
    for _ in 0..100 {
        bench.run();
        let Some(wake) = bench.settle() else { return };
        bench.now_ms = bench.now_ms.max(wake);
    }
    panic!("the cluster does not converge");
}
