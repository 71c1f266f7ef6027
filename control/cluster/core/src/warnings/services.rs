//! Warnings about a service, derived from its tasks. A task that is starting without an error
//! causes no warning until it hangs, because every rollout has such tasks, unless clients have no
//! other task meanwhile.

use std::{collections::BTreeMap, time::Duration};

use mesh_types::{
    Cause, ServiceId, container::Health, spec::ServiceMode, task::TaskState, template,
};

use super::{
    discovery, held_ports, policy,
    remedy::{Diagnosis, FINISH_CONNECTIONS, diagnose},
    text::listed,
    warning::{Kind, Warning, one_line},
};
use crate::{
    leader::{JobProgress, awaited_node, node_of_unstopped_writer, replacement_deferred},
    model::{Node, NodeState, Place, Service, Task, UpdateState},
    schedule,
    store::Store,
    stream,
    timing::is_far_after,
};

/// Once a task has run this long, the failures of the tasks that it replaced no longer cause a
/// warning.
const SETTLED_MS: u64 = 60_000;
/// Once a slot (or node, in a global service) has a running task again, task failures older than
/// this cause no warning.
const RECENT_MS: u64 = 5 * 60_000;

/// A starting task's errors cause no warning for this long, or for its health check's start period
/// if that is longer.
const START_GRACE: Duration = Duration::from_secs(5);
/// A starting task without a status change for this long is hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// An image pull counts as hung after this long without progress. The timeout is long because a
/// pull reports nothing while it unpacks a layer.
const PULL_HANG_TIMEOUT: Duration = Duration::from_secs(600);

/// A replacement that is quicker than this causes no warning, even if no other task serves.
const REPLACEMENT_GRACE: Duration = Duration::from_secs(3);

/// How long the warning of cut connections lasts.
const CUT_SHOWN_MS: u64 = 2 * 60_000;

/// A service's tasks in one slot or on one node, the newest first.
type History<'a> = Vec<&'a Task>;

