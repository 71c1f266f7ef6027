//! `/mesh/doctor`: runs checks on the nodes, and evaluates the results. [`paths`] and [`machine`]
//! cover the whole cluster, [`service`] covers one service, and [`ports`] and [`tasks`] are used
//! for both. [`causes`] marks the failures that follow from another.

pub(crate) mod addresses;
pub(crate) mod aliases;
mod causes;
pub(crate) mod exposure;
mod listen;
mod machine;
mod measured;
mod paths;
pub(crate) mod plan;
mod policy;
mod ports;
mod probes;
mod routed;
mod service;
mod tasks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use axum::{Json, extract::State};
use futures::{StreamExt as _, future::join_all, stream};
use mesh_api::{Finding, Verdict};
use mesh_control::{model::Node, store::Store, warnings::conflicts};
use mesh_types::{
    NodeId,
    doctor::{DoctorRequest, DoctorResponse, Outcome, TRIES_MAX},
};

use self::{
    addresses::Addresses,
    causes::Causes,
    listen::Expected,
    plan::{Plan, Step, Tolerance},
};
use super::{
    ApiError, Shared, node_api::SwarmState, policy::workloads::Workloads, request::Params,
};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 64;
/// The maximum number of services whose tasks one request inspects.
const SERVICES_MAX: usize = 8;
/// The order of the checks in the response: a failure often explains those after it.
const ORDER: [&str; 17] = [
    "node", "manager", "clock", "path", "loss", "mtu", "dns", "way out", "host", "alias", "task",
    "cpu", "listen", "name", "policy", "call", "port",
];
const TOO_OLD: &str = "its meshd is too old to run checks: upgrade it. `meshctl doctor network` \
                       tries its encrypted paths";

fn finding(
    check: &str,
    (from, to): (&str, &str),
    result: Verdict,
    detail: impl Into<String>,
) -> Finding {
    let (check, from, to) = (check.to_owned(), from.to_owned(), to.to_owned());
    Finding { check, from, to, result, detail: detail.into(), note: false, secondary: false }
}

/// A finding that passes, and that the table shows all the same.
fn note(check: &str, ends: (&str, &str), detail: &str) -> Finding {
    Finding { note: true, ..finding(check, ends, Verdict::Ok, format!("note: {detail}")) }
}

/// A node's response, and this node's clock before and after the call, in ms since the epoch.
struct NodeResponse {
    name: String,
    answer: DoctorResponse,
    asked_ms: (u64, u64),
}

/// The nodes that responded.
type Answers = BTreeMap<NodeId, NodeResponse>;

