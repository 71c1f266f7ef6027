//! Compares a [canary](crate::model::Canary) with the stable version, and decides its trial.
//!
//! The verdict needs no memory. Tasks are in the store, and the nodes' kernels keep the outcomes of
//! connections, so a new leader reaches the same one.

mod evidence;

use std::{collections::BTreeMap, time::Duration};

use mesh_types::{
    Cause, EndpointId, NodeId,
    balance::{Algorithm, Balancing},
    load::{LoadsResponse, Outcomes},
    task::TaskState,
};

use self::evidence::Evidence;
use crate::{
    autoscale::Readings,
    command::Command,
    model::{CanaryDecision, Promotion, Service, Task},
    store::Store,
};

/// What each node that has answered has counted for a service.
pub type Loads<'a> = BTreeMap<NodeId, &'a LoadsResponse>;

/// How one version of a service does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Version {
    /// The tasks that run, including the unhealthy ones.
    pub running: u64,
    pub unhealthy: u64,
    /// The tasks that have ended by themselves since the canary began.
    pub restarts: u64,
    /// The connections to the tasks that still exist.
    pub outcomes: Outcomes,
    /// When the oldest running task started, in ms since the epoch.
    since_ms: Option<u64>,
    last_error: String,
}

/// Whether a task's node has answered. If not, it may have crashed, and the connections that other
/// nodes have lost to it say nothing about the task's version.
fn is_reported(task: &Task, loads: &Loads<'_>) -> bool {
    task.node.is_some_and(|node| loads.contains_key(&node))
}

/// The endpoints by which these tasks are judged.
fn endpoints(tasks: &[&Task], loads: &Loads<'_>) -> Vec<EndpointId> {
    let reported = tasks.iter().filter(|task| is_reported(task, loads));
    reported.flat_map(|task| &task.leases).map(|lease| lease.endpoint).collect()
}

fn outcomes_at(node: &LoadsResponse, endpoints: &[EndpointId]) -> Outcomes {
    endpoints.iter().filter_map(|id| node.outcomes.get(id)).copied().sum()
}

fn runs(task: &Task) -> bool {
    task.status.state == TaskState::Running && task.desired == TaskState::Running
}

impl Version {
    fn of(tasks: &[&Task], since_ms: u64, loads: &Loads<'_>) -> Self {
        let endpoints = endpoints(tasks, loads);
        let outcomes = loads.values().map(|node| outcomes_at(node, &endpoints)).sum();

        let mut lost = 0;
        let mut version = Self { outcomes, ..Self::default() };
        for task in tasks {
            let status = &task.status;
            match status.state {
                TaskState::Running if task.desired == TaskState::Running => {
                    version.running += 1;
                    version.unhealthy += u64::from(status.unhealthy);
                    let started = task.running.map(|(_, ms)| ms);
                    version.since_ms = version.since_ms.into_iter().chain(started).min();
                }
                // A node that has restarted reports its tasks as lost.
                TaskState::Failed if status.cause == Some(Cause::Lost) => lost += 1,
                TaskState::Complete | TaskState::Failed | TaskState::Rejected
                    if status.since_ms >= since_ms && task.desired != TaskState::Remove =>
                {
                    version.restarts += 1;
                    let reason = if status.err.is_empty() { &status.message } else { &status.err };
                    version.last_error = format!(": {reason}");
                }
                _ => {}
            }
        }
        // Ended tasks may be deleted, and a successor's count of attempts then stands for them.
        let successors = tasks.iter().filter(|it| it.desired <= TaskState::Running);
        let attempts = successors.filter(|it| it.attempts_since_ms >= since_ms);
        let attempts: u64 = attempts.map(|it| it.attempts).sum();
        version.restarts = version.restarts.max(attempts.saturating_sub(lost));
        version
    }
}

/// What to do with a canary, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// It does as well as the stable version, on enough connections.
    Good,
    Bad(String),
    /// It is too early to tell.
    Open(String),
}

/// The two versions of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    pub stable: Version,
    pub canary: Version,
    pub verdict: Verdict,
}

