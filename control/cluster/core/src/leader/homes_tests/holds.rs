//! Checks the rule that a task never runs on other data than it had, unless somebody has said so.

use mesh_types::{Cause, LockId, task::Content};

use super::*;
use crate::{
    command::{Rejection, VolumeChange},
    level::Level,
    model::VolumeLock,
    volumes::{empty_targets, plan_choice, plan_default_restore, plan_move, plan_restore},
    warnings,
};

type Event = fn(&mut Database);

impl Database {
    /// The newest task of the first slot.
    fn task(&self) -> &Task {
        let tasks = self.bench.live(self.id).into_iter().filter(|task| task.slot == Some(1));
        tasks.max_by_key(|task| task.age()).unwrap()
    }

    /// Lets the node of a task report its state, and what its volume holds.
    fn report(&mut self, task: &Task, state: TaskState, content: Content) {
        let volumes = [("data".to_owned(), content)].into();
        let statuses = vec![(task.id, TaskStatus { state, volumes, ..task.status.clone() })];
        self.bench.apply(Command::ReportTasks { node: task.node.unwrap(), statuses }).unwrap();
    }

    fn finds(&mut self, content: Content) -> Task {
        let id = self.task().id;
        self.report(&self.task().clone(), TaskState::Running, content);
        self.bench.store.tasks[&id].clone()
    }

    fn carry_out(&mut self, lock: VolumeLock) {
        let id = LockId::from_bits(1);
        for change in [VolumeChange::Lock { id, lock: Box::new(lock) }, VolumeChange::Commit { id }]
        {
            self.bench.apply(Command::ChangeVolumes(change)).unwrap();
            self.bench.run();
        }
    }

    fn drain(&mut self) {
        availability(&mut self.bench, 1, Availability::Drain);
    }

    fn pause_and_update(&mut self) {
        availability(&mut self.bench, 1, Availability::Pause);
        self.update(|_| ());
    }

    fn remove_first_node(&mut self) {
        // The last manager cannot be removed.
        let second = self.bench.store.nodes[&node_id(2)].clone();
        let spec = crate::model::NodeSpec { role: crate::model::Role::Manager, ..second.spec };
        let promotion = Command::UpdateNode { id: second.id, version: second.meta.version, spec };
        self.bench.apply(promotion).unwrap();

        self.bench.apply(Command::RemoveNode { id: node_id(1), force: true }).unwrap();
    }

    fn check(&self, change: impl FnOnce(&mut ServiceSpec)) -> Result<(), Rejection> {
        let mut spec = Box::new(self.service().spec.clone());
        change(&mut spec);
        let version = self.bench.version(self.id);

        Command::UpdateService { id: self.id, version, spec }.check(&self.bench.store)
    }

    /// What `service ps` shows for the first slot.
    fn explanation(&self) -> String {
        warnings::holds::of_task(&self.bench.store, self.task()).unwrap_or_default()
    }

    fn has_two_copies(&self) -> bool {
        self.bench.warnings().contains("copies that may differ")
    }
}

fn pin(constraint: &str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| spec.task.constraints = vec![constraint.parse().unwrap()]
}

#[test]
fn every_replica_waits_for_its_data_and_says_what_to_do() {
    let events: [(Event, &str, &str); 5] = [
        (Database::lose_first_node, "n1, which is down", "volume use --empty"),
        (Database::remove_first_node, "n1, which was removed", "volume use --empty"),
        (|db| db.bench.set_node_status(1, NodeStatus::left()), "n1, which has left", "--empty"),
        (Database::pause_and_update, "n1, which is paused", "--availability active n1"),
        (
            |db| {
                db.bench.describe(1, |node| node.memory_bytes = 1 << 20);
                db.update(|spec| spec.task.resources.reserved.memory_bytes = 1 << 30);
            },
            "n1: no suitable node (insufficient memory",
            "volume move",
        ),
    ];
    for (replicas, (event, obstacle, remedy)) in
        [1, 2].into_iter().flat_map(|n| events.map(|e| (n, e)))
    {
        let mut db = Database::new(replicas, |_| ());
        event(&mut db);
        db.run();
        db.bench.now_ms += 60 * MINUTE_MS;
        db.run();

        assert_eq!((db.task().node, db.task().status.cause), (None, Some(Cause::AwaitsData)));
        for text in [db.explanation(), db.bench.warnings()] {
            assert!(text.contains(&format!("waits for its data on node {obstacle}")), "{text}");
            assert!(text.contains(remedy), "{text}");
        }
        let fits = why(&db.bench.store, db.service());
        let lacks = &fits.last().unwrap().lacks;
        assert_eq!(lacks, &["the waiting task's data is on node n1: volume data"]);
    }
}

