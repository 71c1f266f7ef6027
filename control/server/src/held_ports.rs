//! Published ports that programs of nodes had first: there the service does not answer, and whoever
//! looks at it is told.

use std::{collections::BTreeMap, time::Duration};

use futures::{StreamExt as _, stream};
use mesh_control::{model::Service, store::Store};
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

/// By port, as `22/tcp`: the program's name.
type Held = BTreeMap<String, String>;

/// What to say of a service by what nodes have told of themselves.
pub(crate) fn known(store: &Store, service: &Service) -> Vec<String> {
    let nodes = store.nodes.values();
    let told = nodes.map(|node| (node.name(), node.is_down(), &node.description.held_ports));
    warnings(service, &told.collect::<Vec<_>>())
}

/// The same of a service that was just published: every node that is heard is asked.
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

/// A sentence for each program, with its ports and nodes. `nodes` has each one's name, whether it
/// is down, and what programs have there.
fn warnings(service: &Service, nodes: &[(&str, bool, &Held)]) -> Vec<String> {
    let ports = service.ports.iter().map(|port| {
        let port = format!("{}/{}", port.published, port.protocol);
        let answers = nodes.iter().any(|(_, down, held)| !down && !held.contains_key(&port));
        (port, answers)
    });
    let ports: Vec<(String, bool)> = ports.collect();
    let mut of: BTreeMap<(&str, bool, Vec<&str>), Vec<&str>> = BTreeMap::new();
    for (node, _, held) in nodes {
        let mut programs: BTreeMap<(&str, bool), Vec<&str>> = BTreeMap::new();
        for (port, answers) in &ports {
            if let Some(program) = held.get(port) {
                programs.entry((program, *answers)).or_default().push(port);
            }
        }
        for ((program, answers), ports) in programs {
            of.entry((program, answers, ports)).or_default().push(node);
        }
    }
    let said = |((program, answers, ports), nodes): ((&str, bool, Vec<&str>), Vec<&str>)| {
        let elsewhere = if answers { "but on other nodes" } else { "nor anywhere else" };
        format!(
            "{program} had port {} first on {}: the service does not answer there, {elsewhere}. To \
             change that, stop {program} there and publish the port anew",
            listed(&ports),
            listed(&nodes)
        )
    };
    of.into_iter().map(said).collect()
}

/// The first ones, and how many there are more.
pub(crate) fn listed<T: AsRef<str>>(names: &[T]) -> String {
    const SHOWN: usize = 8;
    let shown: Vec<&str> = names.iter().take(SHOWN).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(SHOWN) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
