//! Checks that `status` names data which no task serves, for as long as that is so.

use super::*;
use crate::{fixtures::new_node, model::Role};

/// Replica 1 is on node 1, and the younger replica 2 on node 2. Both wait for their homes.
fn grown(source: &str) -> Cluster {
    let mut cluster = Cluster::new(1, |spec| spec.task.container.mounts = vec![mount(source)]);
    cluster.scale(2);
    cluster
}

impl Cluster {
    fn node_is(&mut self, node: u8, state: NodeState) {
        self.bench.node_state(node, state);
        self.bench.run();
    }

    fn crash_first_replica(&mut self) {
        self.bench.now_ms += 10_000;
        self.bench.run();

        let tasks = self.bench.live(self.id("db"));
        let first = tasks.iter().find(|task| task.slot == Some(1)).unwrap().id;
        self.bench.report(first, TaskState::Failed);
    }

    /// Adds node 4, and lets it answer that it has files.
    fn join_with_files(&mut self, hostname: &str) {
        let mut node = new_node(4, Role::Worker);
        node.description.hostname = hostname.to_owned();
        node.description.level = Level::OWN;
        self.apply(Command::AddNode(Box::new(node))).unwrap();

        self.node_is(4, NodeState::Ready);
        self.answer_searches(true);
    }

    fn answer_searches(&mut self, has_files: bool) {
        for (key, node) in self.store().volume_searches.clone() {
            self.change(VolumeChange::Searched { key, node, has_files }).unwrap();
        }
    }

    fn remove_node(&mut self, node: u128) {
        self.apply(Command::RemoveNode { id: node_id(node), force: true }).unwrap();
    }

    fn says(&self, text: &str) -> bool {
        self.bench.warnings().contains(text)
    }
}

#[test]
fn scaling_back_keeps_the_replica_that_runs_and_names_the_older_data() {
    let obstacles: [fn(&mut Cluster); 4] = [
        |cluster| cluster.node_is(1, NodeState::Down),
        |cluster| cluster.bench.node_state(1, NodeState::Down),
        |cluster| {
            cluster.set(1, Availability::Pause);
            cluster.crash_first_replica();
            cluster.bench.run();
        },
        |cluster| (0..3).for_each(|_| cluster.crash_first_replica()),
    ];
    for (source, kept) in [("data", "data"), ("data-{{.Task.Slot}}", "data-2"), ("/srv", "/srv")] {
        for obstacle in obstacles {
            let mut cluster = grown(source);
            obstacle(&mut cluster);
            cluster.scale(1);
            assert_eq!(cluster.places("db"), [(2, 2)], "{source}");
            assert!(cluster.says("older data") && cluster.says(&format!("volume use {kept} n2")));

            cluster.carry_out(plan_choice(cluster.store(), kept, None, node_id(2)).unwrap());
            assert_eq!(cluster.places("db"), [(2, 2)], "{source}");
            assert!(!cluster.says("older data"), "{source}");
        }
    }
}

#[test]
fn scaling_up_and_back_returns_to_the_older_data() {
    let mut cluster = grown("data");
    cluster.node_is(1, NodeState::Down);
    cluster.scale(1);
    cluster.node_is(1, NodeState::Ready);
    cluster.redeploy();
    assert!(cluster.says("older data") && cluster.kept(1).is_some());

    for replicas in [2, 3, 1, 2, 0, 1] {
        cluster.scale(replicas);
        assert!(!cluster.says("older data"), "{replicas} replicas");
    }
    assert_eq!(cluster.places("db"), [(1, 1)]);
}

#[test]
fn scaling_back_keeps_the_first_replica_during_its_backup() {
    let mut cluster = grown("data");
    cluster.lock(plan_backup(cluster.store(), "data", node_id(1)).unwrap());
    cluster.scale(1);

    cluster.let_locks_expire();
    assert_eq!(cluster.places("db"), [(1, 1)]);
}