#[test]
fn a_choice_or_the_removal_of_the_volume_ends_the_wait() {
    let choose_empty = |db: &mut Database| {
        let node = empty_targets(&db.bench.store, "data")[0];
        db.carry_out(plan_choice(&db.bench.store, "data", None, node).unwrap());
    };
    let remove_volume = |db: &mut Database| {
        let change = VolumeChange::Forget { node: node_id(1), volumes: ["data".to_owned()].into() };
        db.bench.apply(Command::ChangeVolumes(change)).unwrap();
    };

    let cases: [(Event, Event); 3] = [
        (Database::lose_first_node, choose_empty),
        (Database::remove_first_node, choose_empty),
        (Database::pause_and_update, remove_volume),
    ];
    for (event, remedy) in cases {
        let mut db = Database::new(1, |_| ());
        event(&mut db);
        db.run();

        remedy(&mut db);
        db.run();
        assert_eq!(db.task().node, Some(node_id(2)));
        assert!(!db.has_two_copies());
    }
}

#[test]
fn a_new_deployment_waits_for_data_on_a_node_that_was_removed_in_between() {
    let remedies: [fn(&Store) -> VolumeLock; 2] = [
        |store| plan_choice(store, "data", None, node_id(2)).unwrap(),
        |store| plan_restore(store, "data", node_id(2)).unwrap(),
    ];
    for remedy in remedies {
        let mut db = Database::new(1, |_| ());
        let spec = db.service().spec.clone();
        db.bench.apply(Command::RemoveService { id: db.id }).unwrap();
        db.bench.run();
        db.remove_first_node();

        db.id = db.bench.create_service(3, spec);
        db.run();
        assert_eq!((db.task().node, db.task().status.cause), (None, Some(Cause::AwaitsData)));
        assert!(db.bench.warnings().contains("n1, which was removed"));

        db.carry_out(remedy(&db.bench.store));
        db.run();
        assert_eq!(db.running(), [(1, 2)]);
    }
}

#[test]
fn a_restore_takes_no_node_by_default_that_the_writer_cannot_use() {
    let mut db = Database::new(1, pin("node.hostname!=n3"));
    db.remove_first_node();
    db.run();

    let store = &db.bench.store;
    let refusal = plan_default_restore(store, "data", node_id(3)).unwrap_err().to_string();
    assert!(refusal.contains("db cannot run on node n3"), "{refusal}");
    assert!(refusal.ends_with("choose another node with --node"), "{refusal}");
    plan_restore(store, "data", node_id(3)).unwrap();

    db.carry_out(plan_default_restore(store, "data", node_id(2)).unwrap());
    db.run();
    assert_eq!(db.running(), [(1, 2)]);
}

#[test]
fn a_drain_leaves_the_task_until_its_data_is_moved() {
    for order in ORDERS {
        let mut db = Database::new(1, |spec| spec.update.order = order);
        let first = db.task().id;
        db.drain();
        db.run();
        assert_eq!(db.task().id, first);
        for text in [db.explanation(), db.bench.warnings()] {
            assert!(text.contains("on the drained node n1") && text.contains("--move-volumes n1"));
        }

        db.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 2 });
        assert!(!db.run(), "{order:?}");
        assert!(db.is_updated());
        assert_eq!(db.running(), [(1, 1), (2, 2)], "{order:?}");

        db.carry_out(plan_move(&db.bench.store, "data", node_id(1), node_id(3)).unwrap().lock);
        assert_eq!(db.running(), [(1, 3), (2, 2)]);
    }
}

#[test]
fn the_only_task_stops_first_on_a_drained_node_and_returns_after_a_reboot() {
    let mut db = Database::new(1, |spec| spec.update.order = UpdateOrder::StartFirst);
    db.drain();
    db.update(|_| ());
    assert!(!db.run() && db.is_updated());

    db.bench.describe(1, NodeDescription::shut_down);
    db.run();
    db.lose_first_node();
    db.run();
    assert_eq!(db.running(), []);

    db.bench.node_state(1, NodeState::Ready);
    db.bench.describe(1, |node| node.runtimes.clear());
    db.run();
    assert_eq!(db.running(), [(1, 1)]);
}

#[test]
fn a_task_that_most_nodes_cannot_reach_is_not_stopped_for_nothing() {
    let mut db = Database::new(1, |_| ());
    let first = db.task().id;
    db.bench.cut_off(1, true);
    db.run();

    assert_eq!((db.task().id, db.task().desired), (first, TaskState::Running));
}

#[test]
fn a_blank_volume_holds_no_task_and_is_no_second_copy() {
    let events: [Event; 4] = [
        Database::lose_first_node,
        Database::remove_first_node,
        Database::drain,
        Database::pause_and_update,
    ];
    for (event, order) in events.into_iter().flat_map(|event| ORDERS.map(|it| (event, it))) {
        let mut db = Database::new(1, |spec| spec.update.order = order);
        db.finds(Content::Blank);
        event(&mut db);

        // Unlike `Bench::report`, a node repeats what it has found in each status.
        for _ in 0..6 {
            db.bench.settle();
            for task in Vec::from_iter(db.bench.live(db.id).into_iter().cloned()) {
                if !db.bench.is_daemon_silent(&task) {
                    db.report(&task, target_state(&task), Content::Blank);
                }
            }
        }
        assert!(db.running().contains(&(1, 2)), "{order:?}: {:?}", db.running());
        assert!(!db.has_two_copies(), "{order:?}");
    }
}

