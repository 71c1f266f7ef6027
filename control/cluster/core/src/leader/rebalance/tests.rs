//! Tests rebalancing: which tasks move, how fast they move, and what happens when a move fails.

use mesh_types::{
    ServiceId,
    spec::{Runtime, ServiceMode, ServiceSpec, Spread},
    task::TaskStatus,
};

use super::*;
use crate::{
    fixtures::{Bench, fail_over, network, node_id, service, service_id, volume},
    leader::LeaderMemory,
    model::{NodeState, REBALANCE_LABEL},
};

/// Starts the services while only the first `up` nodes are available, and then brings back the
/// other nodes, which are empty.
fn skewed(up: u8, nodes: u8, specs: impl IntoIterator<Item = ServiceSpec>) -> Bench {
    let mut bench = Bench::with_nodes(nodes);
    (up + 1..=nodes).for_each(|node| bench.node_state(node, NodeState::Down));
    for (number, spec) in (1..).zip(specs) {
        bench.create_service(number, spec);
    }
    bench.run();
    (up + 1..=nodes).for_each(|node| bench.node_state(node, NodeState::Ready));
    bench
}

/// Starts to rebalance all services. Returns the number of planned moves.
fn start(bench: &mut Bench) -> usize {
    let mut count = 0;
    for (service, moves) in plan_moves(&bench.store, bench.store.services.values()) {
        let Ok(moves) = moves else { continue };
        count += moves.len();
        bench.apply(Command::Rebalance { service, moves }).unwrap();
    }
    count
}

/// Lets `ms` pass, and returns the number of running tasks on each node.
fn counts_after(bench: &mut Bench, ms: u64) -> Vec<usize> {
    bench.now_ms += ms;
    bench.run();
    let running = || bench.store.tasks.values().filter(|it| it.status.state == TaskState::Running);
    let on = |node: &mesh_types::NodeId| running().filter(|it| it.node == Some(*node)).count();
    bench.store.nodes.keys().map(on).collect()
}

fn starting(bench: &Bench, service: ServiceId) -> Vec<TaskId> {
    let live = bench.live(service).into_iter();
    live.filter(|it| it.status.state < TaskState::Running).map(|it| it.id).collect()
}

#[test]
fn the_fewest_tasks_move() {
    for (up, nodes) in [(1, 2), (1, 3), (2, 3), (2, 5), (3, 4)] {
        for tasks in 1..=11_usize {
            let one = vec![service("web", tasks as u64, &[])];
            let many = (0..tasks).map(|n| service(&format!("s{n}"), 1, &[])).collect();
            for specs in [one, many] {
                let mut bench = skewed(up, nodes, specs);
                let (share, rest) = (tasks / usize::from(nodes), tasks % usize::from(nodes));
                let staying = share * usize::from(up) + rest.min(up.into());
                assert_eq!(start(&mut bench), tasks - staying, "{tasks} on {up} of {nodes}");
                assert_eq!(start(&mut bench), 0, "the planned moves count");
                let counts = counts_after(&mut bench, 0);
                assert!(counts.iter().all(|it| (share..=share + 1).contains(it)), "{counts:?}");
                assert_eq!(counts_after(&mut bench, 60_000), counts);
                assert!(bench.store.rebalances.is_empty());
                assert_eq!(start(&mut bench), 0);
            }
        }
    }
}

#[test]
fn placement_labels_and_constraints_hold() {
    let mut web = service("web", 8, &[]);
    web.task.spread.push(Spread { label: "zone".into() });
    web.task.constraints.push("node.labels.zone!=c".parse().unwrap());
    let mut bench = skewed(1, 4, [web]);
    for (id, zone) in (1..).map(node_id).zip(["a", "a", "b", "c"]) {
        let mut node = bench.store.nodes[&id].clone();
        node.spec.labels.insert("zone".into(), zone.into());
        let (version, spec) = (node.meta.version, node.spec);
        bench.apply(Command::UpdateNode { id, version, spec }).unwrap();
    }
    assert_eq!(start(&mut bench), 6);
    assert_eq!(counts_after(&mut bench, 0), [2, 2, 4, 0]);
}

