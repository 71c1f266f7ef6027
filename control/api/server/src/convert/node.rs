//! Converts nodes between the API's form and the store's.

use mesh_api as api;
use mesh_control::model::{Cluster, Node, NodeKeys, NodeSpec, Role};
use mesh_types::{logging::DRIVERS, nat::Nat};

use super::{cluster::availability, resources::generic, time, version};
use crate::{error::ApiError, node_api::Leadership};

/// A node as clients see it.
pub(crate) fn node(
    node: &Node,
    cluster: Option<&Cluster>,
    leadership: Option<&Leadership>,
) -> api::Node {
    api::Node {
        id: node.id.to_string(),
        version: version(&node.meta),
        created_at: time(node.meta.created_ms),
        updated_at: time(node.meta.updated_ms),
        spec: api::NodeSpec {
            name: node.spec.name.clone().unwrap_or_default(),
            labels: node.spec.labels.clone(),
            role: node.spec.role.name().into(),
            availability: node.spec.availability.name().into(),
        },
        description: description(node, cluster),
        status: api::NodeStatus {
            state: node.status.state.name().into(),
            message: node.status.describe(),
            addr: node.address.ip().to_string(),
        },
        manager_status: (node.spec.role == Role::Manager).then(|| manager(node, leadership)),
        // Hide the advice that a node reported before it went down, since it may be out of date.
        advice: if node.is_down() { Vec::new() } else { node.description.advice.clone() },
        balancer: node.description.ipvs_netns.as_deref().map(api::BalancerInfo::ipvs),
        nat: node.description.nat.map(nat),
    }
}

/// Converts a node's NAT settings: its private address, and whether it can only make outbound
/// connections.
pub(crate) fn nat(nat: Nat) -> api::NatInfo {
    api::NatInfo { private_addr: nat.address.to_string(), outbound_only: nat.outbound_only }
}

fn manager(node: &Node, leadership: Option<&Leadership>) -> api::ManagerStatus {
    let reachability = match leadership {
        None => "unknown",
        Some(known) if known.reachable.contains(&node.number) => "reachable",
        Some(_) => "unreachable",
    };
    api::ManagerStatus {
        leader: leadership.is_some_and(|known| known.leader == node.number),
        reachability: reachability.into(),
        addr: node.address.to_string(),
        no_vote: leadership.is_some_and(|known| !known.voters.contains(&node.number)),
    }
}

fn description(node: &Node, cluster: Option<&Cluster>) -> api::NodeDescription {
    let description = &node.description;
    let drivers = DRIVERS.iter().map(|name| ("Log", *name));
    let plugins = drivers.chain([("Network", "overlay"), ("Volume", "local")]);
    let plugins = plugins.map(|(kind, name)| {
        [("Type", kind), ("Name", name)].map(|(k, v)| (k.to_owned(), v.to_owned())).into()
    });
    let cluster_range = cluster.and_then(|cluster| cluster.spec.gateway_range).unwrap_or_default();
    api::NodeDescription {
        hostname: description.hostname.clone(),
        platform: api::Platform {
            architecture: description.architecture.clone(),
            os: description.os.clone(),
        },
        resources: api::Resources {
            nano_cpus: description.nano_cpus,
            memory_bytes: description.memory_bytes,
            generic_resources: generic(&description.generic),
        },
        engine: api::EngineDescription {
            engine_version: description.engine_version.clone(),
            labels: description.engine_labels.clone(),
            plugins: plugins.collect(),
        },
        tls_info: cluster.map(|cluster| tls_info(&description.keys, cluster)).unwrap_or_default(),
        gateway_range: (description.gateway_range != cluster_range)
            .then(|| description.gateway_range.to_string()),
        allow_privileged: description.allowed_access.privileged,
        allow_devices: description.allowed_access.devices.clone(),
    }
}

/// Returns the root certificates that a node trusts and the issuer of its own certificate, as the
/// node reported them. A node that has not reported yet is shown with the cluster's current root.
fn tls_info(keys: &NodeKeys, cluster: &Cluster) -> api::TlsInfo {
    let current = cluster.ca_cert_pem.as_str();
    let next = cluster.ca_rotation.as_deref();
    let issuer = match (keys.issuer, next, cluster.ca_id) {
        (Some(issuer), Some(next), _) if issuer == next.id => next.cert_pem.as_str(),
        (Some(issuer), _, Some(known)) if issuer != known => "",
        _ => current,
    };
    let both = next.is_some_and(|next| keys.trusts.contains(&next.id));
    let trusted = match (both, next, cluster.ca_id) {
        (true, Some(next), _) => format!("{current}{}", next.cert_pem),
        // The node still trusts the root from before the last CA rotation. The store no longer has
        // that certificate, so show no trusted root.
        (_, _, Some(known)) if keys.trusts.iter().any(|root| *root != known) => String::new(),
        _ => current.to_owned(),
    };
    super::cluster::tls_info(&trusted, issuer)
}

/// `POST /nodes/{id}/update`.
pub(crate) fn spec(input: api::NodeSpec) -> Result<NodeSpec, ApiError> {
    let role = match input.role.to_ascii_lowercase().as_str() {
        "worker" => Role::Worker,
        "manager" => Role::Manager,
        other => {
            return Err(ApiError::bad_request(format!(
                "invalid Role: \"{other}\": use worker or manager"
            )));
        }
    };
    if input.availability.is_empty() {
        return Err(ApiError::bad_request(
            "invalid Availability: \"\": use active, pause or drain",
        ));
    }
    Ok(NodeSpec {
        name: (!input.name.is_empty()).then_some(input.name),
        labels: input.labels,
        role,
        availability: availability(&input.availability)?,
    })
}

#[cfg(test)]
mod tests {
    use mesh_control::model::{NodeState, NodeStatus, Silent};

    #[test]
    fn the_time_is_not_claimed_for_both_daemon_and_data_path() {
        let status =
            NodeStatus { silent: Silent::Both, since_ms: Some(0), ..NodeStatus::default() };
        assert!(status.describe().contains("; at least one has been silent since 1970"));
    }

    #[test]
    fn the_status_reports_whether_a_nodes_tasks_are_replaced() {
        let since_ms = Some(1_795_218_673_250);
        let status = NodeStatus { message: "silent".into(), ..NodeStatus::default() };
        let describe = |state, lost| NodeStatus { state, lost, ..status.clone() }.describe();
        assert_eq!(
            describe(NodeState::Down, true),
            "silent (lost: its tasks are replaced where another node can take them)"
        );
        assert_eq!(
            describe(NodeState::Down, false),
            "silent (not lost: its tasks stay where they are)"
        );
        assert_eq!(describe(NodeState::Ready, false), "silent");
        assert_eq!(
            NodeStatus { state: NodeState::Disconnected, since_ms, ..status }.describe(),
            "silent, since 2026-11-20T23:51:13Z (not lost: its tasks stay where they are)"
        );
    }
}
