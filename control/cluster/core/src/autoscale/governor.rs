//! Chooses a service's replica count from the history of its demand. It scales up quickly and down
//! slowly.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use mesh_types::autoscale::{Autoscale, Metric};

use crate::model::ScalingStep;

/// The number of samples that are smoothed. Most of them must be high to add tasks.
const WINDOW: usize = 5;
/// The factor by which the load may exceed its target. Tasks are removed only if the others stay
/// within the target itself, so noise smaller than this gap cannot reverse a decision.
const TOLERANCE: f64 = 1.1;

/// The load of a whole service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) metric: Metric,
    pub(super) target: u64,
    /// The number of tasks that would each have exactly the target load.
    pub(super) tasks: f64,
}

impl Demand {
    pub(super) fn compare(&self, other: &Self) -> Ordering {
        self.tasks.total_cmp(&other.tasks)
    }

    fn replicas(self) -> u64 {
        self.tasks.ceil() as u64
    }

    /// For example, `cpu reached 93% per replica (target 70%)`.
    fn describe(self, verb: &str, replicas: u64) -> String {
        let Self { metric, target, tasks } = self;
        let per_replica = (tasks * target as f64 / replicas as f64 * 10.0).round() / 10.0;
        let (name, unit) = (metric.name(), metric.unit());
        format!("{name} {verb} {per_replica}{unit} per replica (target {target}{unit})")
    }
}

/// The history of one service's demand under one set of settings.
#[derive(Debug)]
pub(super) struct Governor {
    pub(super) settings: Autoscale,
    recent: VecDeque<Demand>,
    /// The numbers of replicas that were needed within the calm period, each with the last time and
    /// the demand at that time.
    needed: BTreeMap<u64, (Duration, Demand)>,
    calm_since: Duration,
}

impl Governor {
    pub(super) fn new(settings: Autoscale, now: Duration) -> Self {
        Self { settings, recent: VecDeque::new(), needed: BTreeMap::new(), calm_since: now }
    }

    /// Keeps all replicas for another calm period.
    pub(super) fn restart_calm(&mut self, now: Duration) {
        self.calm_since = now;
    }

    /// Records a sample. A decision is repeated until `replicas` shows it.
    pub(super) fn decide(
        &mut self,
        demand: Demand,
        replicas: u64,
        now: Duration,
    ) -> Option<ScalingStep> {
        self.recent.push_front(demand);
        self.recent.truncate(WINDOW);
        let mut sorted = Vec::from(self.recent.clone());
        sorted.sort_by(|a, b| b.compare(a));
        let median = *sorted.get(WINDOW / 2)?;
        // The median hides bursts and the start of a rise. The mean includes them, but is used only
        // to prevent scaling down.
        let mean = sorted.iter().map(|it| it.tasks).sum::<f64>() / sorted.len() as f64;
        let sustained = Demand { tasks: mean.max(median.tasks), ..median };
        self.needed.insert(self.settings.bound(sustained.replicas()), (now, sustained));
        self.needed.retain(|_, (at, _)| now.saturating_sub(*at) <= self.settings.calm);
        self.scale_up(median, replicas).or_else(|| self.scale_down(demand, replicas, now))
    }

    fn scale_up(&self, demand: Demand, replicas: u64) -> Option<ScalingStep> {
        let to = self.settings.bound(demand.replicas());
        (to > replicas && demand.tasks > replicas as f64 * TOLERANCE).then(|| {
            let mut reason = demand.describe("reached", replicas);
            if demand.replicas() > to {
                reason += &format!("; that needs {} replicas, but max={to}", demand.replicas());
            }
            ScalingStep::Scale { replicas: to, reason }
        })
    }

    fn scale_down(&self, latest: Demand, replicas: u64, now: Duration) -> Option<ScalingStep> {
        let (&to, (_, demand)) = self.needed.last_key_value()?;
        let calm = self.settings.calm;
        let is_calm = now.saturating_sub(self.calm_since) >= calm && latest.replicas() <= to;
        (to < replicas && is_calm).then(|| {
            let load = demand.describe("fell to", replicas);
            let reason = format!("{load}; {to} would have been enough for the last {calm:?}");
            ScalingStep::Scale { replicas: to, reason }
        })
    }
}
