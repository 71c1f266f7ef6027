//! Simulates whole clusters in virtual time. Each seed gives one exactly repeatable run, in which
//! datagrams are delayed, reordered and lost. The results hold for these seeds, not for all
//! networks.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod distance;
mod five_thousand;
mod hostile;
mod idle;
mod nat;
mod net;
mod ring;
mod watch;

use std::{collections::BTreeMap, time::Duration};

use mesh_gossip::{Event, HintState, Timings};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use self::net::{SEC, Sim, address, expected, hint, number, variable};

#[test]
fn all_see_each_other() {
    for (seed, count) in [(1, 2), (2, 5), (3, 20), (4, 50)] {
        let mut sim = Sim::new(seed, count);
        sim.loss = 0.05;
        let took = sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
        assert!(took < 5 * SEC, "{count} nodes took {took:?}");
    }
}

#[test]
fn a_joiner_needs_one_address_only() {
    let mut sim = Sim::new(1, 4);
    sim.await_within(10 * SEC, "four see each other", Sim::has_converged);
    sim.start(5, 1);
    sim.with_node(5, |node, now| node.announce(now, address(2)));
    sim.run(2 * SEC);
    assert!(sim.sees(1).len() == 3 && sim.sees(5).is_empty(), "the store does not know it yet");
    for n in 1..=4 {
        sim.with_node(n, |node, now| node.set_members(now, expected(1..=5)));
    }
    sim.await_within(5 * SEC, "the fifth is in", Sim::has_converged);
}

#[test]
fn a_death_is_seen_by_all_in_two_seconds() {
    let mut all = Vec::new();
    for seed in 0..10 {
        for count in [2, 3, 5, 20, 50] {
            let mut sim = Sim::new(seed, count);
            sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
            sim.run(3 * SEC);
            assert_eq!(sim.deaths(), Vec::<&(Duration, u64, Event)>::new());
            sim.nodes.remove(&1);
            let took = sim.await_within(10 * SEC, "the death is known", Sim::has_converged);
            assert!(
                (SEC..Duration::from_millis(3200)).contains(&took),
                "seed {seed}, {count}: {took:?}"
            );
            all.push(took);
        }
    }
    all.sort();
    assert!(all[all.len() / 2] < 2 * SEC, "median {:?}", all[all.len() / 2]);
}

#[test]
fn a_small_loss_kills_nobody() {
    for seed in 0..20 {
        let mut sim = Sim::new(seed, 10);
        sim.loss = 0.05;
        sim.run(120 * SEC);
        assert!(sim.has_converged(), "seed {seed}");
        assert!(sim.deaths().is_empty(), "seed {seed}: {:?}", sim.deaths());
    }
}

#[test]
fn a_minute_of_30_percent_loss_kills_nobody() {
    for (seed, count) in (0..12).map(|n| (n, 5)).chain((0..3).map(|n| (n, 30))) {
        let mut sim = Sim::new(seed, count);
        sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
        sim.loss = 0.3;
        sim.run(60 * SEC);
        assert!(sim.deaths().is_empty(), "seed {seed}, {count} nodes: {:?}", sim.deaths());
        // A node that really dies must still be detected, despite the packet loss.
        sim.nodes.remove(&1);
        sim.await_within(8 * SEC, "a death under loss", |sim| {
            sim.nodes.keys().all(|n| !sim.sees(*n).contains(&1))
        });
    }
}

#[test]
fn a_node_that_was_frozen_blames_nobody() {
    for seed in 0..10 {
        let mut sim = Sim::new(seed, 5);
        sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
        sim.stalled.insert(1, Vec::new());
        sim.run(4 * SEC);
        sim.restore(1);
        sim.run(5 * SEC);
        let blamed: Vec<_> = sim.deaths().into_iter().filter(|(_, by, _)| *by == 1).collect();
        assert!(blamed.is_empty(), "seed {seed}: {blamed:?}");
        assert!(sim.has_converged(), "seed {seed}: it is back");
    }
}

