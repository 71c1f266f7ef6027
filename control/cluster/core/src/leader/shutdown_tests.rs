//! What the leader does when a node announces that its machine shuts down.

use mesh_types::{
    ServiceId,
    spec::{RestartCondition, ServiceMode},
    task::TaskState,
};

use crate::{
    command::{Command, NodeReport},
    fixtures::{Bench, node_id, service},
};

fn announce(bench: &mut Bench, number: u128, shutting_down: bool) {
    let id = node_id(number);
    let mut description = bench.store.nodes[&id].description.clone();
    description.runtimes.clear();
    if shutting_down {
        description.shut_down();
    }
    let report = NodeReport { id, status: None, description: Some(description) };
    bench.apply(Command::ReportNodes(vec![report])).unwrap();
    bench.run();
}

/// Creates a service of each mode. Restarts are disabled, so that a test cannot mistake a restart
/// for a replacement caused by the shutdown.
fn services(bench: &mut Bench) -> [ServiceId; 4] {
    let modes = [
        (1, ServiceMode::Replicated { replicas: 2 }),
        (2, ServiceMode::ReplicatedJob { max_concurrent: 2, completions: 2 }),
        (3, ServiceMode::Global),
        (4, ServiceMode::GlobalJob),
    ];
    let ids = modes.map(|(number, mode)| {
        let mut spec = service(&format!("s{number}"), 0, &[]);
        spec.mode = mode;
        spec.task.restart.condition = RestartCondition::None;
        bench.create_service(number, spec)
    });
    bench.run();
    ids
}

#[test]
fn tasks_move_at_once_and_global_tasks_return_after_the_boot() {
    let mut bench = Bench::with_nodes(2);
    let all = services(&mut bench);
    announce(&mut bench, 2, true);
    assert_eq!(all.map(|id| bench.running(id)), [2, 2, 1, 1]);
    assert!(all.iter().flat_map(|id| bench.live(*id)).all(|task| task.node == Some(node_id(1))));
    announce(&mut bench, 2, false);
    assert_eq!(all.map(|id| bench.running(id)), [2; 4]);
}

#[test]
fn tasks_that_fit_nowhere_else_wait_for_the_boot() {
    let mut bench = Bench::with_nodes(1);
    let all = services(&mut bench);
    announce(&mut bench, 1, true);
    assert_eq!(all.map(|id| bench.running(id)), [0; 4]);
    let waiting = &bench.live(all[0])[0].status;
    assert_eq!(waiting.state, TaskState::Pending);
    assert!(waiting.err.contains("1 shutting down"), "{}", waiting.err);
    announce(&mut bench, 1, false);
    assert_eq!(all.map(|id| bench.running(id)), [2, 2, 1, 1]);
}
