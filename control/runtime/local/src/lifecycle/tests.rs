//! Tests a standalone container's lifecycle by feeding it the status reports that the agent would
//! send.

use mesh_types::{TaskId, spec::TaskSpec};
use proptest::prelude::*;

use super::*;
use crate::{
    RestartPolicy::{Always, No, OnFailure, UnlessStopped},
    Spec, Status,
};

const POLICIES: [RestartPolicy; 4] = [No, Always, UnlessStopped, OnFailure { max_retries: 2 }];

fn created(restart: RestartPolicy, auto_remove: bool) -> Container {
    let task = TaskSpec { image: "sha256:ab".into(), ..TaskSpec::default() };
    let spec = Spec { task, restart, auto_remove, ..Spec::default() };
    Container::new(TaskId::from_bits(1), "box".into(), spec, 0)
}

fn begin(container: &mut Container) {
    container.begin_run(Leased { name: "box".into(), ..Leased::default() });
}

fn report(container: &mut Container, state: TaskState, exit_code: Option<i32>) -> Vec<Event> {
    container.observe(container.state.run, &TaskStatus { state, exit_code, ..Default::default() })
}

fn exit(container: &mut Container, code: i32) -> Vec<Event> {
    report(container, TaskState::Failed, Some(code))
}

fn running(restart: RestartPolicy, auto_remove: bool) -> Container {
    let mut container = created(restart, auto_remove);
    begin(&mut container);
    assert_eq!(report(&mut container, TaskState::Running, None), [Event::Start]);
    container
}

#[test]
fn a_short_run_has_each_event_once() {
    let mut container = created(No, false);
    begin(&mut container);
    let die = Event::Die { code: 3, ran: Duration::ZERO };
    assert_eq!(exit(&mut container, 3), [Event::Start, die]);
    assert_eq!(exit(&mut container, 3), []);
    assert_eq!(container.status(), Status::Exited);
}

#[test]
fn the_end_of_the_last_run_does_not_end_the_next() {
    let mut container = created(No, false);
    begin(&mut container);
    container.observe(0, &TaskStatus { state: TaskState::Shutdown, ..Default::default() });
    assert_eq!(container.state.phase, Phase::Starting);
}

#[test]
fn only_the_policy_retries_a_failed_start() {
    let mut container = created(Always, false);
    begin(&mut container);
    assert_eq!(report(&mut container, TaskState::Rejected, None), []);
    assert_eq!((container.status(), container.due()), (Status::Created, None));
    begin(&mut container);
    exit(&mut container, 0);
    container.fail_run("no manager".into(), 0);
    assert_eq!(container.due(), Some(Due::Restart(Duration::from_millis(200))));
}

#[test]
fn waiting_for_managers_uses_up_no_retry() {
    let mut container = running(OnFailure { max_retries: 1 }, false);
    exit(&mut container, 255);
    for delay_ms in [200, 400, 800] {
        container.postpone_run("no manager".into(), 0);
        assert_eq!(container.due(), Some(Due::Restart(Duration::from_millis(delay_ms))));
    }
    begin(&mut container);
    exit(&mut container, 1);
    assert_eq!((container.due(), container.state.restart_count), (None, 1));
}

#[test]
fn the_delay_is_capped_and_a_stable_run_resets_it() {
    assert_eq!(restart::next_delay_ms(51_200, 9_999), 60_000);
    assert_eq!(restart::next_delay_ms(60_000, 10_000), 100);
}

#[test]
fn failures_restart_up_to_the_limit_which_a_user_resets() {
    let mut container = created(OnFailure { max_retries: 2 }, false);
    let after = [1, 1, 1, 1, 0].map(|code| {
        begin(&mut container);
        exit(&mut container, code);
        (container.status() == Status::Restarting, container.state.restart_count)
    });
    assert_eq!(after, [(true, 1), (true, 2), (false, 2), (true, 1), (false, 1)]);
}

#[test]
fn a_reload_signal_leaves_the_policy_in_force() {
    for (signal, status) in [(1, Status::Restarting), (15, Status::Exited)] {
        let mut container = running(Always, false);
        container.signal(signal).unwrap();
        exit(&mut container, 1);
        assert_eq!(container.status(), status);
    }
}

#[test]
fn a_restart_does_not_remove_the_container() {
    for (restarts, due) in [(true, None), (false, Some(Due::Removal))] {
        let mut container = running(No, true);
        container.stop(Stop { restarts, ..Stop::KILL });
        assert_eq!(container.assignment().spec.stop_signal.as_deref(), Some("9"));
        exit(&mut container, 137);
        assert_eq!(container.due(), due);
    }
}

#[test]
fn a_boot_follows_the_policy() {
    let restarts = |policy, was_stopped| {
        let mut container = running(policy, false);
        if was_stopped {
            container.stop(Stop::KILL);
            exit(&mut container, 137);
        }
        container.recover(Found::default());
        assert_eq!(container.assignment().desired, TaskState::Shutdown, "a run never repeats");
        report(&mut container, TaskState::Shutdown, None);
        container.status() == Status::Restarting
    };
    assert_eq!(POLICIES.map(|policy| restarts(policy, false)), [false, true, true, true]);
    assert_eq!(POLICIES.map(|policy| restarts(policy, true)), [false, true, false, false]);
}

#[test]
fn a_new_daemon_leaves_a_live_run_alone() {
    let mut container = running(No, true);
    let before = container.assignment();
    container.recover(Found { run: 1, is_alive: true, is_paused: true });
    assert_eq!((container.assignment(), container.status()), (before, Status::Paused));
}

#[test]
fn a_run_that_only_the_agent_remembers_is_skipped() {
    let mut container = created(No, false);
    container.recover(Found { run: 1, ..Found::default() });
    begin(&mut container);
    assert_eq!(container.state.run, 2);
}

#[test]
fn only_a_restart_policy_makes_a_start_wait_for_the_disk() {
    let syncs = POLICIES.map(|policy| running(policy, false).needs_sync(&created(policy, false)));
    assert_eq!(syncs, [false, true, true, true]);
}

proptest! {
    #[test]
    fn no_history_revives_a_run_or_leaks_a_lease(
        policy in 0..POLICIES.len(),
        auto_remove: bool,
        steps in prop::collection::vec((0..9_u8, any::<bool>()), 0..40),
    ) {
        let mut container = created(POLICIES[policy], auto_remove && policy == 0);
        for (step, flag) in steps {
            let before = container.clone();
            let may_begin = matches!(container.state.phase, Phase::Idle | Phase::Restarting);
            match step {
                0 if may_begin => begin(&mut container),
                1 if may_begin => container.fail_run("taken".into(), 0),
                2 => _ = report(&mut container, TaskState::Running, None),
                3 => _ = exit(&mut container, flag.into()),
                4 => _ = container.stop(Stop { restarts: flag, ..Stop::KILL }),
                5 => _ = container.set_paused(flag),
                6 if flag => _ = container.begin_removal(),
                7 => container.recover(Found { is_alive: flag, ..Found::default() }),
                _ => {
                    let stored = serde_json::to_string(&container).unwrap();
                    let restored: Container = serde_json::from_str(&stored).unwrap();
                    prop_assert_eq!(&restored, &container);
                }
            }
            let progress = |c: &Container| (c.state.run, c.assignment().desired);
            prop_assert!(progress(&container) >= progress(&before));
            let has_leases = container.leased != Leased::default();
            prop_assert_eq!(container.state.phase.is_active(), has_leases);
            prop_assert!(before.status() != Status::Removing || container == before);
        }
    }
}
