//! Tests of tasks that have a health check.

use super::*;

pub(super) fn check() -> HealthCheck {
    HealthCheck {
        argv: vec!["test".into()],
        interval: Duration::from_secs(10),
        timeout: Duration::from_secs(3),
        retries: 2,
        start_period: Duration::ZERO,
        start_interval: Duration::from_secs(5),
    }
}

/// A started task whose first health check is due.
fn started() -> OneTask {
    let mut single = OneTask::new(TaskState::Running);
    single.step("prepare", Outcome::Prepared(netns(), Some(check())));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Started(42));
    single
}

impl OneTask {
    /// Simulates the health check that the agent's core has scheduled, and reports `exit_code` as
    /// its result. The check's delay is treated as having passed.
    #[track_caller]
    fn run_check(&mut self, exit_code: i32) {
        let mut due = None;
        while let Some(action) = self.core.poll_action() {
            match action.step {
                Step::Check(_) => due = Some(action),
                step => assert_eq!(step, Step::Watch),
            }
        }
        let action = due.expect("no check is due");
        let Step::Check(due_check) = action.step else { unreachable!() };
        assert_eq!((due_check.argv, due_check.timeout), (check().argv, check().timeout));
        self.report_check(due_check.pid, action.after, exit_code);
    }

    fn report_check(&mut self, pid: Option<u32>, after: Duration, exit_code: i32) {
        // Include escape sequences in the check's output. They must be filtered out before it
        // reaches a user's terminal.
        let output = "\x1b[2J\x1b[31mno\r\nanswer\x1b[0m\n".to_owned();
        let result = HealthResult { start_ms: 1, end_ms: 2, exit_code, output };
        let report = CheckReport { pid, after, took: Duration::ZERO, result };
        self.core.handle_outcome(3, self.id, Outcome::Checked(Box::new(report)));
    }
}

#[test]
fn a_task_runs_once_a_check_has_succeeded() {
    let mut single = started();
    let message = "started; not healthy yet: its health check has not succeeded yet";
    single.assert_status(TaskState::Starting, message, "");
    for _ in 0..3 {
        single.run_check(1);
        let message = "started; not healthy yet: exit status 1: no answer";
        single.assert_status(TaskState::Starting, message, "exit status 1: no answer");
        assert_eq!(single.status().cause, Some(Cause::NotHealthyYet));
    }
    single.run_check(0);
    single.assert_status(TaskState::Running, "started", "");
    assert_eq!(single.status().pid, Some(42));
}

#[test]
fn an_unhealthy_task_leaves_balancing_and_then_fails() {
    let mut single = started();
    let assignment =
        TaskAssignment { drain: Duration::from_secs(9), ..task(1, TaskState::Running) };
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    [0, 1, 1].into_iter().for_each(|code| single.run_check(code));
    let status = single.status();
    assert!(status.unhealthy && status.state == TaskState::Running, "{status:?}");
    assert_eq!(status.err, "unhealthy container: exit status 1: no answer");
    assert_eq!(status.cause, Some(Cause::Unhealthy));
    single.step("close", Outcome::Done);
    // No connection is open, but the drain must still last its minimum time. Other nodes may not
    // know yet that the task is draining, and may still send it connections.
    for _ in 0..5 {
        let polled = Outcome::Polled(Sockets::default(), Duration::from_millis(200));
        single.step("poll", polled);
    }
    single.step("stop", Outcome::Done);
    assert_eq!(single.status().cause, Some(Cause::Unhealthy), "it may be slow to exit");
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(143)));
    single.step("detach", Outcome::Done);
    let reason =
        "task: non-zero exit (143): dockerexec: unhealthy container: exit status 1: no answer";
    single.assert_status(TaskState::Failed, "started", reason);
    assert!(!single.status().unhealthy);
}

#[test]
fn an_unhealthy_task_drains_for_ten_seconds_at_most_unless_it_is_replaced() {
    for (desired, next) in [(TaskState::Running, "stop"), (TaskState::Shutdown, "poll")] {
        let mut single = started();
        let long =
            |desired| TaskAssignment { drain: Duration::from_secs(3600), ..task(1, desired) };
        single.core.handle_full_set(2, vec![long(TaskState::Running)], &BTreeSet::new());
        [0, 1, 1].into_iter().for_each(|code| single.run_check(code));
        single.core.handle_full_set(2, vec![long(desired)], &BTreeSet::new());
        single.step("close", Outcome::Done);
        // One poll without connections does not end a drain.
        single.step("poll", Outcome::Polled(Sockets::default(), Duration::from_secs(10)));
        assert_eq!(steps(&mut single.core), [next]);
    }
}

#[test]
fn a_task_that_never_was_healthy_is_not_drained() {
    let mut single = started();
    let assignment =
        TaskAssignment { drain: Duration::from_secs(9), ..task(1, TaskState::Running) };
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    while !single.status().unhealthy {
        single.run_check(1);
    }
    single.step("stop", Outcome::Done);
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(0)));
    single.step("detach", Outcome::Done);
    let reason = "task: unhealthy container: exit status 1: no answer";
    single.assert_status(TaskState::Failed, "started", reason);
}

#[test]
fn health_survives_a_daemon_restart() {
    let found = || FoundState::Running { netns: netns(), pid: 42 };
    let restart = |single: OneTask| {
        let core = Core::restore(9, single.core.all_persisted(), vec![(single.id, found())]);
        let mut single = OneTask { core, id: single.id };
        assert_eq!(steps(&mut single.core), ["watch", "attach"]);
        single.core.handle_outcome(9, single.id, Outcome::Done);
        single
    };
    let mut single = started();
    single.run_check(1);
    let mut single = restart(single);
    assert_eq!(single.status().state, TaskState::Starting, "no check has succeeded yet");
    [0, 1].into_iter().for_each(|code| single.run_check(code));
    let mut single = restart(single);
    single.assert_status(TaskState::Running, "started", "");
    single.run_check(1);
    assert!(single.status().unhealthy, "the failure before the restart counts");
}

#[test]
fn a_late_result_of_an_earlier_process_is_ignored() {
    let mut single = started();
    single.report_check(Some(41), Duration::ZERO, 0);
    assert_eq!(single.status().state, TaskState::Starting);
    single.run_check(0);
    single.want(TaskState::Shutdown);
    assert!(steps(&mut single.core).contains(&"stop"));
    single.report_check(Some(42), Duration::ZERO, 1);
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn every_check_is_shown_and_successes_are_not_persisted() {
    let mut single = started();
    single.run_check(0);
    let persisted = single.core.all_persisted();
    for checks in 2..=5 {
        single.core.take_changed();
        single.run_check(0);
        assert!(single.core.take_changed().contains(&single.id));
        let mut view = AgentView::default();
        single.core.update_view(single.id, &mut view);
        assert_eq!(view.tasks[&single.id].health.as_ref().unwrap().log.len(), checks);
    }
    assert_eq!(single.core.all_persisted(), persisted);
}
