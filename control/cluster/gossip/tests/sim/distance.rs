//! Members that are far apart, on paths with jitter and loss.

use std::{collections::BTreeMap, time::Duration};

use mesh_gossip::Health;

use crate::net::{SEC, Sim};

/// Starts a cluster in which the last `far` nodes are far from all others.
fn spread(seed: u64, count: u64, far: u64) -> Sim {
    let mut sim = Sim::new(seed, count);
    sim.far.extend(count - far + 1..=count);
    (1..=count).for_each(|n| sim.measure(n));
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    sim
}

/// Runs the simulation for `time`, and returns whether gossip suspected any node of having failed.
/// Polling every 200 ms is enough: a suspicion lasts until it is refuted, and that round trip to a
/// distant node takes longer.
fn is_anybody_suspected(sim: &mut Sim, time: Duration) -> bool {
    let end = sim.now + time;
    while sim.now < end {
        sim.run(Duration::from_millis(200));
        if sim.nodes.values().any(|node| node.members().any(|it| it.health == Health::Suspect)) {
            return true;
        }
    }
    false
}

#[test]
fn hours_of_distance_jitter_and_loss_bring_nobody_under_suspicion() {
    for (count, far) in [(2, 2), (5, 5), (5, 1)] {
        let mut sim = spread(1, count, far);
        assert!(!is_anybody_suspected(&mut sim, 3 * 3600 * SEC), "{count} nodes at {:?}", sim.now);
        assert!(sim.deaths().is_empty() && sim.has_converged());
    }
}

#[test]
fn members_that_have_not_been_measured_may_be_far() {
    let mut sim = spread(1, 5, 5);
    for n in 1..=5 {
        sim.with_node(n, |node, _| node.set_distances(BTreeMap::new()));
    }
    assert!(!is_anybody_suspected(&mut sim, 600 * SEC));
    // As a control, let the nodes measure round-trip times as on a LAN, and only then add the
    // latency. Their timeouts are now too short, so some node must be suspected.
    sim.far.clear();
    (1..=5).for_each(|n| sim.measure(n));
    sim.far.extend(1..=5);
    assert!(is_anybody_suspected(&mut sim, 10 * SEC));
}

#[test]
fn one_far_member_does_not_slow_the_detection_of_a_near_one() {
    let median = |dead: u64| {
        let took = (0..21).map(|seed| {
            let mut sim = spread(seed, 6, 1);
            sim.run(3 * SEC);
            sim.nodes.remove(&dead);
            sim.await_within(6 * SEC, "the death is known", Sim::has_converged)
        });
        let mut took: Vec<_> = took.collect();
        took.sort();
        took[took.len() / 2]
    };
    let (near, far) = (median(1), median(6));
    assert!(near < 2 * SEC && far < 3 * SEC, "{near:?} for a near member, {far:?} for the far one");
}
