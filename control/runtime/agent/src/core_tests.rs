//! Tests the agent's `Core` without its driver. A simulated node executes the steps that `Core`
//! requests, and can inject failures and restarts of meshd.

use std::collections::BTreeSet;

use mesh_types::{
    fixtures::assignment,
    spec::{RestartCondition, TaskSpec},
};
use proptest::prelude::*;

use super::*;

#[path = "core/health_gate_tests.rs"]
mod health_gate_tests;
#[path = "core/histories.rs"]
mod histories;
#[path = "core/interrupt_tests.rs"]
mod interrupt_tests;
#[path = "core/polls_tests.rs"]
mod polls_tests;
#[path = "core/runs_tests.rs"]
mod runs_tests;
#[path = "core/writers_tests.rs"]
mod writers_tests;

pub(crate) fn task(number: u128, desired: TaskState) -> TaskAssignment {
    let args = vec!["sleep".into()];
    let spec = TaskSpec { runtime: Runtime::Process, args, ..TaskSpec::default() };
    TaskAssignment { desired, ..assignment(number, spec) }
}

impl Core {
    fn restore(
        now_ms: u64,
        persisted: Vec<PersistedTask>,
        found: Vec<(TaskId, FoundState)>,
    ) -> Self {
        let mut core = Self::restore_held(now_ms, persisted, found, |_| false);
        core.handle_join(now_ms);
        core
    }

    fn handle_full_set(
        &mut self,
        now_ms: u64,
        assigned: Vec<TaskAssignment>,
        ended: &BTreeSet<TaskId>,
    ) {
        self.handle_assign(now_ms, TaskSet { assigned, ended: ended.clone(), gone: None });
    }

    fn all_persisted(&self) -> Vec<PersistedTask> {
        self.tasks.keys().filter_map(|id| self.persisted(*id)).collect()
    }

    fn assigned_tasks(&self) -> impl Iterator<Item = TaskView> {
        self.tasks.values().filter(|task| task.is_assigned).filter_map(Task::view)
    }

    fn leaving(&self) -> usize {
        self.tasks.values().filter(|task| task.is_leaving()).count()
    }
}

fn exit(code: i32) -> Exit {
    Exit { code, oom: false, error: None, at_ms: 0 }
}

fn netns() -> PathBuf {
    "/proc/7/ns/net".into()
}

fn poll(connections: bool) -> Step {
    Step::Poll { netns: netns(), connections, observes: false }
}

/// Takes the pending steps and returns their names.
fn steps(core: &mut Core) -> Vec<&'static str> {
    let mut out = Vec::new();
    while let Some(action) = core.poll_action() {
        out.push(match action.step {
            Step::Fetch(_) => "fetch",
            Step::Prepare(_) => "prepare",
            Step::Attach(..) => "attach",
            Step::Start => "start",
            Step::Watch => "watch",
            Step::Poll { .. } => "poll",
            Step::Check(_) => "check",
            Step::Close => "close",
            Step::ReadLimit(_) => "read limit",
            Step::Pause => "pause",
            Step::Stop { .. } => "stop",
            Step::Detach => "detach",
            Step::Remove => "remove",
        });
    }
    out
}

struct OneTask {
    core: Core,
    id: TaskId,
}

impl OneTask {
    fn new(desired: TaskState) -> Self {
        let mut core = Core::default();
        core.handle_full_set(1, vec![task(1, desired)], &BTreeSet::new());
        Self { core, id: TaskId::from_bits(1) }
    }

    /// A task that has reached `Running`.
    fn running() -> Self {
        let mut single = Self::new(TaskState::Running);
        single.step("prepare", Outcome::Prepared(netns(), None));
        single.step("attach", Outcome::Done);
        single.step("start", Outcome::Started(42));
        assert_eq!(steps(&mut single.core), ["watch"]);
        single
    }

    fn want(&mut self, desired: TaskState) {
        self.core.handle_full_set(2, vec![task(1, desired)], &BTreeSet::new());
    }

    #[track_caller]
    fn step(&mut self, expected: &str, outcome: Outcome) {
        assert_eq!(steps(&mut self.core), [expected]);
        self.core.handle_outcome(3, self.id, outcome);
    }

    fn status(&self) -> TaskStatus {
        self.core.assigned_tasks().next().map(|task| task.status).unwrap_or_default()
    }

