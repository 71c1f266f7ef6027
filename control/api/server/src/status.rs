//! `/mesh/status`, `/mesh/addresses` and `/mesh/node/stats`: the state of a node and its cluster.

use std::collections::BTreeMap;

use axum::{Json, extract::State};
use mesh_api as api;
use mesh_control::{level::Level, model::Role, warnings::listed};

use super::{
    error::ApiError,
    find,
    node_api::{KnownManager, SwarmState},
    request::Params,
    shared::{Shared, read},
};

/// `GET /mesh/status`. It also works on workers and outside a cluster.
pub(super) async fn status(State(node_api): State<Shared>) -> Result<Json<api::Status>, ApiError> {
    let local = node_api.local();
    let mut status = api::Status {
        version: local.engine.version,
        daemon_level: Level::OWN.get(),
        ..api::Status::default()
    };
    let member = match local.swarm {
        SwarmState::Inactive => {
            status.state = "inactive".into();
            return Ok(Json(status));
        }
        SwarmState::Pending => {
            status.state = "pending".into();
            return Ok(Json(status));
        }
        SwarmState::Locked => {
            status.state = "locked".into();
            return Ok(Json(status));
        }
        SwarmState::Error(reason) | SwarmState::Removed(reason) => {
            status.state = "error".into();
            status.error = reason;
            return Ok(Json(status));
        }
        SwarmState::Active(member) => member,
    };
    status.state = "active".into();
    status.node_id = member.node.to_string();
    status.cluster_id = member.cluster.to_string();
    status.role = member.role.name().into();
    let to_api = |manager: KnownManager| api::StatusManager {
        id: manager.node.to_string(),
        name: manager.name,
        addr: manager.address.to_string(),
        answers: manager.answers,
    };
    status.managers = node_api.managers().into_iter().map(to_api).collect();
    if member.role == Role::Worker {
        return Ok(Json(status));
    }
    let leader = node_api.leadership().map(|known| known.leader);
    let full = read(&node_api, |store| {
        let mut nodes: Vec<_> = store.nodes.values().collect();
        nodes.sort_by_key(|node| node.number);
        let to_api = |node: &&mesh_control::model::Node| api::StatusNode {
            id: node.id.to_string(),
            number: node.number.get(),
            name: node.name().to_owned(),
            role: node.spec.role.name().into(),
            state: node.status.state.name().into(),
            addr: node.address.ip().to_string(),
        };
        let leader_node = nodes.iter().find(|node| Some(node.number) == leader);
        let leader = leader_node.map(|node| node.id.to_string()).unwrap_or_default();
        let gossip_key = store.cluster.as_ref().map(|cluster| {
            let keys = cluster.gossip_keys();
            api::GossipKey { epoch: keys.epoch.get(), rotating: keys.next.is_some() }
        });
        let nodes = nodes.iter().map(to_api).collect();
        api::Status {
            revision: store.revision.get(),
            leader_id: leader,
            nodes,
            gossip_key: gossip_key.unwrap_or_default(),
            ..status.clone()
        }
    });
    match full {
        Ok(full) => Ok(Json(full)),
        Err(err) => Ok(Json(api::Status { error: err.message, ..status })),
    }
}

/// `GET /mesh/addresses[?reported=1][&outgoing=1]`: the floating addresses, and their holders.
pub(super) async fn addresses(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::FloatingAddress>>, ApiError> {
    let by_reports = params.flag("reported");
    let with_outgoing = params.flag("outgoing");
    read(&node_api, |store| {
        let leases = store.floating_addresses();
        let mut services: BTreeMap<_, _> =
            leases.map(|(address, service)| (address, service.spec.name.clone())).collect();
        if by_reports {
            for report in store.nodes.values().map(|node| &node.description) {
                for address in report.held_addresses.union(&report.lingering_addresses) {
                    services.entry(*address).or_default();
                }
            }
        }

        let outgoing = if with_outgoing { store.outgoing_addresses() } else { BTreeMap::new() };
        for (address, senders) in &outgoing {
            let senders = listed(&Vec::from_iter(senders.iter().copied()));
            let users = services.entry(*address).or_default();
            let separator = if users.is_empty() { "" } else { "; " };
            *users += &format!("{separator}outgoing for {senders}");
        }

        let all = services.into_iter().map(|(address, service)| {
            let nodes = match by_reports {
                true => Vec::from_iter(store.address_keepers(address)),
                false if outgoing.contains_key(&address) => store.outgoing_holders(address),
                false => Vec::from_iter(store.address_holders(address)),
            };
            let mut nodes = Vec::from_iter(nodes.into_iter().map(|node| node.name().to_owned()));
            nodes.sort();
            api::FloatingAddress { address: address.to_string(), service, nodes }
        });
        Json(all.collect())
    })
}

/// `GET /mesh/node/stats[?node=…]`. Every node serves its own counters; a manager serves those of
/// any node.
pub(super) async fn stats(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::NodeStats>, ApiError> {
    let node = match params.text("node") {
        "" | "self" => None,
        name => Some(read(&node_api, |store| find::node(store, name).map(|node| node.id))??),
    };
    let stats = node_api.node_stats(node).await?;
    let counters = stats.counters.into_iter();
    Ok(Json(api::NodeStats {
        node_id: stats.node.to_string(),
        hostname: stats.hostname,
        counters: counters
            .map(|c| api::Counter { name: c.name, value: c.value, drop: c.is_drop })
            .collect(),
    }))
}
