//! `depends_on`: sorts a stack's services for deployment, and waits for their dependencies.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use anyhow::{Result, anyhow, bail};
use mesh_types::{error_chain, label_keys::SCHEDULE_LABEL};

use super::yaml::Node;
use crate::{
    client::Client,
    output::{print_line, warning},
    service::{progress, release::Release},
    usage_errors::did_you_mean,
};

/// The state that all tasks of a service must reach before its dependents are deployed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    Started,
    Healthy,
    Completed,
}

impl Condition {
    /// The first task state that meets this condition. A task is `starting` until its health check
    /// passes.
    pub(super) fn state(self) -> &'static str {
        match self {
            Self::Started => "starting",
            Self::Healthy => "running",
            Self::Completed => "complete",
        }
    }
}

impl FromStr for Condition {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "service_started" => Ok(Self::Started),
            "service_healthy" => Ok(Self::Healthy),
            "service_completed_successfully" => Ok(Self::Completed),
            _ => Err(format!(
                "`{text}` is not a condition: use service_started, service_healthy or \
                 service_completed_successfully"
            )),
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Started => "started",
            Self::Healthy => "healthy",
            Self::Completed => "completed",
        })
    }
}

/// One entry of `depends_on`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Dependency {
    /// The dependency's name in the file.
    pub(super) service: String,
    pub(super) condition: Condition,
    /// If false, a dependency that fails to meet its condition causes only a warning.
    pub(super) required: bool,
}

/// A service's name in the file, and its dependencies.
pub(super) type Step = (String, Vec<Dependency>);

/// Sorts the services so that each comes after its dependencies. Services without dependencies come
/// first.
pub(super) fn order(file: &Node) -> Result<Vec<Step>> {
    let Some(services) = file.get("services") else { return Ok(Vec::new()) };
    let mut waiting = Vec::new();
    for (name, service) in services.fields() {
        waiting.push((name.clone(), dependencies(name, service, services)?));
    }
    let mut steps = Vec::new();
    while !waiting.is_empty() {
        let blockers = blockers(&waiting);
        if blockers.len() == waiting.len() {
            let cycle = cycle(&blockers);
            let first = cycle.first().and_then(|name| services.get(name)?.get("depends_on"));
            let at = &first.unwrap_or(services).at;
            bail!("{at}: depends_on has a cycle, {}: remove one entry", cycle.join(" -> "));
        }
        steps.extend(waiting.extract_if(.., |(name, _)| !blockers.contains_key(name)));
    }
    Ok(steps)
}

/// Finds the services that cannot be deployed yet, because one of their dependencies is still in
/// `waiting`. Maps each of them to the first such dependency.
fn blockers(waiting: &[Step]) -> BTreeMap<String, String> {
    let all: BTreeMap<_, _> = waiting.iter().map(|(name, needs)| (name, needs)).collect();
    let blocker = |(name, needs): &Step| {
        let need = needs.iter().find(|need| all.contains_key(&need.service))?;
        Some((name.clone(), need.service.clone()))
    };
    waiting.iter().filter_map(blocker).collect()
}

/// Finds a dependency cycle by following `blockers` until a name repeats. `blockers` maps each
/// service to a service that it waits for.
fn cycle(blockers: &BTreeMap<String, String>) -> Vec<&str> {
    let mut path = Vec::new();
    for name in std::iter::successors(blockers.keys().next(), |name| blockers.get(*name)) {
        let seen = path.iter().position(|other| other == name);
        path.push(name.as_str());
        if let Some(begin) = seen {
            return path.split_off(begin);
        }
    }
    path
}

fn dependencies(name: &str, service: &Node, services: &Node) -> Result<Vec<Dependency>> {
    let mut all = Vec::new();
    for (other, entry) in service.get("depends_on").map(Node::fields).unwrap_or_default() {
        let at = format!("{}: services.{name}.depends_on.{other}", entry.at);
        let required = entry.flag("required").unwrap_or(true);
        let condition = entry.text("condition").map_or(Ok(Condition::Started), |text| text.parse());
        let condition = condition.map_err(|why| anyhow!("{at}: {why}"))?;
        match services.get(other) {
            None if required => {
                let names = services.fields().iter().map(|(name, _)| name.as_str());
                bail!("{at}: the stack has no such service{}", did_you_mean(other, names, ""));
            }
            None => {}
            Some(target) if schedule(target).is_some() => {
                bail!("{at}: {other} runs by its schedule, not at a deployment: remove this entry")
            }
            Some(target) if condition == Condition::Completed && !completes(target) => bail!(
                "{at}: {other} is restarted when it exits, so it never completes: set its \
                 deploy.mode to replicated-job"
            ),
            Some(_) => all.push(Dependency { service: other.clone(), condition, required }),
        }
    }
    Ok(all)
}

fn schedule(service: &Node) -> Option<&Node> {
    service.get("deploy")?.get("labels")?.get(SCHEDULE_LABEL)
}

/// Whether this service's tasks can complete, meaning that they are not restarted after they exit
/// with status 0.
fn completes(service: &Node) -> bool {
    let deploy = service.get("deploy");
    let mode = deploy.and_then(|deploy| deploy.text("mode")).unwrap_or_default();
    let restart = match deploy.and_then(|deploy| deploy.get("restart_policy")) {
        Some(policy) => policy.text("condition"),
        None => service.text("restart"),
    };
    mode.ends_with("-job")
        || restart.is_some_and(|when| when == "none" || when.starts_with("on-failure"))
}

/// Waits until the given dependency of the service `dependent` meets its `depends_on` condition.
/// A dependent that `is_changing` may rely on the new version, so that version must serve.
pub(super) async fn wait_for(
    client: &Client,
    dependent: &str,
    is_changing: bool,
    Dependency { condition, required, .. }: &Dependency,
    release: &mut Release,
    timeout: Duration,
    quiet: bool,
) -> Result<()> {
    let service = release.name.clone();
    print_line(format!("Service {dependent} waits until {service} is {condition}"))?;
    let wait =
        progress::wait_for_state(client, release, condition.state(), is_changing, timeout, quiet);
    let Err(err) = wait.await else { return Ok(()) };
    let why = format!("{service} is not {condition}: {}", error_chain(&err));
    if *required {
        bail!("service {dependent} was not deployed: {why}; see `meshctl service ps {service}`");
    }
    warning(why);
    Ok(())
}