/// Returns the warnings about one service that can be derived from the store. Warnings that nodes
/// detect and report themselves are not included.
#[must_use]
pub fn of_service(store: &Store, service: &Service, now_ms: u64) -> Vec<Warning> {
    if service.removing {
        return Vec::new();
    }
    let name = &service.spec.name;
    let places = places(store, service.id);
    let mut found = Vec::new();
    let noun = if let Some(run) = JobProgress::of(store, service) {
        found.extend(job(store, service, &places, run, now_ms).map(|text| (Kind::Job, text)));
        found.extend(late_schedule(store, service, now_ms).map(|text| (Kind::Job, text.into())));
        "job"
    } else {
        found.extend(update(service).map(|text| (Kind::Update, text.into())));
        found.extend(
            crate::canary::overdue(service, now_ms).map(|text| (Kind::Update, text.into())),
        );
        let missing = missing(store, service, &places, now_ms).into_iter();
        let missing = missing.chain(not_replaced(store, &places));
        found.extend(missing.map(|text| (Kind::TasksMissing, text)));
        found.extend(failing(store, &places, now_ms).map(|text| (Kind::TasksFailing, text)));
        "service"
    };
    found.extend(waiting(store, service, &places).map(|text| (Kind::TasksWaiting, text.into())));
    found.extend(
        held_ports::known(store, service).into_iter().map(|text| (Kind::PortHeld, text.into())),
    );
    found.extend(cut_connections(service, now_ms).map(|text| (Kind::CutConnections, text)));
    let staying = super::holds::of_service(store, service).into_iter();
    found.extend(staying.map(|text| (Kind::TasksStaying, text.into())));
    let copies = super::copies::of(store, service).into_iter();
    found.extend(copies.map(|text| (Kind::VolumeCopies, text.into())));
    let floating = super::floating::of(store, service, now_ms).into_iter();
    let floating = floating.chain(super::egress::of(store, service, now_ms));
    found.extend(floating.map(|text| (Kind::FloatingAddress, text.into())));
    let unanswered = super::dns_names::of(store, service, now_ms);
    found.extend(unanswered.map(|text| (Kind::DnsName, text.into())));
    found.extend(super::routes::of(store, service).map(|text| (Kind::Routes, text.into())));
    found.extend(autoscaling(store, service).map(|text| (Kind::Autoscale, text.into())));
    // Warn of a failed rebalance only if the service has not been updated since, because an update
    // reschedules all tasks anyway. Besides, only another rebalance would clear the warning, and
    // the new spec may not allow one.
    let rebalance = store.rebalances.get(&service.id);
    if let Some(failed) =
        rebalance.filter(|it| it.failures > 0 && it.planned > service.spec_version)
    {
        let text = format!("{}; fix that and run `meshctl service rebalance {name}`", failed.error);
        found.push((Kind::Rebalance, text.into()));
    }
    let old_labels = super::ignored_labels::of_service(store, service);
    found.extend(old_labels.map(|text| (Kind::LabelIgnored, text.into())));
    found.extend(super::bandwidth::of(service).map(|text| (Kind::Bandwidth, text.into())));
    found.extend(super::binds::of(store, service).map(|text| (Kind::Update, text.into())));
    found.extend(discovery::of(&service.spec).map(|text| (Kind::Discovery, text.into())));
    found.extend(policy::opened_by_rollback(service).map(|text| (Kind::Update, text.into())));
    let ignored = policy::ignored_labels(store, service).into_iter();
    found.extend(ignored.map(|text| (Kind::PolicyIgnored, text.into())));
    found.extend(policy::unknown_peers(store, service).map(|text| (Kind::PolicyPeer, text.into())));
    if !service.spec.task.container.templates && template::has_any(&service.spec.task) {
        let text = format!(
            "its tasks get `{{{{…}}}}` as it is written, as in release 0.1; `meshctl service \
             update --force {name}` fills it in"
        );
        found.push((Kind::Templates, text.into()));
    }
    let warning = |(kind, Diagnosis { text, cause, unplaced })| {
        let text = one_line(&format!("{noun} {name}: {text}"));
        let mut warning = Warning::new(kind, &text);
        if unplaced {
            warning.text += &format!("; `meshctl service why {name}` shows what each node lacks");
            warning.brief = Some(text);
        }
        Warning { service: Some((service.id, name.clone())), cause, ..warning }
    };
    found.into_iter().map(warning).collect()
}

/// Warns of a job whose schedule continues from a time that has not come yet.
fn late_schedule(store: &Store, service: &Service, now_ms: u64) -> Option<String> {
    let run = service.job.filter(|run| is_far_after(run.scheduled_since_ms(now_ms), now_ms))?;
    Some(format!(
        "it does not run before {}, because it last ran or changed at {}, which is in the future; \
         set this manager's clock, or if that is right, run `meshctl service update --force {}`",
        schedule::utc(service.due_ms(store, now_ms)?),
        schedule::utc(run.since_ms),
        service.spec.name
    ))
}

fn cut_connections(service: &Service, now_ms: u64) -> Option<Diagnosis> {
    if now_ms.abs_diff(service.cut_connections_ms?) >= CUT_SHOWN_MS {
        return None;
    }

    let text = format!(
        "connections outlasted a task's drain, and its stop cut them, so requests may be lost; \
         {FINISH_CONNECTIONS}"
    );
    Some(Diagnosis { cause: Some(Cause::CutConnections), ..text.into() })
}

fn autoscaling(store: &Store, service: &Service) -> Option<String> {
    let state = service.autoscaling.as_ref()?;
    Some(format!(
        "it is not scaled down, because node {} does not report its load; check that meshd runs \
         there, is upgraded, and can be reached by the managers",
        store.node_name(state.unmeasured?)
    ))
}