    #[track_caller]
    fn assert_status(&self, state: TaskState, message: &str, err: &str) {
        let status = self.status();
        assert_eq!((status.state, &*status.message, &*status.err), (state, message, err));
    }
}

#[test]
fn a_change_touches_the_tasks_that_it_names_and_no_others() {
    let mut core = Core::default();
    let all = |desired| (1..=3).map(|id| task(id, desired)).collect();
    core.handle_full_set(1, all(TaskState::Running), &BTreeSet::new());
    assert_eq!(steps(&mut core), ["prepare"; 3]);
    core.take_changed();
    let id = TaskId::from_bits;
    let assigned = vec![task(4, TaskState::Running), task(2, TaskState::Shutdown)];
    let gone = Some(BTreeSet::from([id(3), id(9)]));
    core.handle_assign(2, TaskSet { assigned, ended: BTreeSet::new(), gone });
    assert_eq!(steps(&mut core), ["prepare"], "the others are being prepared");
    assert_eq!(core.take_changed(), BTreeSet::from([2, 3, 4, 9].map(id)));
    let mut view = AgentView::default();
    for task in 1..=9 {
        core.update_view(id(task), &mut view);
    }
    assert_eq!(view.tasks.keys().copied().collect::<Vec<_>>(), [1, 2, 4].map(id));
    assert_eq!((view.leaving, core.leaving()), (BTreeSet::from([id(3)]), 1));
    assert_eq!(view.tasks[&id(2)].assignment.desired, TaskState::Shutdown);
    assert_eq!(view.left[&id(3)].assignment.desired, TaskState::Remove);
}

#[test]
fn a_volume_stays_in_the_status_across_a_restart_of_the_daemon() {
    let mut single = OneTask::new(TaskState::Running);
    single.core.handle_outcome(2, single.id, Outcome::Mounted { writes_volume: true });
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Started(42));
    let found = vec![(single.id, FoundState::Running { netns: netns(), pid: 42 })];
    single.core = Core::restore_held(4, single.core.all_persisted(), found, |_| false);
    assert_eq!(single.status().writes_volume, Some(true));
}

#[test]
fn portable_sources_stay_in_the_status_from_the_start_to_the_end() {
    let mut single = OneTask::new(TaskState::Running);
    let portable = Portable { sources: vec!["nas".into()], has_file_server: true };
    single.core.handle_outcome(2, single.id, Outcome::Portable(portable));
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Started(42));
    assert_eq!(single.status().portable_sources, ["nas"]);

    let found = vec![(single.id, FoundState::Running { netns: netns(), pid: 42 })];
    let restarted = Core::restore(4, single.core.all_persisted(), found);
    assert_eq!(restarted.status(single.id).unwrap().portable_sources, ["nas"]);

    single.step("watch", Outcome::Ended(exit(0)));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Complete, "finished", "");
    assert_eq!(single.status().portable_sources, ["nas"]);
    assert!(single.status().writes_file_server);
}

#[test]
fn portable_sources_of_a_running_task_are_reported_and_change_nothing_else() {
    let mut single = OneTask::running();
    let portable_sources = vec!["/mnt/nas".to_owned()];
    let expected = TaskStatus { portable_sources: portable_sources.clone(), ..single.status() };
    single.core.take_changed();

    let portable = Portable { sources: portable_sources, has_file_server: false };
    single.core.handle_outcome(9, single.id, Outcome::Portable(portable));

    assert_eq!(single.status(), expected);
    assert_eq!(single.core.take_changed(), BTreeSet::from([single.id]));
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn a_task_goes_through_swarms_states() {
    let mut single = OneTask::new(TaskState::Running);
    single.assert_status(TaskState::Preparing, "preparing", "");
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.assert_status(TaskState::Preparing, "preparing network", "");
    single.step("attach", Outcome::Done);
    single.assert_status(TaskState::Starting, "starting", "");
    single.step("start", Outcome::Started(42));
    single.assert_status(TaskState::Running, "started", "");
    assert_eq!(single.status().pid, Some(42));
    single.step("watch", Outcome::Ended(exit(0)));
    // The process has exited, but the task must stay `Running` until its interfaces are detached.
    // Reporting a final state earlier would let the managers release addresses that are still
    // configured.
    single.assert_status(TaskState::Running, "started", "");
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Complete, "finished", "");
    assert_eq!(single.status().exit_code, Some(0));
    // The output stays until the managers forget the task.
    assert!(steps(&mut single.core).is_empty());
    single.core.handle_full_set(4, Vec::new(), &BTreeSet::new());
    single.step("remove", Outcome::Done);
    assert_eq!(single.core.leaving(), 0);
}

