//! Which warnings a store produces, and when they end.

use mesh_types::{
    Cause, TaskId,
    task::{TaskState, TaskStatus},
};

use super::*;
use crate::{
    command::{Command, NodeReport},
    fixtures::{Bench, node_id, port, service},
    model::{Availability, NodeDescription, NodeStatus},
};

fn texts(bench: &Bench) -> Vec<String> {
    all(&bench.store, None, bench.now_ms).into_iter().map(|warning| warning.text).collect()
}

fn report_warnings(bench: &mut Bench, number: u128, warnings: &[NodeWarning]) {
    let (id, warnings) = (node_id(number), warnings.to_vec());
    let description = NodeDescription { warnings, ..bench.store.nodes[&id].description.clone() };
    let report = NodeReport { id, status: None, description: Some(description) };
    bench.apply(Command::ReportNodes(vec![report])).unwrap();
}

fn kill(bench: &mut Bench, task: TaskId, err: &str) {
    fail(bench, task, err, Some(137));
}

fn fail(bench: &mut Bench, task: TaskId, err: &str, exit_code: Option<i32>) {
    let node = bench.store.tasks[&task].node.unwrap();
    let status = TaskStatus {
        state: TaskState::Failed,
        since_ms: bench.now_ms,
        err: err.to_owned(),
        exit_code,
        ..TaskStatus::default()
    };
    bench.apply(Command::ReportTasks { node, statuses: vec![(task, status)] }).unwrap();
    bench.settle();
}

fn silent(bench: &mut Bench, number: u8, state: NodeState) {
    let (message, lost) = ("silent".to_owned(), state == NodeState::Down);
    let status = NodeStatus { state, message, lost, silent: Silent::Both, since_ms: None };
    bench.set_node_status(number, status);
}

#[test]
fn a_drain_without_a_daemon_is_reported() {
    let mut bench = Bench::with_nodes(2);
    let state = NodeState::Disconnected;
    bench.set_node_status(2, NodeStatus { state, silent: Silent::Daemon, ..NodeStatus::default() });
    assert!(!texts(&bench).concat().contains("a drain stops no task"));

    let node = bench.store.nodes[&node_id(2)].clone();
    let mut spec = node.spec.clone();
    spec.availability = Availability::Drain;
    bench.apply(Command::UpdateNode { id: node.id, version: node.meta.version, spec }).unwrap();
    assert!(texts(&bench).concat().contains("a drain stops no task"));
}

#[test]
fn starting_tasks_cause_no_warning() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 3, &[]));
    bench.settle();
    assert_eq!(texts(&bench), [""; 0]);
    bench.run();
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    bench.settle();
    assert_eq!(texts(&bench), [""; 0]);
}

#[test]
fn a_slow_replacement_is_reported_if_no_other_task_serves() {
    for (replicas, is_host_port, is_reported) in
        [(1, false, true), (2, false, false), (2, true, true)]
    {
        let mut bench = Bench::with_nodes(2);
        let mut spec = service("web", replicas, &[]);
        let ports = if is_host_port { &mut spec.task.host_ports } else { &mut spec.ports };
        ports.push(port(443));
        let web = bench.create_service(1, spec);
        bench.run();

        bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
        bench.settle();
        let old = bench.store.tasks.of(web).find(|task| task.desired > TaskState::Running);
        let old = old.unwrap().id;
        bench.report(old, TaskState::Shutdown);
        bench.settle();
        assert_eq!(texts(&bench), [""; 0]);

        bench.now_ms += 3_000;
        let message = texts(&bench).join("|");
        assert_eq!(message.contains("a task is being replaced (on n"), is_reported, "{message}");

        bench.run();
        assert_eq!(texts(&bench), [""; 0]);
    }
}

#[test]
fn a_long_drain_timeout_hides_no_task_that_has_stopped_serving() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = service("web", 1, &[]);
    spec.ports.push(port(443));
    spec.labels.insert("mesh.drain-timeout".into(), "1h".into());
    let web = bench.create_service(1, spec);
    bench.run();

    let old = bench.live(web)[0].id;
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    bench.settle();
    bench.now_ms += 20_000;
    assert_eq!(bench.warnings(), "");

    bench.describe(1, |node| node.slow_exits = [old].into());
    assert!(bench.warnings().contains("(on n1), but is slow to exit"), "{}", bench.warnings());

    bench.describe(1, |node| node.slow_exits.clear());
    let status = TaskStatus { unhealthy: true, ..bench.store.tasks[&old].status.clone() };
    bench.apply(Command::ReportTasks { node: node_id(1), statuses: vec![(old, status)] }).unwrap();
    assert!(bench.warnings().contains("its clients get no answer"), "{}", bench.warnings());
}

