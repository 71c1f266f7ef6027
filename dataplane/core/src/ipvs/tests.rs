//! Tests the steps that update IPVS against a model of it. The model rejects any step that the
//! kernel would reject.

use mesh_net_types::{
    balance::{Affinity, Weight},
    ids::{EndpointId, NetworkId, ServiceId},
};
use proptest::prelude::*;

use super::*;
use crate::Target;

/// A model of the kernel's IPVS state. It also tracks each server's last nonzero weight, which
/// affects the choice of a server but cannot be read from a real kernel.
#[derive(Debug, Default)]
struct Model {
    held: Held,
    last: BTreeMap<(Virtual, SocketAddr), u32>,
}

impl Model {
    fn servers(&mut self, key: &Virtual) -> &mut Vec<HeldServer> {
        &mut self.held.services.get_mut(key).expect("the service exists").servers
    }

    fn apply(&mut self, step: &Step) {
        let held = &mut self.held;
        match step {
            Step::AddAddress(at) => assert!(held.addresses.insert(*at)),
            Step::DeleteAddress(at) => assert!(held.addresses.remove(at)),
            Step::AddRoute(to) => assert!(held.routes.insert(*to)),
            Step::DeleteRoute(to) => assert!(held.routes.remove(to)),
            Step::SetNeighbour(to, mac) => drop(held.neighbours.insert(*to, *mac)),
            Step::DeleteNeighbour(to) => assert!(held.neighbours.remove(to).is_some()),
            Step::AddService(key, scheduler) => {
                let new = HeldService { scheduler: scheduler.clone(), servers: Vec::new() };
                assert!(held.services.insert(*key, new).is_none());
            }
            Step::SetService(key, scheduler) => {
                held.services.get_mut(key).unwrap().scheduler = scheduler.clone()
            }
            Step::DeleteService(key) => assert!(held.services.remove(key).is_some()),
            &Step::AddServer(key, at, weight) => {
                assert!(self.servers(&key).iter().all(|actual| actual.at != at));
                self.servers(&key).push(HeldServer { at, weight, plain: true });
                self.last.insert((key, at), weight);
            }
            &Step::SetServer(key, at, weight) => {
                let actual = self.servers(&key).iter_mut().find(|actual| actual.at == at).unwrap();
                *actual = HeldServer { at, weight, plain: true };
                self.last.extend((weight != 0).then_some(((key, at), weight)));
            }
            Step::DeleteServer(key, at) => {
                let position =
                    self.servers(key).iter().position(|actual| actual.at == *at).unwrap();
                self.servers(key).remove(position);
            }
        }
    }

    fn can_choose(&self, key: &Virtual) -> bool {
        self.held
            .services
            .get(key)
            .is_some_and(|actual| actual.servers.iter().any(|actual| actual.weight != 0))
    }

    /// Applies the steps that lead to `wanted`, and checks two rules after each step. A service
    /// that has an active server both before and after the update must never be without one. Every
    /// server must have a route and a neighbour entry.
    fn converge(&mut self, wanted: &Table) {
        let chooses = |service: &Service| service.servers.iter().any(|server| !server.draining);
        let must_serve =
            wanted.services.iter().filter(|(key, it)| self.can_choose(key) && chooses(it));
        let must_serve: Vec<Virtual> = must_serve.map(|(key, _)| *key).collect();
        for step in steps(wanted, &self.held) {
            self.apply(&step);
            assert!(
                must_serve.iter().all(|key| self.can_choose(key)),
                "no active server is left after: {step}"
            );
            let Held { routes, neighbours, services, .. } = &self.held;
            for actual in services.values().flat_map(|service| &service.servers) {
                assert!(
                    routes.contains(&actual.at.ip()) && neighbours.contains_key(&actual.at.ip())
                );
            }
        }
        assert_eq!(steps(wanted, &self.held), []);
    }

    /// The state that decides which server a virtual service picks: its scheduler, and each
    /// server's address, weight and last nonzero weight. The servers are sorted where their order
    /// does not matter.
    fn choices(&self, key: &Virtual) -> (Scheduler, Vec<(SocketAddr, u32, u32)>) {
        let HeldService { scheduler, servers } = &self.held.services[key];
        let all =
            servers.iter().map(|actual| (actual.at, actual.weight, self.last[&(*key, actual.at)]));
        let mut all: Vec<_> = all.collect();
        if !scheduler.hashes() || all.iter().filter(|(_, weight, _)| *weight != 0).count() < 2 {
            all.sort_unstable();
        }
        (scheduler.clone(), all)
    }
}

