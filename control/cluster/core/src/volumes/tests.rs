//! Follows a database through the events that once lost its data, and through each operation.

mod readers;
mod unserved;

use std::collections::{BTreeMap, BTreeSet};

use mesh_history::SeededRng;
use mesh_types::{
    LockId, ServiceId,
    container::{Mount, MountSource},
    spec::{PINNED_LABEL, ServiceMode, ServiceSpec, UpdateOrder},
    task::{TaskState, TaskStatus},
};

use super::*;
use crate::{
    command::{Command, Outcome, Rejection, VolumeChange},
    fixtures::{Bench, fail_over, node_id, service, volume},
    leader::{departure_warning, why},
    level::Level,
    model::{Availability, NodeState, Source, VOLUMES_LABEL, VolumeLock},
    store::Store,
};

const LOCK: LockId = LockId::from_bits(1);

/// Three nodes. The service `db` begins on the first, which spreading alone would then avoid.
struct Cluster {
    bench: Bench,
    services: u128,
}

impl Cluster {
    fn new(replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        Self::on(Bench::with_nodes(3), replicas, change)
    }

    fn on(bench: Bench, replicas: u64, change: impl FnOnce(&mut ServiceSpec)) -> Self {
        let mut cluster = Self { bench, services: 0 };
        cluster.create("db", replicas, change);
        cluster.create("neighbour", 3, |spec| {
            spec.task.container.mounts.clear();
            pin(spec, "node.hostname==n1");
        });
        cluster
    }

    fn create(&mut self, name: &str, replicas: u64, change: impl FnOnce(&mut ServiceSpec)) {
        let mut spec = service(name, replicas, &[]);
        spec.task.container.mounts = vec![volume(false)];
        spec.task.container.templates = true;
        change(&mut spec);

        self.services += 1;
        self.bench.create_service(self.services, spec);
        self.bench.run();
    }

    fn store(&self) -> &Store {
        &self.bench.store
    }

    fn id(&self, name: &str) -> ServiceId {
        self.store().services.named(name).unwrap().id
    }

    fn apply(&mut self, command: Command) -> Result<Outcome, Rejection> {
        let outcome = self.bench.apply(command);
        self.bench.run();
        outcome
    }

    fn change(&mut self, change: VolumeChange) -> Result<Outcome, Rejection> {
        self.apply(Command::ChangeVolumes(change))
    }

    fn update(&mut self, change: impl FnOnce(&mut ServiceSpec)) {
        self.bench.update_service(self.id("db"), change).unwrap();
        self.bench.run();
    }

    fn scale(&mut self, replicas: u64) {
        self.update(|spec| spec.mode = ServiceMode::Replicated { replicas });
    }

    fn remove(&mut self) -> ServiceSpec {
        let id = self.id("db");
        let spec = self.store().services[&id].spec.clone();
        self.apply(Command::RemoveService { id }).unwrap();
        spec
    }

    fn redeploy(&mut self) {
        let removed = self.remove();
        self.create("db", 0, |spec| *spec = removed);
    }

    fn set(&mut self, node: u128, availability: Availability) {
        let node = &self.store().nodes[&node_id(node)];
        let mut spec = node.spec.clone();
        spec.availability = availability;

        let update = Command::UpdateNode { id: node.id, version: node.meta.version, spec };
        self.apply(update).unwrap();
    }

    fn drain_briefly(&mut self, node: u128) {
        self.set(node, Availability::Drain);
        self.set(node, Availability::Active);
    }

    fn lock(&mut self, lock: VolumeLock) {
        self.change(VolumeChange::Lock { id: LOCK, lock: Box::new(lock.clone()) }).unwrap();
        assert_eq!(self.store().tasks_stopped_by(&lock).count(), 0);
    }

    fn carry_out(&mut self, lock: VolumeLock) {
        self.lock(lock);
        self.change(VolumeChange::Commit { id: LOCK }).unwrap();
    }

    fn choose(&mut self, node: u128) {
        self.carry_out(plan_choice(self.store(), "data", None, node_id(node)).unwrap());
    }

    fn plan_move(&self, from: u128, to: u128) -> Result<MovePlan, Rejection> {
        plan_move(self.store(), "data", node_id(from), node_id(to))
    }

