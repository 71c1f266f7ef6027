//! Finds the nodes that have a volume.

use std::time::Duration;

use futures::future::join_all;
use mesh_api as api;

use super::{
    error::ApiError,
    shared::{Shared, read},
};

/// How long a node may take to say whether it has a volume.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks every node whether it has a volume.
pub(crate) async fn locate(node_api: &Shared, name: &str) -> Result<api::VolumeNodes, ApiError> {
    let mut nodes = read(node_api, |store| {
        let members = store.nodes.values().filter(|node| !node.status.has_left());
        Vec::from_iter(members.map(|node| (node.name().to_owned(), node.id)))
    })?;
    nodes.sort();
    let mut calls = Vec::new();
    for (_, id) in &nodes {
        calls.push(tokio::time::timeout(NODE_TIMEOUT, node_api.has_volume(*id, name)));
    }
    let answers = join_all(calls).await;
    let mut result = api::VolumeNodes::default();
    for ((node, _), answer) in nodes.into_iter().zip(answers) {
        match answer {
            Ok(Ok(true)) => result.found.push(node),
            Ok(Ok(false)) => {}
            Ok(Err(_)) | Err(_) => result.unknown.push(node),
        }
    }
    Ok(result)
}