fn places(store: &Store, service: ServiceId) -> Vec<History<'_>> {
    let mut places: BTreeMap<Option<Place>, History<'_>> = BTreeMap::new();
    for task in store.tasks.of(service) {
        places.entry(task.place()).or_default().push(task);
    }
    let mut places: Vec<_> = places.into_values().collect();
    for tasks in &mut places {
        tasks.sort_by_key(|task| std::cmp::Reverse((task.made, task.id)));
    }
    places
}

fn update(service: &Service) -> Option<String> {
    let name = &service.spec.name;
    let status = service.update.as_ref().map(|update| (update.state, &update.message));
    let retry = "fix the cause, and update it again";

    Some(match status {
        // A rollback would return to an earlier update that did not complete either.
        Some((UpdateState::Paused, why)) if service.last_good_spec.is_some() => {
            format!("its update is paused: {why}; {retry}")
        }
        Some((UpdateState::Paused, why)) => {
            format!("its update is paused: {why}; {retry}, or `meshctl service rollback {name}`")
        }
        Some((UpdateState::RollbackPaused, why)) => {
            format!("its rollback is paused: {why}; {retry}")
        }
        Some((UpdateState::RollbackStarted, _)) => {
            format!("its update is being rolled back: {}; {retry}", service.update_failure()?)
        }
        _ => format!(
            "its last update was rolled back: {}; {retry}, or keep this version with `meshctl \
             service update {name}`; `meshctl service ps {name}` shows the errors of its tasks",
            service.update_failure()?
        ),
    })
}

pub(super) fn node_of<'a>(store: &'a Store, task: &Task) -> Option<&'a Node> {
    store.nodes.get(&task.node?)
}

fn is_wanted(task: &Task) -> bool {
    task.desired <= TaskState::Running
}

fn runs(store: &Store, task: &Task) -> bool {
    let serves = node_of(store, task).is_none_or(Node::serves);
    is_wanted(task) && task.status.state == TaskState::Running && serves
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// Whether a task's node should be starting it now, but the task is not running yet.
pub(super) fn is_starting(task: &Task) -> bool {
    task.desired == TaskState::Running
        && (TaskState::Assigned..TaskState::Running).contains(&task.status.state)
}

fn is_pulling(task: &Task) -> bool {
    task.status.cause == Some(Cause::Pulling)
}

/// Whether a starting task is hung.
///
/// A task may wait a long time before the managers let it start, and that wait must not count. So
/// the timeout runs from the last change to any field of the task, including its desired state.
fn is_hung(task: &Task, now_ms: u64) -> bool {
    let mut allowed = if is_pulling(task) { PULL_HANG_TIMEOUT } else { HANG_TIMEOUT };
    // Allow time for a first health check even if the spec has none: the image may define one,
    // which the store does not know about.
    if task.status.state == TaskState::Starting {
        let check = task.spec.container.health.as_ref();
        let period = check.and_then(|check| check.start_period).unwrap_or_default();
        let pause = check.and_then(|check| check.interval).unwrap_or(Health::DEFAULT_INTERVAL);
        let run = check.and_then(|check| check.timeout).unwrap_or_default();
        allowed = [period, pause, run].into_iter().fold(allowed, Duration::saturating_add);
    }
    let quiet = Duration::from_millis(now_ms.saturating_sub(task.meta.updated_ms));
    is_starting(task) && quiet >= allowed
}

/// Whether a task is hung or has an error. Errors early in its start are ignored, because most
/// programs fail their first health checks.
fn has_problem(task: &Task, now_ms: u64) -> bool {
    let began = task.history.iter().find(|(state, _)| *state == TaskState::Starting);
    let allowed = task.spec.container.health.as_ref().and_then(|check| check.start_period);
    let allowed = allowed.unwrap_or_default().max(START_GRACE);
    let is_early =
        began.is_some_and(|(_, ms)| Duration::from_millis(now_ms.saturating_sub(*ms)) < allowed);
    let is_quiet =
        task.status.err.is_empty() || task.status.state == TaskState::Starting && is_early;
    !is_quiet || is_hung(task, now_ms)
}

/// The task that explains why a slot or node has no running task: the current task or its
/// predecessor.
fn explaining_task<'a>(tasks: &[&'a Task], now_ms: u64) -> Option<&'a Task> {
    let at = tasks.iter().position(|task| is_wanted(task))?;
    let (task, before) = (tasks[at], tasks.get(at + 1).copied());
    let status = &task.status;
    // A task that is waiting out a restart delay only repeats its predecessor's error, so report
    // the predecessor instead.
    let pauses = task.desired < TaskState::Ready && before.is_some_and(has_failed);
    if has_problem(task, now_ms) && !pauses || status.state >= TaskState::Running {
        return Some(task);
    }
    let ended = |old: &&Task| has_failed(old) || old.status.state == TaskState::Complete;
    before.filter(ended).filter(|old| old.spec == task.spec)
}

