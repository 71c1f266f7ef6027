//! Waits until a service's tasks run and shows the progress: as bars on a terminal, and as lines
//! otherwise. As in the Docker CLI, a service has converged when all its desired tasks run.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal as _,
    time::Duration,
};

use anyhow::{Result, anyhow, bail};
use clap::Args;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use mesh_api::{Node, Service, ServiceOutcomes, Task, UpdateStatus};
use mesh_types::{canary::CANARY_LABEL, error_chain};
use serde_json::Value;
use tokio::{task::JoinSet, time::Instant};

use super::{
    job,
    task_state::{POLL_INTERVAL, preparation},
};
use crate::{
    client::{Client, filter_query},
    output::{escaped, natural_key, note, print_line, warning},
    warnings,
};

/// How long tasks must keep running before the service counts as stable, unless the service sets
/// its own monitor period.
const MONITOR: Duration = Duration::from_secs(5);
/// With more tasks than this, only the overall progress is shown.
const LINES_MAX: usize = 20;
/// The states that a successful task goes through, in order.
const STATES: [&str; 9] = [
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

/// Flags that control how commands wait for tasks.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitArgs {
    /// Do not wait for the tasks to converge
    #[arg(short, long)]
    detach: bool,
    /// Do not show progress
    #[arg(short, long)]
    quiet: bool,
    /// Do not pin the image to a digest; each node resolves the tag itself
    #[arg(long)]
    pub(super) no_resolve_image: bool,
}

/// A snapshot of a service's progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct View {
    /// The number of tasks that should run.
    desired: usize,
    /// The number of tasks that are running, or have completed and will not be restarted.
    running: usize,
    /// Maps each slot (or node, for a global service) to its task's state and a detail, such as an
    /// error or the progress of an image pull.
    places: BTreeMap<Place, (String, String)>,
    /// The number of tasks whose program has been started.
    started: usize,
    /// Describes a task that failed and will not be restarted.
    pub(crate) failed: Option<String>,
    /// The number of tasks of earlier specs that still run during an update. The other fields count
    /// only tasks of the newest spec.
    old: usize,
    /// The share of the canary, if the update goes no further than that until it is promoted.
    canary: Option<u8>,
}

impl View {
    /// Whether all the tasks that should run are running.
    pub(crate) fn converged(&self) -> bool {
        self.running == self.desired
    }

    /// Whether enough tasks run, if those that an unfinished update has yet to replace count too.
    pub(crate) fn has_all_replicas(&self) -> bool {
        self.running + self.old >= self.desired
    }

