//! `/mesh/doctor`: runs checks on the nodes, and evaluates the results. [`paths`] and [`machine`]
//! check the whole cluster, [`service`] checks one service, and [`ports`] and [`tasks`] are used in
//! both cases. [`causes`] marks failures that are only consequences of another failure.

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
use mesh_control::{model::Node, warnings::conflicts};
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
    error::ApiError,
    node_api::SwarmState,
    policy::workloads::Workloads,
    request::Params,
    shared::{Shared, read_stale},
    time::now_ms,
};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 64;
/// The maximum number of services whose tasks one request inspects.
const SERVICES_MAX: usize = 8;
/// The order of the checks in the response. Basic checks come first, because their failures often
/// explain later ones.
const ORDER: [&str; 17] = [
    "node", "manager", "clock", "path", "loss", "mtu", "dns", "way out", "host", "alias", "task",
    "cpu", "listen", "name", "policy", "call", "port",
];
const TOO_OLD: &str = "its meshd is too old to run checks: upgrade it. `meshctl doctor network` \
                       checks its encrypted paths";

fn finding(
    check: &str,
    (from, to): (&str, &str),
    result: Verdict,
    detail: impl Into<String>,
) -> Finding {
    let (check, from, to) = (check.to_owned(), from.to_owned(), to.to_owned());
    Finding { check, from, to, result, detail: detail.into(), note: false, secondary: false }
}

/// Builds a finding that passes, but that the CLI shows even when it hides other passing findings.
fn note(check: &str, ends: (&str, &str), detail: &str) -> Finding {
    Finding { note: true, ..finding(check, ends, Verdict::Ok, format!("note: {detail}")) }
}

/// A node's response to the doctor's RPC. `call_ms` holds the calling node's clock before and after
/// the RPC, in ms since the epoch.
struct NodeResponse {
    name: String,
    answer: DoctorResponse,
    call_ms: (u64, u64),
}

/// The nodes that responded.
type Responses = BTreeMap<NodeId, NodeResponse>;