#[test]
fn a_node_whose_clock_went_back_is_a_member_again() {
    for (seed, pause) in (0..10).zip([0, 10].into_iter().cycle()) {
        let mut sim = Sim::new(seed, 5);
        let restart = |sim: &mut Sim, bump| {
            sim.start(1, bump);
            sim.with_node(1, |node, now| node.set_members(now, expected(1..=5)));
            sim.run(5 * SEC);
        };
        restart(&mut sim, 7_000_000_000);
        sim.nodes.remove(&1);
        sim.run(pause * SEC);
        restart(&mut sim, 2);
        let (own, events) = (*sim.nodes[&1].identity(), sim.log.len());
        sim.run(10 * SEC);
        assert!(sim.nodes[&2].members().any(|it| it.member == own), "seed {seed}");
        assert!(sim.has_converged() && sim.log.len() == events, "seed {seed}");
    }
}

#[test]
fn a_partition_heals_without_help() {
    for seed in 0..5 {
        let mut sim = Sim::new(seed, 6);
        sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
        for (a, b) in (1..=3).flat_map(|a| (4..=6).map(move |b| (a, b))) {
            sim.cut.extend([(a, b), (b, a)]);
        }
        sim.await_within(12 * SEC, "each side sees itself alone", |sim| {
            (1..=3).all(|n| sim.sees(n).iter().all(|m| *m <= 3))
                && (4..=6).all(|n| sim.sees(n).iter().all(|m| *m > 3))
        });
        sim.run(30 * SEC);
        sim.cut.clear();
        let took = sim.await_within(10 * SEC, "the partition heals", Sim::has_converged);
        assert!(took < 5 * SEC, "seed {seed}: {took:?}");
        // Once the membership has converged, it must stay that way.
        sim.run(10 * SEC);
        assert!(sim.has_converged());
    }
}

#[test]
fn one_bad_link_kills_nobody() {
    let mut sim = Sim::new(3, 5);
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    sim.cut.extend([(1, 2), (2, 1)]);
    sim.run(60 * SEC);
    assert!(sim.deaths().is_empty(), "{:?}", sim.deaths());
}

#[test]
fn a_leaving_member_is_removed_at_once_and_not_declared_dead() {
    let mut sim = Sim::new(1, 5);
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    sim.with_node(3, |node, _| node.leave());
    sim.run(Duration::from_millis(20));
    for n in [1, 2, 4, 5] {
        assert!(!sim.sees(n).contains(&3));
        assert!(sim.log.iter().any(|(_, by, event)| (*by, *event) == (n, Event::Left(number(3)))));
    }
    assert!(sim.deaths().is_empty());
}

#[test]
fn a_quick_restart_is_reported_as_a_restart() {
    let mut sim = Sim::new(1, 5);
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    sim.nodes.remove(&2);
    sim.run(Duration::from_millis(200));
    sim.start(2, 2);
    sim.with_node(2, |node, now| node.set_members(now, expected(1..=5)));
    sim.run(5 * SEC);
    assert!(sim.has_converged());
    assert!(sim.deaths().is_empty(), "{:?}", sim.deaths());
    for n in [1, 3, 4, 5] {
        assert!(sim.log.iter().any(|(_, by, e)| (*by, *e) == (n, Event::Restarted(number(2)))));
    }
}

#[test]
fn a_node_removed_from_the_store_cannot_rejoin() {
    let mut sim = Sim::new(1, 5);
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    for n in 1..=4 {
        sim.with_node(n, |node, now| node.set_members(now, expected(1..=4)));
    }
    sim.run(20 * SEC);
    for n in 1..=4 {
        assert_eq!(sim.sees(n).len(), 3, "node {n}");
        assert!(sim.log.iter().any(|(_, by, e)| (*by, *e) == (n, Event::Left(number(5)))));
    }
}

#[test]
fn an_idle_member_sends_little() {
    let mut sim = Sim::new(1, 20);
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    sim.run(20 * SEC);
    let before = sim.bytes;
    sim.run(60 * SEC);
    let per_second = (sim.bytes - before) / 60 / 20;
    assert!(per_second < 1500, "{per_second} bytes per second and node");
}