/// `GET /mesh/doctor`.
pub(super) async fn all(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<Finding>>, ApiError> {
    let mut found = match params.text("service") {
        "" => cluster(&node_api).await?,
        _ => service::follow(&node_api, &params).await?,
    };
    found.sort_by_key(|finding| ORDER.iter().position(|check| *check == finding.check));
    found.dedup();
    Ok(Json(found))
}

/// Whether a node's daemon can be called.
fn is_callable(node: &Node) -> bool {
    !node.is_down() || node.is_cut_off()
}

/// Reads the store even without a quorum, since the doctor may explain why there is none.
fn recall<T>(node_api: &Shared, look: impl Fn(&Store) -> T) -> Result<T, ApiError> {
    let mut seen = None;
    node_api.recall(&mut |store| seen = Some(look(store)))?;
    seen.ok_or_else(ApiError::no_leader)
}

/// Checks the cluster. A manager checks all nodes; a worker can check only itself.
async fn cluster(node_api: &Shared) -> Result<Vec<Finding>, ApiError> {
    let asked = recall(node_api, |store| ports::nodes_to_ask(store, store.services.values()));
    let addresses = addresses::ask(node_api, asked.unwrap_or_default()).await;
    let known = recall(node_api, |store| {
        let (mut plan, mut away) = (Plan::default(), BTreeSet::new());
        // Every check of a node whose address is ambiguous would fail, and blame something else.
        for conflict in conflicts::all(store) {
            let names: Vec<_> = conflict.nodes.iter().map(|(_, name)| name.as_str()).collect();
            away.extend(conflict.nodes.iter().map(|(id, _)| *id));
            let names = names.join(", ");
            plan.found.push(finding("node", ("", &names), Verdict::Failed, conflict.text));
        }
        for node in store.nodes.values() {
            if away.contains(&node.id) {
                continue;
            }
            if is_callable(node) && !node.status.has_left() {
                plan.include(node.id, node.name());
                continue;
            }
            away.insert(node.id);
            if !node.status.has_left() {
                let (state, message) = (node.status.state.name(), &node.status.message);
                let rival = conflicts::superseded(store, node).unwrap_or_default();
                let why = format!("it is {state}: {message}{rival}");
                plan.found.push(finding("node", ("", node.name()), Verdict::Failed, why));
            }
        }
        let mut planner = ports::Planner::new(store, &away, &addresses);
        for service in store.services.values() {
            planner.add(service, &mut plan);
        }
        policy::skip_denied(store, &Workloads::of(store), &mut plan);
        let aliases = aliases::check(store, |_| true).into_iter();
        plan.found.extend(aliases.filter(|it| it.result == Verdict::Warning));
        plan.found.extend(measured::findings(store, None));
        (plan, away)
    });
    let local = node_api.local();
    let (plan, away) = match (known, local.swarm) {
        (Ok(known), _) => known,
        (Err(_), SwarmState::Active(member)) => {
            let mut plan = Plan::default();
            plan.include(member.node, &local.engine.hostname);
            let why = "this node is a worker: run it on a manager to try all nodes and their ports";
            plan.found.push(finding("node", ("", "others"), Verdict::Skipped, why));
            (plan, BTreeSet::new())
        }
        (Err(error), _) => return Err(error),
    };
    let managers = node_api.managers();
    let endpoints = managers.iter().map(|manager| (manager.node, manager.address)).collect();
    let ran = run(node_api, plan, Some(endpoints)).await;
    let mut causes = Causes::default();
    let mut found =
        faults_behind_ports(node_api, &ran, &addresses, &mut causes).await.unwrap_or_default();
    found.extend(ran.findings(causes));
    let Ran { answers, silent, .. } = ran;
    for NodeResponse { name, .. } in answers.values() {
        found.push(finding("node", ("", name), Verdict::Ok, "its daemon answers"));
    }
    let nat = recall(node_api, paths::NatFacts::of).unwrap_or_default();
    found.extend(paths::evaluate(&answers, &away, &silent, &nat));
    found.extend(recall(node_api, |store| routed::evaluate(store, &answers)).unwrap_or_default());
    found.extend(machine::evaluate(&answers, &managers, &(&away | &silent)));
    Ok(found)
}

/// Inspects the services whose published ports have failed, and returns the checks of their tasks
/// that fail too.
async fn faults_behind_ports(
    node_api: &Shared,
    ran: &Ran,
    addresses: &Addresses,
    causes: &mut Causes,
) -> Result<Vec<Finding>, ApiError> {
    let failed = ran.tried.iter().filter(|(step, outcome)| {
        step.tolerance == Tolerance::None
            && matches!(outcome, Outcome::Refused | Outcome::Silent | Outcome::Failed(_))
            && step.callee.entry.is_none_or(|node| !ran.elsewhere.contains(&node))
    });
    let failed: BTreeSet<_> = failed.map(|(step, _)| step.callee.service).collect();
    causes.cut_off = recall(node_api, |store| paths::cut_off(store, &ran.answers, &failed))?;
    let services: Vec<_> = recall(node_api, |store| {
        let services = failed.iter().filter_map(|id| store.services.get(id)).take(SERVICES_MAX);
        services.map(|it| (it.clone(), Expected::of(store, it, None, addresses))).collect()
    })?;
    let inspections: Vec<_> = services.iter().map(|(it, _)| tasks::inspect(node_api, it)).collect();
    let (inspections, mut found) = (join_all(inspections).await, Vec::new());
    for ((service, expected), inspection) in services.iter().zip(inspections) {
        let Ok(inspection) = inspection else { continue };
        found.extend(inspection.evaluate(service, expected, causes).found);
    }
    found.retain(|it| it.result == Verdict::Failed && it.check != "node");
    Ok(found)
}

/// The results of a plan.
#[derive(Default)]
struct Ran {
    /// The findings that need no evaluation.
    found: Vec<Finding>,
    answers: Answers,
    tried: Vec<(Step, Outcome)>,
    /// The nodes whose daemons did not answer.
    silent: BTreeSet<NodeId>,
    /// The nodes that publish no ports at their tunnel addresses.
    elsewhere: BTreeSet<NodeId>,
}

impl Ran {
    fn findings(&self, mut causes: Causes) -> Vec<Finding> {
        // Published ports work without the daemon, so a failed RPC alone explains no failed call.
        let silent = self.silent.iter().filter(|node| paths::is_unreachable(&self.answers, **node));
        causes.silent_nodes.extend(silent);
        let steps = plan::evaluate(&self.tried, &self.elsewhere, &causes);
        self.found.iter().cloned().chain(steps).collect()
    }
}

/// Runs a plan's steps on their nodes. With `managers`, each node also checks itself and its
/// connections to those managers.
async fn run(node_api: &Shared, plan: Plan, managers: Option<Vec<(NodeId, SocketAddr)>>) -> Ran {
    probes::announce(node_api, &plan).await;
    let Plan { nodes, found } = plan;
    let asked = nodes.into_iter().map(|(id, (name, mut steps))| {
        // If a node has too many steps, it leaves out the last ones.
        steps.sort_by_key(|step| step.tolerance);
        let tries = steps.iter().map(|step| step.tried.clone()).collect();
        let (node, addresses) = (managers.clone(), managers.is_some());
        let request = DoctorRequest { node, tries, addresses, expect_probes: false };
        async move {
            let began = crate::now_ms();
            let answer = node_api.doctor(id, request).await;
            (id, name, steps, answer, (began, crate::now_ms()))
        }
    });
    let asked: Vec<_> = asked.collect();
    let responses: Vec<_> = stream::iter(asked).buffered(CONCURRENCY).collect().await;
    let mut ran = Ran { found, ..Ran::default() };
    for (id, name, steps, answer, asked_ms) in responses {
        let (result, detail, why) = match answer {
            Ok(Some(mut answer)) => {
                let more = steps.len().saturating_sub(answer.outcomes.len());
                if more > 0 {
                    let why =
                        format!("a node runs at most {TRIES_MAX} checks: {more} more were skipped");
                    ran.found.push(finding("node", ("", &name), Verdict::Skipped, why));
                }
                ran.elsewhere.extend(answer.publishes_elsewhere.then_some(id));
                ran.tried.extend(steps.into_iter().zip(answer.outcomes.drain(..)));
                ran.answers.insert(id, NodeResponse { name, answer, asked_ms });
                continue;
            }
            Ok(None) => (Verdict::Skipped, TOO_OLD.to_owned(), "the caller's meshd is too old"),
            Err(error) => {
                ran.silent.insert(id);
                (Verdict::Failed, error.message, "the caller's meshd does not answer")
            }
        };
        ran.found.push(finding("node", ("", &name), result, detail));
        // The node's steps test other nodes and tasks, which must not look as if they had passed.
        ran.tried.extend(steps.into_iter().map(|step| (step, Outcome::Untried(why.to_owned()))));
    }
    ran
}