    fn let_locks_expire(&mut self) {
        self.bench.now_ms += VolumeLock::TIMEOUT.as_secs() * 1000;
        self.bench.run();
    }

    /// The slot and the node's number of each task that runs and should run.
    fn places(&self, name: &str) -> Vec<(u64, u128)> {
        let tasks = self.store().tasks.of(self.id(name));
        let wanted = tasks.filter(|task| task.desired == TaskState::Running);
        let running = wanted.filter(|task| task.status.state == TaskState::Running);
        running.map(|task| (task.slot.unwrap_or(0), task.node.unwrap().bits())).collect()
    }

    fn warns(&self) -> bool {
        self.bench.warnings().contains("copies that may differ")
    }

    fn kept(&self, node: u128) -> Option<Keep> {
        kept_volumes(self.store(), node_id(node)).remove("data")
    }
}

fn pin(spec: &mut ServiceSpec, constraint: &str) {
    spec.task.constraints = vec![constraint.parse().unwrap()];
}

fn mount(text: &str) -> Mount {
    let mut mount = Mount { target: format!("/mnt/{}", text.len()), ..volume(false) };
    match &mut mount.source {
        MountSource::Volume { name, .. } if !text.starts_with('/') => *name = Some(text.into()),
        source => {
            *source = MountSource::Bind {
                path: text.to_owned(),
                propagation: None,
                non_recursive: false,
                writable_below: false,
                create: false,
            };
        }
    }
    mount
}

#[test]
fn slots_return_after_a_scale_to_zero_and_a_new_deployment() {
    for source in ["data", "{{.Service.Name}}-{{.Task.Slot}}", "/srv//{{.Node.Hostname}}/"] {
        let mut cluster = Cluster::new(2, |spec| spec.task.container.mounts = vec![mount(source)]);
        cluster.scale(0);
        cluster.scale(2);
        assert_eq!(cluster.places("db"), [(1, 1), (2, 2)], "{source}");

        let snapshot = rmp_serde::to_vec_named(cluster.store()).unwrap();
        assert_eq!(&rmp_serde::from_slice::<Store>(&snapshot).unwrap(), cluster.store());

        cluster.redeploy();
        assert_eq!(cluster.places("db"), [(1, 1), (2, 2)], "{source}");
        assert!(!cluster.warns(), "{source}");
    }
}

#[test]
fn the_slot_that_was_left_last_returns_first() {
    let mut cluster = Cluster::new(2, |_| ());
    let first = cluster.store().tasks.of(cluster.id("db")).next().unwrap().id;
    cluster.bench.report(first, TaskState::Failed);
    cluster.scale(1);
    assert_eq!(cluster.places("db"), [(2, 2)]);

    cluster.redeploy();
    assert_eq!(cluster.places("db"), [(2, 2)]);
}

#[test]
fn other_services_find_the_volume_unless_they_are_pinned_to_their_own() {
    let mut cluster = Cluster::new(1, |_| ());
    cluster.create("reader", 2, |spec| spec.task.container.mounts = vec![volume(true)]);
    assert_eq!(cluster.places("reader"), [(1, 1), (2, 1)]);

    cluster.remove();
    cluster.create("renamed", 1, |_| ());
    assert_eq!(cluster.places("renamed"), [(1, 1)]);

    cluster.create("sibling", 1, |spec| pin(spec, "node.hostname==n3"));
    assert!(!cluster.warns());
}

#[test]
fn an_upgraded_cluster_learns_from_its_tasks() {
    // A store of level 4 has the same tasks, and no homes.
    let mut cluster = Cluster::new(1, |_| ());
    cluster.bench.store.level = Level::from(4);
    cluster.bench.store.homes = Default::default();

    let tasks = cluster.store().tasks.clone();
    cluster.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    assert_eq!(cluster.store().tasks, tasks);
    assert_eq!(home_nodes(cluster.store(), "data"), [node_id(1)].into());
}

