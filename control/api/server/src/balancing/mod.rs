//! `GET /mesh/service/{id}/lb`: the backends of a service, and the flows that all nodes sent them.
//!
//! Each node counts only the flows that it balanced itself, so all nodes are queried. Each is
//! queried twice, to compute the rate.

pub(crate) mod advice;

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
};
use futures::future::join_all;
use mesh_api as api;
use mesh_control::{
    model::{Node, Service},
    store::Store,
    stream::backends,
};
use mesh_types::{
    NodeNumber, ServiceId, TaskId,
    balance::{Algorithm, Balancing},
    load::LoadsResponse,
    record::{EndpointRecord, EndpointState},
};
use tokio::time::sleep;

use super::{
    ApiError, Shared, find, read,
    survey::{self, Asked, is_away},
};

/// The pause between a node's first response and the second request.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Two consecutive samples of a node's flow counters.
struct Counted {
    node: Asked,
    earlier: LoadsResponse,
    now: LoadsResponse,
}

/// A backend: a task or an attachment, as the store has it.
struct StoredBackend {
    shown: api::Backend,
    /// One endpoint for each network.
    endpoints: Vec<EndpointRecord>,
}

/// `GET /mesh/service/{id}/lb`.
pub(super) async fn show(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
) -> Result<Json<api::ServiceBalancing>, ApiError> {
    let (id, nodes) = read(&node_api, |store| {
        find::service(store, &name).map(|service| (service.id, survey::nodes(store)))
    })??;
    let (mut counted, mut uncounted) = (Vec::new(), Vec::new());
    for answer in join_all(nodes.into_iter().map(|node| count(&node_api, node, id))).await {
        match answer {
            Ok(answer) => counted.push(answer),
            Err(why) => uncounted.push(why),
        }
    }
    // Read again, so that the states are as recent as the counts.
    let (shown, stored_backends) = read(&node_api, |store| {
        let service = store.services.get(&id)?;
        let balancing = Balancing::in_effect(&service.spec.labels);
        let timeout = balancing.affinity.map(|affinity| affinity.timeout.as_nanos());
        let prefer = Some(&balancing.prefer).filter(|prefer| !prefer.is_none());
        let shown = api::ServiceBalancing {
            service_id: id.to_string(),
            name: service.spec.name.clone(),
            algorithm: balancing.algorithm.to_string(),
            affinity: if timeout.is_some() { "client-ip" } else { "" }.into(),
            affinity_timeout: timeout.and_then(|it| u64::try_from(it).ok()).unwrap_or(0),
            prefer: prefer.map(ToString::to_string).unwrap_or_default(),
            warnings: advice::of(store, service),
            ..api::ServiceBalancing::default()
        };
        Some((shown, stored_backends(store, service, &balancing)))
    })?
    .ok_or_else(|| ApiError::not_found(format!("service {name} was removed meanwhile")))?;
    let backends = stored_backends.into_iter().map(|one| summed(one, &counted)).collect();
    Ok(Json(api::ServiceBalancing { backends, uncounted, ..shown }))
}

async fn count(
    node_api: &Shared,
    node: Asked,
    service: ServiceId,
) -> Result<Counted, api::UncountedNode> {
    let ask = || node.ask(node_api.loads(node.id, service));
    let earlier = ask().await?;
    sleep(SAMPLE_INTERVAL).await;
    let now = ask().await?;
    Ok(Counted { node, earlier, now })
}

/// Lists a service's backends: tasks by slot, then attachments by node and name.
fn stored_backends(store: &Store, service: &Service, balancing: &Balancing) -> Vec<StoredBackend> {
    let nodes: BTreeMap<NodeNumber, &Node> =
        store.nodes.values().map(|node| (node.number, node)).collect();
    let ingress = store.ingress().map(|network| network.id);
    let mut by_task: BTreeMap<TaskId, Vec<EndpointRecord>> = BTreeMap::new();
    for endpoint in backends(store, service.id) {
        by_task.entry(endpoint.task).or_default().push(endpoint);
    }
    let one = |(id, endpoints): (TaskId, Vec<EndpointRecord>)| {
        let first = endpoints.first()?;
        let node = nodes.get(&first.node)?;
        let is_task = store.tasks.contains_key(&id);
        let name = first.task_name.strip_suffix(&format!(".{id}")).unwrap_or(&first.task_name);
        let listed =
            endpoints.iter().filter(|it| endpoints.len() == 1 || Some(it.network) != ingress);
        // The second address of a `gw0` belongs to another network, and is listed there.
        let addresses = listed
            .flat_map(|it| it.addresses().take(if Some(it.network) == ingress { 1 } else { 2 }));
        let any = |state| endpoints.iter().any(|it| it.state == state);
        let state = match () {
            () if is_away(node) => "unreachable",
            () if any(EndpointState::Ready) => "active",
            () if any(EndpointState::Draining) => "draining",
            () => "starting",
        };
        let weight = match balancing.algorithm {
            Algorithm::RoundRobin => 1,
            _ => balancing.weights.of(&first.task_name, node.name()).get().into(),
        };
        let shown = api::Backend {
            id: id.to_string(),
            name: name.to_owned(),
            kind: if is_task { "task" } else { "attachment" }.into(),
            node: node.name().to_owned(),
            addresses: addresses.map(|address| address.to_string()).collect(),
            state: state.into(),
            weight,
            ..api::Backend::default()
        };
        Some(StoredBackend { shown, endpoints })
    };
    let mut all: Vec<StoredBackend> = by_task.into_iter().filter_map(one).collect();
    all.sort_by_cached_key(|StoredBackend { shown, endpoints }| {
        let task = endpoints.first().and_then(|first| store.tasks.get(&first.task));
        (task.is_none(), task.and_then(|task| task.slot), shown.node.clone(), shown.name.clone())
    });
    all
}

/// Sums the nodes' counters for a backend. A node that reaches no peer would make every backend
/// look bad, so a backend counts as unreachable only if no other node that balances to it reaches
/// it.
fn summed(
    StoredBackend { mut shown, endpoints }: StoredBackend,
    counted: &[Counted],
) -> api::Backend {
    let mut reached = false;
    for Counted { node, earlier, now } in counted {
        let secs =
            Duration::from_nanos(now.at_ns.saturating_sub(earlier.at_ns)).max(SAMPLE_INTERVAL);
        let mut missed = false;
        for endpoint in &endpoints {
            let of = |said: &LoadsResponse| said.flows.get(&endpoint.id).copied();
            let (before, flows) = (of(earlier).unwrap_or_default(), of(now).unwrap_or_default());
            shown.flows = shown.flows.saturating_add(flows.open);
            shown.total = shown.total.saturating_add(flows.total);
            shown.rate += flows.total.saturating_sub(before.total) as f64 / secs.as_secs_f64();
            match now.unreached.get(&endpoint.network) {
                Some(unreached) if unreached.contains(&endpoint.node) => missed = true,
                Some(_) => reached |= node.number != endpoint.node,
                None => {}
            }
        }
        if missed {
            shown.unreachable_from.push(node.name.clone());
        }
    }
    if !reached && !shown.unreachable_from.is_empty() && shown.state == "active" {
        shown.state = "unreachable".into();
    }
    shown.rate = (shown.rate * 10.0).round() / 10.0;
    shown
}