#[test]
fn an_ended_tasks_output_is_retained_while_managers_list_it() {
    let mut single = OneTask::running();
    let ended = BTreeSet::from([single.id]);
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(3)));
    single.step("detach", Outcome::Done);
    // The managers know of the exit, so the task is no longer assigned.
    single.core.handle_full_set(4, Vec::new(), &ended);
    assert!(steps(&mut single.core).is_empty());
    assert_eq!(single.core.leaving(), 0, "an ended task does not count as leaving");
    // A restarted daemon finds the ended task on disk, and must not remove the task or its output.
    let found = vec![(single.id, FoundState::Exited(exit(3)))];
    let mut again = Core::restore(5, single.core.all_persisted(), found);
    again.handle_full_set(6, Vec::new(), &ended);
    again.handle_managers(7, Managers::Reachable);
    single.core = again;
    single.step("detach", Outcome::Done);
    assert!(steps(&mut single.core).is_empty());
    single.core.handle_full_set(8, Vec::new(), &BTreeSet::new());
    single.step("remove", Outcome::Done);
}

#[test]
fn ready_waits_for_running() {
    let mut single = OneTask::new(TaskState::Ready);
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.assert_status(TaskState::Ready, "prepared", "");
    assert!(steps(&mut single.core).is_empty());
    single.want(TaskState::Running);
    assert_eq!(steps(&mut single.core), ["start"]);
}

#[test]
fn failures_carry_their_reason() {
    let mut single = OneTask::running();
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(3)));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Failed, "started", "task: non-zero exit (3)");

    for (limit, message) in [(0, "out of memory"), (64 << 20, "out of memory, limit 64MiB")] {
        let mut single = OneTask::running();
        let mut task = task(1, TaskState::Running);
        task.spec.resources.limits.amount.memory_bytes = limit;
        single.core.handle_full_set(2, vec![task], &BTreeSet::new());
        let exit = Exit { oom: true, ..exit(137) };
        single.core.handle_outcome(3, single.id, Outcome::Ended(exit));
        single.step("detach", Outcome::Done);
        let err = format!("task: non-zero exit (137): {message}");
        single.assert_status(TaskState::Failed, "started", &err);
    }

    let mut single = OneTask::new(TaskState::Running);
    single.step("prepare", Outcome::Failed("no cgroup2".into()));
    single.assert_status(TaskState::Rejected, "preparing", "no cgroup2");
    single.step("remove", Outcome::Done);

    let mut single = OneTask::new(TaskState::Running);
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Failed("no device".into()));
    single.step("remove", Outcome::Done);
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Rejected, "preparing", "network: no device");

    let mut single = OneTask::new(TaskState::Running);
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Failed("exec: \"nosuch\": not found".into()));
    single.step("remove", Outcome::Done);
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Failed, "starting", "exec: \"nosuch\": not found");
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn a_stop_uses_the_services_signal_and_grace() {
    let mut single = OneTask::running();
    let mut assignment = task(1, TaskState::Shutdown);
    assignment.spec.stop_signal = Some("SIGQUIT".into());
    assignment.spec.stop_grace_period = Some(Duration::from_secs(3));
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    let action = single.core.poll_action().unwrap();
    assert_eq!(action.step, Step::Stop { signal: Some(3), grace: Duration::from_secs(3) });
    single.core.handle_outcome(3, single.id, Outcome::Done);
    assert!(steps(&mut single.core).is_empty());
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(143)));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Shutdown, "shutdown", "");
    assert_eq!(single.status().exit_code, Some(143));
    // The stopped task must not be removed until the managers ask for that, so that its log stays
    // readable.
    assert!(steps(&mut single.core).is_empty());
    single.want(TaskState::Remove);
    single.step("remove", Outcome::Done);
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn an_unassigned_task_is_stopped_with_its_services_settings() {
    let mut single = OneTask::running();
    let mut assignment = task(1, TaskState::Running);
    assignment.spec.stop_signal = Some("SIGINT".into());
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    single.core.handle_full_set(3, Vec::new(), &BTreeSet::new());
    let action = single.core.poll_action().unwrap();
    assert_eq!(action.step, Step::Stop { signal: Some(2), grace: Duration::from_secs(10) });
    assert_eq!((single.core.leaving(), single.core.assigned_tasks().count()), (1, 0));
    // If meshd restarts before the unassigned task has stopped, it must stop the task without
    // waiting to hear from a manager.
    let running = FoundState::Running { netns: netns(), pid: 42 };
    let mut core = Core::restore(9, single.core.all_persisted(), vec![(single.id, running)]);
    assert_eq!(steps(&mut core), ["watch", "stop"]);
}

