//! `GET /mesh/warnings` and `GET /mesh/service/{id}/why`.

use std::collections::BTreeSet;

use axum::{
    Json,
    extract::{Path, State},
};
use mesh_api as api;
use mesh_control::{
    leader,
    store::Store,
    warnings::{self, Kind, Own, Warning, overlaps},
};

use super::{
    access::{Access, redact},
    error::ApiError,
    find,
    node_api::{LocalState, SwarmState},
    request::Params,
    shared::{Shared, read},
    time::now_ms,
};

/// Lists the cluster's warnings, or only this node's if the store cannot be read.
///
/// With the query parameter `service`, lists the warnings of that service and of the nodes that run
/// its tasks. With `network`, lists the subnets that overlap that network's subnet. These overlaps
/// are available as soon as the network exists, whereas the nodes take some seconds to report them
/// as warnings.
pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<Vec<api::Warning>>, ApiError> {
    let LocalState { engine, swarm } = node_api.local();
    let own = match swarm {
        SwarmState::Active(member) => Some(Own {
            node: member.node,
            name: &engine.hostname,
            warnings: &engine.warnings,
            advice: &engine.advice,
        }),
        _ => None,
    };
    let now_ms = now_ms();
    let visible = |store: &Store, all| redact::warnings(&access, store, all);
    let found = match (params.text("service"), params.text("network")) {
        ("", "") => read(&node_api, |store| visible(store, warnings::all(store, own, now_ms)))
            .unwrap_or_else(|_| own.iter().flat_map(Own::to_warnings).collect()),
        ("", name) => read(&node_api, |store| of_network(store, name))??,
        (name, _) => read(&node_api, |store| {
            of_service(store, name, own, now_ms).map(|all| visible(store, all))
        })??,
    };
    let to_api = |Warning { kind, nodes, service, peer, text, cause, brief }| api::Warning {
        kind,
        node_ids: nodes.iter().map(|(id, _)| id.to_string()).collect(),
        service_id: service.map(|(id, _)| id.to_string()).unwrap_or_default(),
        peer_id: peer.map(|id| id.to_string()).unwrap_or_default(),
        text,
        cause,
        brief,
    };
    Ok(Json(found.into_iter().map(to_api).collect()))
}

fn of_network(store: &Store, name: &str) -> Result<Vec<Warning>, ApiError> {
    let text = overlaps::of_network(store, find::network(store, name)?);
    Ok(Vec::from_iter(text.map(|text| Warning::new(Kind::SubnetOverlap, &text))))
}

fn of_service(
    store: &Store,
    name: &str,
    own: Option<Own<'_>>,
    now_ms: u64,
) -> Result<Vec<Warning>, ApiError> {
    let service = find::service(store, name)?;
    let live = store.tasks.of(service.id).filter(|task| !task.status.state.is_final());
    let hosts: BTreeSet<_> = live.filter_map(|task| task.node).collect();
    let mut found = warnings::of_nodes(store, own);
    found.retain(|warning| match &warning.service {
        Some((id, _)) => *id == service.id,
        None => {
            // Packet loss between two nodes produces one warning, which names the second node as
            // `peer`. Keep it if the service runs on either node.
            let peer = warning.peer.filter(|_| warning.kind == Kind::PathLoss.name());
            warning.nodes.iter().map(|(node, _)| *node).chain(peer).any(|it| hosts.contains(&it))
        }
    });
    found.extend(warnings::of_service(store, service, now_ms));
    Ok(found)
}

/// Lists what each node lacks to run one more task of a service.
pub(super) async fn why(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<Json<Vec<api::NodeFit>>, ApiError> {
    read(&node_api, |store| {
        let fits = leader::why(store, find::service(store, &id)?).into_iter();
        let fits = fits.map(|fit| api::NodeFit {
            node_id: fit.node.id.to_string(),
            name: fit.node.name().to_owned(),
            tasks: fit.tasks as u64,
            lacks: fit.lacks,
        });
        Ok(Json(fits.collect()))
    })?
}
