//! Checks that each slot stays on the node with its data, and never has two writers there.

#[path = "homes_tests/holds.rs"]
mod holds;

use mesh_history::SeededRng;
use mesh_types::{
    ServiceId,
    container::{Mount, MountSource},
    spec::{Platform, ServiceSpec},
    task::TaskStatus,
};

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, fail_over, node_id, port, service, target_state, volume},
    leader::{tests::availability, why},
    model::{NodeDescription, NodeState, NodeStatus},
};

const ORDERS: [UpdateOrder; 2] = [UpdateOrder::StopFirst, UpdateOrder::StartFirst];
const MINUTE_MS: u64 = 60_000;

/// A service with a volume, in a cluster of three nodes that keeps no history of tasks.
struct Database {
    bench: Bench,
    id: ServiceId,
}

impl Database {
    fn new(replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        Self::on(Bench::with_nodes(3), replicas, change)
    }

    fn on(mut bench: Bench, replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut spec = service("db", replicas, &[]);
        spec.task.container.mounts = vec![volume(false)];
        change(&mut spec);

        bench.store.cluster.as_mut().unwrap().spec.task_history = 0;
        let id = bench.create_service(1, spec);
        bench.run();

        // Spreading alone now prefers any node to the first one.
        let mut neighbour = service("neighbour", 2, &[]);
        neighbour.task.constraints = vec!["node.hostname==n1".parse().unwrap()];
        bench.create_service(2, neighbour);
        bench.run();
        Self { bench, id }
    }

    /// A database that starts without its data if it must.
    fn failing_over(replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        Self::new(replicas, |spec| {
            fail_over(spec);
            change(spec);
        })
    }

    /// The slot and the node's number of each running task.
    fn running(&self) -> Vec<(u64, u128)> {
        let tasks = self.bench.live(self.id).into_iter();
        let running = tasks.filter(|task| task.status.state == TaskState::Running);
        let mut places: Vec<_> =
            running.map(|task| (task.slot.unwrap(), task.node.unwrap().bits())).collect();
        places.sort_unstable();
        places
    }

    fn update(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
        let forced = |spec: &mut ServiceSpec| {
            spec.task.force_update += 1;
            change(spec);
        };
        self.bench.update_service(self.id, forced).unwrap();
    }

    /// Lets a minute pass, in which nodes start tasks sooner than they stop others. Returns whether
    /// two tasks of one slot ran on one node.
    fn run(&mut self) -> bool {
        let mut overlapped = false;
        for _ in 0..60 {
            self.bench.now_ms += 1000;
            self.bench.settle();

            let bench = &self.bench;
            let tasks = bench.store.tasks.values();
            let reachable =
                tasks.filter(|task| assigned_node(task).is_some() && !bench.is_daemon_silent(task));
            let behind = reachable.filter(|task| task.status.state < target_state(task));
            if let Some((state, task)) = behind.map(|task| (target_state(task), task.id)).min() {
                self.bench.report(task, state);
            }
            overlapped |= self.running().windows(2).any(|pair| pair[0] == pair[1]);
        }
        overlapped
    }

    fn service(&self) -> &Service {
        &self.bench.store.services[&self.id]
    }

    fn is_updated(&self) -> bool {
        self.bench.live(self.id).iter().all(|task| !self.service().outdates(task))
    }

    fn lose_first_node(&mut self) {
        let since_ms = Some(self.bench.now_ms);
        let status =
            NodeStatus { state: NodeState::Down, lost: true, since_ms, ..NodeStatus::default() };
        self.bench.set_node_status(1, status);
    }
}

#[test]
fn each_slot_keeps_its_node_through_updates_crashes_and_silent_daemons() {
    for seed in 0..24 {
        let mut rng = SeededRng::new(seed);
        let replicas = [1, 2, 4][seed as usize % 3];
        let order = ORDERS[seed as usize % 2];
        let mut db = Database::new(replicas, |spec| {
            spec.update.order = order;
            spec.update.parallelism = rng.chance(50).into();
        });
        let homes = db.running();

        for _ in 0..4 {
            if rng.chance(50) {
                db.bench.report(db.bench.live(db.id)[0].id, TaskState::Failed);
            }
            if rng.chance(30) {
                db.bench.node_status(1, NodeState::Disconnected, false);
            }
            if rng.chance(70) {
                db.update(|_| ());
            }
            let mut overlapped = db.run();
            db.bench.node_state(1, NodeState::Ready);
            overlapped |= db.run();

            assert_eq!(db.running(), homes, "seed {seed}");
            assert!(db.is_updated(), "seed {seed}");
            let may_overlap = order == UpdateOrder::StartFirst && replicas == 4;
            assert!(!overlapped || may_overlap, "seed {seed}");
        }
    }
}

