//! Asks the nodes for a service's [unrecorded](Unrecorded) volumes, before its tasks are placed.
//! Those that do not answer then are asked again later.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use mesh_control::{
    command::{Command, VolumeChange},
    model::{HomeKey, NodeState},
    store::Store,
    volumes::Unrecorded,
    warnings::listed,
};
use mesh_types::NodeId;
use tokio::time::{sleep, timeout};

use super::{
    requests::{Facts, Request},
    site::Site,
};
use crate::{
    error::ApiError,
    node_api::NodeApi,
    shared::{Shared, manager, read},
};

/// Most new volumes exist nowhere, so a node that hangs must not hold up a deployment for long.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the leader looks for nodes that still owe an answer.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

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
    let mut unanswered = Vec::new();
    let mut warnings = Vec::new();
    for (volume, (holders, mut silent)) in unrecorded.volumes().zip(answers) {
        copies.extend(unrecorded.assign(volume, holders));

        silent.extend(&unrecorded.silent);
        if let Some(key) = unrecorded.slots_of(volume).first() {
            unanswered.extend(silent.iter().map(|node| (key.clone(), *node)));
        }

        let names = read(node_api, |store| {
            Vec::from_iter(silent.iter().map(|node| store.node_name(*node)))
        })?;
        if !names.is_empty() {
            warnings.push(format!(
                "{} did not say whether it has files in volume {volume}: if it has, service {} may \
                 start without them, until you choose that copy with `meshctl volume use`",
                listed(&names),
                spec.name,
            ));
        }
    }

    // With several nodes, the copy may be one that a move has left behind.
    let has_several_nodes = read(node_api, |store| store.nodes.len() > 1)?;
    for (key, nodes) in &copies {
        if has_several_nodes && let Some(node) = nodes.first() {
            let node = read(node_api, |store| store.node_name(*node))?;
            warnings.push(format!(
                "service {} takes the files that {} already has on node {node}, which may be old: \
                 see `meshctl volume ls --cluster`",
                spec.name, key.source,
            ));
        }
    }

    if !copies.is_empty() {
        node_api.propose(Command::ChangeVolumes(VolumeChange::Found { copies })).await?;
    }
    if !unanswered.is_empty() {
        let change = VolumeChange::Unanswered { searches: unanswered };
        node_api.propose(Command::ChangeVolumes(change)).await?;
    }
    Ok(warnings)
}

/// Carries out the store's open searches whenever this node leads. It never returns.
pub async fn keep_searching(node_api: Arc<dyn NodeApi>) {
    loop {
        sleep(SEARCH_INTERVAL).await;

        let mut calls = Vec::new();
        for (node, keys) in due_searches(&node_api).unwrap_or_default() {
            calls.push(search(&node_api, node, keys));
        }
        for error in join_all(calls).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "cannot record the search for a volume");
        }
    }
}

/// The open searches of the nodes that are ready, or `None` if this node does not lead.
fn due_searches(node_api: &Shared) -> Option<BTreeMap<NodeId, Vec<HomeKey>>> {
    let own = manager(node_api)?;
    let leader = node_api.leadership()?.leader;

    let due = read(node_api, |store| {
        if store.nodes.get(&own)?.number != leader {
            return None;
        }

        let mut due: BTreeMap<NodeId, Vec<HomeKey>> = BTreeMap::new();
        for (key, id) in &store.volume_searches {
            if store.nodes.get(id).is_some_and(|node| node.status.state == NodeState::Ready) {
                due.entry(*id).or_default().push(key.clone());
            }
        }
        Some(due)
    });
    due.ok().flatten()
}

async fn search(node_api: &Shared, node: NodeId, keys: Vec<HomeKey>) -> Result<(), ApiError> {
    for key in keys {
        let answer = timeout(NODE_TIMEOUT, has_files(node_api, node, key.source.as_str())).await;
        let Ok(answer) = answer else { break };
        let Ok(has_files) = answer else { continue };

        let change = VolumeChange::Searched { key, node, has_files };
        node_api.propose(Command::ChangeVolumes(change)).await?;
    }
    Ok(())
}

/// The nodes that have files in a volume, and those that gave no answer.
async fn holders(node_api: &Shared, nodes: &[NodeId], volume: &str) -> (Vec<NodeId>, Vec<NodeId>) {
    let mut calls = Vec::new();
    for node in nodes {
        calls.push(timeout(NODE_TIMEOUT, has_files(node_api, *node, volume)));
    }
    let answers = join_all(calls).await;

    let mut found = Vec::new();
    let mut silent = Vec::new();
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(Ok(true)) => found.push(*node),
            Ok(Ok(false)) => {}
            Ok(Err(_)) | Err(_) => silent.push(*node),
        }
    }
    (found, silent)
}

pub(super) async fn has_files(
    node_api: &Shared,
    node: NodeId,
    volume: &str,
) -> Result<bool, ApiError> {
    // Unlike a link, this question needs no connection of its own.
    if !node_api.has_volume(node, volume).await? {
        return Ok(false);
    }

    let mut site = Site::open(node_api, node).await?;
    let facts: Option<Facts> = site.ask(Request::Inspect(volume.to_owned())).await?;
    let Some(facts) = facts else { return Ok(false) };

    let is_blank = facts.is_blank && read(node_api, Store::is_current)?;
    Ok(!facts.is_empty && !is_blank && !facts.has_options)
}