#[test]
fn a_task_that_never_ran_is_shut_down_without_running() {
    let mut single = OneTask::new(TaskState::Shutdown);
    assert!(steps(&mut single.core).is_empty());
    single.assert_status(TaskState::Shutdown, "shutdown", "");

    let mut single = OneTask::new(TaskState::Ready);
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.want(TaskState::Shutdown);
    single.step("remove", Outcome::Done);
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Shutdown, "shutdown", "");
}

#[test]
fn a_failed_detach_is_retried_after_a_delay() {
    let mut single = OneTask::running();
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(0)));
    single.step("detach", Outcome::Failed("busy".into()));
    // The task must be reported as complete although detaching its interfaces failed. Releasing its
    // addresses is safe, because its network namespace vanished with the process.
    single.assert_status(TaskState::Complete, "finished", "");
    let again = single.core.poll_action().unwrap();
    assert_eq!(again.step, Step::Detach);
    assert!(again.after > Duration::ZERO && again.after <= RETRY_MAX);
}

#[test]
fn a_restarted_daemon_adopts_a_running_task() {
    let single = OneTask::running();
    let persisted = single.core.all_persisted();
    let found = |state| vec![(TaskId::from_bits(1), state)];
    let running = FoundState::Running { netns: netns(), pid: 42 };
    let mut core = Core::restore(9, persisted.clone(), found(running.clone()));
    // The restarted agent must watch the running task and attach it to its networks again, but must
    // not start it a second time.
    assert_eq!(steps(&mut core), ["watch", "attach"]);
    core.handle_outcome(9, single.id, Outcome::Failed("no map".into()));
    let status = core.assigned_tasks().next().unwrap().status;
    assert_eq!((status.state, &*status.err), (TaskState::Running, "network: no map"));
    assert_eq!(steps(&mut core), ["attach"]);

    let mut core = Core::restore(9, persisted.clone(), found(FoundState::Exited(exit(4))));
    core.handle_managers(9, Managers::Reachable);
    assert_eq!(steps(&mut core), ["detach"]);
    core.handle_outcome(9, single.id, Outcome::Done);
    let status = core.assigned_tasks().next().unwrap().status;
    assert_eq!((status.state, status.exit_code), (TaskState::Failed, Some(4)));

    for found in [found(FoundState::Lost), Vec::new()] {
        let mut core = Core::restore(9, persisted.clone(), found);
        core.handle_managers(9, Managers::Reachable);
        assert_eq!(steps(&mut core), ["detach"]);
        core.handle_outcome(9, single.id, Outcome::Done);
        let status = core.assigned_tasks().next().unwrap().status;
        assert!(status.state == TaskState::Failed && status.err.contains("lost"), "{status:?}");
    }

    // The restarted daemon finds a running task for which it has no saved assignment. It must leave
    // the task running until a manager says which tasks the node should have.
    let mut core = Core::restore(9, Vec::new(), found(running));
    assert_eq!(steps(&mut core), ["watch"]);
    let mut other = Core::restore(9, Vec::new(), Vec::new());
    core.handle_full_set(10, vec![task(1, TaskState::Running)], &BTreeSet::new());
    assert_eq!(steps(&mut core), ["attach"]);
    core.handle_outcome(10, single.id, Outcome::Done);
    core.handle_full_set(11, Vec::new(), &BTreeSet::new());
    assert_eq!(steps(&mut core), ["stop"]);
    other.handle_full_set(12, Vec::new(), &BTreeSet::new());
    assert_eq!(other.leaving(), 0);
}

fn server(desired: TaskState, drain_ms: u64) -> TaskAssignment {
    TaskAssignment {
        ports: vec![(Protocol::Tcp, 80), (Protocol::Udp, 7)],
        drain: Duration::from_millis(drain_ms),
        ..task(1, desired)
    }
}

