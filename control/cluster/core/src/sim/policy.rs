//! Checks over random histories that incrementally updated policy records equal records derived
//! from scratch, and that no task on a `mesh.policy=deny` network is ever unprotected.

use mesh_types::{
    TaskId,
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
    record::{NO_SERVICE, Scope},
    traffic::Identity,
};

use super::{Replay, SEEDS, Sim, seeds, snapshot};
use crate::{
    command::Command,
    fixtures::{Bench, node_id},
    policy::{
        record_of,
        tests::{STACK, attach, denying},
    },
};

const RULES: [&str; 4] = ["svc0, svc1:80", "stack=a, svc2", "label=tier=web", "container=box"];
const LABELS: [(&str, &[&str]); 5] = [
    (ALLOW_FROM, &RULES),
    (ALLOW_TO, &RULES),
    (POLICY, &["audit"]),
    (STACK, &["a", "b"]),
    ("tier", &["web", "back"]),
];

impl Sim {
    fn relabel(&mut self) {
        let services = self.services();
        let Some(id) = self.rng.pick(&services) else { return };
        let labels = LABELS.into_iter().filter_map(|(key, values)| {
            let value = self.rng.pick(values)?;
            self.rng.chance(50).then(|| (key.to_owned(), value.to_owned()))
        });
        let labels = labels.collect();
        let _ = self.bench.update_service(id, |spec| spec.labels = labels);
    }

    fn attach_or_detach(&mut self) {
        let id = TaskId::from_bits(1 + u128::from(self.rng.below(2)));
        let service = self.rng.pick(&[None, Some("svc0"), Some("a_svc0")]).flatten();
        let command = match self.rng.chance(70) {
            true => attach(id, &[("vault", service)]),
            false => Command::Detach { node: node_id(1), id },
        };
        self.try_apply(command);
    }

    /// Checks the policy records, and returns how many there are.
    fn check_policies(&mut self) -> usize {
        let store = &self.bench.store;
        self.followers.step(store, &mut self.rng);
        let sent = snapshot(&self.followers.logs[0], &[Scope::Cluster].into()).policies;
        let services = store.services.keys().copied().map(Identity::of_service);
        let attached = store.attachments.keys().map(|id| Identity::of_task(NO_SERVICE, *id));
        for identity in services.chain(attached).chain(sent.keys().copied()) {
            assert_eq!(sent.get(&identity).map(AsRef::as_ref), record_of(store, identity).as_ref());
        }
        for task in store.tasks.values().filter(|task| !task.status.state.is_final()) {
            if task.leases.iter().filter_map(|it| it.kind.network()).any(|it| store.denies(it)) {
                let record = &sent[&Identity::of_service(task.service)];
                assert!(record.inbound.is_some() && record.outbound.is_some(), "{task:#?}");
            }
        }
        for id in store.removed_services.keys() {
            assert!(store.tasks.of(*id).count() + store.attached_for(*id).count() > 0);
        }
        sent.len()
    }
}

#[test]
fn policy_records_follow_every_change() {
    let mut compared = 0;
    for seed in seeds(SEEDS / 10) {
        let _replay = Replay(seed);
        let mut sim = Sim::new(seed);
        sim.bench = Bench::with_nodes(3);
        sim.bench.manual_acks = true;
        sim.bench.create_network(1, denying("vault"));
        let mut spec = sim.random_spec("a_svc0".to_owned());
        spec.ports.clear();
        sim.bench.create_service(1, spec);
        for step in 0..150 {
            match step % 10 {
                0 | 5 => sim.relabel(),
                3 => sim.attach_or_detach(),
                _ => sim.step(),
            }
            compared += sim.check_policies();
        }
    }
    assert!(compared > 0);
}
