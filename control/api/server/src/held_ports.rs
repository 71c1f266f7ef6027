//! Warns about published ports that a host program already uses on some node, or that find no room
//! there. The service does not answer on that node.
//!
//! No traffic depends on this: each node leaves a port to its first owner, and reports that to the
//! store. Asking only gets the warning into the response.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use mesh_control::{
    model::Service,
    store::Store,
    warnings::{
        held_ports::{Held, NO_ROOM, warnings},
        listed,
    },
};
use mesh_types::{NodeId, Revision, ServiceId, plain_text::plain_line};
use tokio::time::{Instant, sleep, timeout};

use super::{
    node_api::NodeStats,
    shared::{Shared, read},
};

/// How many nodes are queried concurrently.
const CONCURRENCY: usize = 64;
/// Up to this many nodes are all asked. More would make each published service too costly.
const ASKED_MAX: usize = 128;
/// A larger cluster asks this many, to learn how long nodes take. The others' own reports then get
/// as long again, and at least [`REPORT_WAIT`].
const SAMPLE: usize = 16;
const REPORT_WAIT: Duration = Duration::from_millis(250);
/// How long to wait for a node to learn of a service and check for port conflicts. A slower node's
/// conflicts are missing from the response, but appear later in `service ps` and `status`.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of one RPC. It is shorter than [`NODE_TIMEOUT`], so that an unresponsive node delays
/// the response less.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a node is asked again. A node waits only briefly for the revision.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

type Answers = BTreeMap<NodeId, NodeStats>;

/// Finds out whether a host program already uses one of the service's newly published ports on any
/// node, and whether they fit. Returns the resulting warnings.
pub(crate) async fn query_warnings(node_api: &Shared, id: ServiceId) -> Vec<String> {
    let published = |store: &Store| {
        store.services.get(&id).filter(|service| !service.ports.is_empty()).cloned()
    };
    let Ok(Some(service)) = read(node_api, published) else { return Vec::new() };

    let nodes = live_nodes(node_api, |_| true);
    let answers = if nodes.len() <= ASKED_MAX {
        ask_all(node_api, nodes, service.meta.version).await
    } else {
        await_reports(node_api, nodes, service.meta.version).await
    };
    read(node_api, |store| describe(store, &service, &answers)).unwrap_or_default()
}

/// The nodes that are not down, and whose reported conflicts pass the test.
fn live_nodes(node_api: &Shared, test: impl Fn(&Held) -> bool) -> Vec<NodeId> {
    let select = |store: &Store| -> Vec<NodeId> {
        let live = store.nodes.values().filter(|node| !node.is_down());
        live.filter(|node| test(&node.description.held_ports)).map(|node| node.id).collect()
    };
    read(node_api, select).unwrap_or_default()
}

/// Gives the nodes of a large cluster the time to report their conflicts to the store.
async fn await_reports(node_api: &Shared, mut nodes: Vec<NodeId>, since: Revision) -> Answers {
    let began = Instant::now();
    nodes.truncate(SAMPLE);
    let mut answers = ask_all(node_api, nodes, since).await;
    sleep(began.elapsed().clamp(REPORT_WAIT, CALL_TIMEOUT)).await;

    // A report says that a port does not fit, but not why.
    let mut full = live_nodes(node_api, |held| held.values().any(|holder| holder == NO_ROOM));
    full.truncate(ASKED_MAX);
    answers.extend(ask_all(node_api, full, since).await);
    answers
}

async fn ask_all(node_api: &Shared, nodes: Vec<NodeId>, since: Revision) -> Answers {
    let queries = stream::iter(nodes).map(|node| async move {
        let stats = timeout(NODE_TIMEOUT, ask_node(node_api, node, since)).await.ok()??;
        Some((node, stats))
    });
    let answers: Vec<_> = queries.buffer_unordered(CONCURRENCY).collect().await;
    answers.into_iter().flatten().collect()
}

fn describe(store: &Store, service: &Service, answers: &Answers) -> Vec<String> {
    let mut reports = Vec::new();
    let mut without_room: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in store.nodes.values() {
        let stats = answers.get(&node.id);
        let held = stats.map_or(&node.description.held_ports, |stats| &stats.held_ports);
        reports.push((node.name(), node.is_down(), held));

        let mut shortages = stats.into_iter().flat_map(|stats| &stats.without_room);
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
            // Wait until the node has applied the service's revision.
            Some(applied) if applied < since => sleep(POLL_INTERVAL).await,
            _ => return Some(stats),
        }
    }
}