/// `GET /mesh/doctor`.
pub(super) async fn diagnose(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<Finding>>, ApiError> {
    let mut findings = match params.text("service") {
        "" => cluster(&node_api).await?,
        _ => service::diagnose(&node_api, &params).await?,
    };
    findings.sort_by_key(|finding| ORDER.iter().position(|check| *check == finding.check));
    findings.dedup();
    Ok(Json(findings))
}

/// Whether an RPC to the node is worth trying. It is if the node is up, or if only its data path
/// has failed while its daemon is still connected.
fn is_callable(node: &Node) -> bool {
    !node.is_down() || node.is_cut_off()
}

/// Checks the cluster. A manager checks all nodes; a worker can check only itself.
async fn cluster(node_api: &Shared) -> Result<Vec<Finding>, ApiError> {
    let nodes = read_stale(node_api, |store| ports::nodes_to_ask(store, store.services.values()));
    let addresses = addresses::query(node_api, nodes.unwrap_or_default()).await;
    let planned = read_stale(node_api, |store| {
        let (mut plan, mut excluded) = (Plan::default(), BTreeSet::new());
        // Skip nodes with conflicting addresses: all their checks would fail with misleading
        // errors.
        for conflict in conflicts::all(store) {
            let names: Vec<_> = conflict.nodes.iter().map(|(_, name)| name.as_str()).collect();
            excluded.extend(conflict.nodes.iter().map(|(id, _)| *id));
            let names = names.join(", ");
            plan.findings.push(finding("node", ("", &names), Verdict::Failed, conflict.text));
        }
        for node in store.nodes.values() {
            if excluded.contains(&node.id) {
                continue;
            }
            if is_callable(node) && !node.status.has_left() {
                plan.include(node.id, node.name());
                continue;
            }
            excluded.insert(node.id);
            if !node.status.has_left() {
                let (state, message) = (node.status.state.name(), &node.status.message);
                let rival = conflicts::superseded(store, node).unwrap_or_default();
                let reason = format!("it is {state}: {message}{rival}");
                plan.findings.push(finding("node", ("", node.name()), Verdict::Failed, reason));
            }
        }
        let mut planner = ports::Planner::new(store, &excluded, &addresses);
        for service in store.services.values() {
            planner.add(service, &mut plan);
        }
        policy::skip_denied(store, &Workloads::from_store(store), &mut plan);
        let aliases = aliases::check(store, |_| true).into_iter();
        plan.findings.extend(aliases.filter(|it| it.result == Verdict::Warning));
        plan.findings.extend(measured::findings(store, None));
        (plan, excluded)
    });
    let local = node_api.local();
    let (plan, excluded) = match (planned, local.swarm) {
        (Ok(planned), _) => planned,
        (Err(_), SwarmState::Active(member)) => {
            let mut plan = Plan::default();
            plan.include(member.node, &local.engine.hostname);
            let reason =
                "this node is a worker: run it on a manager to check all nodes and their ports";
            plan.findings.push(finding("node", ("", "others"), Verdict::Skipped, reason));
            (plan, BTreeSet::new())
        }
        (Err(error), _) => return Err(error),
    };
    let managers = node_api.managers();
    let endpoints = managers.iter().map(|manager| (manager.node, manager.address)).collect();
    let results = run(node_api, plan, Some(endpoints)).await;
    let mut causes = Causes::default();
    let mut findings =
        faults_behind_ports(node_api, &results, &addresses, &mut causes).await.unwrap_or_default();
    findings.extend(results.findings(causes));
    let PlanResults { answers, silent, .. } = results;
    for NodeResponse { name, .. } in answers.values() {
        findings.push(finding("node", ("", name), Verdict::Ok, "its daemon answers"));
    }
    let nat = read_stale(node_api, paths::NatFacts::from_store).unwrap_or_default();
    findings.extend(paths::evaluate(&answers, &excluded, &silent, &nat));
    findings.extend(
        read_stale(node_api, |store| routed::evaluate(store, &answers)).unwrap_or_default(),
    );
    findings.extend(machine::evaluate(&answers, &managers, &(&excluded | &silent)));
    Ok(findings)
}

/// Finds the services whose published ports failed a test connection. Inspects their tasks, and
/// returns the faults found there.
async fn faults_behind_ports(
    node_api: &Shared,
    results: &PlanResults,
    addresses: &Addresses,
    causes: &mut Causes,
) -> Result<Vec<Finding>, ApiError> {
    let failed = results.tried.iter().filter(|(step, outcome)| {
        step.tolerance == Tolerance::None
            && matches!(outcome, Outcome::Refused | Outcome::Silent | Outcome::Failed(_))
            && step.callee.entry.is_none_or(|node| !results.unpublished_at_vtep.contains(&node))
    });
    let failed: BTreeSet<_> = failed.map(|(step, _)| step.callee.service).collect();
    causes.cut_off =
        read_stale(node_api, |store| paths::cut_off(store, &results.answers, &failed))?;
    let services: Vec<_> = read_stale(node_api, |store| {
        let services = failed.iter().filter_map(|id| store.services.get(id)).take(SERVICES_MAX);
        services.map(|it| (it.clone(), Expected::new(store, it, None, addresses))).collect()
    })?;
    let inspections: Vec<_> = services.iter().map(|(it, _)| tasks::inspect(node_api, it)).collect();
    let (inspections, mut findings) = (join_all(inspections).await, Vec::new());
    for ((service, expected), inspection) in services.iter().zip(inspections) {
        let Ok(inspection) = inspection else { continue };
        findings.extend(inspection.evaluate(service, expected, causes).findings);
    }
    findings.retain(|it| it.result == Verdict::Failed && it.check != "node");
    Ok(findings)
}

/// What the nodes reported after running a [`Plan`]'s checks.
#[derive(Default)]
struct PlanResults {
    /// Findings that are ready to report. In contrast, the outcomes in `tried` must still be turned
    /// into findings.
    findings: Vec<Finding>,
    answers: Responses,
    tried: Vec<(Step, Outcome)>,
    /// The nodes whose daemons did not answer.
    silent: BTreeSet<NodeId>,
    /// The nodes that do not publish ports on their VTEP address.
    unpublished_at_vtep: BTreeSet<NodeId>,
}

impl PlanResults {
    fn findings(&self, mut causes: Causes) -> Vec<Finding> {
        // Published ports work without the daemon. So a node whose daemon did not answer is blamed
        // for failed connections only if its tunnels do not answer probes either.
        let silent = self.silent.iter().filter(|node| paths::is_unreachable(&self.answers, **node));
        causes.silent_nodes.extend(silent);
        let steps = plan::evaluate(&self.tried, &self.unpublished_at_vtep, &causes);
        self.findings.iter().cloned().chain(steps).collect()
    }
}

/// Asks each node to run its share of the checks in `plan`. If `managers` is set, each node also
/// checks its own host and its connections to those managers.
async fn run(
    node_api: &Shared,
    plan: Plan,
    managers: Option<Vec<(NodeId, SocketAddr)>>,
) -> PlanResults {
    probes::announce(node_api, &plan).await;
    let Plan { nodes, findings } = plan;
    let calls = nodes.into_iter().map(|(id, (name, mut steps))| {
        // A node runs at most `TRIES_MAX` checks and skips the rest. So put the least important
        // checks last: those that are allowed to fail.
        steps.sort_by_key(|step| step.tolerance);
        let tries = steps.iter().map(|step| step.tried.clone()).collect();
        let (node, addresses) = (managers.clone(), managers.is_some());
        let request = DoctorRequest { node, tries, addresses, expect_probes: false };
        async move {
            let began = now_ms();
            let answer = node_api.doctor(id, request).await;
            (id, name, steps, answer, (began, now_ms()))
        }
    });
    let calls: Vec<_> = calls.collect();
    let responses: Vec<_> = stream::iter(calls).buffered(CONCURRENCY).collect().await;
    let mut results = PlanResults { findings, ..PlanResults::default() };
    for (id, name, steps, answer, call_ms) in responses {
        let (result, detail, reason) = match answer {
            Ok(Some(mut answer)) => {
                let skipped = steps.len().saturating_sub(answer.outcomes.len());
                if skipped > 0 {
                    let reason = format!(
                        "a node runs at most {TRIES_MAX} checks: {skipped} more were skipped"
                    );
                    results.findings.push(finding("node", ("", &name), Verdict::Skipped, reason));
                }
                results.unpublished_at_vtep.extend(answer.publishes_elsewhere.then_some(id));
                results.tried.extend(steps.into_iter().zip(answer.outcomes.drain(..)));
                results.answers.insert(id, NodeResponse { name, answer, call_ms });
                continue;
            }
            Ok(None) => (Verdict::Skipped, TOO_OLD.to_owned(), "the caller's meshd is too old"),
            Err(error) => {
                results.silent.insert(id);
                (Verdict::Failed, error.message, "the caller's meshd does not answer")
            }
        };
        results.findings.push(finding("node", ("", &name), result, detail));
        // Report the steps that the node could not run as skipped, so that they do not appear to
        // have passed.
        results
            .tried
            .extend(steps.into_iter().map(|step| (step, Outcome::Untried(reason.to_owned()))));
    }
    results
}
