//! Counts the tasks of a service that serve its current spec, for the commands that wait.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use jiff::Timestamp;
use mesh_api::{CanaryStatus, Node, Service, ServiceOutcomes, Task};
use mesh_types::{Cause, canary::CANARY_LABEL};
use serde_json::Value;

use super::{
    release::Stopped,
    task_state::{lacks_limit, limit_failure, preparation},
};
use crate::{
    client::{Client, filter_query},
    output::natural_key,
};

/// The states that a successful task goes through, in order.
pub(super) const STATES: [&str; 9] = [
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
];

/// A snapshot of a service's progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// The number of tasks that should run.
    pub(super) desired: usize,
    /// The number of tasks that are running, or have completed and will not be restarted.
    pub(super) running: usize,
    /// Maps each slot (or node, for a global service) to its task's state and a detail, such as an
    /// error or the progress of an image pull.
    pub(super) places: BTreeMap<Place, (String, String)>,
    /// The number of tasks whose program has been started.
    pub(super) started: usize,
    /// Describes a task that failed and will not be restarted.
    pub(crate) failed: Option<String>,
    /// The number of tasks of earlier specs that still run during an update. The other fields count
    /// only tasks of the newest spec.
    old: usize,
    /// The share of the canary, if the update goes no further than that until it is promoted.
    pub(super) canary: Option<u8>,
    /// How many stable tasks should serve beside that canary.
    stable_desired: usize,
    /// Whether the service is global and has no task on any node.
    pub(crate) is_unplaced: bool,
    /// The latest start of a running task whose slot or node has had one that ended by itself.
    pub(super) restarted: Option<Timestamp>,
    /// Whether a stable task beside a canary lacks the service's bandwidth limit.
    lacks_limit: bool,
    /// Why a task that is to stay will not get that limit soon.
    limit_failure: Option<String>,
}

impl View {
    /// Whether all the tasks that should run are running.
    pub(crate) fn converged(&self) -> bool {
        self.running == self.desired && !self.lacks_limit
    }

    /// Fails if a node cannot set the bandwidth limit, or has not in time.
    pub(crate) fn check_limit(&self) -> Result<(), Stopped> {
        self.limit_failure.clone().map_or(Ok(()), |why| Err(Stopped(why)))
    }

    /// Whether enough tasks run, if those that an unfinished update has yet to replace count too.
    pub(crate) fn has_all_replicas(&self) -> bool {
        self.running + self.old >= self.desired
    }

    /// Says so if the stable version beside a canary lacks tasks.
    pub(super) fn stable_shortfall(&self) -> Option<String> {
        (self.old < self.stable_desired).then(|| {
            format!("{} of {} tasks of the stable version run", self.old, self.stable_desired)
        })
    }

    /// Describes the progress, and names the first slot or node whose task has a problem.
    pub(crate) fn summary(&self) -> String {
        let problem = self.places.iter().find(|(_, (_, err))| !err.is_empty());
        let problem = problem.map(|(place, (_, err))| format!(" ({}: {err})", place.1));
        let old = match self.old {
            0 => String::new(),
            1 => ", and 1 old one".to_owned(),
            old => format!(", and {old} old ones"),
        };
        format!(
            "{} of {} tasks run{old}{}",
            self.running,
            self.desired,
            problem.unwrap_or_default()
        )
    }
}

/// Identifies a slot or a node. The second field is the slot's number or the node's name. The first
/// is its sort key, which puts `2` before `10`. The third is the node's id, because names
/// may repeat.
pub(super) type Place = (Vec<(String, u64)>, String, Option<String>);

fn is_global(service: &Service) -> bool {
    service.spec.pointer("/Mode/Global").is_some_and(|mode| !mode.is_null())
}

