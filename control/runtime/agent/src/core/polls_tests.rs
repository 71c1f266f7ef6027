//! Tests the waits for a new task to listen, and for an old task's connections to end.

use super::*;

#[test]
fn a_server_runs_once_all_its_ports_are_open() {
    let mut single = started_server();
    single.core.handle_outcome(3, single.id, polled(&[TCP], 0));
    single.assert_status(TaskState::Starting, "started; it does not listen yet", "");
    let again = single.core.poll_action().unwrap();
    assert_eq!((again.step, again.after), (poll(false), POLL_OPENING_MAX));
    assert!(!single.core.take_changed().is_empty());
    single.core.handle_outcome(3, single.id, polled(&[TCP], 0));
    assert!(single.core.take_changed().is_empty(), "an unchanged poll result is not a change");
    single.step("poll", polled(&[TCP, UDP], 0));
    assert!(!single.core.take_changed().is_empty());
    single.assert_status(TaskState::Running, "started", "");
    assert!(steps(&mut single.core).is_empty());
}

#[test]
fn a_server_that_never_listens_runs_anyway_and_reports_the_port() {
    let mut single = started_server();
    for _ in 0..49 {
        single.core.handle_outcome(3, single.id, polled(&[UDP], 0));
        single.assert_status(TaskState::Starting, "started; it does not listen yet", "");
        assert_eq!(steps(&mut single.core), ["poll"]);
    }
    single.core.handle_outcome(3, single.id, polled(&[UDP], 0));
    single.assert_status(TaskState::Running, "started; nothing listens on port 80/tcp yet", "");
    assert!(steps(&mut single.core).is_empty());
    // The task already counts as running, so a restarted meshd must not wait for its ports to open
    // again.
    let running = FoundState::Running { netns: netns(), pid: 42 };
    let mut core = Core::restore(9, single.core.all_persisted(), vec![(single.id, running)]);
    assert_eq!(steps(&mut core), ["watch", "attach"]);
    core.handle_outcome(9, single.id, Outcome::Done);
    assert!(steps(&mut core).is_empty());
}

#[test]
fn a_port_that_refuses_ipv4_is_waited_for_briefly_and_named() {
    let (listening, ipv6_only) = ([TCP, UDP].into(), [TCP].into());
    let sockets = Sockets { listening, ipv6_only, ..Sockets::default() };
    let mut single = started_server();
    single.core.handle_outcome(3, single.id, Outcome::Polled(sockets.clone(), POLL_OPENING_MAX));
    single.assert_status(TaskState::Starting, "started; it does not listen yet", "");
    single.step("poll", Outcome::Polled(sockets.clone(), IPV4_GRACE));
    single.assert_status(TaskState::Running, "started; port 80/tcp accepts only IPv6", "");

    let mut without_ipv4 = server(TaskState::Running, 0);
    without_ipv4.leases = vec![EndpointLease {
        endpoint: mesh_types::EndpointId::MIN,
        kind: InterfaceKind::Overlay { network: mesh_types::NetworkId::from_bits(1), index: 0 },
        address: "fd00::5/64".parse().unwrap(),
        address6: None,
        name: None,
        fixed_mac: None,
    }];
    assert!(sockets.serves(&without_ipv4, TCP));
}

#[test]
fn a_server_that_ends_while_it_starts_has_failed() {
    let mut single = started_server();
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(1)));
    single.core.handle_outcome(3, single.id, polled(&[TCP, UDP], 0));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Failed, "started", "task: non-zero exit (1)");
    // A task that is shut down while still starting must be stopped at once, without draining its
    // connections.
    let mut single = started_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    single.core.handle_outcome(3, single.id, polled(&[TCP], 1));
    assert_eq!(steps(&mut single.core), ["stop"]);
}

#[test]
fn a_task_without_ports_gets_a_short_time_to_listen() {
    let mut assignment = task(1, TaskState::Running);
    assignment.leases = vec![EndpointLease {
        endpoint: mesh_types::EndpointId::MIN,
        kind: InterfaceKind::Overlay { network: mesh_types::NetworkId::from_bits(1), index: 0 },
        address: "10.0.1.5/24".parse().unwrap(),
        address6: None,
        name: None,
        fixed_mac: None,
    }];
    let mut core = Core::default();
    core.handle_full_set(1, vec![assignment], &BTreeSet::new());
    let mut single = OneTask { core, id: TaskId::from_bits(1) };
    single.step("prepare", Outcome::Prepared(netns(), None));
    single.step("attach", Outcome::Done);
    single.step("start", Outcome::Started(42));
    assert_eq!(steps(&mut single.core), ["watch", "poll"]);
    for _ in 0..4 {
        single.core.handle_outcome(3, single.id, polled(&[], 0));
        assert_eq!(steps(&mut single.core), ["poll"]);
    }
    single.core.handle_outcome(3, single.id, polled(&[], 0));
    single.assert_status(TaskState::Running, "started", "");
}