#[test]
fn a_new_leader_continues_at_the_update_pace() {
    let mut web = service("web", 8, &[]);
    (web.update.parallelism, web.update.delay) = (2, Duration::from_secs(30));
    let (mut bench, web) = (skewed(1, 2, [web]), service_id(1));
    let version = bench.version(web);
    start(&mut bench);
    bench.settle();
    assert_eq!(starting(&bench, web).len(), 2);
    assert!(bench.live(web).iter().all(|it| it.desired == TaskState::Running), "start-first");
    assert_eq!(counts_after(&mut bench, 0), [6, 2]);
    bench.memory = LeaderMemory::default();
    assert_eq!(counts_after(&mut bench, 29_999), [6, 2]);
    assert_eq!(bench.settle(), Some(bench.now_ms + 1));
    assert_eq!(counts_after(&mut bench, 1), [4, 4]);
    assert_eq!(bench.version(web), version);
}

#[test]
fn a_failed_move_keeps_the_old_task_and_follows_the_failure_action() {
    for (action, counts) in [(FailureAction::Pause, [6, 0]), (FailureAction::Continue, [4, 2])] {
        let mut web = service("web", 6, &[]);
        web.update.on_failure = action;
        let (mut bench, web) = (skewed(1, 2, [web]), service_id(1));
        start(&mut bench);
        bench.settle();
        bench.report(starting(&bench, web)[0], TaskState::Rejected);
        assert_eq!(counts_after(&mut bench, 0), counts);
        assert!(bench.warnings().contains("cannot move web.4 to node"));
        bench.update_service(web, |spec| spec.task.container.mounts.push(volume(false))).unwrap();
        assert!(!bench.warnings().contains("cannot move"), "no command could clear this warning");
        bench.apply(Command::RemoveService { id: web }).unwrap();
        assert!(bench.store.rebalances.is_empty());
    }
}

#[test]
fn the_advised_rebalance_ends_the_warning_of_a_failed_move() {
    let mut bench = skewed(1, 2, [service("web", 6, &[])]);
    start(&mut bench);
    bench.settle();
    bench.report(starting(&bench, service_id(1))[0], TaskState::Rejected);
    bench.run();
    assert!(bench.warnings().contains("`meshctl service rebalance web`"));

    start(&mut bench);
    assert_eq!(counts_after(&mut bench, 0), [3, 3]);
    // The rejected task has a warning of its own, which ends with time.
    assert!(!bench.warnings().contains("cannot move"));
}

#[test]
fn moves_are_dropped_once_new_replicas_have_filled_their_node() {
    let mut web = service("web", 8, &[]);
    (web.update.parallelism, web.update.delay) = (1, Duration::from_secs(30));
    let mut bench = skewed(1, 2, [web]);
    start(&mut bench);
    assert_eq!(counts_after(&mut bench, 0), [7, 1]);
    let mode = ServiceMode::Replicated { replicas: 12 };
    bench.update_service(service_id(1), |spec| spec.mode = mode).unwrap();
    assert_eq!(counts_after(&mut bench, 0), [7, 5]);
    assert_eq!(counts_after(&mut bench, 30_000), [6, 6]);
    assert_eq!(counts_after(&mut bench, 60_000), [6, 6]);
    assert!(bench.store.rebalances.is_empty());
}

#[test]
fn rebalancing_for_a_new_node_waits_for_a_paused_update() {
    let mut web = service("web", 6, &[]);
    web.labels.insert(REBALANCE_LABEL.into(), "auto".into());
    let (mut bench, id) = (skewed(1, 2, [web]), service_id(1));
    bench.update_service(id, |spec| spec.task.force_update += 1).unwrap();
    let (spec_version, state) = (bench.store.services[&id].spec_version, UpdateState::Paused);
    let pause = TaskChange::Update { service: id, spec_version, state, message: String::new() };
    bench.apply(Command::ChangeTasks(vec![pause])).unwrap();
    assert_eq!(counts_after(&mut bench, 60_000), [6, 0]);
    bench.apply(Command::RollBackService { id, version: bench.version(id) }).unwrap();
    assert_eq!(counts_after(&mut bench, 60_000), [3, 3]);
}

