//! Checks that the nodes of routed tasks can send those tasks' packets out of the cluster.

use std::collections::BTreeMap;

use mesh_api::{Finding, Verdict};
use mesh_control::store::Store;
use mesh_types::{
    NodeId,
    task::{EndpointLease, InterfaceKind},
};

use super::{Responses, finding};

/// Warns about each node that has a routed task and no IPv6 default route.
pub(super) fn evaluate(store: &Store, answers: &Responses) -> Vec<Finding> {
    let warning = |(node, user): (NodeId, &str)| {
        let response = answers.get(&node)?;
        response.answer.node.as_ref().filter(|facts| facts.gateway6.is_none())?;
        let detail = format!(
            "no IPv6 default route, so {user} cannot answer at its routed address: add the \
             route, or move {user} to another node"
        );
        Some(finding("way out", (&response.name, ""), Verdict::Warning, detail))
    };
    users(store).into_iter().filter_map(warning).collect()
}

/// Names one service or attachment with a routed address, for each node that has any.
fn users(store: &Store) -> BTreeMap<NodeId, &str> {
    // A `gw0` leases an IPv6 address only on a routed network.
    let is_routed = |lease: &EndpointLease| {
        !matches!(lease.kind, InterfaceKind::Overlay { .. }) && lease.address6.is_some()
    };
    let live = store.tasks.values().filter(|task| !task.status.state.is_final());
    let tasks = live.filter(|task| task.leases.iter().any(is_routed));
    let attached = store.attachments.values().filter(|it| it.leases.iter().any(is_routed));
    (tasks.filter_map(|task| Some((task.node?, task.service_name.as_str()))))
        .chain(attached.map(|it| (it.node, it.spec.name.as_str())))
        .collect()
}
