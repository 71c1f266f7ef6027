//! Tells the nodes about the doctor's upcoming test connections, so that they leave them out of
//! their flow statistics.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use mesh_types::doctor::{CheckKind, DoctorRequest};
use tokio::time::timeout;

use super::{CONCURRENCY, is_callable, plan::Plan};
use crate::shared::{Shared, read_stale};

/// How long to wait for a node to confirm that it expects the doctor's test connections. The wait
/// is short, because it delays all the checks.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// Tells all nodes to leave the doctor's upcoming test connections out of their flow statistics.
/// All must know, because load balancing may send a connection to any node. A node that misses the
/// message counts the connections as ordinary traffic.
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
