//! Checks that failing tasks are replaced at a bounded rate in each slot (or node, for a global
//! service). The bound must hold for any kind of failure, across changes of leader, and with any
//! task history limit.

use std::{collections::BTreeMap, time::Duration};

use mesh_history::SeededRng;
use mesh_types::{NodeId, ServiceId, TaskId, spec::ServiceMode, task::TaskState};

use super::{Replay, SEEDS, seeds};
use crate::{
    command::Command,
    fixtures::{Bench, node_id, service, target_state},
    leader::LeaderMemory,
    model::{Availability, ClusterSpec, NodeState, Task},
};

/// The limit for tasks that fail before they run: in 3600 simulated seconds, a slot or node may get
/// at most 21 tasks. The restart delays are 1, 2, 4 … 256 s and then 5 minutes, and one more task
/// is waiting at the end.
const NEVER_RUN: (u64, usize) = (3600, 21);
/// The limit for tasks that exit at once and have no restart delay: in 200 simulated seconds, a
/// slot or node may get at most 201 tasks. That is one task a second, and one more that is waiting
/// at the end.
const ENDED: (u64, usize) = (200, 201);
/// How much the limit on created tasks rises with each change to the service or a node. Such a
/// change resets the restart backoff, so failing tasks are replaced quickly again.
const EACH_CHANGE: usize = 10;

struct Sim {
    bench: Bench,
    rng: SeededRng,
    web: ServiceId,
    /// All tasks ever created, by slot or node.
    created: BTreeMap<(Option<u64>, Option<NodeId>), Vec<TaskId>>,
}

impl Sim {
    fn new(mut rng: SeededRng) -> Self {
        let mut bench = Bench::with_nodes(1 + rng.below(3) as u8);
        let cluster = bench.store.cluster.clone().unwrap();
        let task_history = rng.below(3) as u32;
        let spec = Box::new(ClusterSpec { task_history, ..cluster.spec });
        bench.apply(Command::UpdateCluster { version: cluster.meta.version, spec }).unwrap();
        let mut spec = service("web", 1 + rng.below(2), &[]);
        if rng.chance(30) {
            spec.mode = ServiceMode::Global;
        }
        let delay_ms = rng.pick(&[0, 100, 1_000, 5_000, 600_000]).unwrap();
        spec.task.restart.delay = Duration::from_millis(delay_ms);
        let web = bench.create_service(1, spec);
        Self { bench, rng, web, created: BTreeMap::new() }
    }

    /// Runs the leader until it proposes nothing more. Then advances time to the leader's next
    /// wake-up if `idle` is set, and otherwise by up to 100 ms.
    fn lead(&mut self, idle: bool) {
        let wake_ms = self.bench.settle();
        for task in self.bench.store.tasks.values() {
            let place = (task.slot, task.node.filter(|_| task.slot.is_none()));
            let created = self.created.entry(place).or_default();
            if !created.contains(&task.id) {
                created.push(task.id);
            }
        }
        let soon_ms = self.bench.now_ms + 1 + self.rng.below(100);
        self.bench.now_ms = wake_ms.filter(|_| idle).unwrap_or(soon_ms).max(soon_ms);
        if self.rng.chance(10) {
            self.bench.memory = LeaderMemory::default();
        }
    }

    /// Simulates the nodes: each reports the next state of its tasks. Returns whether any state was
    /// reported. If `runs` is true, tasks start and then exit. Otherwise they fail before they run.
    fn nodes(&mut self, runs: bool) -> bool {
        let tasks: Vec<Task> = self.bench.live(self.web).into_iter().cloned().collect();
        let mut busy = false;
        for task in tasks.iter().filter(|task| task.status.state >= TaskState::Assigned) {
            if self.bench.is_daemon_silent(task) {
                continue;
            }
            let failure = if self.rng.chance(50) { TaskState::Failed } else { TaskState::Rejected };
            let next = match (target_state(task), task.status.state) {
                (target, _) if target > TaskState::Running => target,
                (_, TaskState::Running) => TaskState::Complete,
                (target, state) if runs && target > state => target,
                (_, _) if runs => continue,
                _ => failure,
            };
            self.bench.report(task.id, next);
            busy = true;
        }
        busy
    }

    /// Makes a random change to the service or to a node.
    fn change(&mut self) {
        let number = 1 + self.rng.below(self.bench.store.nodes.len() as u64) as u8;
        match self.rng.below(3) {
            0 => {
                self.bench.update_service(self.web, |spec| spec.task.force_update += 1).unwrap();
            }
            1 => {
                let node = self.bench.store.nodes[&node_id(number.into())].clone();
                let mut spec = node.spec;
                spec.availability = match spec.availability {
                    Availability::Drain => Availability::Active,
                    _ => Availability::Drain,
                };
                let version = node.meta.version;
                self.bench.apply(Command::UpdateNode { id: node.id, version, spec }).unwrap();
            }
            _ => {
                self.bench.node_state(number, NodeState::Down);
                self.bench.settle();
                self.bench.now_ms += 5_000;
                self.bench.node_state(number, NodeState::Ready);
            }
        }
    }
}

#[test]
fn whatever_fails_each_place_has_a_bounded_number_of_tasks() {
    for seed in seeds(SEEDS / 5) {
        let _replay = Replay(seed);
        let mut sim = Sim::new(SeededRng::new(seed));
        // The percentage of tasks that start and then exit. The others fail before they run.
        let runs = sim.rng.pick(&[0, 50, 100]).unwrap();
        let (seconds, base_limit) = if runs == 0 { NEVER_RUN } else { ENDED };
        let end_ms = sim.bench.now_ms + seconds * 1000;
        let mut changes = 0;
        while sim.bench.now_ms < end_ms {
            if changes < 3 && sim.rng.chance(1) {
                sim.change();
                changes += 1;
            }
            let runs = sim.rng.chance(runs);
            let busy = sim.nodes(runs);
            sim.lead(!busy);
        }
        let max = base_limit + changes * EACH_CHANGE;
        for (place, created) in &sim.created {
            assert!(created.len() <= max, "{} tasks of {place:?}, at most {max}", created.len());
        }
    }
}
