//! Simulates clusters of keyrings in virtual time. Each seed gives one exactly repeatable run.
//! `net.rs` asserts these invariants throughout:
//!
//! - The peer can decrypt every packet that a node sends, even after 30 s in flight, and despite
//!   lost messages and restarts that keep the keys.
//! - No node sends on a BPF SA that its peer has not installed.
//! - No sequence number is used twice with one key.
//! - No two SAs have the same keys.
//! - No SPI is reused while packets of its previous SA may still arrive.
//!
//! `MESH_KEYS_SEEDS` sets the number of seeds, and `MESH_KEYS_SEED` runs a single seed.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod bpf;
mod net;

use std::{collections::BTreeSet, time::Duration};

use mesh_esp::keys::BpfAbility;
use mesh_net_types::Suite;
use rand::RngExt;

use self::net::{MS, SEC, Sim, number, revision_at};

const HOUR: Duration = Duration::from_secs(3600);

fn seeds(count: u64) -> std::ops::Range<u64> {
    let variable = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match variable("MESH_KEYS_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..variable("MESH_KEYS_SEEDS").unwrap_or(count),
    }
}

#[test]
fn all_pairs_have_keys_at_once() {
    let mut sim = Sim::new(1, 12, HOUR);
    let elapsed = sim.await_within(20 * SEC, "keys", Sim::converged);
    assert!(elapsed < 10 * SEC, "{elapsed:?}");
    // Allow up to six calls for each of the 66 pairs. That covers one key agreement, even if both
    // nodes send an offer.
    assert!(sim.calls < 12 * 11 * 3, "{} calls", sim.calls);
    let calls = sim.calls;
    sim.run(HOUR / 2);
    assert_eq!(sim.calls, calls, "an idle pair makes no calls");
}

/// A node with many peers soon has keys with all of them, gives each its own SPIs, and rotates all
/// keys in time.
#[test]
fn a_node_has_three_hundred_peers() {
    let mut sim = Sim::sharing(1, 301, 600 * SEC, |n, m| n == 1 || m == 1);
    let elapsed = sim.await_within(60 * SEC, "keys", Sim::converged);
    assert!(elapsed < 30 * SEC, "{elapsed:?}");
    let peers = &sim.nodes[&1].process.peers;
    assert_eq!(peers.len(), 300);
    let spis: BTreeSet<_> = peers.iter().flat_map(|peer| &peer.rx).map(|sa| sa.spi).collect();
    assert_eq!(spis.len(), peers.iter().map(|peer| peer.rx.len()).sum::<usize>());
    // The node restarts without its keys, and gets new ones with every peer.
    sim.restart(1, false);
    let elapsed = sim.await_within(60 * SEC, "keys", Sim::converged);
    assert!(elapsed < 30 * SEC, "{elapsed:?}");
    sim.await_within(900 * SEC, "rotated", |sim| {
        (2..=301).all(|n| sim.epoch(1, n) > Some(1)) && sim.agreed()
    });
    assert!(sim.broken.is_empty());
}

#[test]
fn packets_stay_decryptable_under_random_faults() {
    let mut rotated = 0;
    for seed in seeds(200) {
        let count = 2 + seed % 3;
        let mut sim = Sim::new(seed, count, 20 * SEC);
        sim.trace(format!("seed {seed}"));
        sim.loss = [0.0, 0.02, 0.1, 0.3][(seed / 3 % 4) as usize];
        sim.duplicates = [0.0, 0.1][(seed % 2) as usize];
        if seed % 5 == 0 {
            sim.restart_as(1, bpf::UNABLE);
        }
        for _ in 0..11 {
            inject_fault(&mut sim, count);
            let time = MS * sim.rng.random_range(100..6000);
            sim.traffic(time);
        }
        sim.cut.clear();
        (sim.loss, sim.duplicates) = (0.0, 0.0);
        for n in 1..=count {
            sim.update(n, |node, now| node.keyring.set_silent(now, &BTreeSet::new()));
            sim.change_settings(n, |settings| {
                (settings.rotate, settings.suite) = (HOUR, Some(Suite::Chacha20Poly1305));
            });
        }
        let elapsed = sim.await_within(60 * SEC, &format!("seed {seed}: keys"), |sim| {
            sim.converged() && sim.suite(1, 2) == Some(Suite::Chacha20Poly1305)
        });
        assert!(elapsed < 30 * SEC, "seed {seed}: converged after {elapsed:?}");
        sim.traffic(2 * SEC);
        // An injected fault may have broken an SA of the BPF programs. A keyring notices that only
        // when it is given the SAs' packet counts, and backoff may then delay the rekey by minutes.
        // So report the counts, and wait.
        for _ in 0..2 {
            (1..=count).for_each(|n| sim.count(n));
            sim.run(400 * SEC);
        }
        assert!(sim.has_expected_bpf_sas(), "seed {seed}: {}", sim.describe());
        // All pairs have keys now, but some key agreements may still be in progress. Wait for them
        // to finish.
        sim.await_within(30 * SEC, &format!("seed {seed}: idle"), Sim::converged);
        sim.run(70 * SEC);
        assert!(sim.converged() && sim.generations() == 1, "seed {seed}: old keys remain");
        assert!(sim.delivered > 0);
        rotated += sim.epoch(1, 2).unwrap();
    }
    assert!(rotated > 0);
}