/// Diagnoses the newest of these tasks, preferring tasks that have an error.
fn newest<'a>(store: &Store, tasks: impl Iterator<Item = &'a Task>) -> Option<Diagnosis> {
    let rank = |task: &&Task| (!task.status.err.is_empty(), task.made, task.id);
    tasks.max_by_key(rank).map(|task| diagnose(store, task))
}

fn missing(
    store: &Store,
    service: &Service,
    places: &[History<'_>],
    now_ms: u64,
) -> Option<Diagnosis> {
    let wanted = || places.iter().filter(|tasks| tasks.iter().any(|task| is_wanted(task)));
    let not_running = || wanted().filter(|tasks| !tasks.iter().any(|task| runs(store, task)));
    // If no task has a problem, report an image pull in progress. A large image takes a while, and
    // nothing else would explain why a new service has no running tasks.
    let pulls = || {
        let mut tasks = not_running().flatten().filter(|_| service.active_rollout().is_none());
        let status = &tasks.find(|task| is_pulling(task))?.status;
        Some(Diagnosis { cause: status.cause, ..status.message.clone().into() })
    };
    // The tasks of a node that is down have their own warning: see `not_replaced`.
    let unexplained = not_running().filter(|tasks| waiting_successor(store, tasks).is_none());
    let running = wanted().count() - not_running().count();
    let gaps = || unserved(store, not_running(), running > 0, now_ms);
    let diagnosis = newest(store, unexplained.filter_map(|tasks| explaining_task(tasks, now_ms)))
        .or_else(pulls)
        .or_else(gaps)?;
    let desired = match service.spec.mode {
        ServiceMode::Replicated { replicas } => replicas + service.canary_replicas(),
        _ => wanted().count() as u64,
    };
    Some(diagnosis.prefixed(&format!("{running} of {desired} tasks run")))
}

/// Explains why clients get no answer although nothing has failed: the only task that could serve
/// them is being replaced.
fn unserved<'a, 'b: 'a>(
    store: &Store,
    not_running: impl Iterator<Item = &'a History<'b>>,
    others_run: bool,
    now_ms: u64,
) -> Option<Diagnosis> {
    let is_missed = |old: &&Task| {
        let service = store.services.get(&old.service);
        let has_ports = old.published && service.is_some_and(|service| !service.ports.is_empty());
        let has_clients = has_ports || !old.networks.is_empty();
        !old.spec.host_ports.is_empty() || (has_clients && !others_run)
    };
    let stopped = not_running.filter_map(|tasks| stopped_predecessor(store, tasks, now_ms));
    let stopped: Vec<&Task> = stopped.filter(is_missed).collect();

    let remedy = if stopped.first()?.spec.host_ports.is_empty() {
        "a second replica or `--update-order start-first` avoids that, if two tasks may run at once"
    } else {
        "a port without mode=host would lead to the other tasks meanwhile"
    };
    let nodes = stopped.iter().filter_map(|old| node_of(store, old));
    let nodes: Vec<&str> = nodes.map(Node::name).collect();
    let nodes = listed(&nodes);

    // Some programs ignore the signal, and serve until they are killed.
    let gap = if stopped.iter().all(|old| is_slow_to_exit(store, old)) {
        "but is slow to exit after its stop signal, so its clients may get no answer for its \
         --stop-grace-period"
    } else {
        "and its clients get no answer until the new one runs"
    };
    let text = format!("a task is being replaced (on {nodes}), {gap}; {remedy}");
    Some(text.into())
}

