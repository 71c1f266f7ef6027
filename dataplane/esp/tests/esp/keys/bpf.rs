//! The BPF SAs in the simulation: what can happen to them, and the state in which they must end.

use mesh_esp::keys::{BackendKind, BpfAbility};

use super::*;

pub(super) const ABLE: BpfAbility = BpfAbility { sends: true, receives: true };

impl Sim {
    /// Restarts the daemon as the current release, or with `None` as an earlier release, which has
    /// no BPF ability, and reads the tables without the fields that it does not know.
    pub(super) fn restart_as(&mut self, n: u64, bpf: Option<BpfAbility>) {
        let node = self.nodes.get_mut(&n).unwrap();
        node.bpf = bpf;
        for peer in node.process.peers.iter_mut().filter(|_| bpf.is_none()) {
            self.forgotten.extend(peer.bpf_rx.drain(..).map(|sa| sa.id));
            (peer.bpf_tx, peer.made.bpf) = (None, BpfAbility::default());
        }
        self.restart(n, true);
    }

    /// Changes the ability of a running node, unless it is of an earlier release.
    pub(super) fn change_ability(&mut self, n: u64, ability: BpfAbility) {
        self.update(n, |node, _| {
            if let Some(bpf) = &mut node.bpf {
                *bpf = ability;
                node.keyring.set_bpf(ability);
            }
        });
    }

    /// Loses the replay windows or the counters of a node's BPF SAs, and reports that.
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

    /// Whether exactly those directions have a BPF SA that should, and each is intact at both ends.
    pub(super) fn has_expected_bpf_sas(&self) -> bool {
        self.nodes.iter().all(|(n, node)| {
            node.process.peers.iter().all(|peer| {
                let other = &self.nodes[&peer.node.get()];
                let expected = node.bpf.is_some_and(|bpf| bpf.sends)
                    && node.facts.backend == BackendKind::User
                    && other.bpf.is_some_and(|bpf| bpf.receives);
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
fn an_upgrade_gives_each_pair_new_keys_once() {
    const COUNT: u64 = 5;
    for seed in seeds(10) {
        let mut sim = Sim::new(seed, COUNT, HOUR);
        (1..=COUNT).for_each(|n| sim.restart_as(n, None));
        sim.await_within(30 * SEC, "keys", Sim::converged);
        for n in 1..=COUNT {
            let epochs =
                |sim: &Sim| -> Vec<_> { (1..=COUNT).filter_map(|m| sim.epoch(n, m)).collect() };
            sim.traffic(15 * SEC);
            let before = epochs(&sim);
            sim.restart_as(n, Some(ABLE));
            sim.traffic(15 * SEC);
            assert!(sim.converged() && sim.has_expected_bpf_sas(), "seed {seed}: node {n}");
            // A call that times out costs an epoch too.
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
