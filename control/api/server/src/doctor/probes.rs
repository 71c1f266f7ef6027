//! Tells the nodes about the doctor's upcoming test connections, so that they leave them out of
//! their flow statistics.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use mesh_types::doctor::{CheckKind, DoctorRequest};
use tokio::time::timeout;

use super::{CONCURRENCY, is_callable, plan::Plan, read_stale};
use crate::Shared;

/// How long to wait for one node to acknowledge the announcement. It is short because the checks
/// start only afterwards.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Announces the test connections to all nodes, since load balancing may send them to any node. A
/// node that misses the announcement counts them as ordinary traffic.
pub(super) async fn announce(node_api: &Shared, plan: &Plan) {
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

fn connects(plan: &Plan) -> bool {
    let mut steps = plan.nodes.values().flat_map(|(_, steps)| steps);
    steps.any(|step| matches!(step.tried.what, CheckKind::Connect(_)))
}