/// The last task that ran in a place, if it has been stopped and its successor is slow to follow.
fn stopped_predecessor<'a>(store: &Store, tasks: &[&'a Task], now_ms: u64) -> Option<&'a Task> {
    let successor = tasks.iter().find(|task| is_wanted(task))?;
    let old = *tasks.iter().find(|task| task.running.is_some())?;
    if is_wanted(old) || node_of(store, old)?.is_unresponsive() {
        return None;
    }

    // A healthy task serves while it drains. Nodes of 0.4 list no slow exits, so there only the
    // timeout shows that the drain is over.
    let is_out = old.status.state.is_final() || old.status.unhealthy || is_slow_to_exit(store, old);
    let drain = if is_out { Duration::ZERO } else { stream::drain(store, old) };
    let waited = Duration::from_millis(now_ms.saturating_sub(successor.meta.created_ms));
    (waited >= drain.saturating_add(REPLACEMENT_GRACE)).then_some(old)
}

fn is_slow_to_exit(store: &Store, task: &Task) -> bool {
    !task.status.state.is_final()
        && node_of(store, task).is_some_and(|node| node.description.slow_exits.contains(&task.id))
}

/// A node that is down with one of these tasks, and the successor that no other node accepts.
fn waiting_successor<'a>(store: &'a Store, tasks: &[&'a Task]) -> Option<(&'a Node, &'a Task)> {
    let successor = tasks.iter().find(|task| {
        is_wanted(task) && task.status.state == TaskState::Pending && !task.status.err.is_empty()
    })?;

    let old = tasks.iter().filter(|task| task.status.state == TaskState::Running);
    let mut nodes = old.filter_map(|task| node_of(store, task));
    let node = nodes.find(|node| node.status.state == NodeState::Down)?;
    Some((node, *successor))
}

/// For each node that is down, explains why no other node accepts the replacements of its tasks.
fn not_replaced(store: &Store, places: &[History<'_>]) -> Vec<Diagnosis> {
    let mut waiting: BTreeMap<&str, Vec<&Task>> = BTreeMap::new();
    for tasks in places {
        if let Some((node, successor)) = waiting_successor(store, tasks) {
            waiting.entry(node.name()).or_default().push(successor);
        }
    }
    let describe = |(node, successors): (&str, Vec<&Task>)| {
        let count = successors.len();
        let (tasks, are) = if count == 1 { ("task", "is") } else { ("tasks", "are") };
        let diagnosis = newest(store, successors.into_iter())?;
        Some(diagnosis.prefixed(&format!("{count} {tasks} of node {node} {are} not replaced")))
    };
    waiting.into_iter().filter_map(describe).collect()
}

/// Warns about new tasks that cannot start because their predecessors run on a node whose daemon
/// does not answer. For each such node, says how many tasks wait and how to end the wait.
fn waiting<'a>(
    store: &'a Store,
    service: &Service,
    places: &[History<'_>],
) -> impl Iterator<Item = String> + use<'a> {
    let is_filled = |tasks: &[&Task]| tasks.iter().any(|task| is_wanted(task));
    let filled = places.iter().filter(|tasks| is_filled(tasks)).count() as u64;
    let is_short =
        matches!(service.spec.mode, ServiceMode::Replicated { replicas } if filled < replicas);
    let mut counts: BTreeMap<_, (&Node, usize)> = BTreeMap::new();
    for tasks in places {
        let node = tasks.iter().find_map(|task| {
            if replacement_deferred(store, task) {
                return node_of(store, task);
            }
            let writer = node_of_unstopped_writer(store, task).filter(|_| is_short);
            writer.or_else(|| awaited_node(store, task))
        });
        if let Some(node) = node {
            counts.entry((node.name(), node.id)).or_insert((node, 0)).1 += 1;
        }
    }
    counts.into_values().map(move |(node, count)| {
        let is_stalled = node.is_stalled();
        let (tasks, old) =
            if count == 1 { ("task waits", "task") } else { ("tasks wait", "tasks") };
        if node.is_presumed_dead() {
            return format!("{count} new {tasks} {}", super::holds::writer_advice(store, node));
        }

        let argument = super::command_argument(store, node);
        let node = node.name();
        if is_stalled {
            return format!(
                "{count} new {tasks} for node {node} to stop the old {old}, but it is stalled; see \
                 its own warning"
            );
        }
        format!(
            "{count} new {tasks} for node {node} to stop the old {old}, but its daemon does not \
             answer; start meshd there, or if no task runs there any more, `meshctl node rm -f \
             {argument}`"
        )
    })
}