fn polled(listening: &[(Protocol, u16)], connections: usize) -> Outcome {
    let sockets = Sockets {
        listening: listening.iter().copied().collect(),
        connections: vec![80; connections],
        ..Sockets::default()
    };
    Outcome::Polled(sockets, Duration::from_millis(100))
}

const TCP: (Protocol, u16) = (Protocol::Tcp, 80);
const UDP: (Protocol, u16) = (Protocol::Udp, 7);

/// Returns a server task whose process has started but is not listening yet. The agent's first poll
/// of the task's sockets is in progress.
fn started_server() -> OneTask {
    let mut core = Core::default();
    core.handle_full_set(1, vec![server(TaskState::Running, 1000)], &BTreeSet::new());
    let mut single = OneTask { core, id: TaskId::from_bits(1) };
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Started(42));
    single.assert_status(TaskState::Starting, "started; it does not listen yet", "");
    assert_eq!(single.status().pid, Some(42));
    assert_eq!(steps(&mut single.core), ["watch", "poll"]);
    single
}

fn running_server() -> OneTask {
    let mut single = started_server();
    single.core.handle_outcome(3, single.id, polled(&[TCP, UDP], 0));
    single.assert_status(TaskState::Running, "started", "");
    assert!(steps(&mut single.core).is_empty());
    single
}

/// Lets the task exit and be detached while no manager is reachable.
fn exit_without_managers(single: &mut OneTask, code: i32) {
    single.core.handle_managers(4, Managers::Unreachable);
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(code)));
    single.step("detach", Outcome::Done);
}

#[test]
fn without_managers_the_node_restarts_a_task() {
    let mut single = OneTask::running();
    for message in [
        "restarted once while no manager was reached",
        "restarted 2 times while no manager was reached",
    ] {
        exit_without_managers(&mut single, 1);
        let pause = single.core.poll_action().unwrap();
        assert_eq!((pause.step, pause.after), (Step::Pause, Duration::from_secs(5)));
        assert_eq!(single.status().state, TaskState::Running, "its leases are kept");
        single.core.handle_outcome(5, single.id, Outcome::Done);
        single.step("prepare", Outcome::Prepared(netns(), None));
        single.step("attach", Outcome::Done);
        single.step("start", Outcome::Started(43));
        single.assert_status(TaskState::Running, message, "");
        assert_eq!(single.status().pid, Some(43));
        assert_eq!(steps(&mut single.core), ["watch"]);
    }
    // Once the managers are back, the node must report the next exit instead of restarting the
    // task.
    single.core.handle_managers(6, Managers::Reachable);
    single.core.handle_outcome(6, single.id, Outcome::Ended(exit(1)));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Failed, "started", "task: non-zero exit (1)");
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn managers_that_come_back_during_the_pause_decide() {
    let mut single = OneTask::running();
    exit_without_managers(&mut single, 1);
    assert_eq!(steps(&mut single.core), ["pause"]);
    single.core.handle_managers(5, Managers::Reachable);
    single.assert_status(TaskState::Failed, "started", "task: non-zero exit (1)");
    assert_eq!(single.status().exit_code, Some(1));
    single.core.handle_outcome(6, single.id, Outcome::Done);
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn an_ended_task_waits_while_managers_are_briefly_lost() {
    for managers in [Managers::Reachable, Managers::Unreachable] {
        let mut single = OneTask::running();
        single.core.handle_managers(4, Managers::Lost);
        single.core.handle_outcome(4, single.id, Outcome::Ended(exit(1)));
        single.step("detach", Outcome::Done);
        assert!(steps(&mut single.core).is_empty());
        assert_eq!(single.status().state, TaskState::Running, "its leases are kept");
        single.core.handle_managers(5, managers);
        if managers == Managers::Unreachable {
            assert_eq!(steps(&mut single.core), ["pause"]);
        } else {
            single.assert_status(TaskState::Failed, "started", "task: non-zero exit (1)");
            assert!(steps(&mut single.core).is_empty());
        }
    }
}

#[test]
fn restarts_without_managers_follow_the_policy() {
    let limited = |condition, code| {
        let mut assignment = task(1, TaskState::Running);
        assignment.spec.restart.condition = condition;
        assignment.spec.restart.max_attempts = Some(1);
        let mut single = OneTask::running();
        single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
        exit_without_managers(&mut single, code);
        single
    };
    for (condition, code) in [(RestartCondition::None, 1), (RestartCondition::OnFailure, 0)] {
        let mut single = limited(condition, code);
        assert!(single.status().state.is_final(), "{condition:?}");
        assert!(steps(&mut single.core).is_empty());
    }
    let mut single = limited(RestartCondition::Any, 1);
    single.step("pause", Outcome::Done);
    // A restart that fails also counts towards `max_attempts`, so the task must not be tried again.
    single.step("prepare", Outcome::Failed("no cgroup2".into()));
    single.assert_status(TaskState::Rejected, "preparing", "no cgroup2");
}

#[test]
fn a_task_that_ended_while_meshd_was_down_is_restarted_and_counted() {
    let mut assignment = task(1, TaskState::Running);
    assignment.spec.restart.max_attempts = Some(2);
    let mut single = OneTask::running();
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    exit_without_managers(&mut single, 1);
    single.step("pause", Outcome::Done);
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Started(43));
    let found = || vec![(TaskId::from_bits(1), FoundState::Exited(exit(4)))];
    for has_attempts_left in [true, false] {
        let core = Core::restore(9, single.core.all_persisted(), found());
        single = OneTask { core, id: TaskId::from_bits(1) };
        single.step("detach", Outcome::Done);
        single.core.handle_managers(10, Managers::Unreachable);
        if !has_attempts_left {
            single.assert_status(TaskState::Failed, "started", "task: non-zero exit (4)");
            break;
        }
        single.step("pause", Outcome::Done);
        single.step("prepare", Outcome::Prepared(netns(), None));
        let message = "restarted 2 times while no manager was reached";
        single.assert_status(TaskState::Running, message, "");
    }
}