fn backend(id: u8, weight: u16, draining: bool) -> Backend {
    Backend {
        endpoint: EndpointId::new(id.into()).unwrap(),
        // Scramble the addresses on purpose, so that they sort differently from the ids and some
        // backends share one.
        address: [10, 255, 0, id * 3 % 7].into(),
        weight: Weight::try_from(weight).unwrap(),
        state: if draining { BackendState::Draining } else { BackendState::Active },
    }
}

/// A desired state with one service, which publishes `ports` to its port 80. `node` lists the
/// node's addresses.
fn desired_state(
    algorithm: Algorithm,
    backends: Vec<Backend>,
    ports: &[u16],
    node: &[&str],
) -> Desired {
    let target = Target { port: 80, ..Target::default() };
    let service = crate::Service {
        id: ServiceId::from_bits(1),
        name: "web".to_owned(),
        keys: ports.iter().map(|port| (SlotKey::Published(Protocol::Tcp, *port), target)).collect(),
        network: NetworkId::from_bits(1),
        vni: 4096,
        algorithm,
        affinity: None,
        has_preference: false,
        backends,
        idle: false,
        ready: 0,
        weighted: false,
        canary: None,
        eject: None,
        host_mode: false,
        unreached: [].into(),
        identity: Default::default(),
    };
    let own = |at: &&str| (Key::LocalAddr(at.parse().unwrap()), Value::LocalAddr { answers: true });
    Desired {
        objects: node.iter().map(own).collect(),
        services: vec![service],
        ..Desired::default()
    }
}

fn any_table(weight: impl Strategy<Value = u16>) -> impl Strategy<Value = Table> {
    let backends = prop::collection::btree_map(1..12u8, (weight, prop::bool::weighted(0.3)), 0..7);
    let algorithm = prop::sample::select(&Algorithm::ALL[..]);
    let ports = prop::sample::subsequence(&[8080, 8081][..], 1..=2);
    let node = prop::sample::subsequence(&["192.0.2.1", "203.0.113.1"][..], 1..=2);
    (algorithm, backends, ports, node).prop_map(|(algorithm, backends, ports, node)| {
        let backends =
            backends.into_iter().map(|(id, (weight, drains))| backend(id, weight, drains));
        table(&desired_state(algorithm, backends.collect(), &ports, &node)).unwrap()
    })
}

proptest! {
    #[test]
    fn any_table_is_reached_safely(history in prop::collection::vec(any_table(1..=1000u16), 1..6)) {
        let mut model = Model::default();
        for wanted in &history {
            model.converge(wanted);
            prop_assert_eq!(&model.held.neighbours, &wanted.backends);
            prop_assert!(model.held.services.keys().eq(wanted.services.keys()));
            for (key, service) in &wanted.services {
                let actual = model.held.services[key].servers.iter().map(|it| (it.at, it.weight));
                let weight = |it: &Server| (it.at, if it.draining { 0 } else { it.weight });
                let expected: BTreeMap<_, _> = service.servers.iter().map(weight).collect();
                prop_assert_eq!(actual.collect::<BTreeMap<_, _>>(), expected);
            }
        }
        model.converge(&Table::default());
        prop_assert_eq!(model.held, Held::default());
    }

    /// A node that applied a series of IPVS tables must choose the same servers as a new node that
    /// applied only the last table.
    #[test]
    fn histories_do_not_matter(history in prop::collection::vec(any_table(Just(3)), 2..6)) {
        let (mut old, mut new) = (Model::default(), Model::default());
        history.iter().for_each(|wanted| old.converge(wanted));
        let wanted = history.last().unwrap();
        new.converge(wanted);
        for key in wanted.services.keys() {
            prop_assert_eq!(old.choices(key), new.choices(key));
            prop_assert!(new.choices(key).1.iter().all(|(.., last)| *last != 0));
        }
    }
}

fn web(algorithm: Algorithm, backends: &[Backend]) -> Table {
    table(&desired_state(algorithm, backends.to_vec(), &[8080], &["192.0.2.1"])).unwrap()
}