/// Reports errors and recent crashes in the slots (or nodes) that currently have a running task.
/// Without this, a crash loop would look healthy between crashes.
fn failing(store: &Store, places: &[History<'_>], now_ms: u64) -> Option<Diagnosis> {
    let age = |task: &Task| match is_far_after(task.status.since_ms, now_ms) {
        true => u64::MAX,
        false => now_ms.saturating_sub(task.status.since_ms),
    };
    let (mut troubled, mut failed) = (Vec::new(), Vec::new());
    for tasks in places {
        let Some(at) = tasks.iter().position(|task| runs(store, task)) else { continue };
        let task = tasks[at];
        if !task.status.err.is_empty() {
            troubled.push(task);
        }
        // In a start-first update, the old task keeps running while its replacement starts. So also
        // report problems of tasks that are newer than the running one.
        let next = tasks[..at].iter().filter(|next| is_wanted(next) && has_problem(next, now_ms));
        troubled.extend(next.copied());
        let is_recent_failure =
            |old: &&Task| has_failed(old) && age(old) < RECENT_MS && old.spec == task.spec;
        let before: History<'_> =
            tasks[at + 1..].iter().copied().take_while(is_recent_failure).collect();
        // A single crash may be a one-off, so a warning takes two. If the node rejected the task,
        // one failure is enough, because a rejection does not happen by chance.
        let rejected = before.first().is_some_and(|old| old.status.state == TaskState::Rejected);
        if age(task) < SETTLED_MS && (before.len() > 1 || rejected) {
            failed.extend(before);
        }
    }
    let tasks = |count: usize| format!("{count} {}", if count == 1 { "task" } else { "tasks" });
    if let Some(diagnosis) = newest(store, failed.iter().copied()) {
        return Some(diagnosis.prefixed(&format!("{} failed lately", tasks(failed.len()))));
    }
    let diagnosis = newest(store, troubled.iter().copied())?;
    Some(diagnosis.prefixed(&format!("{} in trouble", tasks(troubled.len()))))
}

/// Explains what holds up a job's run: the newest problem among the slots or nodes that have no
/// completed task yet.
fn job(
    store: &Store,
    service: &Service,
    places: &[History<'_>],
    run: JobProgress,
    now_ms: u64,
) -> Option<Diagnosis> {
    let open = places.iter().filter(|tasks| !tasks.iter().any(|it| service.is_completed_by(it)));
    let current = open.flatten().copied().filter(|task| !service.outdates(task));
    let diagnosis =
        newest(store, current.filter(|task| !task.status.err.is_empty() || is_hung(task, now_ms)));
    let done = format!("{}/{} completed", run.completed, run.total);
    match run.failed {
        0 => Some(diagnosis?.prefixed(&done)),
        failed => {
            let prefix = format!("{done}, {failed} failed");
            Some(
                diagnosis
                    .map(|diagnosis| diagnosis.prefixed(&prefix))
                    .unwrap_or_else(|| prefix.into()),
            )
        }
    }
}