    /// How many tasks were running when their nodes last reported.
    pub(crate) fn reported_running(&self) -> u64 {
        self.places.values().filter(|(state, _)| state == "running").count() as u64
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
type Place = (Vec<(String, u64)>, String, Option<String>);

/// The outcome to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The tasks of the submitted spec run.
    Update,
    /// The tasks of the previous spec run.
    Rollback,
}

/// Prints the warnings from a daemon's response on standard error.
pub(super) fn warn(warnings: &Value) {
    warnings.as_array().into_iter().flatten().filter_map(Value::as_str).for_each(warning);
}

/// Waits until the service has converged and is stable, unless `--detach` was given. Ctrl-C ends
/// the wait but does not affect the service.
pub(crate) async fn wait(client: &Client, id: &str, goal: Goal, args: WaitArgs) -> Result<()> {
    if args.detach {
        return Ok(());
    }
    until_ctrl_c(id, converge(client, id, goal, Reporter::new(args.quiet))).await
}

/// Waits for several services concurrently. Each must stay stable for a while, and in sequence
/// those waits would add up.
pub(crate) async fn wait_for_all(
    client: &Client,
    services: Vec<(String, Goal)>,
    quiet: bool,
) -> Result<()> {
    let mut is_waiting = JoinSet::new();
    for (name, goal) in services {
        let client = client.clone();
        is_waiting.spawn(async move {
            let converged = converge(&client, &name, goal, Reporter::summary(&name, quiet));
            converged.await.map_err(|err| anyhow!("{name}: {}", error_chain(&err)))
        });
    }
    let all = async {
        while let Some(result) = is_waiting.join_next().await {
            result??;
        }
        Ok(())
    };
    until_ctrl_c("SERVICE", all).await
}

/// Waits until all tasks of a service's current spec have reached `state`, which is one of
/// [`STATES`].
pub(crate) async fn wait_for_state(
    client: &Client,
    name: &str,
    goal: Goal,
    state: &str,
    timeout: Duration,
    quiet: bool,
) -> Result<()> {
    let (mut reporter, started) = (Reporter::summary(name, quiet), Instant::now());
    let target_states: Vec<_> = STATES.into_iter().skip_while(|known| *known != state).collect();
    loop {
        let service: Service = client.get(&format!("/services/{name}")).await?;
        if service.job_status.is_some() {
            let mut last = String::new();
            let report = |line: String| {
                last.clone_from(&line);
                reporter.line(line)
            };
            let result =
                tokio::time::timeout(timeout, job::wait(client, name, &target_states, report))
                    .await;
            return result.map_err(|_| anyhow!("after {} s, {last}", timeout.as_secs_f64()))?;
        }
        let view = fetch_view(client, &service, reporter.shows_old()).await?;
        let update = Update::from_status(service.update_status.as_ref(), goal)?;
        let reached =
            view.places.values().filter(|(state, _)| target_states.contains(&&state[..])).count();
        let unplaced = view.desired == 0 && is_global(&service);
        // Keep waiting while an update is in progress, because it may still be rolled back.
        let rests = update != Update::InProgress || view.canary.is_some();
        if reached.min(view.started) >= view.desired && !unplaced && rests {
            return Ok(());
        }
        reporter.view(&view)?;
        if let Some(failed) = view.failed {
            bail!(failed);
        }
        if started.elapsed() >= timeout {
            bail!("after {} s, {}", timeout.as_secs_f64(), view.summary());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn until_ctrl_c(id: &str, wait: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::select! {
        result = wait => result,
        _ = tokio::signal::ctrl_c() => {
            note("Operation continuing in background.");
            note(format!("Use `meshctl service ps {id}` to check progress."));
            Ok(())
        }
    }
}

/// Waits for a service, and then warns of a second copy of its data. Even an update that has failed
/// may have made one.
async fn converge(client: &Client, id: &str, goal: Goal, reporter: Reporter) -> Result<()> {
    let mut has_mounts = false;
    let result = poll_until_stable(client, id, goal, reporter, &mut has_mounts).await;

    if has_mounts {
        warnings::print_volume_copies(client, id).await;
    }
    result
}

async fn poll_until_stable(
    client: &Client,
    id: &str,
    goal: Goal,
    mut reporter: Reporter,
    has_mounts: &mut bool,
) -> Result<()> {
    let mut stable_since: Option<Instant> = None;
    // Remember the reason for a rollback, because only a canary's final message repeats it.
    let mut cause = String::new();
    loop {
        let service: Service = client.get(&format!("/services/{id}?insertDefaults=false")).await?;
        *has_mounts |= service.spec.pointer("/TaskTemplate/ContainerSpec/Mounts/0").is_some();

        if let Some(run) = &service.job_status {
            reporter.bars = None;
            if !run.next_execution.is_empty() {
                return reporter.line(format!("job scheduled for {}", run.next_execution));
            }
            return job::wait(client, id, &["complete"], |line| reporter.line(line)).await;
        }
        let view = fetch_view(client, &service, reporter.shows_old()).await?;
        let status = service.update_status.as_ref();
        if let Some(status) = status.filter(|status| status.state == "rollback_started") {
            cause = format!(" ({})", status.message);
        } else if status.is_some_and(|status| cause == format!(" ({})", status.message)) {
            cause.clear();
        }
        let update =
            Update::from_status(status, goal).map_err(|error| anyhow!("{error}{cause}"))?;
        reporter.update(status)?;
        reporter.view(&view)?;
        if let Some(failed) = &view.failed {
            bail!(
                "{failed}; it is not started again: see --restart-condition and \
                 --restart-max-attempts"
            );
        }
        let converged = view.running == view.desired && (view.desired > 0 || !is_global(&service));
        if converged && (update != Update::InProgress || view.canary.is_some()) {
            // The leader completes an update only after it has watched the new tasks for failures,
            // so there is no need to watch them again.
            let done = update == Update::Complete && stable_since.is_none();
            let monitor = if done { Duration::ZERO } else { monitor(&service) };
            let since = *stable_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= monitor {
                let Some(percent) = view.canary else { return reporter.converged(id) };
                let name = service.spec["Name"].as_str().unwrap_or(id);
                return reporter.line(format!(
                    "the canary gets {percent}% of new connections: see `meshctl service canary \
                     {name}`"
                ));
            }
            if !monitor.is_zero() {
                reporter.verify(monitor)?;
            }
        } else if stable_since.take().is_some() {
            reporter.line("verify: Detected task failure".to_owned())?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The state of an update, as the leader reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Update {
    /// The leader reports no update state that meshctl knows, so progress is judged by the tasks
    /// alone.
    Unknown,
    /// Tasks are being replaced.
    InProgress,
    /// All tasks have been replaced.
    Complete,
}

impl Update {
    /// Returns an error if the update was paused, or was rolled back when that was not the goal.
    fn from_status(status: Option<&UpdateStatus>, goal: Goal) -> Result<Self> {
        let Some(status) = status else { return Ok(Self::Unknown) };
        match status.state.as_str() {
            "updating" | "rollback_started" => Ok(Self::InProgress),
            "completed" => Ok(Self::Complete),
            "rollback_completed" if goal == Goal::Rollback => Ok(Self::Complete),
            "rollback_completed" => bail!("service rolled back: {}", status.message),
            "rollback_paused" => bail!("service rollback paused: {}", status.message),
            "paused" => bail!("service update paused: {}", status.message),
            _ => Ok(Self::Unknown),
        }
    }
}

fn is_global(service: &Service) -> bool {
    service.spec.pointer("/Mode/Global").is_some_and(|mode| !mode.is_null())
}

fn monitor(service: &Service) -> Duration {
    let nanos = service.spec.pointer("/UpdateConfig/Monitor").and_then(Value::as_u64);
    nanos.filter(|nanos| *nanos > 0).map_or(MONITOR, Duration::from_nanos)
}

/// Fetches the state of the tasks that run a service's current spec.
///
/// With `with_old`, also counts the tasks that still run an earlier spec. This is optional because
/// it costs another request, and only [`View::summary`] shows the count.
pub(crate) async fn fetch_view(client: &Client, service: &Service, with_old: bool) -> Result<View> {
    if let Some(run) = &service.job_status {
        let count = |tasks| usize::try_from(tasks).unwrap_or(usize::MAX);
        let (desired, running) = (count(run.total_tasks), count(run.completed_tasks));
        return Ok(View {
            desired,
            running,
            places: BTreeMap::new(),
            started: running,
            failed: None,
            old: 0,
            canary: None,
        });
    }
    let filters = [format!("service={}", service.id), "_up-to-date=true".to_owned()];
    let tasks: Vec<Task> = client.get(&format!("/tasks?{}", filter_query(&filters)?)).await?;
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let replicas = service.spec.pointer("/Mode/Replicated/Replicas").and_then(Value::as_u64);
    let mut snapshot = view(tasks, &nodes, replicas);
    if service.spec["Labels"].get(CANARY_LABEL).is_some() {
        let path = format!("/mesh/service/{}/outcomes?tasks-only=true", service.id);
        let canary = client.get_if_known::<ServiceOutcomes>(&path).await?.canary;
        if let Some(status) = canary.filter(|status| !status.promoted) {
            (snapshot.desired, snapshot.canary) =
                (status.canary.desired.try_into()?, Some(status.percent));
        }
    }
    let status = service.update_status.as_ref();
    if with_old && status.is_some_and(|update| !update.state.ends_with("completed")) {
        let filters = [
            format!("service={}", service.id),
            "_up-to-date=false".to_owned(),
            "desired-state=running".to_owned(),
        ];
        let old: Vec<Task> = client.get(&format!("/tasks?{}", filter_query(&filters)?)).await?;
        snapshot.old = old.iter().filter(|task| task.status.state == "running").count();
    }
    Ok(snapshot)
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
    View { desired, running, places, started, failed, old: 0, canary: None }
}

/// Displays progress.
#[derive(Default)]
struct Reporter {
    /// The service's name, if several services are shown. Each change then prints one line that
    /// starts with this name.
    name: Option<String>,
    quiet: bool,
    bars: Option<Bars>,
    last: Option<View>,
    /// The summaries that were printed since the number of running tasks last changed. Tasks that
    /// keep failing cycle through the same few.
    printed: BTreeSet<String>,
    verifying: bool,
    rolling_back: bool,
}

struct Bars {
    all: MultiProgress,
    overall: ProgressBar,
    places: BTreeMap<Place, ProgressBar>,
}

impl Reporter {
    fn new(quiet: bool) -> Self {
        let bars = (!quiet && std::io::stdout().is_terminal()).then(|| {
            let all = MultiProgress::new();
            let overall = all.add(ProgressBar::new(0));
            overall.set_style(style("overall progress: {pos} out of {len} tasks"));
            Bars { all, overall, places: BTreeMap::new() }
        });
        Self { quiet, bars, ..Self::default() }
    }

    fn summary(name: &str, quiet: bool) -> Self {
        Self { name: Some(name.to_owned()), quiet, ..Self::default() }
    }

    /// Whether this display prints [`View::summary`], which needs the count of tasks of earlier
    /// specs.
    fn shows_old(&self) -> bool {
        self.name.is_some() && !self.quiet
    }

    fn line(&self, text: String) -> Result<()> {
        match &self.bars {
            _ if self.quiet => Ok(()),
            // Ignore errors: a closed terminal does not mean that the service failed.
            Some(bars) => {
                let _ = bars.all.println(escaped(&text));
                Ok(())
            }
            None => match &self.name {
                Some(name) => print_line(format!("{name}: {text}")),
                None => print_line(text),
            },
        }
    }

    fn update(&mut self, status: Option<&UpdateStatus>) -> Result<()> {
        match status {
            Some(status) if status.state == "rollback_started" => {
                if std::mem::replace(&mut self.rolling_back, true) {
                    return Ok(());
                }
                self.line(format!("rollback: {}", status.message))
            }
            _ => Ok(()),
        }
    }

    fn view(&mut self, view: &View) -> Result<()> {
        if self.quiet || self.last.as_ref() == Some(view) {
            return Ok(());
        }
        match &mut self.bars {
            Some(bars) => bars.update(view),
            None => self.print(view)?,
        }
        self.last = Some(view.clone());
        Ok(())
    }

    /// Prints the changes since the last poll.
    fn print(&mut self, view: &View) -> Result<()> {
        let last = self.last.as_ref();
        if self.name.is_some() {
            if last.is_some_and(|last| last.running != view.running) {
                self.printed.clear();
            }
            let is_new = self.printed.insert(view.summary());
            return if is_new { self.line(view.summary()) } else { Ok(()) };
        }
        if last.is_none_or(|last| (last.running, last.desired) != (view.running, view.desired)) {
            self.line(format!("overall progress: {} out of {} tasks", view.running, view.desired))?;
        }
        if view.places.len() > LINES_MAX {
            return Ok(());
        }
        for (place, status) in &view.places {
            if last.and_then(|last| last.places.get(place)) != Some(status) {
                self.line(format!("{}: {}", label(place, view), place_status(status)))?;
            }
        }
        Ok(())
    }

    fn verify(&mut self, monitor: Duration) -> Result<()> {
        if std::mem::replace(&mut self.verifying, true) {
            return Ok(());
        }
        self.line(format!(
            "verify: Waiting {} seconds to verify that tasks are stable...",
            monitor.as_secs_f64()
        ))
    }

    fn converged(&self, id: &str) -> Result<()> {
        if let Some(bars) = &self.bars {
            bars.places.values().chain([&bars.overall]).for_each(ProgressBar::abandon);
        }
        self.line(format!("verify: Service {id} converged"))
    }
}

impl Bars {
    fn update(&mut self, view: &View) {
        self.overall.set_length(view.desired as u64);
        self.overall.set_position(view.running as u64);
        if view.places.len() > LINES_MAX {
            return;
        }
        let stale: Vec<_> =
            self.places.keys().filter(|place| !view.places.contains_key(*place)).cloned().collect();
        for place in stale {
            if let Some(bar) = self.places.remove(&place) {
                self.all.remove(&bar);
            }
        }
        for (place, status) in &view.places {
            let bar = self.places.entry(place.clone()).or_insert_with(|| {
                let bar = self.all.add(ProgressBar::new(STATES.len() as u64 - 1));
                bar.set_style(style("{prefix}: [{bar:36.=>}] {msg}"));
                bar
            });
            let rank = STATES.iter().position(|known| *known == status.0).unwrap_or(0);
            bar.set_prefix(escaped(&label(place, view)));
            bar.set_position(rank as u64 + 1);
            bar.set_message(escaped(&place_status(status)));
        }
    }
}

/// Returns `2/3` for a slot, or the name for a node. After a canary or scaling down, a slot's
/// number may exceed the number of tasks.
fn label(place: &Place, view: &View) -> String {
    let name = &place.1;
    match name.parse::<usize>() {
        Ok(slot) if slot <= view.desired => format!("{slot}/{}", view.desired),
        Ok(slot) => format!("task {slot}"),
        Err(_) => name.clone(),
    }
}

fn place_status((state, err): &(String, String)) -> String {
    if err.is_empty() { state.clone() } else { format!("{state}: {err}") }
}

/// Builds a progress bar's style. Falls back to indicatif's default if `template` does not parse,
/// which should not happen because callers pass constants.
fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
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

    #[test]
    fn the_update_status_ends_the_wait() {
        let update = |state: &str, goal| {
            let status = UpdateStatus {
                state: state.into(),
                message: "m".into(),
                ..UpdateStatus::default()
            };
            Update::from_status(Some(&status), goal).map_err(|err| err.to_string())
        };
        assert_eq!(Update::from_status(None, Goal::Update).unwrap(), Update::Unknown);
        assert_eq!(update("updating", Goal::Update), Ok(Update::InProgress));
        assert_eq!(update("completed", Goal::Update), Ok(Update::Complete));
        assert_eq!(update("paused", Goal::Update), Err("service update paused: m".into()));
        assert_eq!(update("rollback_started", Goal::Update), Ok(Update::InProgress));
        assert_eq!(
            update("rollback_completed", Goal::Update),
            Err("service rolled back: m".into())
        );
        assert_eq!(update("rollback_completed", Goal::Rollback), Ok(Update::Complete));
        assert_eq!(
            update("rollback_paused", Goal::Rollback),
            Err("service rollback paused: m".into())
        );
    }
}
