//! Chooses a service's replica count from the history of its demand. It scales up quickly and down
//! slowly.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use mesh_types::autoscale::{Autoscale, Metric};

use crate::model::ScalingStep;

/// The number of recent samples over which the load is smoothed. Tasks are added only if most of
/// these samples are too high.
const WINDOW: usize = 5;
/// The factor by which the load must exceed its target before tasks are added. Tasks are removed
/// only if the remaining ones would stay at or below the target. So noise smaller than the gap
/// between these two thresholds cannot reverse a decision.
const TOLERANCE: f64 = 1.1;

/// The load of a whole service.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) metric: Metric,
    pub(super) target: u64,
    /// The total load divided by the target load per task: how many tasks the load needs.
    pub(super) tasks: f64,
}

impl Demand {
    pub(super) fn compare(&self, other: &Self) -> Ordering {
        self.tasks.total_cmp(&other.tasks)
    }

    fn replicas(self) -> u64 {
        self.tasks.ceil() as u64
    }

    /// Describes the load per replica, as in `cpu reached 93% per replica (target 70%)`.
    fn describe(self, verb: &str, replicas: u64) -> String {
        let Self { metric, target, tasks } = self;
        let per_replica = (tasks * target as f64 / replicas as f64 * 10.0).round() / 10.0;
        let (name, unit) = (metric.name(), metric.unit());
        format!("{name} {verb} {per_replica}{unit} per replica (target {target}{unit})")
    }
}

/// Decides when to scale one service, from the load that it has had under its current autoscaling
/// settings.
#[derive(Debug)]
pub(super) struct Governor {
    pub(super) settings: Autoscale,
    recent: VecDeque<Demand>,
    /// The replica counts that the load has needed within the scale-down delay (`settings.calm`).
    /// Each count maps to the time and demand of the latest sample that needed it. The service is
    /// not scaled below the highest count.
    needed: BTreeMap<u64, (Duration, Demand)>,
    calm_since: Duration,
}

impl Governor {
    pub(super) fn new(settings: Autoscale, now: Duration) -> Self {
        Self { settings, recent: VecDeque::new(), needed: BTreeMap::new(), calm_since: now }
    }

    /// Restarts the wait before scaling down, so that no replica is removed until `settings.calm`
    /// has passed from `now`.
    pub(super) fn restart_calm(&mut self, now: Duration) {
        self.calm_since = now;
    }

    /// Records a load sample, and decides whether to scale. `replicas` is the service's current
    /// replica count.
    ///
    /// Decisions are not remembered. While `replicas` and the load stay the same, later calls
    /// return the same decision.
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
        // Scaling up uses the median of the recent samples, so one or two high samples add no
        // tasks. Scaling down uses the higher of the mean and the median, so one or two high
        // samples can be enough to keep tasks from being removed.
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