#[test]
fn the_wait_for_a_lost_home_is_one_warning() {
    let mut cluster = grown("data");
    cluster.node_is(1, NodeState::Down);

    let warnings = cluster.bench.warnings();
    assert_eq!(warnings.matches("waits for its data").count(), 1, "{warnings}");
}

#[test]
fn a_reader_that_cannot_follow_a_choice_is_named_until_it_does() {
    for constraint in ["node.hostname==n1", "node.hostname!=n2"] {
        let mut cluster = Cluster::new(1, |_| ());
        for (name, constraint) in [("app", constraint), ("unrelated", "node.hostname==n3")] {
            cluster.create(name, 1, |spec| {
                spec.task.container.mounts = vec![volume(true)];
                pin(spec, constraint);
            });
        }

        cluster.choose(2);
        assert!(cluster.says("service app: it reads volume data on"), "{constraint}");

        let app = cluster.id("app");
        cluster.bench.update_service(app, |spec| pin(spec, "node.hostname==n2")).unwrap();
        cluster.bench.run();
        assert_eq!(cluster.bench.warnings(), "");
    }
}

#[test]
fn a_silent_node_is_named_until_its_answer_a_choice_or_its_removal() {
    let ends: [fn(&mut Cluster); 4] = [
        |cluster| cluster.answer_searches(true),
        |cluster| cluster.answer_searches(false),
        |cluster| cluster.choose(1),
        |cluster| cluster.remove_node(3),
    ];
    for (end, has_two_copies) in ends.into_iter().zip([true, false, false, false]) {
        let mut cluster = Cluster::new(1, |_| ());
        let (key, _) = cluster.store().homes.iter().next().unwrap();
        let searches = vec![(key.clone(), node_id(3))];
        cluster.change(VolumeChange::Unanswered { searches }).unwrap();
        cluster.redeploy();
        assert!(cluster.says("n3 did not say"));

        end(&mut cluster);
        assert!(!cluster.says("did not say"));
        assert_eq!(cluster.warns(), has_two_copies);
        assert_eq!(cluster.places("db"), [(1, 1)]);
    }
}

#[test]
fn a_home_that_joins_again_gets_its_waiting_task() {
    let mut cluster = grown("data");
    cluster.node_is(2, NodeState::Down);
    cluster.join_with_files("n2");

    assert_eq!(cluster.places("db"), [(1, 1), (2, 4)]);
    assert!(!cluster.warns());
}

#[test]
fn the_copy_of_a_removed_node_is_offered_when_it_joins_again() {
    for (hostname, was_lost_first) in [("n2", true), ("n2", false), ("renamed", false)] {
        let mut cluster = Cluster::new(1, fail_over);
        cluster.carry_out(cluster.plan_move(1, 2).unwrap().lock);
        if was_lost_first {
            cluster.node_is(2, NodeState::Down);
        }
        cluster.remove_node(2);

        cluster.join_with_files(hostname);
        assert!(cluster.says(&format!("and on {hostname} (last use")), "{hostname}");

        cluster.choose(4);
        assert_eq!(cluster.places("db"), [(1, 4)]);
        assert!(!cluster.warns());
    }
}

#[test]
fn the_first_of_equally_old_replicas_is_named_if_a_later_one_stays() {
    let mut cluster = Cluster::new(3, |_| ());
    cluster.scale(2);
    assert!(!cluster.says("scale-down"));

    cluster.crash_first_replica();
    cluster.scale(1);
    assert!(cluster.says("replica 2 runs in place of an earlier one"));

    cluster.choose(2);
    assert_eq!(cluster.places("db"), [(2, 2)]);
    assert!(!cluster.says("scale-down"));
}

#[test]
fn a_home_that_returns_beside_its_clone_is_a_second_copy() {
    let mut cluster = grown("data");
    cluster.scale(0);
    cluster.node_is(2, NodeState::Down);
    cluster.join_with_files("n2");
    assert!(!cluster.warns() && !cluster.says("did not say"));

    cluster.node_is(2, NodeState::Ready);
    cluster.answer_searches(true);
    assert!(cluster.warns());
}