#[test]
fn a_full_subnet_stops_no_task() {
    let mut bench = Bench::with_nodes(2);
    bench.node_state(2, NodeState::Down);
    let small = bench.create_network(2, network("small", Some("10.9.0.0/29")));
    let web = bench.create_service(1, service("web", 4, &[small]));
    assert_eq!(counts_after(&mut bench, 0), [4, 0]);
    bench.node_state(2, NodeState::Ready);
    assert_eq!(start(&mut bench), 2);
    assert_eq!(counts_after(&mut bench, 0), [4, 0]);
    assert_eq!((bench.store.rebalances[&web].failures, bench.live(web).len()), (1, 4));
}

#[test]
fn writers_and_updating_services_stay() {
    let mounting = |name, read_only| {
        let mut spec = service(name, 2, &[]);
        spec.task.container.mounts.push(volume(read_only));
        fail_over(&mut spec);
        spec
    };
    let global = ServiceSpec { mode: ServiceMode::Global, ..service("agent", 0, &[]) };
    let specs = [mounting("db", false), mounting("reader", true), global, service("web", 2, &[])];
    let mut bench = skewed(1, 2, specs);
    bench.update_service(service_id(4), |spec| spec.task.force_update += 1).unwrap();
    let plans = plan_moves(&bench.store, bench.store.services.values()).into_values();
    let plans: Vec<_> = plans.map(|plan| plan.map(|moves| moves.len())).collect();
    let writes = Immovable::WritableMount(volume(false).target);
    assert_eq!(plans, [Err(writes), Ok(1), Err(Immovable::Mode), Err(Immovable::Updating)]);
}

#[test]
fn the_label_moves_tasks_once_a_node_has_stayed() {
    let mut web = service("web", 4, &[]);
    web.labels.insert(REBALANCE_LABEL.into(), "auto".into());
    let mut bench = skewed(1, 2, [web, service("other", 2, &[])]);
    assert_eq!(counts_after(&mut bench, 9_000), [6, 0]);
    bench.node_state(2, NodeState::Disconnected);
    bench.node_state(2, NodeState::Ready);
    assert_eq!(counts_after(&mut bench, 9_000), [6, 0]);
    assert_eq!(bench.settle(), Some(bench.now_ms + 1_000));
    assert_eq!(counts_after(&mut bench, 1_000), [4, 2]);
    assert_eq!(counts_after(&mut bench, 60_000), [4, 2]);
    assert!(bench.store.rebalances.is_empty());
}

#[test]
fn a_label_without_effect_is_refused() {
    let create = |value: &str, mode| {
        let mut spec = ServiceSpec { mode, ..service("web", 1, &[]) };
        spec.labels.insert(REBALANCE_LABEL.into(), value.into());
        Command::CreateService { id: service_id(1), spec: Box::new(spec) }
    };
    let (store, one) = (Bench::with_nodes(1).store, service("web", 1, &[]).mode);
    assert!(create("auto", one).check(&store).is_ok());
    assert!(create("yes", one).check(&store).is_err());
    assert!(create("auto", ServiceMode::Global).check(&store).is_err());
}

#[test]
fn the_label_is_refused_beside_a_writable_mount() {
    let store = Bench::with_nodes(1).store;
    for read_only in [false, true] {
        let mut spec = Box::new(service("db", 1, &[]));
        spec.task.runtime = Runtime::Oci;
        spec.task.container.mounts.push(volume(read_only));
        spec.labels.insert(REBALANCE_LABEL.into(), "auto".into());
        let checked = Command::CreateService { id: service_id(1), spec }.check(&store);
        assert_eq!(checked.is_err_and(|it| it.to_string().contains("never move")), !read_only);
    }
}

#[test]
fn a_container_moves_only_if_its_node_reports_no_volume() {
    let mut db = service("db", 2, &[]);
    db.task.runtime = Runtime::Oci;
    let (mut bench, db) = (skewed(1, 2, [db]), service_id(1));
    for (writes_volume, moves) in
        [(None, Ok(0)), (Some(false), Ok(1)), (Some(true), Err(Immovable::ImageVolume))]
    {
        let status = |task: &Task| (task.id, TaskStatus { writes_volume, ..task.status.clone() });
        let statuses = bench.store.tasks.of(db).map(status).collect();
        let report = Command::ReportTasks { node: node_id(1), statuses };
        bench.apply(report).unwrap();
        let plan = plan_moves(&bench.store, bench.store.services.values()).remove(&db).unwrap();
        assert_eq!(plan.map(|moves| moves.len()), moves);
    }
}
