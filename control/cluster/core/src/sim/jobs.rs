//! Checks over random histories that jobs respect their concurrency limit, never repeat completed
//! work, and finish.

use std::collections::BTreeSet;

use mesh_types::{ServiceId, TaskId, spec::ServiceMode, task::TaskState};

use super::{Replay, SEEDS, Sim, seeds};
use crate::{
    fixtures::service,
    leader::JobProgress,
    model::{Place, Task},
    store::Store,
};

/// Everything observed about a job, including tasks that the store has since deleted.
#[derive(Default)]
struct Ledger {
    tasks: BTreeSet<TaskId>,
    done: BTreeSet<(Option<u64>, Option<Place>)>,
}

impl Ledger {
    fn check(&mut self, store: &Store, id: ServiceId) {
        let job = &store.services[&id];
        for task in store.tasks.of(id) {
            let part = (task.iteration, task.place());
            let new = self.tasks.insert(task.id);
            assert!(!(new && self.done.contains(&part)), "it was done already: {task:#?}");
            if task.status.state == TaskState::Complete {
                self.done.insert(part);
            }
        }
        if let ServiceMode::ReplicatedJob { max_concurrent, .. } = job.spec.mode {
            let active =
                |task: &&Task| task.desired <= TaskState::Running && !task.status.state.is_final();
            assert!(store.tasks.of(id).filter(active).count() as u64 <= max_concurrent);
        }
    }
}

#[test]
fn jobs_keep_their_limit_repeat_nothing_and_end() {
    for seed in seeds(SEEDS / 2) {
        let _replay = Replay(seed);
        let (mut sim, mut ledger) = (Sim::new(seed), Ledger::default());
        let (global, max_concurrent) = (sim.rng.chance(30), 1 + sim.rng.below(3));
        let mode = |completions| match global {
            true => ServiceMode::GlobalJob,
            false => ServiceMode::ReplicatedJob { max_concurrent, completions },
        };
        let (mut spec, attempts) = (service("job", 0, &[]), sim.rng.below(3));
        (spec.mode, spec.task.restart.max_attempts) = (mode(5), Some(attempts));
        let id = sim.bench.create_service(1, spec);
        for _ in 0..150 {
            sim.acknowledge();
            sim.bench.now_ms += sim.rng.below(2_000);
            match sim.rng.below(40) {
                0 => {
                    let mode = mode(sim.rng.below(7));
                    sim.bench.update_service(id, |spec| spec.mode = mode).unwrap();
                }
                1..=5 => sim.change_nodes(),
                6..=23 => sim.nodes_report(),
                _ => sim.round(),
            }
            sim.check();
            ledger.check(&sim.bench.store, id);
        }
        loop {
            sim.heal();
            ledger.check(&sim.bench.store, id);
            let Some(task) = sim.bench.live(id).first().copied() else { break };
            assert_eq!(task.status.state, TaskState::Running, "{task:#?}");
            sim.bench.report(task.id, TaskState::Complete);
        }
        let store = &sim.bench.store;
        let progress = JobProgress::of(store, &store.services[&id]).unwrap();
        assert_eq!(progress.completed + progress.failed, progress.total);
        assert!(attempts > 0 || progress.failed == 0, "{progress:?}");
    }
}