/// Fetches the state of the tasks that run a service's current spec.
///
/// With `with_old`, also counts the tasks that still run an earlier spec. That costs a request,
/// and is always done beside a canary.
pub(crate) async fn fetch_view(client: &Client, service: &Service, with_old: bool) -> Result<View> {
    if let Some(run) = &service.job_status {
        let count = |tasks| usize::try_from(tasks).unwrap_or(usize::MAX);
        let desired = count(run.total_tasks);
        let running = count(run.completed_tasks);
        return Ok(View { desired, running, started: running, ..View::default() });
    }

    let status = service.update_status.as_ref();
    let is_unfinished = status.is_some_and(|update| !update.state.ends_with("completed"));
    let mut tasks = tasks_of(client, service, &["_up-to-date=true"]).await?;
    let mut old = Vec::new();
    if is_unfinished && (with_old || has_canary_label(service)) {
        old = tasks_of(client, service, &["_up-to-date=false", "desired-state=running"]).await?;
    }

    let nodes: Vec<Node> = client.get("/nodes").await?;
    let seen = tasks.iter().chain(&old).filter(|task| is_wanted_and_running(task));
    let seen = BTreeSet::from_iter(seen.map(|task| &task.id)).len();
    let unreachable = unreachable_nodes(client, service, &nodes, seen).await?;
    for task in tasks.iter_mut().chain(&mut old) {
        mark_unless_serving(task, &unreachable);
    }

    let replicas = service.spec.pointer("/Mode/Replicated/Replicas").and_then(Value::as_u64);
    let failure = tasks.iter().find_map(limit_failure);
    let mut snapshot = view(tasks, &nodes, replicas);
    snapshot.limit_failure = failure;
    snapshot.old = old.iter().filter(|task| is_running(task)).count();
    snapshot.is_unplaced = snapshot.desired == 0 && is_global(service);

    if let Some(status) = fetch_canary(client, service).await?.filter(|status| !status.promoted) {
        snapshot.desired = status.canary.desired.try_into()?;
        snapshot.canary = Some(status.percent);
        snapshot.lacks_limit = old.iter().any(lacks_limit);
        snapshot.limit_failure =
            snapshot.limit_failure.or_else(|| old.iter().find_map(limit_failure));
        if status.percent < 100 {
            snapshot.stable_desired = status.stable.desired.try_into()?;
        }
    }
    Ok(snapshot)
}

fn has_canary_label(service: &Service) -> bool {
    service.spec["Labels"].get(CANARY_LABEL).is_some()
}

/// Fetches the share and the tasks of the canary that runs now. No connections are counted.
pub(crate) async fn fetch_canary(
    client: &Client,
    service: &Service,
) -> Result<Option<CanaryStatus>> {
    let state = service.update_status.as_ref().map_or("", |update| &update.state);
    if !has_canary_label(service) || !["updating", "paused"].contains(&state) {
        return Ok(None);
    }

    let path = format!("/mesh/service/{}/outcomes?tasks-only=true", service.id);
    Ok(client.find::<ServiceOutcomes>(&path).await?.and_then(|found| found.canary))
}

async fn tasks_of(client: &Client, service: &Service, more: &[&str]) -> Result<Vec<Task>> {
    let mut filters = vec![format!("service={}", service.id)];
    filters.extend(more.iter().map(|filter| (*filter).to_owned()));
    client.get(&format!("/tasks?{}", filter_query(&filters)?)).await
}

fn is_running(task: &Task) -> bool {
    task.status.state == "running"
}

fn is_wanted_and_running(task: &Task) -> bool {
    task.desired_state == "running" && is_running(task)
}

/// Finds the nodes whose tasks may not serve. A crashed node's tasks keep their state, and the node
/// looks like one whose daemon merely restarts. Only the service's own count tells the two apart.
///
/// `seen` is the number of running tasks that the caller has read. The managers may have given a
/// crashed node's task up since, and the caller must not count that one either.
async fn unreachable_nodes<'a>(
    client: &Client,
    service: &Service,
    nodes: &'a [Node],
    seen: usize,
) -> Result<Vec<&'a Node>> {
    let away = Vec::from_iter(nodes.iter().filter(|node| node.status.state != "ready"));
    if away.is_empty() {
        return Ok(away);
    }

    let filter = filter_query(&[format!("id={}", service.id)])?;
    let listed: Vec<Service> = client.get(&format!("/services?status=true&{filter}")).await?;
    let counts = listed.iter().find_map(|service| service.service_status).unwrap_or_default();

    let wanted = tasks_of(client, service, &["desired-state=running"]).await?;
    let reported = wanted.iter().filter(|task| is_running(task)).count().max(seen) as u64;
    Ok(if counts.running_tasks < reported { away } else { Vec::new() })
}

/// Gives a running task that gets no connections a state that says why.
fn mark_unless_serving(task: &mut Task, unreachable: &[&Node]) {
    if !is_running(task) {
        return;
    }

    if let Some(node) = unreachable.iter().find(|node| node.id == task.node_id) {
        task.status.state = "unreachable".to_owned();
        task.status.err = format!("node {} is {}", node.description.hostname, node.status.state);
    } else if task.status.cause == Some(Cause::Unhealthy) {
        task.status.state = "unhealthy".to_owned();
    }
}

/// Whether a task has ended and its restart policy will not replace it.
fn is_final(task: &Task) -> bool {
    let condition = task.spec.restart_policy.as_ref().map_or("", |policy| &policy.condition);
    match task.status.state.as_str() {
        _ if task.status.attempts_spent => true,
        "complete" => ["none", "on-failure"].contains(&condition),
        "failed" | "rejected" => condition == "none",
        _ => false,
    }
}