#[test]
fn a_hung_task_is_reported() {
    for (state, allowed_ms) in [
        (TaskState::Assigned, 30_000),
        (TaskState::Preparing, 30_000),
        (TaskState::Starting, 60_000),
    ] {
        let (mut bench, mut board) = (Bench::with_nodes(1), Board::default());
        let web = bench.create_service(1, service("web", 1, &[]));
        bench.settle();
        let task = bench.live(web)[0].id;
        bench.report(task, state);
        bench.now_ms += allowed_ms - 1;
        assert_eq!(texts(&bench), [""; 0]);
        assert!(board.poll(&bench.store, bench.now_ms).is_empty() && !board.is_empty());
        bench.now_ms += 1;
        let message = texts(&bench).join("|");
        let hangs = format!("0 of 1 tasks run: a task hangs in state {} (on n1)", state.name());
        assert!(message.contains(&hangs), "{message}");
        // A warning produces an event once two polls have seen it. That must also work for this
        // warning, which arose because time passed and not because the store changed.
        let events = [(); 2].map(|()| board.poll(&bench.store, bench.now_ms).len());
        assert_eq!(events, [0, 1]);
        bench.run();
        assert_eq!(texts(&bench), [""; 0]);
    }
}

#[test]
fn a_constraint_is_named_until_it_is_dropped() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("web", 2, &[]);
    spec.task.constraints = vec!["node.labels.disk==ssd".parse().unwrap()];
    let web = bench.create_service(1, spec);
    bench.run();
    let expected = "service web: 0 of 2 tasks run: no suitable node (scheduling constraints not \
                satisfied on 2 nodes): node.labels.disk==ssd fails on 2 nodes; change the \
                constraint, or label or add a node that meets it; `meshctl service why web` shows \
                what each node lacks";
    assert_eq!(texts(&bench), [expected]);
    bench.update_service(web, |spec| spec.task.constraints.clear()).unwrap();
    bench.run();
    assert_eq!(texts(&bench), [""; 0]);
}

/// The warnings of a service whose task failed with this error.
fn warnings_for(err: &str) -> String {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    let task = bench.live(web)[0].id;
    fail(&mut bench, task, err, err.contains("exit (137)").then_some(137));
    texts(&bench).join("|")
}

#[test]
fn errors_are_reported_with_their_remedies() {
    let message = warnings_for("ngnix:latest not found in registry r: manifest unknown");
    assert!(message.contains("(on n1); check the image's name and tag"), "{message}");
    let message =
        warnings_for("task: non-zero exit (137): dockerexec: unhealthy container: exit status 1");
    assert!(
        message.contains("run: its health check fails: exit status 1 (on n1); check"),
        "{message}"
    );
    let message = warnings_for("exit (137): unhealthy container: pull access denied for x");
    assert!(!message.contains("registry"), "{message}");
    assert!(warnings_for("pull access denied for x").contains("--with-registry-auth web"));
}

#[test]
fn a_path_in_an_error_does_not_choose_the_remedy() {
    let message = warnings_for(
        "invalid mount config for type \"bind\": bind source path does not exist: /srv/healthdata",
    );
    assert!(
        message.contains("provide the mount's source") && !message.contains("--health"),
        "{message}"
    );
}

#[test]
fn the_cause_chooses_the_remedy() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.settle();
    let status = TaskStatus { state: TaskState::Rejected, ..TaskStatus::default() };
    let status = status.with_error(mesh_types::Failure::new(Cause::ImageNotFound, "reworded"));
    let statuses = vec![(bench.live(web)[0].id, status)];
    let report = Command::ReportTasks { node: node_id(1), statuses };
    bench.apply(report).unwrap();
    bench.settle();
    let message = texts(&bench).join("|");
    assert!(message.contains("reworded (on n1); check the image's name and tag"), "{message}");
}

#[test]
fn the_text_of_a_constraint_does_not_choose_the_cause() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = service("web", 1, &[]);
    spec.task.constraints = vec!["node.labels.insufficient==memory".parse().unwrap()];
    bench.create_service(1, spec);
    bench.run();
    let warning = all(&bench.store, None, bench.now_ms).remove(0);
    assert_eq!(warning.cause, Some(Cause::Constraints));
    assert!(warning.brief.unwrap().ends_with("or label or add a node that meets it"));
}

#[test]
fn a_crash_loop_is_reported_between_crashes_too() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    let why = "task: non-zero exit (137): out of memory (on n1); raise --limit-memory, or reduce \
               the task's memory use";
    for between in [vec![], vec![format!("service web: 2 tasks failed lately: {why}")]] {
        let task = bench.live(web)[0].id;
        kill(&mut bench, task, "task: non-zero exit (137): out of memory\n");
        assert_eq!(texts(&bench), [format!("service web: 0 of 1 tasks run: {why}")]);
        bench.now_ms += 10_000;
        bench.run();
        assert_eq!(texts(&bench), between);
    }
    bench.now_ms += 60_000;
    assert_eq!(texts(&bench), [""; 0]);
}