#[test]
fn a_volume_on_a_file_server_holds_no_task() {
    let mut cluster = Cluster::new(1, |_| ());
    let task = cluster.bench.live(cluster.id("db"))[0];
    let status = TaskStatus { portable_sources: vec!["data".into()], ..task.status.clone() };
    let statuses = vec![(task.id, status)];
    cluster.apply(Command::ReportTasks { node: node_id(1), statuses }).unwrap();

    cluster.update(|spec| spec.task.force_update += 1);
    assert_eq!(cluster.places("db"), [(1, 2)]);
    assert!(!cluster.warns());
}

#[test]
fn two_copies_are_named_and_kept_until_one_is_chosen() {
    for chosen in [1, 2] {
        let mut cluster = Cluster::new(1, fail_over);
        cluster.drain_briefly(1);
        let warnings = cluster.bench.warnings();
        assert!(warnings.contains("on n2 (in use since 1970"), "{warnings}");
        assert!(warnings.contains("on n1 (last used 1970"), "{warnings}");

        cluster.remove();
        assert!(cluster.warns());
        assert_eq!(cluster.kept(1), Some(Keep::Undecided));
        assert_eq!(cluster.kept(2), Some(Keep::Undecided));

        cluster.create("db", 1, fail_over);
        assert_eq!(cluster.places("db"), [(1, 2)], "the older copy must not win");

        cluster.choose(chosen);
        assert_eq!(cluster.places("db"), [(1, chosen)]);
        assert!(!cluster.warns());

        cluster.scale(0);
        assert_eq!(cluster.kept(chosen), Some(Keep::Service("db".into())));
        assert_eq!(cluster.kept(3 - chosen), None);
        assert!(cluster.kept(3).is_some(), "a copy from before the upgrade has no record");
    }
}

#[test]
fn a_node_that_returns_does_not_reopen_a_choice() {
    let mut cluster = Cluster::new(1, fail_over);
    cluster.bench.node_state(1, NodeState::Down);
    cluster.bench.run();
    cluster.choose(2);

    cluster.bench.node_state(1, NodeState::Ready);
    cluster.bench.run();
    assert!(!cluster.warns());
}

#[test]
fn a_choice_takes_idle_services_along_but_no_other_replica() {
    let mut cluster = Cluster::new(1, fail_over);
    cluster.create("app", 1, fail_over);
    cluster.scale(0);
    cluster.drain_briefly(1);
    cluster.choose(2);
    cluster.scale(1);
    assert_eq!(cluster.places("db"), [(1, 2)]);

    let mut cluster = Cluster::new(2, fail_over);
    cluster.drain_briefly(1);
    cluster.choose(1);
    assert_eq!(cluster.places("db"), [(1, 1), (2, 2)]);
    assert!(plan_choice(cluster.store(), "data", None, node_id(3)).is_err());
}

#[test]
fn no_replica_gets_the_copy_of_another() {
    let mut cluster = Cluster::new(2, fail_over);
    assert!(cluster.plan_move(1, 2).is_err());

    cluster.drain_briefly(2);
    cluster.drain_briefly(1);
    cluster.choose(2);
    assert_eq!(cluster.places("db"), [(1, 2), (2, 3)]);
    assert!(cluster.warns(), "the second replica's choice is still open");
}

#[test]
fn a_reader_follows_a_choice() {
    let mut cluster = Cluster::new(1, fail_over);
    cluster.drain_briefly(1);
    cluster.create("reader", 1, |spec| spec.task.container.mounts = vec![volume(true)]);

    cluster.choose(1);
    assert_eq!(cluster.places("reader"), [(1, 1)]);
}

#[test]
fn a_new_cache_that_misses_the_volume_is_warned() {
    let mut cluster = Cluster::new(1, |_| ());
    cluster.scale(0);
    cluster.set(1, Availability::Drain);

    cluster.create("successor", 1, fail_over);
    assert!(cluster.warns());
}

#[test]
fn a_host_path_draws_only_the_first_successor_of_its_service() {
    let scratch = |spec: &mut ServiceSpec| spec.task.container.mounts = vec![mount("/tmp")];
    let mut cluster = Cluster::new(1, scratch);
    cluster.remove();

    for (name, node) in [("renamed", 1), ("unrelated", 2)] {
        cluster.create(name, 1, scratch);
        assert_eq!(cluster.places(name), [(1, node)]);
    }
    assert!(!cluster.warns());
}

