//! Scales a service's replica count to follow its load.
//!
//! Every [`INTERVAL`] the leader requests counters from the nodes ([`probes`]), and passes the
//! answers to its [`Autoscaler`]. The [`meter`] turns the counters into each service's demand: the
//! number of tasks that its load needs. The [`governor`] decides from the history of that demand
//! whether to scale. Only decisions are stored.

mod governor;
mod meter;

use std::{collections::BTreeMap, time::Duration};

use mesh_types::{
    NodeId, ServiceId, TaskId,
    autoscale::{Autoscale, Metric},
    load::LoadsResponse,
    spec::ServiceMode,
    usage::Usage,
};

use self::{governor::Governor, meter::Meter};
use crate::{
    command::Command,
    model::{ScalingStep, Service},
    store::Store,
};

/// The time between two measurements.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// If two measurements are further apart than this, the load history is outdated and is discarded.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long measurements may be missing without a warning.
const WARN_AFTER: Duration = Duration::from_secs(30);

/// The measurements to request from one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Probe {
    /// The tasks whose CPU time is needed.
    pub tasks: Vec<TaskId>,
    /// The services whose connection counts are needed.
    pub services: Vec<ServiceId>,
}

/// One node's answer to a [`Probe`]. It may lack some of the requested measurements.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reading {
    pub tasks: BTreeMap<TaskId, Usage>,
    pub services: BTreeMap<ServiceId, LoadsResponse>,
}

/// The answers of all nodes in one measurement.
pub type Readings = BTreeMap<NodeId, Reading>;

fn autoscaled(store: &Store) -> impl Iterator<Item = (&Service, Autoscale)> {
    store.services.values().filter_map(|service| Some((service, service.autoscale()?)))
}

/// The measurements to request from each node. They serve autoscaling and the trials of canaries.
#[must_use]
pub fn probes(store: &Store) -> BTreeMap<NodeId, Probe> {
    let mut probes = BTreeMap::<NodeId, Probe>::new();
    for (service, settings) in autoscaled(store) {
        if settings.targets.contains_key(&Metric::Cpu) {
            for (node, task) in meter::serving(store, service.id) {
                probes.entry(node).or_default().tasks.push(task.id);
            }
        }
        if settings.counts_flows() {
            for node in meter::balancers(store) {
                probes.entry(node).or_default().services.push(service.id);
            }
        }
    }
    for service in store
        .services
        .values()
        .filter(|it| it.canary_settings().is_some_and(|it| it.trial.is_some()))
    {
        for node in meter::balancers(store) {
            probes.entry(node).or_default().services.push(service.id);
        }
    }
    // Skip nodes whose daemon is unresponsive, because waiting for them would delay every
    // measurement. Their readings still count as missing.
    probes.retain(|id, _| store.nodes.get(id).is_some_and(|node| !node.is_daemon_silent()));
    probes
}

/// The leader's load history for the autoscaled services.
///
/// A new leader starts without history. It therefore removes no tasks until it has itself seen low
/// load for the service's whole scale-down delay (`calm`).
#[derive(Debug, Default)]
pub struct Autoscaler {
    measured_at: Duration,
    readings: Readings,
    services: BTreeMap<ServiceId, Tracked>,
}

#[derive(Debug)]
struct Tracked {
    governor: Governor,
    /// The last time at which no measurement was missing.
    complete_at: Duration,
}

impl Autoscaler {
    /// Records the nodes' latest readings, and returns the scaling commands to propose. `now` is
    /// monotonic time, and `now_ms` is Unix time.
    pub fn decide(
        &mut self,
        store: &Store,
        readings: Readings,
        now: Duration,
        now_ms: u64,
    ) -> Vec<Command> {
        let mut before = std::mem::take(self);
        if now.saturating_sub(before.measured_at) > PAUSE_MAX {
            before = Self::default();
        }
        let meter = Meter { store, earlier: &before.readings, latest: &readings, now_ms };
        let mut commands = Vec::new();
        for (service, settings) in autoscaled(store) {
            let known = before.services.remove(&service.id);
            let mut tracked =
                (known.filter(|it| it.governor.settings == settings)).unwrap_or_else(|| Tracked {
                    governor: Governor::new(settings, now),
                    complete_at: now,
                });
            let step = tracked.step(&meter, service, now);
            let (service, version) = (service.id, service.meta.version);
            commands.extend(step.map(|step| Command::Autoscale { service, version, step }));
            self.services.insert(service, tracked);
        }
        (self.measured_at, self.readings) = (now, readings);
        commands
    }
}

impl Tracked {
    fn step(&mut self, meter: &Meter<'_>, service: &Service, now: Duration) -> Option<ScalingStep> {
        let ServiceMode::Replicated { replicas } = service.spec.mode else { return None };
        let sample = meter.sample(service.id, &self.governor.settings)?;
        if sample.missing.is_empty() {
            self.complete_at = now;
        }
        if sample.is_lower_bound || service.active_rollout().is_some() {
            self.governor.restart_calm(now);
        }
        self.governor.decide(sample.demand, replicas, now).or_else(|| {
            let is_overdue = now.saturating_sub(self.complete_at) >= WARN_AFTER;
            let stored = service.autoscaling.as_ref()?.unmeasured;
            let still_missing = stored.filter(|node| sample.missing.contains(node));
            let node = still_missing.or(sample.missing.first().copied().filter(|_| is_overdue));
            (node != stored).then_some(ScalingStep::Unmeasured(node))
        })
    }
}

#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
