//! Checks that a service which only reads a volume runs where that volume has files.

use mesh_types::task::Content;

use super::*;
use crate::leader::{Immovable, plan_moves};

fn read(spec: &mut ServiceSpec) {
    spec.task.container.mounts = vec![volume(true)];
}

impl Cluster {
    /// Lets the nodes of a service's running tasks report what its volume holds.
    fn finds(&mut self, name: &str, content: Content) {
        for task in Vec::from_iter(self.bench.live(self.id(name)).into_iter().cloned()) {
            let status = TaskStatus { volumes: [("data".into(), content)].into(), ..task.status };
            let statuses = vec![(task.id, status)];
            self.apply(Command::ReportTasks { node: task.node.unwrap(), statuses }).unwrap();
        }
    }

    fn restart(&mut self, name: &str) {
        self.bench.update_service(self.id(name), |spec| spec.task.force_update += 1).unwrap();
        self.bench.run();
    }

    fn lose(&mut self, node: u8) {
        self.bench.node_state(node, NodeState::Down);
        self.bench.run();
    }
}

#[test]
fn a_backup_job_waits_for_the_node_of_the_database() {
    let events: [fn(&mut Cluster); 2] =
        [|cluster| cluster.set(1, Availability::Pause), |cluster| cluster.lose(1)];
    for event in events {
        let mut cluster = Cluster::new(1, |_| ());
        event(&mut cluster);
        cluster.create("backup", 0, |spec| {
            read(spec);
            spec.task.container.mounts.push(mount("/srv/backups"));
            spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, completions: 1 };
        });
        assert_eq!(cluster.places("backup"), []);
        let warnings = cluster.bench.warnings();
        assert!(warnings.contains("job backup: 0/1 completed: waits for its data"), "{warnings}");

        cluster.bench.node_state(1, NodeState::Ready);
        cluster.set(1, Availability::Active);
        assert_eq!(cluster.places("backup")[0].1, 1);
    }
}

#[test]
fn a_site_that_no_service_writes_holds_its_server_only_if_it_has_files() {
    for (content, is_held) in [(Content::Data, true), (Content::Blank, false)] {
        let mut cluster = Cluster::new(0, |_| ());
        cluster.create("web", 1, read);
        cluster.finds("web", content);
        assert_eq!(cluster.places("web"), [(1, 2)]);

        let web = &cluster.store().services[&cluster.id("web")];
        let moves = plan_moves(cluster.store(), [web].into_iter()).remove(&web.id).unwrap();
        assert_eq!(moves == Err(Immovable::ReadVolume), is_held);

        let mut spec = web.spec.clone();
        pin(&mut spec, "node.hostname==n3");
        assert_eq!(constraints::check(cluster.store(), web.id, &spec).is_err(), is_held);

        cluster.apply(Command::RemoveNode { id: node_id(2), force: true }).unwrap();
        assert_eq!(cluster.places("web").is_empty(), is_held);
        if is_held {
            cluster.choose(3);
        }
        assert_eq!(cluster.places("web"), [(1, 3)]);
    }
}

#[test]
fn each_reader_keeps_the_copy_that_it_had_without_a_history_of_tasks() {
    let mut cluster = Cluster::new(0, |_| ());
    cluster.bench.store.cluster.as_mut().unwrap().spec.task_history = 0;
    cluster.set(2, Availability::Pause);
    cluster.create("web", 1, read);
    cluster.set(2, Availability::Active);
    let id = cluster.id("web");
    cluster
        .bench
        .update_service(id, |it| it.mode = ServiceMode::Replicated { replicas: 2 })
        .unwrap();
    cluster.bench.run();
    cluster.finds("web", Content::Data);

    cluster.set(3, Availability::Pause);
    cluster.restart("web");
    cluster.set(3, Availability::Active);
    assert_eq!(cluster.places("web"), [(1, 3), (2, 2)]);
}

#[test]
fn a_reader_stays_on_a_drained_node_and_follows_the_move() {
    let mut cluster = Cluster::new(1, |_| ());
    cluster.create("web", 2, read);
    cluster.finds("web", Content::Data);
    cluster.set(1, Availability::Drain);
    assert_eq!(cluster.places("web"), [(1, 1), (2, 1)]);

    cluster.carry_out(cluster.plan_move(1, 3).unwrap().lock);
    assert_eq!(cluster.places("web"), [(1, 3), (2, 3)]);
}

#[test]
fn readers_that_also_write_or_may_fail_over_are_still_spread() {
    let mut cluster = Cluster::new(1, |_| ());
    cluster.create("app", 2, |spec| spec.task.container.mounts = vec![volume(true), mount("own")]);
    cluster.create("cache", 2, |spec| {
        read(spec);
        fail_over(spec);
    });

    for name in ["app", "cache"] {
        let places = cluster.places(name);
        assert_ne!(places[0].1, places[1].1, "{name}");
    }
}