#[test]
fn tasks_that_fail_to_start_do_not_make_a_slot_forget_its_home() {
    let mut db = Database::new(1, |_| ());
    db.bench.report(db.bench.live(db.id)[0].id, TaskState::Failed);

    for _ in 0..7 {
        db.bench.settle();
        db.bench.now_ms += 10 * MINUTE_MS;
        db.bench.settle();

        let task = db.bench.live(db.id)[0];
        assert_eq!(task.node, Some(node_id(1)));
        db.bench.report(task.id, TaskState::Rejected);
    }
}

#[test]
fn a_predecessors_reservation_does_not_push_its_successor_away() {
    for (replicas, order) in [1, 2, 3].into_iter().flat_map(|count| ORDERS.map(|it| (count, it))) {
        let mut db = Database::new(replicas, |spec| spec.update.order = order);
        let homes = db.running();
        let all_memory = db.bench.store.nodes[&node_id(1)].capacity().memory_bytes;

        for _ in 0..2 {
            db.update(|spec| spec.task.resources.reserved.memory_bytes = all_memory);
            db.run();
            assert_eq!(db.running(), homes, "{replicas} replicas, {order:?}");
            assert!(db.is_updated(), "{replicas} replicas, {order:?}");
        }
    }
}

#[test]
fn further_replicas_spread() {
    let mut db = Database::new(1, |_| ());
    db.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 3 });
    db.run();
    assert_eq!(db.running(), [(1, 1), (2, 2), (3, 3)]);
}

#[test]
fn the_only_task_waits_for_a_paused_home_and_says_so() {
    let mut db = Database::new(1, |_| ());
    availability(&mut db.bench, 1, Availability::Pause);
    db.update(|_| ());
    db.run();
    assert_eq!(db.running(), []);

    let warnings = db.bench.warnings();
    assert!(warnings.contains("waits for its data on node n1"), "{warnings}");
    assert!(warnings.contains("--availability active n1"), "{warnings}");
    let fits = why(&db.bench.store, db.service());
    assert_eq!(fits[1].lacks, ["the waiting task's data is on node n1: volume data"]);

    availability(&mut db.bench, 1, Availability::Active);
    db.run();
    assert_eq!(db.running(), [(1, 1)]);
}

#[test]
fn only_the_only_task_waits_for_a_full_home() {
    for (replicas, expected) in [(1, &[][..]), (2, &[(1, 3), (2, 2)])] {
        let mut db = Database::failing_over(replicas, |_| ());
        db.bench.describe(1, |node| node.memory_bytes = 1 << 20);
        db.update(|spec| spec.task.resources.reserved.memory_bytes = 1 << 30);
        db.run();
        assert_eq!(db.running(), expected);
    }
}

#[test]
fn a_task_that_had_to_leave_stays_on_its_new_node() {
    let reasons: [fn(&mut Database); 3] = [
        |db| availability(&mut db.bench, 1, Availability::Drain),
        |db| db.update(|spec| spec.task.constraints = vec!["node.hostname!=n1".parse().unwrap()]),
        Database::lose_first_node,
    ];
    for send_away in reasons {
        let mut db = Database::failing_over(1, |_| ());
        send_away(&mut db);
        db.run();

        db.bench.node_state(1, NodeState::Ready);
        availability(&mut db.bench, 1, Availability::Active);
        db.update(|spec| spec.task.constraints.clear());
        db.run();
        assert_eq!(db.running(), [(1, 2)]);
    }
}

#[test]
fn a_machine_that_shuts_down_has_five_minutes_to_return() {
    for order in ORDERS {
        let mut db = Database::failing_over(1, |spec| spec.update.order = order);
        db.bench.describe(1, NodeDescription::shut_down);
        db.run();
        assert_eq!(db.running(), [], "{order:?}");

        db.lose_first_node();
        db.run();
        assert_eq!(db.running(), [], "{order:?}");

        db.bench.now_ms += 4 * MINUTE_MS;
        db.run();
        assert_eq!(db.running(), [(1, 2)], "{order:?}");
    }
}

