//! Asks the nodes for a service's [unrecorded](Unrecorded) volumes, before its tasks are placed.

use std::time::Duration;

use futures::future::join_all;
use mesh_control::{
    command::{Command, VolumeChange},
    volumes::Unrecorded,
};
use mesh_types::NodeId;
use tokio::time::timeout;

use super::{
    requests::{Facts, Request},
    site::Site,
};
use crate::{
    error::ApiError,
    shared::{Shared, manager, read},
};

/// Most new volumes exist nowhere, so a node that hangs must not hold up a deployment for long.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Records the homes of the existing volumes that a command gives to a service. Returns warnings.
pub(crate) async fn discover(
    node_api: &Shared,
    command: &Command,
) -> Result<Vec<String>, ApiError> {
    let (Command::CreateService { id, spec } | Command::UpdateService { id, spec, .. }) = command
    else {
        return Ok(Vec::new());
    };
    let Some(unrecorded) = read(node_api, |store| Unrecorded::of(store, *id, spec))? else {
        return Ok(Vec::new());
    };
    read(node_api, |store| command.check(store))??;

    let mut searches = Vec::new();
    for volume in unrecorded.volumes() {
        searches.push(holders(node_api, &unrecorded.nodes, volume));
    }
    let answers = join_all(searches).await;

    let mut copies = Vec::new();
    for (volume, holders) in unrecorded.volumes().zip(answers) {
        copies.extend(unrecorded.assign(volume, holders));
    }

    // The user sees only this node's volumes, and may expect an empty one.
    let mut warnings = Vec::new();
    for (key, nodes) in &copies {
        if let Some(node) = nodes.first().filter(|node| manager(node_api) != Some(**node)) {
            warnings.push(format!(
                "service {} takes the files that {} already has on node {}, which may be old: see \
                 `meshctl volume ls --cluster`",
                spec.name,
                key.source,
                read(node_api, |store| store.node_name(*node))?,
            ));
        }
    }

    if !copies.is_empty() {
        node_api.propose(Command::ChangeVolumes(VolumeChange::Found { copies })).await?;
    }
    Ok(warnings)
}

async fn holders(node_api: &Shared, nodes: &[NodeId], volume: &str) -> Vec<NodeId> {
    let mut calls = Vec::new();
    for node in nodes {
        calls.push(timeout(NODE_TIMEOUT, has_files(node_api, *node, volume)));
    }
    let answers = join_all(calls).await;

    let found = nodes.iter().zip(answers).filter(|(_, answer)| matches!(answer, Ok(Ok(true))));
    found.map(|(node, _)| *node).collect()
}

async fn has_files(node_api: &Shared, node: NodeId, volume: &str) -> Result<bool, ApiError> {
    // Unlike a link, this question needs no connection of its own.
    if !node_api.has_volume(node, volume).await? {
        return Ok(false);
    }

    let Some(mut site) = Site::try_open(node_api, node).await? else { return Ok(false) };
    let facts: Option<Facts> = site.ask(Request::Inspect(volume.to_owned())).await?;
    Ok(facts.is_some_and(|facts| !facts.is_empty && !facts.has_options))
}
