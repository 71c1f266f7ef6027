//! What a calm cluster sends, and how soon it still notices a death. Node 1 is metered.

use crate::net::{SEC, Sim, number};

fn calm(seed: u64, count: u64) -> Sim {
    let mut sim = Sim::new(seed, count);
    for node in sim.nodes.values_mut() {
        node.set_metered([number(1)].into());
    }
    sim.await_within(20 * SEC, "membership converges", Sim::has_converged);
    sim.run(90 * SEC);
    sim
}

#[test]
fn an_idle_member_keeps_to_its_budget() {
    for count in [2, 5, 40] {
        let mut sim = calm(1, count);
        sim.bytes_of.clear();
        sim.run(600 * SEC);

        let metered = sim.bytes_of.remove(&1).unwrap() / 600;
        let ordinary = sim.bytes_of.values().sum::<u64>() / (count - 1) / 600;
        println!("{count} nodes: {ordinary} B/s, and {metered} B/s if metered");
        assert!(ordinary <= 500 && metered <= 100);
        assert!(sim.deaths().is_empty());
    }
}

#[test]
fn a_calm_cluster_notices_deaths() {
    for seed in 0..10 {
        for (dead, is_reported, seconds) in
            [(2, true, 3), (1, true, 3), (2, false, 6), (1, false, 60)]
        {
            let mut sim = calm(seed, 5);
            sim.nodes.remove(&dead);
            if is_reported {
                sim.with_node(3, |node, now| node.set_silent(now, [number(dead)].into()));
            }
            sim.await_within(seconds * SEC, "the death is known", Sim::has_converged);
        }
    }
}

#[test]
fn members_that_ignore_the_setting_keep_a_metered_one_despite_loss() {
    let mut sim = Sim::new(1, 5);
    sim.with_node(1, |node, _| node.set_metered([number(1)].into()));
    sim.loss = 0.2;
    sim.run(300 * SEC);
    assert!(sim.has_converged() && sim.deaths().is_empty());
}