#[test]
fn connections_end_before_the_task_does() {
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    single.step("close", Outcome::Done);
    single.step("poll", polled(&[TCP], 3));
    single.assert_status(TaskState::Running, "draining: 3 connections open", "");
    // One poll without connections must not end the drain, since a new connection may be in flight.
    single.step("poll", polled(&[TCP], 0));
    single.step("poll", polled(&[TCP], 1));
    single.step("poll", polled(&[TCP], 0));
    let again = single.core.poll_action().unwrap();
    assert_eq!((again.step, again.after), (poll(true), POLL_QUIET));
    single.core.handle_outcome(3, single.id, polled(&[TCP], 0));
    assert_eq!(steps(&mut single.core), ["stop"]);
    single.core.handle_outcome(3, single.id, Outcome::Done);
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(0)));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Shutdown, "shutdown", "");
}

#[test]
fn the_end_of_a_drain_is_published() {
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    single.step("close", Outcome::Done);
    single.step("poll", polled(&[TCP], 0));
    assert!(!single.core.assigned_tasks().any(|task| task.is_exiting));

    single.core.take_changed();
    single.step("poll", polled(&[TCP], 0));
    assert!(single.core.take_changed().contains(&single.id));
    assert!(single.core.assigned_tasks().any(|task| task.is_exiting));
}

#[test]
fn draining_is_bounded() {
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    // The step that redirects new connections to other tasks fails, and every poll finds an open
    // connection. The task must still be stopped at the drain timeout.
    single.step("close", Outcome::Failed("no map".into()));
    for _ in 0..10 {
        single.step("poll", polled(&[TCP], 1));
    }
    single.step("stop", Outcome::Done);
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(143)));
    single.step("detach", Outcome::Done);
    assert!(single.status().message.starts_with("killed with connections open"));

    // A later assignment shortens the drain.
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    single.step("close", Outcome::Done);
    single.step("poll", polled(&[TCP], 1));
    single.step("poll", polled(&[TCP], 1));
    assert_eq!(steps(&mut single.core), ["poll"]);
    single.core.handle_full_set(3, vec![server(TaskState::Remove, 100)], &BTreeSet::new());
    single.core.handle_outcome(3, single.id, polled(&[TCP], 1));
    assert_eq!(steps(&mut single.core), ["stop"]);

    // The task's own exit ends the drain too.
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    single.step("close", Outcome::Done);
    assert_eq!(steps(&mut single.core), ["poll"]);
    single.core.handle_outcome(3, single.id, Outcome::Ended(exit(0)));
    single.core.handle_outcome(3, single.id, polled(&[], 0));
    single.step("detach", Outcome::Done);
    single.assert_status(TaskState::Shutdown, "shutdown", "");
}

/// A draining task's status message includes its number of open connections. Even if that number
/// changes at every poll, the message must change at most once a second.
#[test]
fn draining_is_reported_once_a_second() {
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 10_000)], &BTreeSet::new());
    single.step("close", Outcome::Done);
    let mut reported = Vec::new();
    for open in 1..=30 {
        single.step("poll", polled(&[TCP], open));
        let message = single.status().message;
        if reported.last() != Some(&message) {
            reported.push(message);
        }
    }
    let counts = [1, 10, 20, 30].map(|open| match open {
        1 => "draining: 1 connection open".to_owned(),
        _ => format!("draining: {open} connections open"),
    });
    assert_eq!(reported, counts);
}

#[test]
fn a_daemon_restart_during_a_drain_reattaches_and_drains_again() {
    let mut single = running_server();
    single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 1000)], &BTreeSet::new());
    single.step("close", Outcome::Done);
    single.step("poll", polled(&[TCP], 1));
    let found = || vec![(single.id, FoundState::Running { netns: netns(), pid: 42 })];
    let mut core = Core::restore(9, single.core.all_persisted(), found());
    assert_eq!(steps(&mut core), ["watch", "attach"]);
    core.handle_outcome(9, single.id, Outcome::Done);
    assert_eq!(steps(&mut core), ["close"]);
    core.handle_outcome(9, single.id, Outcome::Done);
    assert_eq!(steps(&mut core), ["poll"]);
    // If the restarted daemon cannot reattach the task to its networks, the task's connections
    // cannot finish. It must then stop the task without draining them.
    let mut core = Core::restore(9, single.core.all_persisted(), found());
    assert_eq!(steps(&mut core), ["watch", "attach"]);
    core.handle_outcome(9, single.id, Outcome::Failed("no map".into()));
    assert_eq!(steps(&mut core), ["stop"]);
}

#[test]
fn a_stop_has_cut_connections_if_it_killed_the_task_or_left_a_request() {
    for (code, has_left_request, is_cut) in [(0, false, false), (0, true, true), (143, false, true)]
    {
        let mut single = running_server();
        single.core.handle_full_set(3, vec![server(TaskState::Shutdown, 5000)], &BTreeSet::new());
        single.step("close", Outcome::Done);
        for round in 0..50 {
            let expected = Step::Poll { netns: netns(), connections: true, observes: round >= 20 };
            assert_eq!(single.core.poll_action().unwrap().step, expected);
            single.core.handle_outcome(3, single.id, polled(&[TCP], 1));
        }

        single.step("stop", Outcome::Done);
        if has_left_request {
            single.core.handle_outcome(3, single.id, Outcome::CutRequest);
        }
        single.core.handle_outcome(3, single.id, Outcome::Ended(exit(code)));
        single.step("detach", Outcome::Done);
        assert_eq!(single.status().cause, is_cut.then_some(Cause::CutConnections));
    }
}
