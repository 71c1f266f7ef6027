//! Merges the volumes that the nodes report with the copies that the managers have recorded.

use std::collections::BTreeMap;

use axum::{Json, extract::State};
use futures::future::join_all;
use mesh_api as api;
use mesh_control::{store::Store, volumes::copies};
use mesh_types::NodeId;

use super::{
    requests::{Facts, Request},
    site::{self, Site},
};
use crate::{
    convert,
    error::ApiError,
    fan_out,
    request::Params,
    shared::{Shared, read},
};

/// `GET /mesh/volumes[?node=NODE][&recorded=true]`. With `recorded`, no node is asked.
pub(crate) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::VolumeCopies>, ApiError> {
    let only = site::named_node(&node_api, params.text("node"))?;
    let mut nodes = read(&node_api, fan_out::nodes)?;
    nodes.retain(|node| only.is_none_or(|only| only == node.id));
    if params.flag("recorded") {
        nodes.clear();
    }

    let mut calls = Vec::new();
    for node in &nodes {
        calls.push(node.ask(volumes_on(&node_api, node.id)));
    }
    let answers = join_all(calls).await;

    let mut reported = Vec::new();
    let mut uncounted = Vec::new();
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(volumes) => reported.extend(volumes.into_iter().map(|facts| (node.id, facts))),
            Err(silent) => uncounted.push(silent),
        }
    }

    let mut list = api::VolumeCopies::default();
    list.copies = read(&node_api, |store| merge(store, only, reported))?;
    list.uncounted = uncounted;
    Ok(Json(list))
}

async fn volumes_on(node_api: &Shared, node: NodeId) -> Result<Vec<Facts>, ApiError> {
    let mut site = Site::open(node_api, node).await?;
    site.ask(Request::List).await
}

fn merge(
    store: &Store,
    only: Option<NodeId>,
    reported: Vec<(NodeId, Facts)>,
) -> Vec<api::VolumeCopy> {
    let key = |name: &str, node: NodeId| (name.to_owned(), store.node_name(node), node);
    let mut rows: BTreeMap<(String, String, NodeId), api::VolumeCopy> = BTreeMap::new();

    for (node, facts) in reported {
        let row = rows.entry(key(&facts.name, node)).or_default();
        row.labels = facts.labels;
        row.has_options = facts.has_options;
        row.in_use = facts.is_in_use;
    }

    for ((source, node), copy) in copies(store) {
        if only.is_some_and(|only| only != node) {
            continue;
        }
        let row = rows.entry(key(source.as_str(), node)).or_default();
        row.services = copy.services.into_iter().collect();
        row.held_services = copy.held_services.into_iter().collect();
        row.active_services = copy.active_services.into_iter().collect();
        row.blank = !copy.has_data;
        row.home = copy.is_home;
        row.undecided = copy.is_undecided;
        row.in_use |= copy.is_in_use;
        row.last_used = (copy.used_ms > 0).then(|| convert::time(copy.used_ms));
    }

    let mut merged = Vec::new();
    for ((name, node, id), mut row) in rows {
        row.name = name;
        row.node = node;
        row.node_id = id.to_string();
        merged.push(row);
    }
    merged
}
