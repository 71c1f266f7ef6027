//! Tests of standalone containers, and of how the agent keeps them separate from the cluster's
//! tasks.

use mesh_types::{EndpointId, standalone::Standalone};

use super::*;

fn container(run: u64, desired: TaskState) -> TaskAssignment {
    let standalone = Some(Box::new(Standalone { run, ..Standalone::default() }));
    TaskAssignment { standalone, ..task(1, desired) }
}

impl OneTask {
    /// A container whose first run has just started.
    fn standalone(check: Option<HealthCheck>) -> Self {
        let mut single = Self { core: Core::default(), id: TaskId::from_bits(1) };
        single.assign_local(container(0, TaskState::Shutdown));
        single.assert_idle();
        single.assign_local(container(1, TaskState::Running));
        single.step("prepare", Outcome::Prepared(netns(), check));
        single.step("attach", Outcome::Done);
        single.step("start", Outcome::Started(42));
        assert_eq!(steps(&mut single.core)[0], "watch");
        single.assert_run(1, TaskState::Running);
        single
    }

    fn assign_local(&mut self, container: TaskAssignment) {
        self.core
            .handle_assign_local(2, TaskSet { assigned: vec![container], ..TaskSet::default() });
    }

    fn view(&self) -> TaskView {
        self.core.assigned_tasks().next().unwrap()
    }

    #[track_caller]
    fn assert_run(&self, run: u64, state: TaskState) {
        assert_eq!((self.view().assignment.run(), self.status().state), (Some(run), state));
    }

    #[track_caller]
    fn assert_idle(&mut self) {
        assert_eq!(self.core.poll_action(), None);
    }

    fn exit_and_detach(&mut self, code: i32) {
        self.core.handle_outcome(3, self.id, Outcome::Ended(exit(code)));
        self.step("detach", Outcome::Done);
    }
}

#[test]
fn a_run_waits_for_the_previous_run_and_its_failure_removes_nothing() {
    let mut single = OneTask::standalone(None);
    single.assign_local(container(2, TaskState::Running));
    single.step("stop", Outcome::Done);
    single.assert_run(1, TaskState::Running);
    single.exit_and_detach(0);
    single.step("prepare", Outcome::Failed("no space".into()));
    single.assert_run(2, TaskState::Rejected);
    single.assert_idle();
    single.core.handle_assign_local(4, TaskSet::default());
    single.step("remove", Outcome::Done);
    assert!(single.core.tasks.is_empty());
}

#[test]
fn the_cluster_neither_stops_nor_restarts_a_container() {
    let mut single = OneTask::standalone(None);
    single.want(TaskState::Remove);
    single.core.handle_leave(3);
    single.core.handle_managers(3, Managers::Unreachable);
    single.assert_idle();
    single.exit_and_detach(1);
    single.assert_run(1, TaskState::Failed);
    single.assert_idle();
}

#[test]
fn an_unhealthy_container_stays_running_and_recovers() {
    use HealthStatus::{Healthy, Unhealthy};
    let mut single = OneTask::standalone(Some(health_gate_tests::check()));
    for (exit_code, expected) in [(0, Healthy), (1, Healthy), (1, Unhealthy), (0, Healthy)] {
        let result = HealthResult { start_ms: 1, end_ms: 2, exit_code, output: String::new() };
        let report =
            CheckReport { pid: Some(42), after: Duration::ZERO, took: Duration::ZERO, result };
        single.core.handle_outcome(3, single.id, Outcome::Checked(Box::new(report)));
        assert_eq!(steps(&mut single.core), ["check"]);
        assert_eq!(single.view().health.unwrap().status, expected);
    }
}

#[test]
fn leases_that_change_during_an_attach_cause_another_attach() {
    let mut single = OneTask::standalone(None);
    let lease = EndpointLease {
        endpoint: EndpointId::new(5).unwrap(),
        kind: InterfaceKind::LocalGateway,
        address: "10.0.0.5/24".parse().unwrap(),
        address6: None,
        name: None,
        fixed_mac: None,
    };
    single.assign_local(TaskAssignment { leases: vec![lease], ..container(1, TaskState::Running) });
    assert_eq!(single.view().attached, None);
    single.step("attach", Outcome::Failed("busy".into()));
    assert_eq!(single.view().attached, Some(Err("busy".into())));
    single.assign_local(container(1, TaskState::Running));
    single.step("attach", Outcome::Done);
    single.step("attach", Outcome::Done);
    assert_eq!(single.view().attached, Some(Ok(())));
    single.assert_idle();
}

#[test]
fn a_restarted_agent_does_not_take_an_old_exit_for_the_new_run() {
    let mut single = OneTask::standalone(None);
    single.exit_and_detach(0);
    single.assign_local(container(2, TaskState::Running));
    let found = vec![(single.id, FoundState::Exited(exit(0)))];
    single.core = Core::restore(4, single.core.all_persisted(), found);
    single.assert_idle();
    single.assign_local(container(2, TaskState::Running));
    assert_eq!(steps(&mut single.core), ["prepare"]);
}

#[test]
fn a_shutdown_ends_the_run() {
    let mut single = OneTask::standalone(None);
    single.core.handle_shutdown(3);
    single.step("stop", Outcome::Done);
    single.exit_and_detach(143);
    single.assert_run(1, TaskState::Shutdown);
    assert!(single.core.is_shut_down());
}

#[test]
fn the_clusters_tasks_are_held_until_the_join() {
    let mut single = OneTask::running();
    let found = vec![(single.id, FoundState::Running { netns: netns(), pid: 42 })];
    single.core = Core::restore_held(4, single.core.all_persisted(), found, |_| false);
    single.core.handle_assign_local(4, TaskSet::default());
    single.assert_idle();
    single.core.handle_join(5);
    assert_eq!(steps(&mut single.core), ["watch", "attach"]);
}

#[test]
fn only_the_local_store_removes_a_container_without_an_assignment() {
    let id = TaskId::from_bits(1);
    let core = Core::restore_held(1, Vec::new(), vec![(id, FoundState::Lost)], |_| true);
    let mut single = OneTask { core, id };
    single.core.handle_leave(2);
    single.assert_idle();
    single.core.handle_assign_local(2, TaskSet::default());
    single.step("detach", Outcome::Done);
    single.step("remove", Outcome::Done);
}
