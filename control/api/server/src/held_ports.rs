//! Published ports that programs of nodes had first: there the service does not answer, and whoever
//! looks at it is told.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use mesh_control::{
    store::Store,
    warnings::held_ports::{Held, warnings},
};
use mesh_types::{NodeId, Revision, ServiceId};
use tokio::time::{sleep, timeout};

use super::{Shared, read};

/// Nodes that are asked at once.
const AT_ONCE: usize = 64;
/// Until a node has heard of a service and looked who has its ports. Who takes longer is told of by
/// `service ps` and `status`.
const PATIENCE: Duration = Duration::from_secs(3);
/// For each answer on the way there: nobody waits longer for a node that says nothing at all.
const ANSWER: Duration = Duration::from_secs(1);
/// Between two questions to a node.
const PAUSE: Duration = Duration::from_millis(50);

/// What to say of a service that was just published: every node that is heard is asked.
pub(crate) async fn ask(node_api: &Shared, id: ServiceId) -> Vec<String> {
    let look = |store: &Store| {
        let service = store.services.get(&id).filter(|service| !service.ports.is_empty())?;
        Some((service.clone(), store.nodes.values().cloned().collect::<Vec<_>>()))
    };
    let Ok(Some((service, nodes))) = read(node_api, look) else { return Vec::new() };
    let since = service.meta.version;
    let asked = stream::iter(nodes).map(|node| async move {
        let down = node.is_down();
        let asked = timeout(PATIENCE, ask_node(node_api, node.id, since));
        let held = if down { None } else { asked.await.ok().flatten() };
        // What it told before may be so still.
        (node.name().to_owned(), down, held.unwrap_or(node.description.held_ports))
    });
    let told: Vec<(String, bool, Held)> = asked.buffered(AT_ONCE).collect().await;
    let told = told.iter().map(|(name, down, held)| (&name[..], *down, held));
    warnings(&service, &told.collect::<Vec<_>>())
}

async fn ask_node(node_api: &Shared, node: NodeId, since: Revision) -> Option<Held> {
    loop {
        let stats = timeout(ANSWER, node_api.node_stats(Some(node))).await.ok()?.ok()?;
        match stats.applied {
            // One of an earlier release does not say how far it is, and leaves no port to anybody.
            Some(applied) if applied < since => sleep(PAUSE).await,
            _ => return Some(stats.held_ports),
        }
    }
}