#[test]
fn a_bind_at_a_scratch_path_holds_no_task_but_a_volume_does() {
    let cases = [
        ("/srv/logs", "/var/log/nginx", false),
        ("/tmp", "/tmp", false),
        ("/tmp/rows", "/data", true),
        ("/srv/rows", "/var/logs", true),
        ("data", "/var/cache", true),
    ];
    for (source, target, is_held) in cases {
        for level in [Level::OLDEST, Level::OWN] {
            let mut cluster = Cluster::on(Bench::at_level(3, level), 1, |spec| {
                spec.task.container.mounts = vec![Mount { target: target.into(), ..mount(source) }];
            });
            if level < Level::OWN {
                assert!(cluster.store().homes.iter().all(|(_, home)| home.has_data()));
                (1..=3).for_each(|node| cluster.bench.node_level(node, Level::OWN));
                cluster.apply(Command::RaiseLevel(Level::OWN)).unwrap();
            }

            cluster.set(1, Availability::Drain);
            assert_eq!(cluster.places("db"), [(1, if is_held { 1 } else { 2 })], "{target}");
            assert!(!cluster.warns(), "{target}");
        }
    }
}

#[test]
fn scaling_back_keeps_the_first_replica_even_while_it_restarts() {
    let mut cluster = Cluster::new(1, |_| ());
    let first = cluster.bench.live(cluster.id("db"))[0].id;
    cluster.scale(2);
    cluster.bench.report(first, TaskState::Failed);
    cluster.scale(1);

    cluster.bench.now_ms += 60_000;
    cluster.bench.run();
    assert_eq!(cluster.places("db"), [(1, 1)]);
}

#[test]
fn copies_without_a_record_are_found_once() {
    for (replicas, expected) in [(1, &[(1, 1)][..]), (2, &[(1, 1), (2, 3)])] {
        let mut cluster = Cluster::new(0, |_| ());
        let id = cluster.id("db");
        let mut spec = cluster.store().services[&id].spec.clone();
        spec.mode = ServiceMode::Replicated { replicas };

        let unrecorded = Unrecorded::of(cluster.store(), id, &spec).unwrap();
        let copies = unrecorded.assign("data", vec![node_id(1), node_id(3)]);
        cluster.change(VolumeChange::Found { copies }).unwrap();
        assert!(Unrecorded::of(cluster.store(), id, &spec).is_none());

        cluster.scale(replicas);
        assert_eq!(cluster.places("db"), expected);
        assert_eq!(cluster.warns(), replicas == 1);
    }
}

#[test]
fn a_start_after_the_home_was_removed_is_warned() {
    let mut cluster = Cluster::new(1, fail_over);
    cluster.carry_out(cluster.plan_move(1, 2).unwrap().lock);

    cluster.apply(Command::RemoveNode { id: node_id(2), force: true }).unwrap();
    assert!(cluster.bench.warnings().contains("on the removed node n2"));

    cluster.choose(3);
    assert!(!cluster.warns());
}

#[test]
fn a_reader_with_its_own_data_neither_overwrites_nor_goes_stale_in_silence() {
    let mut cluster = Cluster::new(1, fail_over);
    cluster.create("app", 1, |spec| spec.task.container.mounts = vec![volume(true), mount("own")]);
    cluster.update(|spec| pin(spec, "node.hostname==n2"));

    let plan = plan_move(cluster.store(), "own", node_id(1), node_id(2)).unwrap();
    assert_eq!(plan.lock.sources, [Source::new("own")].into());

    let choice = plan_choice(cluster.store(), "data", None, node_id(2)).unwrap();
    assert!(stranded_readers(cluster.store(), &choice)[0].starts_with("service app "));
}

#[test]
fn below_the_current_level_a_home_ends_with_its_volume_or_its_node() {
    let mut cluster = Cluster::on(Bench::at_level(3, Level::OLDEST), 1, |_| ());
    cluster.drain_briefly(1);
    cluster.remove();

    cluster.apply(Command::RemoveNode { id: node_id(2), force: true }).unwrap();
    assert_eq!(home_nodes(cluster.store(), "data"), [node_id(1)].into());

    let volumes = BTreeSet::from(["data".to_owned()]);
    cluster.change(VolumeChange::Forget { node: node_id(1), volumes }).unwrap();
    assert_eq!(cluster.store().homes, Default::default());
}