/// Compares the versions, given what the nodes have counted. Returns `None` without a canary.
#[must_use]
pub fn compare_versions(
    store: &Store,
    service: &Service,
    loads: &Loads<'_>,
    now_ms: u64,
) -> Option<Comparison> {
    let (since_ms, settings) = (service.canary?.since_ms, service.canary_settings()?);
    let tasks = || store.tasks.of(service.id);
    let old = Vec::from_iter(tasks().filter(|task| !service.is_canary(task)));
    let new =
        Vec::from_iter(tasks().filter(|task| service.is_canary(task) && !service.outdates(task)));
    let stable = Version::of(&old, since_ms, loads);
    let canary = Version::of(&new, 0, loads);
    let wanted = service.canary_replicas();

    // An ejected canary gets no more connections to fail, so its totals may look good.
    let endpoints = endpoints(&new, loads);
    let ejected =
        endpoints.iter().find_map(|id| loads.values().find_map(|node| node.ejected.get(id)));
    let unreported = new.iter().find(|task| runs(task) && !is_reported(task, loads));

    let ran = Duration::from_millis(
        now_ms.saturating_sub(since_ms.max(canary.since_ms.unwrap_or(now_ms))),
    );
    let left = settings.trial.unwrap_or_default().saturating_sub(ran);
    let flows =
        loads.values().flat_map(|node| endpoints.iter().filter_map(|id| node.flows.get(id)));
    let evidence = Evidence {
        canary: canary.outcomes,
        stable: stable.outcomes,
        stable_serves: stable.running > stable.unhealthy,
        takes_all: settings.percent == 100,
        open: flows.map(|flows| flows.open).fold(0, u64::saturating_add),
        is_by_source: Balancing::in_effect(&service.spec.labels).algorithm == Algorithm::SourceHash,
        ran,
        trial: settings.trial,
    };
    let by_connections = evidence.verdict();

    let verdict = if canary.restarts * stable.running.max(1) > stable.restarts * wanted {
        Verdict::Bad(format!("a task of the canary has ended{}", canary.last_error))
    } else if service.update_failures.iter().any(|failure| failure.overdue) {
        Verdict::Bad("a task of the canary missed the progress deadline".into())
    } else if matches!(by_connections, Verdict::Bad(_)) {
        by_connections
    } else if let Some(fault) = ejected {
        Verdict::Bad(format!("the canary {} most connections, and is ejected", fault.verb()))
    } else if canary.running - canary.unhealthy < wanted {
        Verdict::Open(format!(
            "{} of its {wanted} tasks are ready",
            canary.running - canary.unhealthy
        ))
    } else if settings.percent == 0 {
        Verdict::Open("it is ready, and gets no connections to be judged by".into())
    } else if let Some(node) = unreported.and_then(|task| task.node) {
        Verdict::Open(format!(
            "node {}, which runs a task of it, has not reported",
            store.node_name(node)
        ))
    } else if by_connections != Verdict::Good {
        by_connections
    } else if !left.is_zero() {
        Verdict::Open(format!("it does well, and its trial ends in {} s", left.as_secs() + 1))
    } else {
        Verdict::Good
    };
    Some(Comparison { stable, canary, verdict })
}

/// Decides the canaries that are on trial. `readings` has an entry for each node that was asked.
#[must_use]
pub fn decide(store: &Store, readings: &Readings, now_ms: u64) -> Vec<Command> {
    let decide = |service: &Service| {
        service.canary_settings()?.trial?;
        let loads: Loads<'_> = readings
            .iter()
            .filter_map(|(node, reading)| Some((*node, reading.services.get(&service.id)?)))
            .collect();
        // A node that has not answered may be the one whose connections fail.
        let may_promote = loads.len() == readings.len() && service.canary?.promotion.is_none();
        let decision = match compare_versions(store, service, &loads, now_ms)?.verdict {
            Verdict::Bad(reason) => CanaryDecision::RollBack(reason),
            Verdict::Good if may_promote => CanaryDecision::Promote(Promotion::Rolling),
            Verdict::Good | Verdict::Open(_) => return None,
        };
        Some(Command::DecideCanary { id: service.id, version: service.meta.version, decision })
    };
    store.services.values().filter_map(decide).collect()
}

/// The warning about a trial that should long have ended.
pub(crate) fn overdue(service: &Service, now_ms: u64) -> Option<String> {
    let age = Duration::from_millis(now_ms.saturating_sub(service.canary?.since_ms));
    (age > service.canary_settings()?.trial? + Duration::from_secs(60)).then(|| {
        format!(
            "its canary is still undecided; `meshctl service canary {}` says why",
            service.spec.name
        )
    })
}

#[cfg(test)]
mod tests;