/// Computes a service's progress from one task per slot or node. Tasks on nodes that are down are
/// ignored.
///
/// If a slot or node has several tasks, this picks the task whose desired state comes first in
/// [`STATES`]. In a tie it prefers a task that has ended and will not be replaced, and then the
/// task that has progressed least.
fn view(tasks: Vec<Task>, nodes: &[Node], replicas: Option<u64>) -> View {
    let up: BTreeSet<&str> =
        nodes.iter().filter(|node| node.status.state != "down").map(|node| &node.id[..]).collect();
    let rank = |state: &str| STATES.iter().position(|known| *known == state).unwrap_or(usize::MAX);
    let running_rank = rank("running");
    let mut chosen: BTreeMap<Place, Task> = BTreeMap::new();
    // The task errors of each slot or node, by creation time. A replacement task that is still
    // waiting has no error of its own, so its predecessor's error is shown.
    let mut failures: BTreeMap<Place, BTreeMap<String, String>> = BTreeMap::new();
    let mut ended = BTreeSet::new();
    for task in tasks {
        if !task.node_id.is_empty() && !up.contains(&task.node_id[..]) {
            continue;
        }
        let name = match task.slot {
            Some(slot) => slot.to_string(),
            None => nodes
                .iter()
                .find(|node| node.id == task.node_id)
                .map_or_else(|| task.node_id.clone(), |node| node.description.hostname.clone()),
        };
        let key =
            |task: &Task| (rank(&task.desired_state), !is_final(task), rank(&task.status.state));
        let place = (natural_key(&name), name, task.slot.is_none().then(|| task.node_id.clone()));
        let failed = matches!(&task.status.state[..], "failed" | "rejected");
        if failed || task.status.state == "complete" {
            ended.insert(place.clone());
        }
        let why = if failed { task.status.err.clone() } else { String::new() };
        failures.entry(place.clone()).or_default().insert(task.created_at.clone(), why);
        if chosen.get(&place).is_none_or(|other| key(&task) < key(other)) {
            chosen.insert(place, task);
        }
    }
    chosen.retain(|_, task| rank(&task.desired_state) <= running_rank || is_final(task));
    let is_up = |task: &&Task| {
        task.status.state == "running" || (task.status.state == "complete" && is_final(task))
    };
    let started = chosen.values().filter(|task| task.status.container_status.is_some()).count();
    let running = chosen.values().filter(is_up).count();
    let failed = chosen.iter().find(|(_, task)| is_final(task) && !is_up(task)).map(
        |((_, name, _), task)| format!("task {name} {}: {}", task.status.state, task.status.err),
    );
    let desired =
        replicas.map_or(chosen.len(), |replicas| usize::try_from(replicas).unwrap_or(usize::MAX));
    let successors = ended.iter().filter_map(|place| chosen.get(place));
    let restarted = successors
        .filter(|task| is_running(task))
        .filter_map(|task| task.status.timestamp.parse::<Timestamp>().ok())
        .max();
    let places = chosen
        .into_iter()
        .map(|(place, task)| {
            let activity = preparation(&task).unwrap_or_default();
            let Task { status, created_at, .. } = task;
            let is_waiting = status.err.is_empty() && status.state != "running";
            let before = failures.get(&place).and_then(|all| all.range(..created_at).next_back());
            let detail = match before {
                Some((_, why)) if is_waiting && !why.is_empty() => {
                    format!("the last task failed: {why}")
                }
                _ if is_waiting => activity,
                _ => status.err,
            };
            (place, (status.state, detail))
        })
        .collect();
    View { desired, running, places, started, failed, restarted, ..View::default() }
}

/// Returns `2/3` for a slot, or the name for a node. After a canary or scaling down, a slot's
/// number may exceed the number of tasks.
pub(super) fn label(place: &Place, view: &View) -> String {
    let name = &place.1;
    match name.parse::<usize>() {
        Ok(slot) if slot <= view.desired => format!("{slot}/{}", view.desired),
        Ok(slot) => format!("task {slot}"),
        Err(_) => name.clone(),
    }
}

