//! Compares a [canary](crate::model::Canary) with the stable version, and decides its trial.
//!
//! The verdict needs no memory. Tasks are in the store, and the nodes' kernels keep the outcomes of
//! connections, so a new leader reaches the same one.

use std::time::Duration;

use mesh_types::{
    load::{LoadsResponse, Outcomes},
    task::TaskState,
};

use crate::{
    autoscale::Readings,
    command::Command,
    model::{CanaryDecision, Promotion, Service, Task},
    store::Store,
};

/// A canary is not promoted on fewer connections.
const CONNECTIONS_MIN: u64 = 100;
/// It is not rolled back for fewer failed ones.
const FAILURES_MIN: u64 = 5;
/// By how much its share of failed connections may exceed that of the stable version.
const TOLERANCE: f64 = 0.01;
/// By how many standard errors the shares must differ for a rollback. The number is high because
/// the test is repeated every few seconds.
const SIGNIFICANCE: f64 = 4.0;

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

/// The outcomes of a task's connections, summed over its networks and over all nodes.
fn outcomes_of(task: &Task, loads: &[&LoadsResponse]) -> Outcomes {
    let of = |id| loads.iter().filter_map(move |node| node.outcomes.get(&id).copied());
    task.leases.iter().flat_map(|lease| of(lease.endpoint)).sum()
}

impl Version {
    fn of<'a>(
        tasks: impl Iterator<Item = &'a Task>,
        since_ms: u64,
        loads: &[&LoadsResponse],
    ) -> Self {
        let tasks = Vec::from_iter(tasks);
        let outcomes = tasks.iter().map(|task| outcomes_of(task, loads)).sum();
        let mut version = Self { outcomes, ..Self::default() };
        for task in &tasks {
            let status = &task.status;
            match status.state {
                TaskState::Running if task.desired == TaskState::Running => {
                    version.running += 1;
                    version.unhealthy += u64::from(status.unhealthy);
                    let started = task.running.map(|(_, ms)| ms);
                    version.since_ms = version.since_ms.into_iter().chain(started).min();
                }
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
        version.restarts = version.restarts.max(attempts.map(|it| it.attempts).sum());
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
pub fn compare(
    store: &Store,
    service: &Service,
    loads: &[&LoadsResponse],
    now_ms: u64,
) -> Option<Comparison> {
    let (since_ms, settings) = (service.canary?.since_ms, service.canary_settings()?);
    let tasks = || store.tasks.of(service.id);
    let stable = Version::of(tasks().filter(|it| !service.is_canary(it)), since_ms, loads);
    let is_current = |it: &&Task| service.is_canary(it) && !service.outdates(it);
    let canary = Version::of(tasks().filter(is_current), 0, loads);
    // An ejected canary gets no more connections to fail, so its totals may look good.
    let mut leases = tasks().filter(is_current).flat_map(|task| &task.leases);
    let ejected =
        leases.find_map(|it| loads.iter().find_map(|node| node.ejected.get(&it.endpoint)));
    let (new, wanted) = (canary.outcomes, service.canary_replicas());
    // At 100 % the stable version gets no connections. It is then taken to be faultless.
    let mut old = stable.outcomes;
    old.accepted = old.accepted.max(if settings.percent == 100 { new.decided() } else { 0 });
    let (excess, error) = excess_of_failures(new, old);
    let failures = || {
        format!(
            "the canary {} connections: {} of {} failed, against {} of {} of the stable version",
            new.main_fault().verb(),
            new.failed(),
            new.decided(),
            old.failed(),
            stable.outcomes.decided()
        )
    };
    let ran = Duration::from_millis(
        now_ms.saturating_sub(since_ms.max(canary.since_ms.unwrap_or(now_ms))),
    );
    let left = settings.trial.unwrap_or_default().saturating_sub(ran);
    let verdict = if canary.restarts * stable.running.max(1) > stable.restarts * wanted {
        Verdict::Bad(format!("a task of the canary has ended{}", canary.last_error))
    } else if service.update_failures.iter().any(|failure| failure.overdue) {
        Verdict::Bad("a task of the canary missed the progress deadline".into())
    } else if new.failed() >= FAILURES_MIN && excess > TOLERANCE.max(SIGNIFICANCE * error) {
        Verdict::Bad(failures())
    } else if let Some(fault) = ejected {
        Verdict::Bad(format!("the canary {} most connections, and is ejected", fault.verb()))
    } else if canary.running - canary.unhealthy < wanted {
        Verdict::Open(format!(
            "{} of its {wanted} tasks are ready",
            canary.running - canary.unhealthy
        ))
    } else if settings.percent == 0 {
        Verdict::Open("it is ready, and gets no connections to be judged by".into())
    } else if excess > TOLERANCE || new.failed() * 2 > new.decided() {
        Verdict::Open(failures())
    } else if new.decided() < CONNECTIONS_MIN {
        Verdict::Open(format!(
            "it has had {} of the {CONNECTIONS_MIN} TCP connections that a verdict needs",
            new.decided()
        ))
    } else if !left.is_zero() {
        Verdict::Open(format!("it does well, and its trial ends in {} s", left.as_secs() + 1))
    } else {
        Verdict::Good
    };
    Some(Comparison { stable, canary, verdict })
}

/// By how much the first share of failed connections exceeds the second, and the standard error of
/// that difference if the true shares are equal. The error is infinite without connections.
fn excess_of_failures(new: Outcomes, old: Outcomes) -> (f64, f64) {
    let share = |it: Outcomes| (it.failed() as f64 / it.decided().max(1) as f64).min(1.0);
    if new.decided() == 0 || old.decided() == 0 {
        return (share(new), f64::INFINITY);
    }
    let pooled = share([new, old].into_iter().sum());
    let weight = 1.0 / new.decided() as f64 + 1.0 / old.decided() as f64;
    (share(new) - share(old), (pooled * (1.0 - pooled) * weight).sqrt())
}

/// Decides the canaries that are on trial. `readings` has an entry for each node that was asked.
#[must_use]
pub fn decide(store: &Store, readings: &Readings, now_ms: u64) -> Vec<Command> {
    let decide = |service: &Service| {
        service.canary_settings()?.trial?;
        let loads = Vec::from_iter(readings.values().filter_map(|it| it.services.get(&service.id)));
        // A node that has not answered may be the one whose connections fail.
        let may_promote = loads.len() == readings.len() && service.canary?.promotion.is_none();
        let decision = match compare(store, service, &loads, now_ms)?.verdict {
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
