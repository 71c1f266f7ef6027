//! Turns two readings of the nodes' counters into the demand on a service.
//!
//! The demand is the sum of the tasks' loads, not their average. So it does not change while new
//! tasks start, or when old connections stay on the old tasks. A missing reading can only make it
//! too low, never too high.

use std::collections::BTreeSet;

use mesh_types::{
    EndpointId, NodeId, ServiceId,
    autoscale::{Autoscale, Metric},
    load::LoadsResponse,
    task::TaskState,
};

use super::{Readings, governor::Demand};
use crate::{
    model::{Node, Task, full_cpu},
    store::Store,
    stream::backends,
};

/// How long after its start a task's measured CPU use is capped at the autoscaling target.
/// Otherwise the CPU that new tasks use to start up would trigger further scaling up.
const WARM_UP_MS: u64 = 10_000;

/// Whether the autoscaler expects readings from a node. Nodes that are lost or have left are
/// excluded: a missing reading blocks scaling down, so one dead machine would block it forever.
fn may_have_load(node: &Node) -> bool {
    !node.status.lost && !node.status.has_left()
}

/// The nodes that may balance flows. All must be asked, because each counts only the flows that it
/// balanced itself.
pub(super) fn balancers(store: &Store) -> impl Iterator<Item = NodeId> {
    store.nodes.values().filter(|node| may_have_load(node)).map(|node| node.id)
}

/// The tasks that share a service's load, with their nodes.
pub(super) fn serving(store: &Store, service: ServiceId) -> impl Iterator<Item = (NodeId, &Task)> {
    store.tasks.of(service).filter_map(move |task| {
        let node = store.nodes.get(&task.node?)?;
        let runs = task.status.state == TaskState::Running && task.desired == TaskState::Running;
        (runs && may_have_load(node)).then_some((node.id, task))
    })
}

/// One measurement of one service.
pub(super) struct Sample {
    /// The highest demand among the service's metrics, that is, the one that needs the most tasks.
    pub(super) demand: Demand,
    /// The nodes whose readings are missing, so that `demand` lacks their load.
    pub(super) missing: BTreeSet<NodeId>,
    /// Whether `demand` may understate the load, because readings are missing or tasks are warming
    /// up or saturated.
    pub(super) is_lower_bound: bool,
}

/// One contribution to a service's load, and the node that measured it. The value is a task's CPU
/// use, or the flows that the node balanced. It is `None` if the reading is missing.
type Share = (NodeId, Option<f64>);

/// Two consecutive measurements of the cluster.
pub(super) struct Meter<'a> {
    pub(super) store: &'a Store,
    pub(super) earlier: &'a Readings,
    pub(super) latest: &'a Readings,
    pub(super) now_ms: u64,
}

impl Meter<'_> {
    /// Computes a service's current demand. Returns `None` if its autoscaling settings have no
    /// target.
    pub(super) fn sample(&self, service: ServiceId, settings: &Autoscale) -> Option<Sample> {
        let tasks: Vec<_> = serving(self.store, service).collect();
        let mut missing = BTreeSet::new();
        let demands = settings.targets.iter().map(|(&metric, &target)| {
            let shares: Vec<Share> = match metric {
                Metric::Cpu => {
                    tasks.iter().map(|&(node, task)| (node, self.cpu(node, task, target))).collect()
                }
                Metric::Connections => self.flows(service, open),
                Metric::Rate => self.flows(service, rate),
            };
            missing.extend(shares.iter().filter(|(_, load)| load.is_none()).map(|(node, _)| *node));
            let total = shares.iter().fold(0.0, |sum, (_, load)| sum + load.unwrap_or(0.0));
            Demand { metric, target, tasks: total / target as f64 }
        });
        let demand = demands.max_by(Demand::compare)?;
        let is_warming_up = settings.targets.contains_key(&Metric::Cpu)
            && tasks.iter().any(|(_, task)| self.is_warming_up(task));
        // Tasks at or above their target load may be saturated, for example after most of the
        // service's other tasks have failed. Their measured load then understates the demand.
        let is_saturated = demand.tasks >= tasks.len() as f64;
        let is_lower_bound = !missing.is_empty() || is_warming_up || is_saturated;
        Some(Sample { demand, missing, is_lower_bound })
    }

    fn is_warming_up(&self, task: &Task) -> bool {
        // Use `abs_diff`, because the start time may be in the future: another manager, whose clock
        // is ahead, may have recorded it.
        task.running.is_some_and(|(_, since_ms)| self.now_ms.abs_diff(since_ms) < WARM_UP_MS)
    }

    fn cpu(&self, node: NodeId, task: &Task, target: u64) -> Option<f64> {
        let earlier = self.earlier.get(&node)?.tasks.get(&task.id)?;
        let latest = self.latest.get(&node)?.tasks.get(&task.id)?;
        let used_ns = latest.cpu_ns.checked_sub(earlier.cpu_ns)? as f64;
        let nano_cpus = used_ns / seconds(earlier.at_ns, latest.at_ns)?;
        let percent = 100.0 * nano_cpus / full_cpu(&task.spec) as f64;
        Some(if self.is_warming_up(task) { percent.min(target as f64) } else { percent })
    }

    fn flows(&self, service: ServiceId, count: Count) -> Vec<Share> {
        // Leave out the flows to backends that are attached containers: they put no load on the
        // service's tasks.
        let all = backends(self.store, service).into_iter();
        let attached = all.filter(|it| !self.store.tasks.contains_key(&it.task));
        let attached: BTreeSet<_> = attached.map(|it| it.id).collect();
        let share = |node: NodeId| {
            let earlier = self.earlier.get(&node)?.services.get(&service)?;
            let latest = self.latest.get(&node)?.services.get(&service)?;
            let endpoints = latest.flows.keys().filter(|id| !attached.contains(id));
            endpoints.map(|id| count(earlier, latest, *id)).sum::<Option<f64>>()
        };
        balancers(self.store).map(|node| (node, share(node))).collect()
    }
}

/// Computes a backend's load from a node's earlier and latest counters.
type Count = fn(&LoadsResponse, &LoadsResponse, EndpointId) -> Option<f64>;

fn open(_: &LoadsResponse, latest: &LoadsResponse, backend: EndpointId) -> Option<f64> {
    Some(latest.flows.get(&backend)?.open as f64)
}

fn rate(earlier: &LoadsResponse, latest: &LoadsResponse, backend: EndpointId) -> Option<f64> {
    let total = |loads: &LoadsResponse| loads.flows.get(&backend).map_or(0, |flows| flows.total);
    Some(total(latest).checked_sub(total(earlier))? as f64 / seconds(earlier.at_ns, latest.at_ns)?)
}

/// The seconds between two readings of a node's clock. Returns `None` if the clock did not advance.
fn seconds(earlier_ns: u64, latest_ns: u64) -> Option<f64> {
    (latest_ns > earlier_ns).then(|| (latest_ns - earlier_ns) as f64 / 1e9)
}