#[test]
fn the_files_for_a_new_reader_are_looked_for_on_the_nodes() {
    let mut cluster = Cluster::new(0, |_| ());
    let mut spec = service("web", 2, &[]);
    read(&mut spec);

    let unrecorded = Unrecorded::of(cluster.store(), ServiceId::from_bits(9), &spec).unwrap();
    let copies = unrecorded.assign("data", vec![node_id(1), node_id(3)]);
    cluster.change(VolumeChange::Found { copies }).unwrap();

    cluster.create("web", 2, read);
    assert_eq!(cluster.places("web"), [(1, 1), (2, 3)]);
    assert!(!cluster.warns());
}

#[test]
fn a_reader_waits_for_its_copy_when_that_node_loses_a_label() {
    let label = |cluster: &mut Cluster, number, tier: &str| {
        let node = &cluster.store().nodes[&node_id(number)];
        let mut spec = node.spec.clone();
        spec.labels.insert("tier".into(), tier.into());
        let update = Command::UpdateNode { id: node.id, version: node.meta.version, spec };
        cluster.apply(update).unwrap();
    };
    let mut cluster = Cluster::new(0, |_| ());
    label(&mut cluster, 2, "web");
    cluster.create("web", 1, |spec| {
        read(spec);
        pin(spec, "node.labels.tier==web");
    });
    cluster.finds("web", Content::Data);

    label(&mut cluster, 3, "web");
    label(&mut cluster, 2, "other");
    assert_eq!(cluster.places("web"), []);
    assert!(cluster.bench.warnings().contains("waits for its data on node n2"));

    label(&mut cluster, 2, "web");
    cluster.bench.now_ms += 60_000;
    cluster.bench.run();
    assert_eq!(cluster.places("web"), [(1, 2)]);
}

#[test]
fn a_reader_that_started_before_its_writer_follows_it_or_is_named() {
    for has_own_data in [false, true] {
        let mut cluster = Cluster::new(0, |spec| pin(spec, "node.hostname==n1"));
        cluster.create("web", 1, |spec| {
            read(spec);
            if has_own_data {
                spec.task.container.mounts.push(mount("/srv/own"));
            }
        });
        cluster.finds("web", Content::Blank);
        assert_eq!(cluster.places("web"), [(1, 2)]);

        cluster.scale(1);
        cluster.finds("db", Content::Data);
        assert_eq!(cluster.places("web"), [(1, if has_own_data { 2 } else { 1 })]);

        let warnings = cluster.bench.warnings();
        let is_named = warnings.contains("it reads volume data on n2, where it is empty");
        assert_eq!(is_named, has_own_data, "{warnings}");
    }
}

#[test]
fn readers_keep_their_own_copies_beside_that_of_a_removed_writer() {
    let mut cluster = Cluster::new(1, |_| ());
    cluster.remove();
    cluster.create("web", 2, |spec| {
        read(spec);
        pin(spec, "node.hostname!=n1");
    });
    cluster.finds("web", Content::Data);
    let places = cluster.places("web");

    cluster.bench.update_service(cluster.id("web"), |spec| spec.task.constraints.clear()).unwrap();
    cluster.restart("web");
    assert_eq!(cluster.places("web"), places);

    cluster.create("successor", 1, |_| ());
    assert_eq!(cluster.places("successor"), [(1, 1)]);
    cluster.restart("web");
    assert_eq!(cluster.places("web"), places);
}

/// A site with files on the second and third node, each of which has a replica.
fn site() -> Cluster {
    let mut cluster = Cluster::new(0, |_| ());
    cluster.create("web", 2, read);
    cluster.finds("web", Content::Data);
    assert_eq!(cluster.places("web"), [(1, 2), (2, 3)]);
    cluster
}

#[test]
fn a_new_reader_takes_a_copy_on_a_node_that_accepts_tasks() {
    let events: [fn(&mut Cluster); 2] =
        [|cluster| cluster.set(2, Availability::Drain), |cluster| cluster.lose(2)];
    for event in events {
        let mut cluster = site();
        event(&mut cluster);

        cluster.create("mirror", 2, read);
        assert_eq!(cluster.places("mirror"), [(1, 3), (2, 3)]);
    }
}

#[test]
fn a_drain_names_a_choice_for_a_reader_whose_files_are_on_other_nodes() {
    let mut cluster = site();
    cluster.set(2, Availability::Drain);
    let warnings = cluster.bench.warnings();
    assert!(warnings.contains("`meshctl volume use --from n2 data NODE`"), "{warnings}");

    cluster.carry_out(plan_choice(cluster.store(), "data", Some(node_id(2)), node_id(3)).unwrap());
    assert!(cluster.places("web").iter().map(|(_, node)| *node).eq([3, 3]));
}