#[test]
fn an_image_is_fetched_before_the_task_is_prepared() {
    let mut web = task(1, TaskState::Running);
    (web.spec.runtime, web.spec.image) = (Runtime::Oci, "nginx:latest".into());
    let assigned = |core: &mut Core, desired| {
        core.handle_full_set(1, vec![TaskAssignment { desired, ..web.clone() }], &BTreeSet::new());
    };
    let new = || {
        let mut core = Core::default();
        assigned(&mut core, TaskState::Running);
        assert_eq!(steps(&mut core), ["fetch"]);
        OneTask { core, id: web.id }
    };
    let mut single = new();
    single.assert_status(TaskState::Preparing, "pulling nginx:latest", "");
    single.core.handle_outcome(2, web.id, Outcome::Fetching("pulling: 1 of 2 layers".into()));
    single.assert_status(TaskState::Preparing, "pulling: 1 of 2 layers", "");
    assert_eq!(single.status().cause, Some(Cause::Pulling));
    assert!(steps(&mut single.core).is_empty());
    single.core.handle_outcome(3, web.id, Outcome::Done);
    assert_eq!(steps(&mut single.core), ["prepare"]);

    let mut single = new();
    let failure = Failure::new(Cause::ImageNotFound, "no such\n\x1b[5mimage");
    single.core.handle_outcome(2, web.id, Outcome::Failed(failure));
    single.assert_status(TaskState::Rejected, "preparing", "no such image");
    assert_eq!(single.status().cause, Some(Cause::ImageNotFound));

    // A task that is shut down while its image is being pulled must end as `Shutdown`, although the
    // cancelled pull reports a failure.
    let mut single = new();
    assigned(&mut single.core, TaskState::Shutdown);
    single.core.handle_outcome(2, web.id, Outcome::Failed("not wanted".into()));
    single.assert_status(TaskState::Shutdown, "shutdown", "");
}

#[test]
fn only_the_start_of_a_run_once_task_waits_for_the_disk() {
    for (condition, once) in [(RestartCondition::None, true), (RestartCondition::Any, false)] {
        let (mut core, mut task) = (Core::default(), task(1, TaskState::Running));
        task.spec.restart.condition = condition;
        core.handle_full_set(1, vec![task], &BTreeSet::new());
        let outcomes = [Outcome::Prepared(netns(), None), Outcome::Done, Outcome::Started(42)];
        let waited = outcomes.map(|outcome| {
            let action = core.poll_action().unwrap();
            let waits = core.waits_for_disk(&action);
            core.handle_outcome(2, action.task, outcome);
            waits
        });
        assert_eq!(waited, [false, false, once]);
    }
}
