//! `meshctl wait`: lets a script wait until services or nodes meet a condition.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Subcommand, ValueEnum};
use mesh_api::{InspectedService, Node, Task};
use mesh_types::error_chain;
use tokio::time::Instant;

use crate::{
    client::{Client, escape, is_missing},
    flags::duration,
    output::print_line,
    service::{
        job::{self, Run},
        release::{self, Goal, Release, Stopped, Update},
        verdict::{self, Undecided},
        view::fetch_view,
    },
};

/// How often the condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The further pause after an open verdict, because each verdict asks all nodes.
const VERDICT_PAUSE: Duration = Duration::from_millis(800);

/// Wait until services or nodes meet a condition.
///
/// Exit status: 0 once all of them meet the condition; 124 after --timeout; 1 if the condition
/// cannot be met (an update that is paused, rolled back or replaced; an unknown object) or the
/// daemon cannot be reached; 125 for a usage error.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Wait for services
    Service(ServiceArgs),
    /// Wait for nodes
    Node(NodeArgs),
}

#[derive(Debug, Args)]
struct TimeoutArgs {
    /// Give up after this long; 0 waits forever
    #[arg(long, value_parser = duration, default_value = "5m", value_name = "DURATION")]
    timeout: u64,
    /// Print nothing
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    /// The condition to wait for
    #[arg(long = "for", value_enum, default_value = "converged", value_name = "CONDITION")]
    condition: ServiceCondition,
    #[command(flatten)]
    options: TimeoutArgs,
    /// Names or ids
    #[arg(required = true)]
    services: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct NodeArgs {
    /// The condition to wait for
    #[arg(long = "for", value_enum, default_value = "ready", value_name = "CONDITION")]
    condition: NodeCondition,
    #[command(flatten)]
    options: TimeoutArgs,
    /// Names or ids
    #[arg(required = true)]
    nodes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ServiceCondition {
    /// All tasks run the current spec on reachable nodes, and no update is in progress or has
    /// failed; for a job, it has completed
    Converged,
    /// Converged, and the last update was not rolled back, not even on request
    Updated,
    /// The canary's verdict is good; without a canary, the same as `updated`
    Good,
    /// The service no longer exists, and all its tasks have stopped
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum NodeCondition {
    /// The node is reachable
    Ready,
    /// The node is down or disconnected
    Down,
    /// The node's availability is drain, and it runs no tasks
    Drained,
    /// The node is a manager that the other managers can reach
    Manager,
    /// The node is a worker
    Worker,
    /// The node is not in the cluster
    Removed,
}

/// The condition was not met in time. The exit status is 124, as with timeout(1).
#[derive(Debug)]
pub(crate) struct TimedOut(String);

impl std::fmt::Display for TimedOut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TimedOut {}

/// The result of one poll.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    /// The condition is not met yet. The text says what is missing.
    NotYet(String),
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Service(args) if args.condition == ServiceCondition::Removed => {
            let deadline = Deadline::new(args.options.timeout);
            for name in &args.services {
                let mut id = None;
                let poll = async || removal(client, name, &mut id).await;
                poll_until(&format!("service {name}"), &args.options, deadline, poll).await?;
            }
        }
        Command::Service(args) => {
            let deadline = Deadline::new(args.options.timeout);

            // All are read first, because one may be rolled back during the wait for another.
            let mut releases = Vec::new();
            for name in &args.services {
                let found = release::inspect(client, name).await?;
                releases.push(current_release(name, found, args.condition)?);
            }

            for (name, mut release) in args.services.iter().zip(releases) {
                let poll = async || service(client, &mut release, args.condition).await;
                poll_until(&format!("service {name}"), &args.options, deadline, poll).await?;
            }
        }
        Command::Node(args) => {
            let deadline = Deadline::new(args.options.timeout);
            for name in &args.nodes {
                let poll = async || node(client, name, args.condition).await;
                poll_until(&format!("node {name}"), &args.options, deadline, poll).await?;
            }
        }
    }
    Ok(())
}

/// The time at which the wait ends, or `None` to wait forever.
#[derive(Debug, Clone, Copy)]
struct Deadline(Option<Instant>);

impl Deadline {
    fn new(nanos: u64) -> Self {
        Self((nanos > 0).then(|| Instant::now() + Duration::from_nanos(nanos)))
    }

