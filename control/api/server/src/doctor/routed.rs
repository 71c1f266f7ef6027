//! Checks that nodes can send the packets of routed networks out of the cluster. On a routed
//! network, tasks use their own IPv6 addresses outside the cluster, without NAT.

use std::collections::BTreeMap;

use mesh_api::{Finding, Verdict};
use mesh_control::store::Store;
use mesh_types::{
    NodeId,
    task::{EndpointLease, InterfaceKind},
};

use super::{Responses, finding};

/// Warns about each node that has no IPv6 default route, although one of its tasks uses its own
/// IPv6 address outside the cluster.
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

/// Finds the nodes that have a service's task or an attachment on a routed (NAT-free IPv6) network,
/// and gives one such name for each node.
fn users(store: &Store) -> BTreeMap<NodeId, &str> {
    // A task's gateway interface (`gw0`) has a leased IPv6 address only if the task uses that
    // address outside the cluster, that is, on a routed network.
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