#[test]
fn a_rollout_touches_only_the_new_and_the_old_server() {
    let mut model = Model::default();
    let before = web(Algorithm::Maglev, &[backend(1, 1, false), backend(2, 1, false)]);
    model.converge(&before);
    let now = [backend(1, 1, true), backend(2, 1, false), backend(3, 1, false)];
    let now = web(Algorithm::Maglev, &now);
    let steps = steps(&now, &model.held);
    let expected = [
        "set IPVS's neighbour 10.255.0.2",
        "create IPVS's route to 10.255.0.2",
        "create real server 10.255.0.2:80 of 192.0.2.1:8080/tcp",
        "change real server 10.255.0.3:80 of 192.0.2.1:8080/tcp to weight 0",
    ];
    assert_eq!(steps.iter().map(Step::to_string).collect::<Vec<_>>(), expected);
    assert!(steps.iter().all(|step| !step.repairs(&before, &now) && step.repairs(&now, &now)));
}

#[test]
fn the_weights_of_source_hash_fit_its_buckets() {
    let weights = |weights: [u16; 3]| {
        let backends: Vec<_> = (1..).zip(weights).map(|(id, it)| backend(id, it, false)).collect();
        let (_, service) = web(Algorithm::SourceHash, &backends).services.pop_first().unwrap();
        assert_eq!(service.scheduler, Scheduler { name: "sh".to_owned(), flags: FALLBACK });
        service.servers.iter().map(|server| server.weight).collect::<Vec<_>>()
    };
    assert_eq!(weights([300, 300, 300]), [1, 1, 1]);
    assert_eq!(weights([2, 4, 10]), [1, 2, 5]);
    assert_eq!(weights([1, 333, 1000]), [1, 15, 47]);
}

#[test]
fn the_table_has_balanced_ports_at_addresses_that_answer() {
    let count = |change: fn(&mut Desired)| {
        let node = ["192.0.2.1", "203.0.113.1", "fd00::1"];
        let mut desired =
            desired_state(Algorithm::Maglev, vec![backend(1, 1, false)], &[8080], &node);
        change(&mut desired);
        table(&desired).map(|table| table.services.len())
    };
    assert_eq!(count(|_| {}), Ok(2));
    assert_eq!(count(|it| it.services[0].idle = true), Ok(0));
    assert_eq!(count(|it| it.services[0].host_mode = true), Ok(0));
    let held = |it: &mut Desired| {
        it.services[0].keys.values_mut().for_each(|target| target.answers = Answers::Nowhere);
    };
    assert_eq!(count(held), Ok(0));
    let silent = |it: &mut Desired| {
        *it.objects.values_mut().next().unwrap() = Value::LocalAddr { answers: false };
    };
    assert_eq!(count(silent), Ok(1));
    let affinity = |it: &mut Desired| {
        it.services[0].affinity = Some(Affinity { timeout: Affinity::TIMEOUT });
    };
    assert_eq!(count(affinity), Ok(0));
    assert_eq!(count(|it| it.services[0].has_preference = true), Ok(2));
    let near_by_source = |it: &mut Desired| {
        (it.services[0].has_preference, it.services[0].algorithm) = (true, Algorithm::SourceHash);
    };
    assert_eq!(count(near_by_source), Ok(0));
    let sctp = |it: &mut Desired| {
        it.services[0].keys = [(SlotKey::Published(Protocol::Sctp, 80), Target::default())].into();
    };
    assert_eq!(count(sctp), Ok(0));
    let bound = |it: &mut Desired| {
        it.services[0].keys.values_mut().for_each(|target| target.exposure.bound4 = true);
        for at in ["127.0.0.1", "203.0.113.1"] {
            let key = Key::Binding(Protocol::Tcp, 8080, at.parse().unwrap());
            it.objects.insert(key, Value::Binding(0));
        }
    };
    assert_eq!(count(bound), Ok(1));
    let many = |it: &mut Desired| {
        let port = |port| (SlotKey::Published(Protocol::Udp, port), Target::default());
        it.services[0].keys.extend((1..=2048).map(port));
    };
    assert_eq!(count(many), Err(TooLarge::Services { ports: 2049, addresses: 2 }));
}
