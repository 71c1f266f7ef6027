//! Checks that nodes can send the packets of routed networks out of the cluster. On a routed
//! network, tasks use their own IPv6 addresses outside the cluster, without NAT.

use std::collections::BTreeMap;

use mesh_api::{Finding, Verdict};
use mesh_control::store::Store;
use mesh_types::{
    NodeId,
    task::{EndpointLease, InterfaceKind},
};

use super::{finding::finding, responses::Responses};

/// Warns about each node that runs a task on a routed (NAT-free IPv6) network but has no IPv6
/// default route. The task cannot answer clients outside the cluster.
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

/// Finds the nodes that have a task or an attachment on a routed (NAT-free IPv6) network. Maps each
/// node to the name of one such service or attachment, for the warning.
fn users(store: &Store) -> BTreeMap<NodeId, &str> {
    // Recognise a routed (NAT-free IPv6) network by the task's gateway interface, `gw0`. Only on
    // such a network does that interface have a leased IPv6 address.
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