    fn has_passed(self) -> bool {
        self.0.is_some_and(|end| Instant::now() >= end)
    }
}

async fn poll_until(
    subject: &str,
    options: &TimeoutArgs,
    deadline: Deadline,
    mut poll: impl AsyncFnMut() -> Result<Outcome>,
) -> Result<()> {
    let mut last = String::new();
    loop {
        let missing = match poll().await {
            Ok(Outcome::Done) if options.quiet => return Ok(()),
            Ok(Outcome::Done) => return print_line(format!("{subject}: done")),
            Ok(Outcome::NotYet(missing)) => missing,
            // An earlier poll succeeded, so this error is probably brief, as during a leader
            // election. Keep waiting.
            Err(err) if !last.is_empty() && is_transient(&err) => error_chain(&err),
            Err(err) => return Err(err),
        };
        if missing != last && !options.quiet {
            print_line(format!("{subject}: {missing}"))?;
        }
        last = missing;
        if deadline.has_passed() {
            let waited = Duration::from_nanos(options.timeout).as_secs_f64();
            bail!(TimedOut(format!(
                "{subject} did not meet the condition within {waited} s: {last}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a failed poll is worth retrying.
fn is_transient(err: &anyhow::Error) -> bool {
    match err.downcast_ref::<crate::client::Refused>() {
        Some(refused) => refused.status.is_server_error(),
        None => !err.is::<Stopped>(),
    }
}

/// Chooses what to wait for. `converged` accepts a rollback that was asked for.
fn current_release(
    name: &str,
    found: InspectedService,
    condition: ServiceCondition,
) -> Result<Release> {
    if let Some(reason) = release::failed_update(&found) {
        bail!(
            "the last update of service {name} was rolled back: {reason}; fix the cause and \
             update it again, or keep this version with `meshctl service update {name}`; `meshctl \
             service ps {name}` shows the errors of its tasks"
        );
    }

    let is_accepted =
        condition == ServiceCondition::Converged && release::is_rollback_requested(&found);
    Ok(Release::of(found.service, if is_accepted { Goal::Rollback } else { Goal::Update }))
}

async fn service(
    client: &Client,
    release: &mut Release,
    condition: ServiceCondition,
) -> Result<Outcome> {
    let name = release.name.clone();
    let (current, update) = match release.poll(client).await {
        Err(err) if err.is::<Stopped>() => bail!(Stopped(format!("{name}: {err}"))),
        polled => polled?,
    };
    match job::current_run(client, &current).await? {
        Some(Run::InProgress(message)) => return Ok(Outcome::NotYet(message)),
        Some(Run::Complete) => return Ok(Outcome::Done),
        Some(Run::Failed(why)) => bail!(Stopped(why)),
        None => {}
    }

    let status = current.update_status.clone().unwrap_or_default();
    if condition != ServiceCondition::Converged && status.state == "rollback_started" {
        bail!(Stopped(format!("the update of {name} is being rolled back: {}", status.message)));
    }
    if condition == ServiceCondition::Good
        && let Some(outcome) = canary(client, &current.id).await?
    {
        return Ok(outcome);
    }

    let view = fetch_view(client, &current, true).await?;
    view.check_limit()?;
    if update == Update::InProgress {
        return Ok(Outcome::NotYet(format!("{}, {}", status.state, view.summary())));
    }
    if !view.converged()
        && let Some(failed) = &view.failed
    {
        bail!(Stopped(format!("{name}: {failed}; it is not started again")));
    }

    Ok(if view.is_unplaced {
        Outcome::NotYet("no node is eligible yet".to_owned())
    } else if view.converged() {
        release.restarts.recent(&current, &view).map_or(Outcome::Done, Outcome::NotYet)
    } else {
        Outcome::NotYet(view.summary())
    })
}

/// Checks the verdict. Returns `None` if no canary runs.
async fn canary(client: &Client, id: &str) -> Result<Option<Outcome>> {
    let found = verdict::fetch(client, id).await?;
    if found.canary.is_none() {
        return Ok(None);
    }

    match verdict::require_good(client, &found).await {
        Err(err) if err.is::<Undecided>() => {
            tokio::time::sleep(VERDICT_PAUSE).await;
            Ok(Some(Outcome::NotYet(err.to_string())))
        }
        result => result.map(|()| Some(Outcome::Done)),
    }
}

/// `id` remembers the service, so that its tasks can be found once it is gone.
async fn removal(client: &Client, name: &str, id: &mut Option<String>) -> Result<Outcome> {
    match release::fetch(client, name).await {
        Err(err) if is_missing(&err) => match id {
            Some(id) => check_tasks_ended(client, id).await,
            None => Ok(Outcome::Done),
        },
        current => {
            *id = Some(current?.id);
            Ok(Outcome::NotYet("it exists".to_owned()))
        }
    }
}

/// Checks whether the tasks of a removed service have ended.
async fn check_tasks_ended(client: &Client, id: &str) -> Result<Outcome> {
    let tasks: Vec<Task> = client.get("/tasks").await?;
    let active = tasks.iter().filter(|task| task.service_id == id && is_active(task)).count();
    Ok(if active == 0 {
        Outcome::Done
    } else {
        Outcome::NotYet(format!("{active} of its tasks are still stopping"))
    })
}

fn is_active(task: &Task) -> bool {
    !matches!(
        &task.status.state[..],
        "complete" | "shutdown" | "failed" | "rejected" | "remove" | "orphaned"
    )
}

async fn node(client: &Client, name: &str, condition: NodeCondition) -> Result<Outcome> {
    let current: Node = match client.get(&format!("/nodes/{}", escape(name))).await {
        Err(err) if condition == NodeCondition::Removed && is_missing(&err) => {
            return Ok(Outcome::Done);
        }
        current => current?,
    };
    let tasks: Vec<Task> = match condition {
        NodeCondition::Drained => client.get("/tasks").await?,
        _ => Vec::new(),
    };
    Ok(check_node(&current, &tasks, condition))
}

fn check_node(node: &Node, tasks: &[Task], condition: NodeCondition) -> Outcome {
    let reachability = node.manager_status.as_ref().map(|status| &status.reachability[..]);
    let running = tasks.iter().filter(|task| task.node_id == node.id && is_active(task)).count();
    let (done, missing) = match condition {
        NodeCondition::Ready => {
            (node.status.state == "ready", format!("it is {}", node.status.state))
        }
        NodeCondition::Down => {
            let is_down = matches!(&node.status.state[..], "down" | "disconnected");
            (is_down, format!("it is {}", node.status.state))
        }
        NodeCondition::Drained if node.spec.availability != "drain" => {
            (false, format!("its availability is {}", node.spec.availability))
        }
        NodeCondition::Drained if running == 1 => (false, "it runs 1 task".to_owned()),
        NodeCondition::Drained => (running == 0, format!("it runs {running} tasks")),
        NodeCondition::Manager => {
            let reachability = reachability.unwrap_or("not a manager");
            (reachability == "reachable", format!("it is {reachability}"))
        }
        NodeCondition::Worker => {
            (reachability.is_none() && node.spec.role == "worker", "it is a manager".to_owned())
        }
        NodeCondition::Removed => (false, "it is in the cluster".to_owned()),
    };
    if done { Outcome::Done } else { Outcome::NotYet(missing) }
}

#[cfg(test)]
mod tests {
    use mesh_api::ManagerStatus;

    use super::*;

    fn node(state: &str, availability: &str) -> Node {
        let mut node = Node { id: "n1".into(), ..Node::default() };
        node.status.state = state.into();
        node.spec.availability = availability.into();
        node.spec.role = "worker".into();
        node
    }

    fn task(node: &str, state: &str) -> Task {
        let mut task = Task { node_id: node.into(), ..Task::default() };
        task.status.state = state.into();
        task
    }

    fn missing(outcome: Outcome) -> String {
        match outcome {
            Outcome::Done => "done".to_owned(),
            Outcome::NotYet(missing) => missing,
        }
    }

    #[test]
    fn nodes_are_checked_against_the_condition() {
        use NodeCondition as C;
        let check =
            |node: &Node, tasks: &[Task], condition| missing(check_node(node, tasks, condition));
        assert_eq!(check(&node("ready", "active"), &[], C::Ready), "done");
        assert_eq!(check(&node("ready", "active"), &[], C::Down), "it is ready");
        assert_eq!(check(&node("down", "active"), &[], C::Down), "done");
        assert_eq!(check(&node("disconnected", "active"), &[], C::Down), "done");
        let tasks = [task("n1", "running"), task("n1", "shutdown"), task("n2", "running")];
        let drained = node("ready", "drain");
        assert_eq!(check(&node("ready", "active"), &[], C::Drained), "its availability is active");
        assert_eq!(check(&drained, &tasks, C::Drained), "it runs 1 task");
        assert_eq!(check(&drained, &tasks[1..], C::Drained), "done");
        assert_eq!(check(&drained, &[], C::Removed), "it is in the cluster");
        assert_eq!(check(&drained, &[], C::Worker), "done");
        assert_eq!(check(&drained, &[], C::Manager), "it is not a manager");
        let mut manager = drained;
        let status = ManagerStatus { reachability: "reachable".into(), ..ManagerStatus::default() };
        manager.manager_status = Some(status);
        assert_eq!(check(&manager, &[], C::Manager), "done");
        assert_eq!(check(&manager, &[], C::Worker), "it is a manager");
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        assert!(!is_transient(&Stopped(String::new()).into()));
        assert!(is_transient(&anyhow::anyhow!("the connection broke")));
        let refused = |status| {
            is_transient(
                &crate::client::Refused { status, message: String::new(), cause: None }.into(),
            )
        };
        assert!(refused(http::StatusCode::SERVICE_UNAVAILABLE));
        assert!(!refused(http::StatusCode::NOT_FOUND));
    }
}