#[test]
fn below_the_current_level_only_the_label_makes_a_service_wait() {
    let events: [fn(&mut Cluster); 3] = [
        |cluster| cluster.set(1, Availability::Drain),
        |cluster| cluster.bench.node_state(1, NodeState::Down),
        |cluster| cluster.update(|spec| pin(spec, "node.hostname!=n1")),
    ];
    for event in events {
        let mut cluster = Cluster::on(Bench::at_level(3, Level::OLDEST), 2, |spec| {
            spec.labels.insert(VOLUMES_LABEL.into(), "stay".into());
        });
        event(&mut cluster);
        cluster.bench.run();
        assert_eq!(cluster.places("db"), [(2, 2)]);

        let mut db = cluster.store().services[&cluster.id("db")].clone();
        let lacks = &why(cluster.store(), &db)[2].lacks;
        assert_eq!(lacks, &["the waiting task's data is on node n1: volume data"]);

        assert_eq!(departure_warning(cluster.store(), &db), None);
        db.spec.labels.clear();
        assert!(departure_warning(cluster.store(), &db).is_some());
    }
}

#[test]
fn a_move_takes_all_volumes_and_users_of_a_task_along() {
    let mut cluster = Cluster::new(1, |spec| {
        spec.task.container.mounts.extend([mount("wal"), mount("/srv/logs")]);
    });
    cluster.create("archiver", 1, |spec| spec.task.container.mounts = vec![mount("wal")]);
    cluster.create("reader", 1, |spec| {
        let keys = Mount { read_only: true, ..mount("keys") };
        spec.task.container.mounts = vec![volume(true), mount("dumps"), keys];
    });

    let plan = cluster.plan_move(1, 3).unwrap();
    assert_eq!(plan.lock.sources, ["data", "dumps", "keys", "wal"].map(Source::new).into());
    assert_eq!(plan.left_behind, [Source::new("/srv/logs")].into());

    cluster.carry_out(plan.lock.clone());
    for name in ["db", "archiver", "reader"] {
        assert_eq!(cluster.places(name), [(1, 3)], "{name}");
    }
    assert!(cluster.bench.warnings().contains("host path /srv/logs has 2 copies"));

    let stale = VolumeChange::Lock { id: LOCK, lock: Box::new(plan.lock) };
    assert!(cluster.change(stale).is_err(), "the old copy would overwrite the new one");
}

#[test]
fn global_services_and_readers_have_copies_without_a_home() {
    let stopped = ServiceMode::Replicated { replicas: 0 };
    for (mode, read_only) in
        [(ServiceMode::Global, false), (ServiceMode::Global, true), (stopped, true)]
    {
        let mut cluster = Cluster::new(1, |_| ());
        cluster.create("agent", 0, |spec| {
            spec.mode = mode;
            spec.task.container.mounts = vec![volume(read_only)];
            pin(spec, "node.hostname!=n3");
        });
        let is_used = |cluster: &Cluster, from, to| {
            let lock = cluster.plan_move(from, to).unwrap().lock;
            unrecorded_user(cluster.store(), &lock, "data").is_some()
        };
        assert!(is_used(&cluster, 1, 2) && !is_used(&cluster, 1, 3));

        cluster.carry_out(cluster.plan_move(1, 3).unwrap().lock);
        assert_eq!(is_used(&cluster, 3, 1), !read_only);
    }
}

#[test]
fn a_move_respects_constraints_but_carries_an_imports_pin() {
    for constraint in ["node.hostname==n1", "node.hostname!=n3"] {
        let mut cluster = Cluster::new(1, |spec| pin(spec, constraint));
        assert!(cluster.plan_move(1, 3).unwrap_err().to_string().contains(constraint));

        cluster.update(|spec| {
            spec.labels.insert(PINNED_LABEL.into(), "true".into());
        });
        cluster.update(|spec| spec.task.force_update += 1);
        cluster.carry_out(cluster.plan_move(1, 3).unwrap().lock);
        assert_eq!(cluster.places("db"), [(1, 3)]);

        let id = cluster.id("db");
        cluster.apply(Command::RollBackService { id, version: cluster.bench.version(id) }).unwrap();
        assert_eq!(cluster.places("db"), [(1, 3)]);
    }
}

