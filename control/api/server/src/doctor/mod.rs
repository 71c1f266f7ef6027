//! `/mesh/doctor`: runs checks on the nodes, and evaluates the results. [`paths`] and [`machine`]
//! cover the whole cluster, [`service`] covers one service, and [`ports`] is used for both.

pub(crate) mod addresses;
pub(crate) mod exposure;
mod listen;
mod machine;
mod paths;
mod plan;
mod ports;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{SystemTime, UNIX_EPOCH},
};

use axum::{Json, extract::State};
use futures::{StreamExt as _, stream};
use mesh_api::{Finding, Verdict};
use mesh_control::{model::Node, store::Store, warnings::conflicts};
use mesh_types::{
    NodeId,
    doctor::{DoctorRequest, DoctorResponse, Outcome},
};

use self::plan::Plan;
use super::{ApiError, Shared, node_api::SwarmState, request::Params};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 64;
/// The order of the checks in the response: a failure often explains those after it.
const ORDER: [&str; 13] = [
    "node", "manager", "clock", "path", "mtu", "dns", "way out", "host", "task", "listen", "name",
    "call", "port",
];
const TOO_OLD: &str = "its meshd is too old to try things: upgrade it. `meshctl doctor network` \
    tries its encrypted paths";

fn finding(
    check: &str,
    (from, to): (&str, &str),
    result: Verdict,
    detail: impl Into<String>,
) -> Finding {
    let (check, from, to) = (check.to_owned(), from.to_owned(), to.to_owned());
    Finding { check, from, to, result, detail: detail.into(), note: false }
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
            let advice = format!(": see `meshctl doctor service {}`", service.spec.name);
            planner.add(service, &advice, &mut plan);
        }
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
    let addresses = managers.iter().map(|manager| (manager.node, manager.address)).collect();
    let (mut found, answers) = run(node_api, plan, Some(addresses)).await;
    for NodeResponse { name, .. } in answers.values() {
        found.push(finding("node", ("", name), Verdict::Ok, "its daemon answers"));
    }
    let nat = recall(node_api, paths::NatFacts::of).unwrap_or_default();
    found.extend(paths::evaluate(&answers, &away, &nat));
    found.extend(machine::evaluate(&answers, &managers));
    Ok(found)
}

/// Runs a plan's steps on their nodes. With `managers`, each node also checks itself and its
/// connections to those managers.
async fn run(
    node_api: &Shared,
    plan: Plan,
    managers: Option<Vec<(NodeId, SocketAddr)>>,
) -> (Vec<Finding>, Answers) {
    let Plan { nodes, mut found } = plan;
    let asked = nodes.into_iter().map(|(id, (name, mut steps))| {
        // If a node has too many steps, it leaves out the last ones.
        steps.sort_by_key(|step| step.tolerance);
        let tries = steps.iter().map(|step| step.tried.clone()).collect();
        let request =
            DoctorRequest { node: managers.clone(), tries, addresses: managers.is_some() };
        async move {
            let began = now_ms();
            let answer = node_api.doctor(id, request).await;
            (id, name, steps, answer, (began, now_ms()))
        }
    });
    let asked: Vec<_> = asked.collect();
    let responses: Vec<_> = stream::iter(asked).buffered(CONCURRENCY).collect().await;
    let elsewhere = responses.iter().filter_map(|(id, _, _, answer, _)| {
        matches!(answer, Ok(Some(it)) if it.publishes_elsewhere).then_some(*id)
    });
    let elsewhere: BTreeSet<NodeId> = elsewhere.collect();
    let mut answers = Answers::new();
    for (id, name, steps, answer, asked_ms) in responses {
        let (result, detail, why) = match answer {
            Ok(Some(answer)) => {
                found.extend(plan::evaluate(&name, &steps, &answer.outcomes, &elsewhere));
                answers.insert(id, NodeResponse { name, answer, asked_ms });
                continue;
            }
            Ok(None) => (Verdict::Skipped, TOO_OLD.to_owned(), "the caller's meshd is too old"),
            Err(error) => (Verdict::Failed, error.message, "the caller's meshd does not answer"),
        };
        found.push(finding("node", ("", &name), result, detail));
        // The node's steps test other nodes and tasks, which must not look as if they had passed.
        let untried = vec![Outcome::Untried(why.to_owned()); steps.len()];
        found.extend(plan::evaluate(&name, &steps, &untried, &elsewhere));
    }
    (found, answers)
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
