//! Simulates the autoscaler, the store and the scheduler in a closed loop. The load changes in
//! steps and waves, with seeded noise. New tasks start after a delay, burn CPU at first, and cannot
//! use more than one CPU.

use std::f64::consts::TAU;

use mesh_history::SeededRng;
use mesh_types::{EndpointId, autoscale::AUTOSCALE_LABEL, spec::ServiceSpec};

use super::*;
use crate::fixtures::{Bench, port, service, service_id};

/// Each metric has a target of 50, so a load of 200 needs four tasks.
pub(super) const TARGETS: [&str; 3] = ["cpu=50%", "connections=50", "rate=50"];

pub(super) fn web(settings: &str) -> ServiceSpec {
    let mut spec = ServiceSpec { ports: vec![port(8080)], ..service("web", 1, &[]) };
    spec.labels.insert(AUTOSCALE_LABEL.into(), settings.into());
    spec
}

/// A simulated cluster with two nodes and one autoscaled service. The service has 2 to 12 replicas,
/// and scales down after a minute of low load.
pub(super) struct World {
    pub(super) bench: Bench,
    pub(super) autoscaler: Autoscaler,
    /// A node that answers no request for measurements.
    pub(super) unresponsive: Option<NodeId>,
    counters: Readings,
}

impl World {
    pub(super) fn new(target: &str) -> Self {
        let mut bench = Bench::with_nodes(2);
        bench.create_service(1, web(&format!("min=2,max=12,calm=1m,{target}")));
        let (autoscaler, counters) = Default::default();
        let mut world = Self { bench, autoscaler, unresponsive: None, counters };
        assert_eq!(world.run(30, |_| 0.0), [2], "start-up CPU use caused scaling");
        world
    }

    pub(super) fn service(&self) -> &Service {
        &self.bench.store.services[&service_id(1)]
    }

    pub(super) fn replicas(&self) -> u64 {
        let ServiceMode::Replicated { replicas } = self.service().spec.mode else { panic!() };
        replicas
    }

    /// Runs the simulation for `seconds`. `load` maps the elapsed seconds to the service's total
    /// load. Returns the initial replica count, followed by the count after each change.
    pub(super) fn run(&mut self, seconds: u32, mut load: impl FnMut(f64) -> f64) -> Vec<u64> {
        let mut counts = vec![self.replicas()];
        for second in (0..seconds).step_by(INTERVAL.as_secs() as usize) {
            if self.bench.now_ms.is_multiple_of(8_000) {
                self.bench.run();
            }
            self.bench.now_ms += INTERVAL.as_millis() as u64;
            let (readings, now_ms) = (self.measure(load(second.into())), self.bench.now_ms);
            let now = Duration::from_millis(now_ms);
            for command in self.autoscaler.decide(&self.bench.store, readings, now, now_ms) {
                self.bench.apply(command).unwrap();
            }
            counts.push(self.replicas());
        }
        counts.dedup();
        counts
    }

    fn measure(&mut self, load: f64) -> Readings {
        let Bench { store, now_ms, .. } = &self.bench;
        let (at_ns, seconds) = (now_ms * 1_000_000, INTERVAL.as_secs_f64());
        let per_task = load / meter::serving(store, service_id(1)).count() as f64;
        let per_node = load / meter::balancers(store).count() as f64;
        let mut readings = Readings::new();
        for (node, probe) in probes(store) {
            let counters = self.counters.entry(node).or_default();
            for task in probe.tasks {
                let is_starting = now_ms - store.tasks[&task].running.unwrap().1 <= 8_000;
                let percent = if is_starting { 100.0 } else { per_task.min(100.0) };
                let usage = counters.tasks.entry(task).or_default();
                usage.at_ns = at_ns;
                usage.cpu_ns += (percent * seconds * 1e7) as u64;
            }
            for service in probe.services {
                let loads = counters.services.entry(service).or_default();
                loads.at_ns = at_ns;
                let flows = loads.flows.entry(EndpointId::MIN).or_default();
                flows.open = per_node as u64;
                flows.total += (per_node * seconds) as u64;
            }
            if self.unresponsive != Some(node) {
                readings.insert(node, counters.clone());
            }
        }
        readings
    }
}

/// Runs a scenario for each metric and seed. The scenario gets a generator of random factors near
/// 1, with which it adds noise to the load.
fn with_noise(scenario: impl Fn(&mut World, &mut dyn FnMut() -> f64)) {
    for target in TARGETS {
        for seed in 0..8 {
            println!("{target}, seed {seed}");
            let mut rng = SeededRng::new(seed);
            scenario(&mut World::new(target), &mut || 0.85 + rng.below(301) as f64 / 1000.0);
        }
    }
}

/// Counts the switches between scaling up and scaling down.
fn reversals(counts: &[u64]) -> usize {
    counts.windows(3).filter(|it| (it[0] < it[1]) != (it[1] < it[2])).count()
}

#[test]
fn a_step_is_followed_quickly_up_and_slowly_down() {
    with_noise(|world, noise| {
        assert!(world.run(8, |_| 370.0 * noise()).len() > 1);
        let up = world.run(120, |_| 370.0 * noise());
        assert!(reversals(&up) <= 1 && (7..=9).contains(&world.replicas()), "{up:?}");
        assert_eq!(world.run(30, |_| 40.0 * noise()).len(), 1);
        let down = world.run(50, |_| 40.0 * noise());
        assert_eq!((reversals(&down), world.replicas()), (0, 2), "{down:?}");
    });
}

#[test]
fn noise_at_the_edge_between_two_numbers_does_not_oscillate() {
    for load in [195.0, 200.0, 220.0] {
        with_noise(|world, noise| {
            let counts = world.run(900, |_| load * noise());
            assert!(reversals(&counts) <= 2, "{load}: {counts:?}");
        });
    }
}

#[test]
fn waves_within_the_calm_period_keep_their_tasks() {
    with_noise(|world, noise| {
        let counts = world.run(600, |at| (170.0 - 110.0 * (at / 40.0 * TAU).cos()) * noise());
        assert!(reversals(&counts) <= 2 && world.replicas() >= 5, "{counts:?}");
    });
}

#[test]
fn replicas_follow_slow_waves_without_extra_reversals() {
    with_noise(|world, noise| {
        let counts = world.run(1200, |at| (250.0 - 200.0 * (at / 600.0 * TAU).cos()) * noise());
        assert_eq!(reversals(&counts), 3, "{counts:?}");
    });
}

#[test]
fn a_spike_adds_no_task() {
    with_noise(|world, noise| {
        assert_eq!(world.run(120, |at| if at % 30.0 < 4.0 { 5e3 } else { 60.0 * noise() }), [2]);
    });
}
