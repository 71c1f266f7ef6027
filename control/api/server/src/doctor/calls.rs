//! The doctor's calls to the nodes.

use std::{net::SocketAddr, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use mesh_api::Flows;
use mesh_control::model::Service;
use mesh_diagnosis::{
    addresses::Addresses,
    doctor::{
        plan::{Plan, connects},
        results::PlanResults,
        state::is_callable,
        tasks::{self, Inspection},
    },
};
use mesh_types::{
    NodeId, ServiceId,
    doctor::DoctorRequest,
    output::{LogLine, LogsOutput, LogsRequest},
};
use tokio::time::timeout;

use crate::{
    error::ApiError,
    flows,
    shared::{Shared, read_stale},
    time::now_ms,
};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 64;
/// How long to wait for one node's addresses. It is short because the checks cannot start until all
/// nodes have answered or timed out.
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a node to confirm that it expects the doctor's test connections. The wait
/// is short, because it delays all the checks.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that is in trouble is often slow, and its logs matter most.
const LOGS_TIMEOUT: Duration = Duration::from_secs(6);

/// Tells all nodes to leave the doctor's upcoming test connections out of their flow statistics.
/// All must know, because load balancing may send a connection to any node. A node that misses the
/// message counts the connections as ordinary traffic.
async fn announce(node_api: &Shared, plan: &Plan) {
    if !connects(plan) {
        return;
    }
    let nodes = read_stale(node_api, |store| {
        let up = store.nodes.values().filter(|node| is_callable(node) && !node.status.has_left());
        Vec::from_iter(up.map(|node| node.id))
    });
    let calls = nodes.unwrap_or_default().into_iter().map(|node| async move {
        let request = DoctorRequest { expect_probes: true, ..DoctorRequest::default() };
        let _ = timeout(NODE_TIMEOUT, node_api.doctor(node, request)).await;
    });
    let calls: Vec<_> = calls.collect();
    stream::iter(calls).buffer_unordered(CONCURRENCY).collect::<()>().await;
}

/// Asks each node to run its share of the checks in `plan`. If `managers` is set, each node also
/// checks its own host and its connections to those managers.
pub(super) async fn run(
    node_api: &Shared,
    plan: Plan,
    managers: Option<Vec<(NodeId, SocketAddr)>>,
) -> PlanResults {
    announce(node_api, &plan).await;
    let (mut results, requests) = PlanResults::begin(plan, managers);
    let calls = requests.into_iter().map(|(share, request)| async move {
        let began = now_ms();
        let answer = node_api.doctor(share.node, request).await;
        (share, answer, (began, now_ms()))
    });
    let calls: Vec<_> = calls.collect();
    let responses: Vec<_> = stream::iter(calls).buffered(CONCURRENCY).collect().await;
    for (share, answer, call_ms) in responses {
        results.record(share, answer.map_err(|error| error.message), call_ms);
    }
    results
}

/// Queries the nodes for their addresses. A node that does not respond is omitted; later checks
/// report that failure.
pub(crate) async fn addresses(node_api: &Shared, nodes: Vec<NodeId>) -> Addresses {
    let calls = nodes.into_iter().map(|node| async move {
        let request = DoctorRequest { addresses: true, ..DoctorRequest::default() };
        match timeout(ADDRESSES_TIMEOUT, node_api.doctor(node, request)).await {
            Ok(Ok(answer)) => Some((node, answer.addresses)),
            _ => None,
        }
    });
    let calls: Vec<_> = calls.collect();
    let answers: Vec<_> = stream::iter(calls).buffer_unordered(CONCURRENCY).collect().await;
    answers.into_iter().flatten().collect()
}

pub(super) async fn inspect(node_api: &Shared, service: &Service) -> Result<Inspection, ApiError> {
    let (plan, states) = read_stale(node_api, |store| tasks::prepare(store, service))?;
    Ok(Inspection::new(states, run(node_api, plan, None).await))
}

/// Reads the flows of these services, or of all if none is named. That needs a quorum, without
/// which the doctor still works.
pub(super) async fn flows(node_api: &Shared, around: &[ServiceId]) -> Option<Flows> {
    flows::collect(node_api.clone(), flows::Query { around, ..flows::Query::default() }).await.ok()
}

/// Reads the tasks' output. Also returns the nodes that have not sent it in time.
pub(super) async fn logs(
    node_api: &Shared,
    requests: Vec<(NodeId, LogsRequest)>,
) -> (Vec<LogLine>, Vec<NodeId>) {
    let calls = requests.into_iter().map(|(node, request)| async move {
        let read = async move {
            let mut output = node_api.task_logs(node, request).await.ok()?;
            let mut all = Vec::new();
            loop {
                match output.recv().await {
                    Some(LogsOutput::Lines(lines)) => all.extend(lines),
                    Some(LogsOutput::Failed(_)) => return None,
                    Some(LogsOutput::Now) | None => return Some(all),
                }
            }
        };
        (node, timeout(LOGS_TIMEOUT, read).await.ok().flatten())
    });
    let calls = Vec::from_iter(calls);

    let mut all = Vec::new();
    let mut unread = Vec::new();
    for (node, lines) in join_all(calls).await {
        match lines {
            Some(lines) => all.extend(lines),
            None => unread.push(node),
        }
    }
    (all, unread)
}