#[test]
fn the_first_write_holds_the_task_even_if_it_comes_with_the_stop() {
    let mut db = Database::new(1, |_| ());
    let old = db.finds(Content::Blank);
    db.drain();
    db.bench.settle();
    assert_eq!(db.task().node, None);

    db.report(&old, TaskState::Shutdown, Content::Data);
    db.run();
    assert_eq!(db.running(), [(1, 1)]);
}

#[test]
fn what_a_lost_node_has_written_to_a_blank_volume_is_named() {
    let mut db = Database::new(1, |_| ());
    let old = db.finds(Content::Blank);
    db.lose_first_node();
    db.run();
    db.finds(Content::Blank);

    db.bench.node_state(1, NodeState::Ready);
    db.report(&old, TaskState::Shutdown, Content::Data);
    assert!(db.has_two_copies());
}

#[test]
fn a_blank_home_ends_with_its_last_task() {
    for (content, is_kept) in [(Content::Blank, false), (Content::Data, true)] {
        let mut db = Database::new(1, |_| ());
        db.finds(content);
        db.update(|spec| spec.mode = ServiceMode::Replicated { replicas: 0 });
        db.run();

        assert_eq!(!db.bench.store.homes.is_empty(), is_kept);
    }
}

#[test]
fn constraints_that_exclude_the_data_are_refused_with_the_commands_that_move_it() {
    let mut db = Database::new(1, pin("node.hostname==n1"));
    let refusal = db.check(pin("node.hostname==n3")).unwrap_err().to_string();
    let steps =
        "--constraint-rm 'node.hostname==n1' db`, move it with `meshctl volume move data n3`";
    assert!(refusal.contains(steps), "{refusal}");

    assert_eq!(db.check(pin("node.hostname!=n3")), Ok(()));
    let as_cache = |spec: &mut ServiceSpec| {
        fail_over(spec);
        pin("node.hostname==n3")(spec);
    };
    assert_eq!(db.check(as_cache), Ok(()));

    let mut spec = Box::new(db.service().spec.clone());
    pin("node.hostname==n3")(&mut spec);
    db.bench.apply(Command::RemoveService { id: db.id }).unwrap();
    assert!(Command::CreateService { id: db.id, spec }.check(&db.bench.store).is_err());
}

#[test]
fn the_default_and_any_begin_together_and_the_rise_lists_who_waits() {
    let old_cluster = || Database::on(Bench::at_level(3, Level::OLDEST), 1, |_| ());

    let mut db = old_cluster();
    assert!(db.check(fail_over).unwrap_err().to_string().contains("upgrade meshd on n1, n2, n3"));
    assert_eq!(db.check(pin("node.hostname==n3")), Ok(()));
    db.drain();
    db.run();
    assert_eq!(db.running(), [(1, 2)]);

    let mut db = old_cluster();
    (1..=3).for_each(|node| db.bench.node_level(node, Level::OWN));
    db.bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    assert!(db.bench.warnings().contains("no longer start without it: db."));
    assert_eq!(db.check(fail_over), Ok(()));
    db.drain();
    db.run();
    assert_eq!(db.running(), [(1, 1)]);

    db.bench.now_ms += 24 * 60 * MINUTE_MS;
    assert!(!db.bench.warnings().contains("since the upgrade"));
}

#[test]
fn no_history_of_faults_starts_a_task_away_from_its_data() {
    for seed in 0..12 {
        let mut rng = SeededRng::new(seed);
        let order = ORDERS[seed as usize % 2];
        let mut db = Database::new(1 + rng.below(2), |spec| spec.update.order = order);
        let homes = db.running();

        for _ in 0..20 {
            let node = 1 + rng.below(3) as u8;
            match rng.below(9) {
                0 => db.bench.node_state(node, NodeState::Down),
                1 => db.bench.node_status(node, NodeState::Disconnected, false),
                2 => db.bench.cut_off(node, true),
                3 => db.bench.describe(node, NodeDescription::shut_down),
                4 => availability(&mut db.bench, node.into(), Availability::Drain),
                5 => availability(&mut db.bench, node.into(), Availability::Pause),
                6 => db.update(|_| ()),
                7 => db.bench.report(db.task().id, TaskState::Failed),
                _ => db.bench.node_state(node, NodeState::Ready),
            }
            db.bench.now_ms += rng.below(10) * MINUTE_MS;
            db.bench.run();

            let strays = db.running().into_iter().filter(|place| !homes.contains(place));
            assert_eq!(Vec::from_iter(strays), [], "seed {seed}");
        }

        for node in 1..=3 {
            db.bench.node_state(node, NodeState::Ready);
            db.bench.describe(node, |description| description.runtimes.clear());
            availability(&mut db.bench, node.into(), Availability::Active);
        }
        db.bench.now_ms += 10 * MINUTE_MS;
        db.run();
        assert_eq!(db.running(), homes, "seed {seed}");
    }
}
