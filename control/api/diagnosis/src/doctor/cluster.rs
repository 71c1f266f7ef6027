//! Plans the checks of the whole cluster, and turns their results into findings.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_api::{Finding, Verdict};
use mesh_control::{model::Service, store::Store, warnings::conflicts};
use mesh_types::{NodeId, doctor::Outcome};

use super::{
    aliases,
    causes::Causes,
    finding::finding,
    listen::Expected,
    machine, measured, paths,
    plan::{Plan, Tolerance},
    policy, ports,
    responses::NodeResponse,
    results::PlanResults,
    routed,
    service::SERVICES_MAX,
    state::is_callable,
    tasks::InspectionReport,
};
use crate::{addresses::Addresses, policy::workloads::Workloads};

/// Plans the checks of all nodes and their ports. Also returns the nodes that are left out.
pub fn plan(store: &Store, addresses: &Addresses, now_ms: u64) -> (Plan, BTreeSet<NodeId>) {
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
    let mut planner = ports::Planner::new(store, &excluded, addresses);
    for service in store.services.values() {
        planner.add(service, &mut plan);
    }
    policy::skip_denied(store, &Workloads::from_store(store), &mut plan);
    let aliases = aliases::check(store, |_| true).into_iter();
    plan.findings.extend(aliases.filter(|it| it.result == Verdict::Warning));
    plan.findings.extend(measured::findings(store, None, now_ms));
    (plan, excluded)
}

/// Plans the checks of a worker, which can check only itself.
pub fn plan_for_worker(node: NodeId, name: &str) -> Plan {
    let mut plan = Plan::default();
    plan.include(node, name);
    let reason = "this node is a worker: run it on a manager to check all nodes and their ports";
    plan.findings.push(finding("node", ("", "others"), Verdict::Skipped, reason));
    plan
}

/// Returns the services whose published ports failed a test connection, each with what its tasks
/// should listen on. Adds the failed tunnels to their tasks to `causes`.
pub fn suspects(
    store: &Store,
    results: &PlanResults,
    addresses: &Addresses,
    causes: &mut Causes,
) -> Vec<(Service, Expected)> {
    let failed = results.tried.iter().filter(|(step, outcome)| {
        step.tolerance == Tolerance::None
            && matches!(outcome, Outcome::Refused | Outcome::Silent | Outcome::Failed(_))
            && step.callee.entry.is_none_or(|node| !results.unpublished_at_vtep.contains(&node))
    });
    let failed: BTreeSet<_> = failed.map(|(step, _)| step.callee.service).collect();
    causes.cut_off = paths::cut_off(store, &results.answers, &failed);
    let services = failed.iter().filter_map(|id| store.services.get(id)).take(SERVICES_MAX);
    services.map(|it| (it.clone(), Expected::new(store, it, None, addresses))).collect()
}

/// The faults of a suspect's tasks.
pub fn faults(report: InspectionReport) -> impl Iterator<Item = Finding> {
    report.findings.into_iter().filter(|it| it.result == Verdict::Failed && it.check != "node")
}

/// What [`evaluate`] needs from the store. The default is for a node without a store.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct StoreFacts {
    nat: paths::NatFacts,
    routed: Vec<Finding>,
}

impl StoreFacts {
    pub fn new(store: &Store, results: &PlanResults) -> Self {
        Self {
            nat: paths::NatFacts::from_store(store),
            routed: routed::evaluate(store, &results.answers),
        }
    }
}

/// Turns the results of [`plan`] into findings. `managers` has each one's id, name and address.
pub fn evaluate(
    results: &PlanResults,
    causes: Causes,
    excluded: &BTreeSet<NodeId>,
    facts: StoreFacts,
    managers: &[(NodeId, &str, SocketAddr)],
) -> Vec<Finding> {
    let mut findings = results.findings(causes);
    let PlanResults { answers, silent, .. } = results;
    for NodeResponse { name, .. } in answers.values() {
        findings.push(finding("node", ("", name), Verdict::Ok, "its daemon answers"));
    }
    findings.extend(paths::evaluate(answers, excluded, silent, &facts.nat));
    findings.extend(facts.routed);
    findings.extend(machine::evaluate(answers, managers, &(excluded | silent)));
    findings
}