/// A daemon that has booted describes itself about a second before its node is Ready.
#[test]
fn the_wait_for_a_reboot_lasts_until_the_node_is_ready() {
    let mut db = Database::failing_over(1, |_| ());
    let booted = db.bench.store.nodes[&node_id(1)].description.clone();
    let describe = |db: &mut Database| {
        let mut description = booted.clone();
        description.preserve_shutdown(&db.bench.store.nodes[&node_id(1)]);
        db.bench.describe(1, |stored| *stored = description);
        db.run();
    };

    db.bench.describe(1, NodeDescription::shut_down);
    db.run();
    db.lose_first_node();
    db.run();

    describe(&mut db);
    assert_eq!(db.running(), []);

    db.bench.node_state(1, NodeState::Ready);
    describe(&mut db);
    assert_eq!(db.running(), [(1, 1)]);
}

#[test]
fn the_only_task_waits_five_minutes_after_the_cluster_has_restarted() {
    let restarted = |uptime_ms: u64| {
        let mut db = Database::failing_over(1, |_| ());
        db.bench.now_ms += MINUTE_MS;
        db.bench.memory.first_quorum_ms = Some(db.bench.now_ms);
        db.bench.now_ms += uptime_ms;
        db.lose_first_node();
        db.run();
        db
    };
    let has_moved = |db: &Database| db.running().contains(&(1, 2));

    let mut db = restarted(0);
    db.bench.node_state(1, NodeState::Ready);
    assert!(!db.run(), "the new task started beside the old one");
    assert_eq!(db.running(), [(1, 1)]);

    let mut db = restarted(0);
    let deadline_ms = db.bench.now_ms + 4 * MINUTE_MS;
    assert_eq!(db.bench.settle(), Some(deadline_ms));
    assert!(!has_moved(&db));
    db.bench.now_ms = deadline_ms;
    db.run();
    assert!(has_moved(&db));

    assert!(has_moved(&restarted(MINUTE_MS)), "the node had returned before it failed");
}

#[test]
fn start_first_stays_where_spreading_alone_puts_two_writers_together() {
    for (replicas, is_pinned, overlaps) in [(1, false, false), (1, true, true), (3, false, true)] {
        let mut db = Database::new(replicas, |spec| {
            spec.update.order = UpdateOrder::StartFirst;
            if is_pinned {
                spec.task.constraints = vec!["node.hostname==n1".parse().unwrap()];
            }
        });
        db.update(|_| ());

        let warning = stop_first_warning(&db.bench.store, db.service());
        assert_eq!(warning.is_none(), overlaps, "{replicas} replicas: {warning:?}");
        assert_eq!(db.run(), overlaps, "{replicas} replicas");
    }
}

#[test]
fn files_of_one_slot_get_no_second_writer_in_a_full_cluster() {
    let mut db = Database::new(3, |spec| {
        spec.task.container.mounts = vec![bind("/srv/{{.Task.Slot}}")];
        spec.update.order = UpdateOrder::StartFirst;
    });
    db.update(|_| ());

    assert!(!db.run());
    assert!(db.is_updated());
}

#[test]
fn a_failed_attempt_on_another_node_is_no_home() {
    let mut db = Database::failing_over(1, |spec| spec.update.order = UpdateOrder::StartFirst);
    availability(&mut db.bench, 1, Availability::Drain);
    db.bench.settle();

    let attempt = db.bench.live(db.id).iter().find(|task| task.replaces.is_some()).unwrap().id;
    db.bench.report(attempt, TaskState::Running);
    db.bench.report(attempt, TaskState::Failed);
    availability(&mut db.bench, 1, Availability::Active);
    db.run();

    db.update(|_| ());
    db.run();
    assert_eq!(db.running(), [(1, 1)]);
}

