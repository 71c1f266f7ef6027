//! Runs random sequences of commands, and checks that address leases stay consistent. The sequences
//! make small networks grow, create IPv6 networks, and let nodes join.

use mesh_types::{binding::BINDINGS_LABEL, ipv6::Ipv6Spec, spec::NetworkSpec};

use super::{Replay, SEEDS, Sim, seeds};
use crate::{
    command::Command,
    fixtures::{Bench, network, network_id, port},
    model::ClusterSpec,
    store::Store,
};

impl Sim {
    fn create_ipv6_network(&mut self) {
        let number = self.fresh();
        let subnet = self.rng.chance(50).then(|| format!("fd01:{number}::/125").parse().unwrap());
        let (only, routed) = (self.rng.chance(30), subnet.is_some() && self.rng.chance(50));
        let ipv6 = Some(Ipv6Spec { subnet, only, routed, ..Ipv6Spec::default() });
        let spec = NetworkSpec { ipv6, ..network(&format!("six{}", self.rng.below(3)), None) };
        self.try_apply(Command::CreateNetwork { id: network_id(number), spec });
    }

    fn change_publishing(&mut self) {
        let cluster = self.bench.store.cluster.clone().unwrap();
        let spec = Box::new(ClusterSpec { publish_ipv6: self.rng.chance(50), ..cluster.spec });
        self.try_apply(Command::UpdateCluster { version: cluster.meta.version, spec });
        let services = self.services();
        let Some(id) = self.rng.pick(&services) else { return };
        let place = self.rng.pick(&["127.0.0.1", "[::1]", "eth1"]).unwrap();
        let _ = self.bench.update_service(id, |spec| {
            spec.task.host_ports = vec![port(0)];
            spec.labels.insert(BINDINGS_LABEL.into(), place.into());
        });
    }
}

#[test]
fn leases_of_both_families_stay_consistent_while_networks_grow() {
    for seed in seeds(SEEDS / 10) {
        let _replay = Replay(seed);
        let mut sim = Sim::new(seed);
        let spec = ClusterSpec { subnet_len: 29, ..ClusterSpec::default() };
        sim.bench = Bench::with_ipv6_nodes(3, spec);
        sim.bench.manual_acks = true;
        for step in 0..120 {
            match step % 20 {
                0 => sim.create_ipv6_network(),
                10 => sim.change_publishing(),
                _ => sim.step(),
            }
            sim.check();
        }
        let bytes = rmp_serde::to_vec_named(&sim.bench.store).unwrap();
        assert_eq!(rmp_serde::from_slice::<Store>(&bytes).unwrap(), sim.bench.store);
    }
}
