//! `/mesh/doctor`: has the nodes try things, and judges what they saw. [`paths`] and [`machine`]
//! are of the whole cluster, [`service`] of one service, [`ports`] of both.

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
use mesh_control::{model::Node, store::Store};
use mesh_types::{
    NodeId,
    doctor::{DoctorRequest, DoctorResponse, Outcome},
};

use self::plan::Plan;
use super::{ApiError, Shared, node_api::SwarmState, request::Params};

/// Nodes that are asked at once.
const AT_ONCE: usize = 64;
/// The checks in the order of the answer: a failure often explains those after it.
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
    Finding { check, from, to, result, detail: detail.into() }
}

/// What a node said, and this node's clock before and after it, in ms since the epoch.
struct Said {
    name: String,
    answer: DoctorResponse,
    asked_ms: (u64, u64),
}

/// Those that answered.
type Answers = BTreeMap<NodeId, Said>;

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

/// Whether a node's daemon can be asked.
fn is_heard(node: &Node) -> bool {
    !node.is_down() || node.is_cut_off()
}

/// What the store knows, also where no majority is reached: the doctor may say why.
fn recall<T>(node_api: &Shared, look: impl Fn(&Store) -> T) -> Result<T, ApiError> {
    let mut seen = None;
    node_api.recall(&mut |store| seen = Some(look(store)))?;
    seen.ok_or_else(ApiError::no_leader)
}

/// A manager asks all nodes. A worker may ask only itself.
async fn cluster(node_api: &Shared) -> Result<Vec<Finding>, ApiError> {
    let known = recall(node_api, |store| {
        let (mut plan, mut away) = (Plan::default(), BTreeSet::new());
        for node in store.nodes.values() {
            if is_heard(node) && !node.status.has_left() {
                plan.include(node.id, node.name());
                continue;
            }
            away.insert(node.id);
            if !node.status.has_left() {
                let why = format!("it is {}: {}", node.status.state.name(), node.status.message);
                plan.found.push(finding("node", ("", node.name()), Verdict::Failed, why));
            }
        }
        for service in store.services.values() {
            let advice = format!(": see `meshctl doctor service {}`", service.spec.name);
            ports::plan(store, service, &advice, &mut plan);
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
    for Said { name, .. } in answers.values() {
        found.push(finding("node", ("", name), Verdict::Ok, "its daemon answers"));
    }
    found.extend(paths::judge(&answers, &away));
    found.extend(machine::judge(&answers, &managers));
    Ok(found)
}

/// Has the nodes of a plan make its tries; with `managers`, also their own.
async fn run(
    node_api: &Shared,
    plan: Plan,
    managers: Option<Vec<(NodeId, SocketAddr)>>,
) -> (Vec<Finding>, Answers) {
    let Plan { nodes, mut found } = plan;
    let asked = nodes.into_iter().map(|(id, (name, steps))| {
        let tries = steps.iter().map(|step| step.tried.clone()).collect();
        let request = DoctorRequest { node: managers.clone(), tries };
        async move {
            let began = now_ms();
            let answer = node_api.doctor(id, request).await;
            (id, name, steps, answer, (began, now_ms()))
        }
    });
    let asked: Vec<_> = asked.collect();
    let told: Vec<_> = stream::iter(asked).buffered(AT_ONCE).collect().await;
    let elsewhere = told.iter().filter_map(|(id, _, _, answer, _)| {
        matches!(answer, Ok(Some(it)) if it.publishes_elsewhere).then_some(*id)
    });
    let elsewhere: BTreeSet<NodeId> = elsewhere.collect();
    let mut answers = Answers::new();
    for (id, name, steps, answer, asked_ms) in told {
        let (result, detail, why) = match answer {
            Ok(Some(answer)) => {
                found.extend(plan::judge(&name, &steps, &answer.outcomes, &elsewhere));
                answers.insert(id, Said { name, answer, asked_ms });
                continue;
            }
            Ok(None) => (Verdict::Skipped, TOO_OLD.to_owned(), "the caller's meshd is too old"),
            Err(error) => (Verdict::Failed, error.message, "the caller's meshd does not answer"),
        };
        found.push(finding("node", ("", &name), result, detail));
        // Its tries are of other nodes and tasks, which must not pass for checked.
        let untried = vec![Outcome::Untried(why.to_owned()); steps.len()];
        found.extend(plan::judge(&name, &steps, &untried, &elsewhere));
    }
    (found, answers)
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