#[test]
fn a_hint_reaches_500_nodes_in_a_second_despite_10_percent_loss() {
    let mut sim = Sim::new(1, 500);
    sim.await_within(60 * SEC, "membership converges", Sim::has_converged);
    sim.loss = 0.1;
    sim.run(2 * SEC);
    for round in 1..=5 {
        let new_hint = hint(round, 7, round, HintState::Dead);
        let start = sim.now;
        sim.with_node(7, |node, now| node.hint(now, new_hint));
        let missing = |sim: &Sim| (1..=500).filter(|n| !sim.knows(*n, new_hint)).count();
        let took_most = sim.await_within(SEC, "99 % know", |sim| missing(sim) <= 5);
        sim.await_within(5 * SEC - took_most, "all know", |sim| missing(sim) == 0);
        println!("99 % of 500 nodes within {took_most:?}, all within {:?}", sim.now - start);
    }
    assert!(sim.deaths().is_empty(), "{:?}", sim.deaths());
}

#[test]
fn a_thousand_idle_members_send_little() {
    let mut sim = Sim::new(2, 1000);
    sim.await_within(90 * SEC, "membership converges", Sim::has_converged);
    sim.run(20 * SEC);
    let before = sim.bytes;
    sim.run(40 * SEC);
    let per_second = (sim.bytes - before) / 40 / 1000;
    println!("{per_second} bytes per second and node");
    assert!(per_second < 1000, "{per_second} bytes per second and node");
    assert!(sim.deaths().is_empty(), "{:?}", sim.deaths());
}

#[test]
fn both_sides_of_a_partition_know_all_within_two_rounds() {
    let mut sim = Sim::new(3, 40);
    sim.await_within(20 * SEC, "membership converges", Sim::has_converged);
    let (left, right): (Vec<_>, Vec<_>) = (1..=40).partition(|n| n % 2 == 0);
    sim.partition_between(&left, &right);
    sim.run(30 * SEC);
    for n in 1..=40 {
        sim.with_node(n, |node, now| node.hint(now, hint(n, n, 1, HintState::Draining)));
    }
    // Wait until gossip stops retransmitting the hints. After the partition heals, only a
    // full-state sync can then carry them to the other side.
    sim.run(30 * SEC);
    assert!(!sim.same_hints());
    sim.cut.clear();
    let healed = sim.now;
    let round = Timings::LAN.sync;
    let took =
        sim.await_within(2 * round, "the partition heals", |s| s.has_converged() && s.same_hints());
    println!("40 nodes converge {took:?} after a partition");
    assert!(sim.nodes.values().all(|node| node.hints().len() == 40));
    // Each side of the partition believed that the other side was dead. Those stale reports must
    // not make a node declare a peer on its own side dead after the partition heals.
    let blamed = |(at, by, event): &&(Duration, u64, Event)| {
        let Event::Down(who) = event else { return false };
        *at > healed + 2 * SEC && by % 2 == who.get() % 2
    };
    assert_eq!(sim.log.iter().find(blamed), None);
}

#[test]
fn a_joiner_receives_old_hints() {
    let mut sim = Sim::new(4, 5);
    sim.await_within(10 * SEC, "membership converges", Sim::has_converged);
    sim.with_node(1, |node, now| node.hint(now, hint(9, 1, 3, HintState::Dead)));
    sim.run(10 * SEC);
    sim.start(6, 1);
    for n in 1..=6 {
        sim.with_node(n, |node, now| node.set_members(now, expected(1..=6)));
    }
    sim.await_within(5 * SEC, "the joiner knows", Sim::same_hints);
    // Remove node 1 from the cluster. The other nodes must then drop the hint that it published.
    for n in 2..=6 {
        sim.with_node(n, |node, now| node.set_members(now, expected(2..=6)));
    }
    assert!((2..=6).all(|n| sim.nodes[&n].hints().len() == 0));
}