fn inject_fault(sim: &mut Sim, count: u64) {
    let (n, m) = (sim.rng.random_range(1..=count), sim.rng.random_range(1..=count));
    let kind = sim.rng.random_range(0..15);
    sim.trace(format!("fault {kind} of {n} and {m}"));
    match kind {
        0 => sim.restart(n, true),
        1 => sim.restart(n, false),
        2 if n != m => sim.cut.extend([(n, m), (m, n)]),
        3 if n != m => sim.cut.extend([(n, m)]),
        4 => sim.cut.clear(),
        5 if n != m => sim.request_rotation(n, m),
        6 => {
            let silent = if n == m { [].into() } else { BTreeSet::from([number(m)]) };
            sim.update(n, |node, now| node.keyring.set_silent(now, &silent));
        }
        7 => {
            sim.mark_disrupted(n);
            sim.nodes.get_mut(&n).unwrap().ahead += SEC * sim.rng.random_range(1..7200);
            sim.update(n, |_, _| {});
        }
        8 => sim.change_settings(n, |settings| {
            settings.suite = match settings.suite {
                None => Some(Suite::Chacha20Poly1305),
                Some(Suite::Chacha20Poly1305) => Some(Suite::Aes256Gcm),
                Some(Suite::Aes256Gcm) => None,
            };
        }),
        9 => {
            // Simulate records that briefly show no network in common with any peer, so that the
            // node may discard all its keys.
            sim.mark_keys_lost(n);
            sim.update(n, |node, now| {
                node.keyring.set_wanted(now, revision_at(now), &[].into());
                node.keyring.set_wanted(now, revision_at(now), &node.wanted);
            });
        }
        11 => {
            let ability = BpfAbility { sends: sim.rng.random(), receives: sim.rng.random() };
            sim.change_ability(n, ability);
        }
        12 => sim.restart_as(n, bpf::UNABLE),
        13 => sim.restart_as(n, bpf::ABLE),
        14 => sim.lose_bpf_sas(n, n < m),
        _ => {
            sim.change_settings(n, |settings| settings.packets = 20);
            sim.count(n);
            sim.change_settings(n, |settings| settings.packets = 1 << 40);
        }
    }
}

#[test]
fn rotations_in_quick_succession_lose_nothing() {
    for seed in seeds(20) {
        let mut sim = Sim::new(seed, 3, 2 * SEC);
        sim.await_within(10 * SEC, "keys", |sim| sim.broken.is_empty());
        sim.loss = 0.05;
        sim.traffic(60 * SEC);
        assert!(sim.broken.is_empty());
        let epoch = sim.epoch(1, 2).unwrap();
        assert!((10..45).contains(&epoch), "seed {seed}: epoch {epoch} after 60 s");
    }
}

#[test]
fn a_partitioned_peer_reuses_its_keys_or_gets_new_ones() {
    for seed in seeds(20) {
        let mut sim = Sim::new(seed, 3, 30 * SEC);
        sim.await_within(10 * SEC, "keys", Sim::converged);
        // Node 3 cannot exchange key agreement calls for many rotation intervals. Its old keys must
        // keep working meanwhile.
        let cut: BTreeSet<_> = [(1, 3), (3, 1), (2, 3), (3, 2)].into();
        sim.cut.clone_from(&cut);
        sim.traffic(150 * SEC);
        assert!(sim.broken.is_empty(), "keys stay valid without the daemon");
        let before = sim.epoch(1, 3);
        assert!(sim.epoch(1, 2).unwrap() > 3);
        sim.cut.clear();
        let healed = sim.await_within(30 * SEC, "rotated", |sim| sim.epoch(1, 3) > before);
        assert!(healed < 20 * SEC, "seed {seed}: {healed:?}");
        assert!(sim.epoch(1, 3).unwrap() < 8, "unsent offers must not use up epochs");
        // Node 3 restarts without its keys while its key exchange RPCs are blocked. It must get new
        // keys soon after the block is lifted.
        sim.cut = cut;
        sim.restart(3, false);
        sim.traffic(40 * SEC);
        sim.cut.clear();
        let healed = sim.await_within(20 * SEC, "keys", |sim| sim.broken.is_empty());
        assert!(healed < 20 * SEC, "seed {seed}: {healed:?}");
    }
}

#[test]
fn a_node_that_lost_its_keys_soon_has_new_ones() {
    for seed in seeds(20) {
        let mut sim = Sim::new(seed, 4, HOUR);
        sim.await_within(10 * SEC, "keys", Sim::converged);
        sim.restart(2, false);
        let elapsed = sim.await_within(10 * SEC, "keys", |sim| sim.broken.is_empty());
        assert!(elapsed < 8 * SEC, "seed {seed}: {elapsed:?}");
        sim.run(70 * SEC);
        // A node that restarts with its keys must not rekey. It only sends one `Confirm` to each
        // peer.
        let (calls, epoch) = (sim.calls, sim.epoch(1, 2));
        sim.restart(2, true);
        sim.traffic(10 * SEC);
        assert!(sim.converged());
        assert_eq!((sim.calls, sim.epoch(1, 2)), (calls + 3, epoch));
    }
}

#[test]
fn a_silent_peer_gets_new_keys_at_once_and_then_rarely() {
    let mut sim = Sim::new(1, 2, HOUR);
    sim.await_within(10 * SEC, "keys", Sim::converged);
    sim.run(10 * SEC);
    sim.update(2, |node, now| node.keyring.set_silent(now, &[number(1)].into()));
    let elapsed = sim.await_within(10 * SEC, "new keys", |sim| sim.epoch(2, 1) == Some(2));
    assert!(elapsed < SEC, "{elapsed:?}");
    sim.traffic(600 * SEC);
    let epoch = sim.epoch(2, 1).unwrap();
    assert!((8..25).contains(&epoch), "epoch {epoch} after ten minutes of silence");
    sim.update(2, |node, now| node.keyring.set_silent(now, &[].into()));
    sim.run(70 * SEC);
    assert!(sim.converged() && sim.generations() == 1);
}