#[test]
fn a_lock_stops_the_writers_on_its_node_until_it_expires() {
    let mut cluster = Cluster::new(2, |spec| spec.update.order = UpdateOrder::StartFirst);
    cluster.create("agent", 0, |spec| spec.mode = ServiceMode::Global);
    cluster.create("reader", 1, |spec| {
        spec.task.container.mounts = vec![volume(true)];
        pin(spec, "node.hostname==n1");
    });
    let running =
        |cluster: &Cluster| ["db", "agent", "reader"].map(|name| cluster.places(name).len());

    let lock = plan_backup(cluster.store(), "data", node_id(1)).unwrap();
    cluster.lock(lock.clone());
    assert_eq!(running(&cluster), [1, 2, 1]);
    assert_eq!(cluster.kept(1), Some(Keep::Locked("backed up")));
    let second = VolumeChange::Lock { id: LockId::from_bits(2), lock: Box::new(lock) };
    assert!(cluster.change(second).is_err());

    for _ in 0..3 {
        cluster.bench.now_ms += 15_000;
        cluster.bench.run();
        cluster.change(VolumeChange::Renew { id: LOCK }).unwrap();
    }
    cluster.let_locks_expire();
    assert!(cluster.change(VolumeChange::Commit { id: LOCK }).is_err());
    assert_eq!(running(&cluster), [2, 3, 1]);
    assert_eq!(cluster.places("db"), [(1, 1), (2, 2)]);
}

#[test]
fn a_service_starts_where_a_restore_or_an_import_has_put_its_data() {
    let mut cluster = Cluster::new(0, |_| ());
    cluster.carry_out(plan_restore(cluster.store(), "data", node_id(1)).unwrap());
    cluster.scale(1);
    assert_eq!(cluster.places("db"), [(1, 1)]);

    let slots = BTreeMap::from([(2, node_id(3)), (5, node_id(1))]);
    let import = VolumeChange::SetHomes { service: cluster.id("db"), slots };
    assert!(cluster.change(import.clone()).is_err(), "a task still runs");
    cluster.scale(0);
    cluster.change(import).unwrap();
    cluster.scale(2);
    assert_eq!(cluster.places("db"), [(2, 3), (5, 1)]);
}

#[test]
fn every_copy_with_rows_is_served_or_named() {
    for seed in 0..8 {
        let mut rng = SeededRng::new(seed);
        let order = [UpdateOrder::StopFirst, UpdateOrder::StartFirst][seed as usize % 2];
        let mut cluster = Cluster::new(1, |spec| {
            fail_over(spec);
            spec.update.order = order;
        });
        let mut home = 1;
        let mut with_rows = BTreeSet::from([home]);

        for _ in 0..16 {
            let other = (home + u128::from(rng.chance(50))) % 3 + 1;
            match rng.below(6) {
                0 => cluster.update(|spec| spec.task.force_update += 1),
                1 => cluster.redeploy(),
                2 => {
                    cluster.drain_briefly(home);
                    home = cluster.places("db")[0].1;
                }
                3 => {
                    cluster.carry_out(cluster.plan_move(home, other).unwrap().lock);
                    with_rows.remove(&home);
                    home = other;
                }
                4 => {
                    cluster.lock(cluster.plan_move(home, other).unwrap().lock);
                    cluster.redeploy();
                    assert_eq!(cluster.places("db"), [], "seed {seed}");
                    cluster.let_locks_expire();
                }
                _ => {
                    cluster.choose(other);
                    with_rows.clear();
                    home = other;
                }
            }
            with_rows.insert(home);

            assert_eq!(cluster.places("db"), [(1, home)], "seed {seed}");
            let named = copies(cluster.store()).into_keys().map(|(_, node)| node.bits());
            assert_eq!(BTreeSet::from_iter(named), with_rows, "seed {seed}");
            assert_eq!(cluster.warns(), with_rows.len() > 1, "seed {seed}");
            assert!(with_rows.iter().all(|node| cluster.kept(*node).is_some()), "seed {seed}");
        }
    }
}
