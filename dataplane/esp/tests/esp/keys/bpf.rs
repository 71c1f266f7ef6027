//! Simulates faults that affect the SAs with which the BPF programs encrypt (BPF SAs), and checks
//! that the right SAs exist afterwards.

use mesh_esp::keys::{BackendKind, BpfAbility};

use super::*;

pub(super) const ABLE: BpfAbility = BpfAbility { sends: true, receives: true };
pub(super) const UNABLE: BpfAbility = BpfAbility { sends: false, receives: false };

impl Sim {
    /// Restarts the daemon of node `n` with this ability to use BPF SAs.
    pub(super) fn restart_as(&mut self, n: u64, bpf: BpfAbility) {
        self.nodes.get_mut(&n).unwrap().bpf = bpf;
        self.restart(n, true);
    }

    /// Changes whether a running node can send and receive on BPF SAs.
    pub(super) fn change_ability(&mut self, n: u64, ability: BpfAbility) {
        self.update(n, |node, _| {
            node.bpf = ability;
            node.keyring.set_bpf(ability);
        });
    }

    /// Makes a node lose the replay windows (if `inbound`) or the sequence counters of its BPF SAs,
    /// and reports the loss to its keyring.
    pub(super) fn lose_bpf_sas(&mut self, n: u64, inbound: bool) {
        let process = &mut self.nodes.get_mut(&n).unwrap().process;
        for peer in &process.peers {
            if inbound {
                process.lost.extend(peer.bpf_rx.iter().map(|sa| sa.id));
            } else {
                process.lost.extend(peer.bpf_tx.iter().map(|sa| sa.id));
            }
        }
        self.count(n);
    }

    /// Whether exactly the expected BPF SAs exist, and each works at both ends. One is expected
    /// wherever a node's BPF programs can encrypt and its peer can decrypt their packets.
    pub(super) fn has_expected_bpf_sas(&self) -> bool {
        self.nodes.iter().all(|(n, node)| {
            node.process.peers.iter().all(|peer| {
                let other = &self.nodes[&peer.node.get()];
                let expected =
                    node.bpf.sends && node.facts.backend == BackendKind::User && other.bpf.receives;
                let intact = peer.bpf_tx.iter().all(|sa| {
                    self.can_decrypt(*n, peer.node.get(), sa)
                        && [node, other].iter().all(|end| !end.process.lost.contains(&sa.id))
                });
                intact && peer.bpf_tx.is_some() == expected
            })
        })
    }
}

#[test]
fn enabling_the_bpf_path_gives_each_pair_new_keys_once() {
    const COUNT: u64 = 5;
    for seed in seeds(10) {
        let mut sim = Sim::new(seed, COUNT, HOUR);
        (1..=COUNT).for_each(|n| sim.restart_as(n, UNABLE));
        sim.await_within(30 * SEC, "keys", Sim::converged);
        for n in 1..=COUNT {
            let epochs =
                |sim: &Sim| -> Vec<_> { (1..=COUNT).filter_map(|m| sim.epoch(n, m)).collect() };
            sim.traffic(15 * SEC);
            let before = epochs(&sim);
            sim.restart_as(n, ABLE);
            sim.traffic(15 * SEC);
            assert!(sim.converged() && sim.has_expected_bpf_sas(), "seed {seed}: node {n}");
            // The restarted node must change keys once with each peer. The epoch (the keys'
            // generation number) may still rise by two, because a key offer that times out also
            // uses up an epoch.
            let once = |(old, new): (&u64, u64)| (1..=2).contains(&(new - old));
            assert!(before.iter().zip(epochs(&sim)).all(once), "seed {seed}: node {n}");
        }
        let calls = sim.calls;
        sim.run(HOUR / 2);
        assert_eq!(sim.calls, calls);
    }
}

#[test]
fn a_lasting_fault_rarely_leads_to_new_keys() {
    let mut sim = Sim::new(1, 2, 10 * HOUR);
    sim.await_within(10 * SEC, "keys", Sim::converged);
    for _ in 0..720 {
        for n in 1..=2 {
            sim.lose_bpf_sas(n, true);
        }
        sim.run(5 * SEC);
    }
    let epoch = sim.epoch(1, 2).unwrap();
    assert!((10..45).contains(&epoch), "epoch {epoch} after an hour");
    sim.await_within(400 * SEC, "intact BPF SAs", Sim::has_expected_bpf_sas);
}