/// Runs a cluster through random joins, crashes, partitions and hints, with 5 % packet loss. Panics
/// if the nodes do not converge, or if a healthy node is declared dead.
fn run_random_faults(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed);
    let count = rng.random_range(5..=20);
    let mut sim = Sim::new(seed, count);
    sim.loss = 0.05;
    sim.await_within(30 * SEC, "membership converges", Sim::has_converged);
    let mut all = count;
    let mut dead: Option<u64> = None;
    let mut bump = 1;
    // When each node last started, and when the last partition healed.
    let mut started = BTreeMap::<u64, Duration>::new();
    let mut healed_at = Duration::ZERO;
    let settle = 6 * SEC;
    for step in 1..=8 {
        let logged = sim.log.len();
        match rng.random_range(0..5) {
            0 => {
                all += 1;
                sim.start(all, bump);
                started.insert(all, sim.now);
                for n in 1..=all {
                    sim.with_node(n, |node, now| node.set_members(now, expected(1..=all)));
                }
            }
            1 if dead.is_none() => {
                let victim = rng.random_range(1..=all);
                sim.nodes.remove(&victim);
                dead = Some(victim);
            }
            2 => {
                let half: Vec<_> = (1..=all).filter(|_| rng.random_bool(0.5)).collect();
                let other: Vec<_> = (1..=all).filter(|n| !half.contains(n)).collect();
                if rng.random_bool(0.3) {
                    let one_way = half.iter().flat_map(|a| other.iter().map(move |b| (*a, *b)));
                    sim.cut = one_way.collect();
                } else {
                    sim.partition_between(&half, &other);
                }
            }
            _ => {
                let owner = rng.random_range(1..=all);
                let states = [HintState::Ready, HintState::Draining, HintState::Dead];
                for _ in 0..rng.random_range(1..60) {
                    let state = states[rng.random_range(0..3)];
                    let new_hint = hint(rng.random_range(1..100), owner, step, state);
                    sim.with_node(owner, |node, now| node.hint(now, new_hint));
                }
            }
        }
        let cut = !sim.cut.is_empty();
        sim.run(Duration::from_millis(rng.random_range(100..4000)));
        if cut && rng.random_bool(0.5) {
            sim.cut.clear();
        }
        if sim.cut.is_empty() && cut {
            healed_at = sim.now;
        }
        if let Some(restarted) = dead.take_if(|_| rng.random_bool(0.5)) {
            bump += 1;
            sim.start(restarted, bump);
            started.insert(restarted, sim.now);
            sim.with_node(restarted, |node, now| node.set_members(now, expected(1..=all)));
        }
        let as_false_death = |&(at, _, event): &(Duration, u64, Event)| {
            let Event::Down(who) = event else { return None };
            let since = started.get(&who.get()).copied().unwrap_or_default();
            let unsettled = cut || at < healed_at + settle || at < since + settle;
            (!unsettled && sim.nodes.contains_key(&who.get())).then_some((at, who))
        };
        let false_death = sim.log[logged..].iter().find_map(as_false_death);
        assert_eq!(false_death, None, "a live node was declared dead (when, which)");
    }
    sim.cut.clear();
    // Allow two intervals between full-state syncs, each up to 20 % longer because of jitter.
    let limit = Timings::LAN.sync.mul_f64(2.4);
    sim.await_within(limit, "all agree again", |sim| sim.has_converged() && sim.same_hints());
}

/// Runs `MESH_SIM_SEEDS` seeds, starting at `MESH_SIM_SEED`.
#[test]
fn no_seed_diverges_or_kills() {
    let first = variable("MESH_SIM_SEED", 1);
    let seeds = variable("MESH_SIM_SEEDS", 200);
    let failed: Vec<_> = (first..first + seeds)
        .filter(|seed| std::panic::catch_unwind(|| run_random_faults(*seed)).is_err())
        .inspect(|seed| {
            println!(
                "seed {seed} fails; again: MESH_SIM_SEED={seed} MESH_SIM_SEEDS=1 \
                 cargo test --workspace --test sim -- no_seed_diverges_or_kills"
            );
        })
        .collect();
    assert!(failed.is_empty(), "{} of {seeds} seeds failed: {failed:?}", failed.len());
}
