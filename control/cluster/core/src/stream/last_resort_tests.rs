//! Tests which draining tasks the records offer as a last resort.

use crate::{
    fixtures::{Bench, Follower, port, service, service_id},
    model::NodeState,
};

fn with_one_task() -> Bench {
    let mut spec = service("web", 1, &[]);
    spec.ports = vec![port(8080)];

    let mut bench = Bench::with_nodes(1);
    bench.create_service(1, spec);
    bench.run();
    bench
}

fn is_offered(follower: &mut Follower, bench: &Bench) -> bool {
    follower.follow(&bench.store).endpoints.values().any(|endpoint| endpoint.last_resort)
}

#[test]
fn a_replaced_task_is_offered_until_its_node_is_lost() {
    let mut bench = with_one_task();
    let mut follower = Follower::default();
    assert!(!is_offered(&mut follower, &bench));

    bench.update_service(service_id(1), |spec| spec.task.args = vec!["2".into()]).unwrap();
    bench.settle();
    assert!(is_offered(&mut follower, &bench));

    bench.node_status(1, NodeState::Down, true);
    assert!(!is_offered(&mut follower, &bench));
}

#[test]
fn a_task_that_is_scaled_away_is_not_offered() {
    let mut bench = with_one_task();
    bench.update_service(service_id(1), |spec| spec.mode = service("web", 0, &[]).mode).unwrap();
    bench.settle();

    assert!(!is_offered(&mut Follower::default(), &bench));
}