pub(super) fn place_status((state, err): &(String, String)) -> String {
    if err.is_empty() { state.clone() } else { format!("{state}: {err}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, state: &str) -> Node {
        let mut node = Node { id: id.into(), ..Node::default() };
        node.status.state = state.into();
        node.description.hostname = format!("host-{id}");
        node
    }

    fn task(slot: Option<u64>, node: &str, desired: &str, state: &str) -> Task {
        let mut task =
            Task { slot, node_id: node.into(), desired_state: desired.into(), ..Task::default() };
        task.status.state = state.into();
        task
    }

    #[test]
    fn nodes_with_one_name_count_separately() {
        let nodes = ["a", "b"].map(|id| Node { id: id.into(), ..node("twin", "ready") });
        let tasks = vec![task(None, "a", "running", "running"), task(None, "b", "running", "new")];
        assert_eq!(view(tasks, &nodes, None).summary(), "1 of 2 tasks run");
    }

    #[test]
    fn a_slot_beyond_the_replicas_is_no_fraction() {
        let tasks = [2, 4].map(|slot| task(Some(slot), "a", "running", "running"));
        let view = view(tasks.into(), &[node("a", "ready")], Some(2));
        assert_eq!(
            Vec::from_iter(view.places.keys().map(|it| label(it, &view))),
            ["2/2", "task 4"]
        );
    }

    #[test]
    fn one_task_per_slot_counts_and_none_of_a_dead_node() {
        let nodes = [node("a", "ready"), node("b", "down")];
        let tasks = vec![
            task(Some(1), "a", "running", "running"),
            task(Some(1), "a", "shutdown", "failed"),
            task(Some(2), "b", "running", "running"),
            task(Some(3), "", "running", "pending"),
            task(Some(4), "a", "shutdown", "running"),
        ];
        let snapshot = view(tasks, &nodes, Some(3));
        assert_eq!((snapshot.running, snapshot.desired), (1, 3));
        let names: Vec<_> = snapshot.places.keys().map(|place| place.1.as_str()).collect();
        assert_eq!(names, ["1", "3"]);
    }

    #[test]
    fn tasks_that_will_not_restart_end_the_wait() {
        let snapshot = |condition: &str, state: &str| {
            let mut task = task(Some(1), "a", "shutdown", state);
            let policy =
                mesh_api::RestartPolicy { condition: condition.into(), ..Default::default() };
            task.spec.restart_policy = Some(policy);
            task.status.err = "exit".into();
            let snapshot = view(vec![task], &[node("a", "ready")], Some(1));
            (snapshot.converged(), snapshot.failed)
        };
        let failed = Some("task 1 failed: exit".to_owned());
        assert_eq!(snapshot("none", "complete"), (true, None));
        assert_eq!(snapshot("on-failure", "complete"), (true, None));
        assert_eq!(snapshot("none", "failed"), (false, failed));
        for (condition, state) in
            [("any", "complete"), ("on-failure", "failed"), ("none", "shutdown")]
        {
            assert_eq!(snapshot(condition, state), (false, None), "{condition} {state}");
        }
    }

    #[test]
    fn a_waiting_task_shows_the_previous_failure() {
        let mut failed = task(Some(1), "a", "shutdown", "failed");
        failed.status.err = "no such program".into();
        failed.created_at = "1".into();
        let next = Task { created_at: "2".into(), ..task(Some(1), "a", "ready", "ready") };
        let snapshot = view(vec![next, failed], &[node("a", "ready")], Some(1));
        assert_eq!(
            snapshot.summary(),
            "0 of 1 tasks run (1: the last task failed: no such program)"
        );
    }

    #[test]
    fn the_summary_counts_old_tasks() {
        let new = vec![task(Some(1), "a", "running", "running")];
        let snapshot = View { old: 2, ..view(new, &[node("a", "ready")], Some(3)) };
        assert_eq!(snapshot.summary(), "1 of 3 tasks run, and 2 old ones");
        assert_eq!(
            View { old: 1, ..snapshot.clone() }.summary(),
            "1 of 3 tasks run, and 1 old one"
        );
        assert!(!snapshot.converged());
    }

    #[test]
    fn pull_progress_is_shown() {
        let mut pulls = task(Some(1), "a", "running", "preparing");
        pulls.spec.container_spec =
            Some(mesh_api::ContainerSpec { image: "a:1@sha256:0".into(), ..Default::default() });
        let mut snapshot = |message: &str| {
            pulls.status.message = message.into();
            let snapshot = view(vec![pulls.clone()], &[node("a", "ready")], Some(1));
            snapshot.places.values().map(place_status).collect::<String>()
        };
        assert_eq!(snapshot("preparing"), "preparing");
        assert_eq!(snapshot("pulling a:1@sha256:0"), "preparing: pulling");
        let progress = "0 of 1 layers, 4MiB of 39MiB";
        let detail = snapshot(&format!("pulling a:1@sha256:0: {progress}"));
        assert_eq!(detail, format!("preparing: pulling: {progress}"));
    }

    #[test]
    fn a_global_service_expects_all_its_current_tasks() {
        let nodes = [node("a", "ready"), node("b", "ready")];
        let tasks =
            vec![task(None, "a", "running", "running"), task(None, "b", "running", "starting")];
        let snapshot = view(tasks, &nodes, None);
        assert_eq!((snapshot.running, snapshot.desired), (1, 2));
        assert_eq!(snapshot.places.keys().next().map(|place| place.1.as_str()), Some("host-a"));
    }
}
