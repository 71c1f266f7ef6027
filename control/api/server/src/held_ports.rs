//! Warns about published ports that a host program already uses on some node, or that find no room
//! there. The service does not answer on that node.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use mesh_control::{
    model::{Node, Service},
    store::Store,
    warnings::{held_ports::warnings, listed},
};
use mesh_types::{NodeId, Revision, ServiceId, plain_text::plain_line};
use tokio::time::{sleep, timeout};

use super::{
    node_api::NodeStats,
    shared::{Shared, read},
};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 64;
/// A larger cluster asks its other nodes only if one of this many has a conflict. Otherwise every
/// published service would cost a call to each node. Their conflicts appear like a slow node's.
const SAMPLE: usize = 128;
/// How long to wait for a node to learn of a service and check for port conflicts. A slower node's
/// conflicts are missing from the response, but appear later in `service ps` and `status`.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of one RPC. It is shorter than [`NODE_TIMEOUT`], so that an unresponsive node delays
/// the response less.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a node is asked again. A node of release 3 or older does not wait for the
/// revision itself.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks the nodes that are not down whether a host program already uses one of the service's newly
/// published ports, and whether they fit. Returns the resulting warnings.
pub(crate) async fn query_warnings(node_api: &Shared, id: ServiceId) -> Vec<String> {
    let snapshot = |store: &Store| {
        let service = store.services.get(&id).filter(|service| !service.ports.is_empty())?;
        Some((service.clone(), store.nodes.values().cloned().collect::<Vec<_>>()))
    };
    let Ok(Some((service, mut nodes))) = read(node_api, snapshot) else { return Vec::new() };
    nodes.sort_by_key(Node::is_down);
    let others = nodes.split_off(nodes.len().min(SAMPLE));

    let mut answers = ask_all(node_api, nodes, service.meta.version).await;
    if describe(&service, &answers).is_empty() {
        answers.extend(others.into_iter().map(|node| (node, None)));
    } else {
        answers.extend(ask_all(node_api, others, service.meta.version).await);
    }
    describe(&service, &answers)
}

async fn ask_all(
    node_api: &Shared,
    nodes: Vec<Node>,
    since: Revision,
) -> Vec<(Node, Option<NodeStats>)> {
    let query = stream::iter(nodes).map(|node| async move {
        let down = node.is_down();
        let query = timeout(NODE_TIMEOUT, ask_node(node_api, node.id, since));
        let stats = if down { None } else { query.await.ok().flatten() };
        (node, stats)
    });
    query.buffered(CONCURRENCY).collect().await
}

fn describe(service: &Service, answers: &[(Node, Option<NodeStats>)]) -> Vec<String> {
    let mut reports = Vec::new();
    let mut without_room: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (node, stats) in answers {
        // If the node did not answer, use the port conflicts that it last reported to the managers.
        // They may still exist.
        let held = stats.as_ref().map_or(&node.description.held_ports, |stats| &stats.held_ports);
        reports.push((node.name(), node.is_down(), held));

        let mut shortages = stats.iter().flat_map(|stats| &stats.without_room);
        if let Some((_, why)) = shortages.find(|(id, _)| *id == service.id) {
            without_room.entry(why).or_default().push(node.name());
        }
    }

    let mut all = warnings(service, &reports);
    for (why, nodes) in without_room {
        let why = plain_line(why);
        all.push(format!("service {} on {}: {why}", service.spec.name, listed(&nodes)));
    }
    all
}

async fn ask_node(node_api: &Shared, node: NodeId, since: Revision) -> Option<NodeStats> {
    loop {
        let stats = timeout(CALL_TIMEOUT, node_api.held_ports(node, since)).await.ok()?.ok()?;
        match stats.applied {
            // Wait until the node has applied the service's revision. A node of an earlier release
            // reports no revision and needs no wait: it always takes the port, even from a host
            // program.
            Some(applied) if applied < since => sleep(POLL_INTERVAL).await,
            _ => return Some(stats),
        }
    }
}
