//! The networks that `meshctl network bench` creates for the time of one measurement. They are
//! ordinary networks, recognised by their name and label together.

use mesh_types::{NetworkId, spec::NetworkSpec};

use super::Store;
use crate::{command::Command, model::Network};

const PREFIX: &str = "mesh-bench-";
const LABEL: &str = "mesh.bench";
/// How long a new network may be empty, in ms. Its nodes attach to it within that time.
const GRACE_MS: u64 = 30_000;

/// The spec of a benchmark's network.
#[must_use]
pub fn bench_network(id: NetworkId, encrypted: bool) -> NetworkSpec {
    NetworkSpec {
        name: format!("{PREFIX}{:08x}", id.bits() as u32),
        labels: [(LABEL.to_owned(), "true".to_owned())].into(),
        subnet: None,
        gateway: None,
        ip_range: None,
        ipv6: None,
        aux_addresses: Default::default(),
        mtu: None,
        attachable: true,
        internal: true,
        ingress: false,
        encrypted,
        options: Default::default(),
    }
}

impl Network {
    pub(crate) fn is_for_bench(&self) -> bool {
        let NetworkSpec { name, labels, ingress, .. } = &self.spec;
        name.starts_with(PREFIX) && labels.contains_key(LABEL) && !ingress
    }
}

impl Store {
    /// Returns the commands that remove the networks of abandoned benchmarks, and the time at which
    /// the next may be due.
    pub(crate) fn abandoned_benches(&self, now_ms: u64) -> (Vec<Command>, Option<u64>) {
        let all = self.networks.values().filter(|network| network.is_for_bench());
        let empty = all.filter(|network| self.network_users(network.id).is_empty());
        let (due, later): (Vec<_>, Vec<_>) = empty
            .map(|network| (network.meta.created_ms.saturating_add(GRACE_MS), network.id))
            .partition(|(due_ms, _)| *due_ms <= now_ms);
        let commands = due.into_iter().map(|(_, id)| Command::RemoveNetwork { id }).collect();
        (commands, later.into_iter().map(|(due_ms, _)| due_ms).min())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Bench, network, network_id, service};

    #[test]
    fn the_leader_removes_only_the_empty_networks_of_benchmarks() {
        let mut bench = Bench::with_nodes(1);
        let [abandoned, used] =
            [1, 2].map(|it| bench.create_network(it, bench_network(network_id(it), false)));
        let namesake = bench.create_network(3, network("mesh-bench-mine", None));
        bench.create_service(1, service("web", 0, &[used]));
        let due_ms = bench.store.networks[&abandoned].meta.created_ms + GRACE_MS;
        assert_eq!(bench.settle(), Some(due_ms));
        assert!(bench.store.networks.contains_key(&abandoned));
        bench.now_ms = due_ms + GRACE_MS;
        bench.settle();
        let exist = [abandoned, used, namesake].map(|id| bench.store.networks.contains_key(&id));
        assert_eq!(exist, [false, true, true]);
    }
}
