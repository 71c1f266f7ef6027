//! The encrypted paths between nodes, as in `meshctl network stats`.

use std::{cmp::Reverse, collections::BTreeSet};

use anyhow::Result;
use mesh_api as api;
use mesh_types::path::Loss;
use serde::Serialize;

use crate::{client::Client, output::natural_key};

/// The maximum number of nodes in the page's matrix of paths, which has a cell for each pair.
const NODES_MAX: usize = 40;

#[derive(Serialize)]
pub(super) struct Paths {
    rows: Vec<Row>,
    omitted: usize,
}

#[derive(Serialize)]
struct Row {
    id: String,
    name: String,
    error: String,
    paths: Vec<Path>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Path {
    /// The peer's id.
    to: String,
    state: String,
    reason: String,
    round_trip_micros: Option<u64>,
    loss_percent: Option<f64>,
    mtu: u32,
    /// The name of the node that relays this path's packets. Empty if the path is direct.
    relay: String,
}

pub(super) async fn read(client: &Client) -> Result<Paths> {
    let api::NetworkPaths { mut nodes } = client.get("/mesh/network-paths").await?;
    let omitted = nodes.len().saturating_sub(NODES_MAX);
    nodes.sort_by_cached_key(|node| Reverse((!node.error.is_empty(), bad_paths(node))));
    nodes.truncate(NODES_MAX);
    nodes.sort_by_cached_key(|node| natural_key(&node.name));
    let visible: BTreeSet<String> = nodes.iter().map(|node| node.node_id.clone()).collect();
    let row = |node: api::NodePaths| Row {
        id: node.node_id,
        name: node.name,
        error: node.error,
        paths: node
            .paths
            .into_iter()
            .filter(|it| visible.contains(&it.node_id))
            .map(path)
            .collect(),
    };
    Ok(Paths { rows: nodes.into_iter().map(row).collect(), omitted })
}

fn bad_paths(node: &api::NodePaths) -> usize {
    let paths = node.paths.iter();
    paths.filter(|path| path.state != "up" || path.loss.is_some_and(|loss| loss.lost > 0)).count()
}

fn path(path: api::NetworkPath) -> Path {
    Path {
        to: path.node_id,
        state: path.state,
        reason: path.reason,
        round_trip_micros: path.round_trip,
        loss_percent: path.loss.map(Loss::percent),
        mtu: path.mtu,
        relay: path.relay,
    }
}
