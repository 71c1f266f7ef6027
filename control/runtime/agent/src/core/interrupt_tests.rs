//! Tests of the agent's core during the machine's shutdown, and after the next boot.

use super::*;

/// Sets up a running task whose restart condition is `none`.
fn running_once() -> (OneTask, TaskAssignment) {
    let mut assignment = task(1, TaskState::Running);
    assignment.spec.restart.condition = RestartCondition::None;
    assignment.spec.stop_signal = Some("SIGINT".into());
    assignment.spec.stop_grace_period = Some(Duration::from_secs(7200));
    let mut single = OneTask::running();
    single.core.handle_full_set(2, vec![assignment.clone()], &BTreeSet::new());
    (single, assignment)
}

/// The task of `running_once`, after the machine's shutdown has stopped it.
fn interrupted() -> (OneTask, TaskAssignment) {
    let (mut single, assignment) = running_once();
    single.core.handle_shutdown(3);
    single.step("stop", Outcome::Done);
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(0)));
    single.step("detach", Outcome::Done);
    (single, assignment)
}

fn boot(single: &mut OneTask, found: FoundState) {
    single.core = Core::restore(5, single.core.all_persisted(), vec![(single.id, found)]);
    single.step("detach", Outcome::Done);
    assert!(steps(&mut single.core).is_empty(), "the managers may have replaced it");
}

#[test]
fn a_shutdown_drains_a_task_and_gives_it_its_grace_period() {
    let (mut single, mut assignment) = running_once();
    assignment.drain = Duration::from_secs(10);
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    single.core.handle_shutdown(3);
    assert!(single.status().unhealthy, "it leaves the balancers of all nodes");
    single.step("close", Outcome::Done);
    for _ in 0..QUIET_POLLS_MIN {
        single.step("poll", Outcome::Polled(Sockets::default(), UNHEALTHY_DRAIN_MIN));
    }
    let stop = Step::Stop { signal: Some(2), grace: Duration::from_secs(7200) };
    assert_eq!(single.core.poll_action().unwrap().step, stop);
    single.core.handle_outcome(4, single.id, Outcome::Done);
    assert!(!single.core.is_shut_down());
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(0)));
    single.step("detach", Outcome::Done);
    assert!(single.core.is_shut_down());
    for managers in [Managers::Reachable, Managers::Unreachable] {
        single.core.handle_managers(5, managers);
        assert!(steps(&mut single.core).is_empty());
        assert_eq!(single.status().state, TaskState::Running, "its end is not reported");
    }
}

#[test]
fn an_interrupted_task_starts_after_the_boot_if_managers_or_its_policy_allow() {
    for managers in [Managers::Reachable, Managers::Unreachable] {
        for found in [FoundState::Exited(exit(0)), FoundState::Lost] {
            let (mut single, mut assignment) = interrupted();
            boot(&mut single, found);
            single.core.handle_managers(6, Managers::Unreachable);
            assert!(steps(&mut single.core).is_empty(), "it must not run beside a replacement");
            if managers == Managers::Unreachable {
                assignment.spec.restart.condition = RestartCondition::OnFailure;
                single.core.handle_full_set(6, vec![assignment], &BTreeSet::new());
            }
            single.core.handle_managers(6, managers);
            single.step("prepare", Outcome::Prepared(netns(), None));
            single.step("attach", Outcome::Done);
            assert!(single.status().unhealthy, "it gets no connections before it runs");
            single.step("start", Outcome::Started(43));
            single.assert_status(TaskState::Running, "started", "");
            assert!(!single.status().unhealthy);
            // The task is running again after the reboot. Its next exit is not caused by the
            // machine's shutdown, so the agent must report it.
            single.step("watch", Outcome::Ended(exit(0)));
            single.step("detach", Outcome::Done);
            single.assert_status(TaskState::Complete, "finished", "");
        }
    }
}

#[test]
fn an_interrupted_task_that_was_replaced_stays_down() {
    let (mut single, assignment) = interrupted();
    boot(&mut single, FoundState::Exited(exit(0)));
    let ended = TaskAssignment { desired: TaskState::Shutdown, ..assignment };
    single.core.handle_full_set(6, vec![ended], &BTreeSet::new());
    single.core.handle_managers(6, Managers::Reachable);
    assert!(steps(&mut single.core).is_empty());
    single.assert_status(TaskState::Shutdown, "shutdown", "");
}

#[test]
fn an_interrupted_task_that_cannot_start_again_fails() {
    let (mut single, _) = interrupted();
    boot(&mut single, FoundState::Exited(exit(0)));
    single.core.handle_managers(6, Managers::Reachable);
    single.step("prepare", Outcome::Failed("no disk".into()));
    single.assert_status(TaskState::Rejected, "preparing", "no disk");
    assert!(steps(&mut single.core).is_empty(), "its output and volumes stay");
}

#[test]
fn an_interrupted_task_that_is_ended_before_its_start_keeps_its_files() {
    let (mut single, _) = interrupted();
    boot(&mut single, FoundState::Exited(exit(0)));
    single.core.handle_managers(6, Managers::Reachable);
    single.want(TaskState::Shutdown);
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("stop", Outcome::Done);
    single.assert_status(TaskState::Shutdown, "shutdown", "");
    assert!(steps(&mut single.core).is_empty());
    single.want(TaskState::Remove);
    assert_eq!(steps(&mut single.core), ["remove"]);
}

#[test]
fn a_job_that_finishes_during_the_drain_is_complete() {
    let (mut single, mut assignment) = running_once();
    assignment.drain = Duration::from_secs(10);
    single.core.handle_full_set(2, vec![assignment], &BTreeSet::new());
    single.core.handle_shutdown(3);
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(0)));
    assert!(!single.core.is_shut_down(), "its detach is still to come");
    assert!(!single.core.all_persisted()[0].interrupted);
    single.step("close", Outcome::Done);
    assert!(!single.core.is_shut_down());
    single.step("detach", Outcome::Done);
    assert!(single.core.is_shut_down());
    single.assert_status(TaskState::Complete, "finished", "");
}

#[test]
fn a_shutdown_waits_for_the_first_attempt_to_detach() {
    let (mut single, _) = running_once();
    single.core.handle_shutdown(3);
    single.core.handle_outcome(4, single.id, Outcome::Ended(exit(0)));
    single.step("stop", Outcome::Failed("gone".into()));
    assert!(!single.core.is_shut_down());
    single.step("detach", Outcome::Failed("busy".into()));
    assert!(single.core.is_shut_down());
}

#[test]
fn no_task_starts_during_a_shutdown() {
    let mut single = OneTask::new(TaskState::Running);
    single.core.handle_shutdown(2);
    single.step("prepare", Outcome::Prepared(netns(), None));
    let both = vec![task(1, TaskState::Running), task(2, TaskState::Running)];
    single.core.handle_full_set(3, both, &BTreeSet::new());
    assert!(steps(&mut single.core).is_empty() && single.core.is_shut_down());
}

#[test]
fn a_task_whose_shim_got_sigterm_is_not_complete() {
    let mut single = OneTask::running();
    single.core.handle_outcome(3, single.id, Outcome::Terminated(exit(0)));
    single.step("detach", Outcome::Done);
    let err = "task: stopped because its shim got SIGTERM (exit 0)";
    single.assert_status(TaskState::Failed, "started", err);
}