#[test]
fn an_unavailable_node_that_meets_the_constraints_is_named() {
    let mut bench = Bench::with_nodes(2);
    let Node { id, meta, mut spec, .. } = bench.store.nodes[&node_id(2)].clone();
    spec.availability = Availability::Drain;
    bench.apply(Command::UpdateNode { id, version: meta.version, spec }).unwrap();
    let mut spec = service("db", 1, &[]);
    spec.task.constraints = vec!["node.hostname==n2".parse().unwrap()];
    bench.create_service(1, spec);
    bench.run();
    let drained = texts(&bench).join("|");
    assert!(drained.contains("`meshctl node update --availability active n2`"), "{drained}");
    silent(&mut bench, 2, NodeState::Down);
    bench.settle();
    let down = texts(&bench).join("|");
    let advice = "node n2 meets the constraints, but its state is down: bring it back";
    assert!(down.contains(advice) && !down.contains("change the constraint"), "{down}");
}

#[test]
fn unreplaced_tasks_of_a_lost_node_are_reported() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("web", 1, &[]);
    spec.task.constraints = vec!["node.hostname==n2".parse().unwrap()];
    bench.create_service(1, spec);
    bench.run();
    silent(&mut bench, 2, NodeState::Down);
    bench.settle();
    bench.now_ms += 10_000;
    bench.settle();
    let lines = texts(&bench);
    assert!(lines[0].starts_with("node n2 is down: silent (lost: its tasks"), "{lines:?}");
    let stuck = "service web: 1 task of node n2 is not replaced: no suitable node";
    assert!(lines.iter().any(|line| line.starts_with(stuck)), "{lines:?}");
}

#[test]
fn equal_warnings_are_merged_and_those_of_silent_nodes_are_dropped() {
    let mut bench = Bench::with_nodes(3);
    let disk = NodeWarning::new(Kind::Disk, "full");
    let path = NodeWarning { peer: Some(node_id(3)), ..NodeWarning::new(Kind::PathSilent, "n3") };
    report_warnings(&mut bench, 2, &[disk.clone(), path]);
    report_warnings(&mut bench, 3, &[disk]);
    assert_eq!(texts(&bench), ["nodes n2, n3: full", "node n2: n3"]);
    silent(&mut bench, 3, NodeState::Disconnected);
    let lines = texts(&bench);
    assert!(lines[0].starts_with("node n3 is disconnected: silent"), "{lines:?}");
    assert_eq!(lines[1..], ["node n2: full"]);
    let advice = ["a firewall".to_owned()];
    let own = Own { node: node_id(2), name: "n2", warnings: &[], advice: &advice };
    assert_eq!(of_nodes(&bench.store, Some(own))[1..], own.to_warnings());
}

#[test]
fn a_lasting_warning_has_one_start_and_one_end_event() {
    let (mut bench, mut board) = (Bench::with_nodes(2), Board::default());
    let mut poll = |bench: &Bench| -> Vec<String> {
        let events = board.poll(&bench.store, 0).into_iter();
        events
            .map(|it| format!("{} {} {}", it.action.name(), it.id, it.attributes["text"]))
            .collect()
    };
    let disk = [NodeWarning::new(Kind::Disk, "full")];
    for (warnings, events) in [
        (&disk[..], None),
        (&[], None),
        (&disk, None),
        (&disk, Some("create disk node n2: full")),
        (&disk, None),
        (&[], Some("remove disk node n2: full")),
    ] {
        report_warnings(&mut bench, 2, warnings);
        assert_eq!(poll(&bench), Vec::from_iter(events));
    }
    assert!(board.is_empty());
}

#[test]
fn the_manual_has_a_row_for_each_kind() {
    let docs = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs");
    let manual = std::fs::read_to_string(docs.join("troubleshooting.md")).unwrap();
    for kind in Kind::ALL {
        assert!(manual.contains(&format!("| `{}` |", kind.name())), "{kind:?}");
    }
    for cause in Cause::ALL {
        assert!(manual.contains(&format!("| `{}` |", cause.name())), "{cause:?}");
    }
}

#[test]
fn a_lossy_link_gets_one_line_which_ends_when_its_node_is_down() {
    let mut bench = Bench::with_nodes(3);
    let to = |peer| NodeWarning {
        peer: Some(node_id(peer)),
        ..NodeWarning::new(Kind::PathLoss, &format!("loss to n{peer}"))
    };
    report_warnings(&mut bench, 2, &[to(1)]);
    assert_eq!(texts(&bench), ["node n2: loss to n1"]);
    report_warnings(&mut bench, 1, &[to(2)]);
    assert_eq!(texts(&bench).len(), 1);
    report_warnings(&mut bench, 2, &[to(1), to(3)]);
    report_warnings(&mut bench, 3, &[to(2)]);
    assert_eq!(texts(&bench), ["nodes n1, n3: loss to n2"]);
    silent(&mut bench, 2, NodeState::Down);
    assert!(!texts(&bench).join("|").contains("loss"));
}