#[test]
fn a_slot_without_a_node_does_not_take_the_home_of_another() {
    let limits: [fn(&mut ServiceSpec); 2] =
        [|spec| spec.task.max_per_node = 1, |spec| spec.task.host_ports = vec![port(80)]];
    for one_per_node in limits {
        let mut db = Database::new(3, one_per_node);
        db.lose_first_node();
        db.run();

        let second = db.bench.live(db.id).iter().find(|task| task.slot == Some(2)).unwrap().id;
        db.bench.report(second, TaskState::Failed);
        db.run();
        db.update(|spec| spec.update.parallelism = 0);
        db.run();

        db.bench.node_state(1, NodeState::Ready);
        db.run();
        assert_eq!(db.running(), [(1, 1), (2, 2), (3, 3)]);
    }
}

#[test]
fn an_update_that_the_home_cannot_run_does_not_move_the_only_task() {
    let mut db = Database::new(1, |_| ());
    db.bench.describe(2, |node| node.architecture = "riscv64".into());
    let platform = Platform { os: "linux".into(), architecture: "riscv64".into() };
    db.update(|spec| spec.task.platforms = vec![platform]);
    db.run();

    assert_eq!(db.running(), []);
}

#[test]
fn an_update_that_also_scales_down_stops_first() {
    let mut db = Database::new(3, |spec| spec.update.order = UpdateOrder::StartFirst);
    db.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 1 });

    assert!(!db.run());
    assert!(db.is_updated());
}

#[test]
fn a_start_first_task_serves_until_its_home_can_take_the_successor() {
    let mut db = Database::new(1, |spec| spec.update.order = UpdateOrder::StartFirst);
    availability(&mut db.bench, 1, Availability::Pause);
    db.update(|_| ());
    db.run();
    assert_eq!(db.running(), [(1, 1)]);

    availability(&mut db.bench, 1, Availability::Active);
    assert!(!db.run());
    assert_eq!(db.running(), [(1, 1)]);
    assert!(db.is_updated());
}

#[test]
fn a_task_that_never_became_healthy_elsewhere_returns_to_the_data() {
    let mut db = Database::failing_over(1, |_| ());
    let old = db.bench.live(db.id)[0].id;
    db.update(|spec| spec.task.constraints = vec!["node.hostname==n2".parse().unwrap()]);
    db.bench.settle();
    db.bench.report(old, TaskState::Shutdown);
    db.bench.settle();

    let status = TaskStatus { state: TaskState::Starting, pid: Some(7), ..TaskStatus::default() };
    let statuses = vec![(db.bench.live(db.id)[0].id, status)];
    db.bench.apply(Command::ReportTasks { node: node_id(2), statuses }).unwrap();

    db.update(|spec| spec.task.constraints.clear());
    db.run();
    assert_eq!(db.running(), [(1, 1)]);
}

fn bind(path: &str) -> Mount {
    let source = MountSource::Bind {
        path: path.to_owned(),
        propagation: None,
        non_recursive: false,
        writable_below: false,
        create: false,
    };
    Mount { source, ..volume(false) }
}

fn volume_with(pairs: &[(&str, &str)]) -> Mount {
    let mut mount = volume(false);
    if let MountSource::Volume { options, .. } = &mut mount.source {
        options.extend(pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    }
    mount
}

#[test]
fn only_files_of_the_node_hold_a_task() {
    let mounts = [
        (bind("/srv/{{.Task.Slot}}"), true),
        (bind("/running"), true),
        (volume_with(&[("type", "none"), ("o", "rw,bind"), ("device", "/srv/rows")]), true),
        (volume_with(&[("type", "ext4"), ("device", "/dev/sdb1")]), true),
        (volume(true), false),
        (bind("/srv/{{.Task.ID}}"), false),
        (bind("/var/run/docker.sock"), false),
        (bind("/home/agent.sock"), false),
        (bind("/etc/localtime"), false),
        (volume_with(&[("type", "nfs"), ("o", "addr=192.0.2.5"), ("device", ":/rows")]), false),
        (volume_with(&[("type", "tmpfs"), ("device", "tmpfs")]), false),
    ];
    for (mount, holds) in mounts {
        let mut db = Database::new(1, |spec| {
            spec.task.container.mounts = vec![mount.clone()];
            spec.update.order = UpdateOrder::StartFirst;
        });
        db.update(|_| ());
        assert_eq!(stop_first_warning(&db.bench.store, db.service()).is_some(), holds, "{mount:?}");

        db.run();
        assert_eq!(db.running() == [(1, 1)], holds, "{mount:?}");
    }
}
