//! `GET /mesh/service/{id}/lb`: lists a service's backends and how many flows each has received.
//!
//! Each node counts only the flows that it balanced itself, so all nodes are queried. Each is
//! queried twice, to compute the rate.

pub(crate) mod advice;
pub(crate) mod outcomes;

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
    error::ApiError,
    fan_out::{self, QueriedNode, is_unavailable},
    find,
    shared::{Shared, read},
};

/// The pause between the two samples of a node's flow counters, from which the rate is computed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Two consecutive samples of a node's flow counters.
struct Samples {
    node: QueriedNode,
    earlier: LoadsResponse,
    now: LoadsResponse,
}

/// What the store knows about one backend of a service, which is a task or an attached namespace.
struct StoredBackend {
    view: api::Backend,
    /// One endpoint for each network.
    endpoints: Vec<EndpointRecord>,
}

/// `GET /mesh/service/{id}/lb`.
pub(super) async fn show(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
) -> Result<Json<api::ServiceBalancing>, ApiError> {
    let (id, nodes) = read(&node_api, |store| {
        find::service(store, &name).map(|service| (service.id, fan_out::nodes(store)))
    })??;
    let (mut samples, mut uncounted) = (Vec::new(), Vec::new());
    for answer in join_all(nodes.into_iter().map(|node| count(&node_api, node, id))).await {
        match answer {
            Ok(answer) => samples.push(answer),
            Err(reason) => uncounted.push(reason),
        }
    }
    // Sampling took time, so read the store again. The backends' states are then as recent as their
    // flow counts.
    let (view, stored_backends) = read(&node_api, |store| {
        let service = store.services.get(&id)?;
        let balancing = Balancing::in_effect(&service.spec.labels);
        let timeout = balancing.affinity.map(|affinity| affinity.timeout.as_nanos());
        let prefer = Some(&balancing.prefer).filter(|prefer| !prefer.is_none());
        let view = api::ServiceBalancing {
            service_id: id.to_string(),
            name: service.spec.name.clone(),
            algorithm: balancing.algorithm.to_string(),
            affinity: if timeout.is_some() { "client-ip" } else { "" }.into(),
            affinity_timeout: timeout.and_then(|it| u64::try_from(it).ok()).unwrap_or(0),
            prefer: prefer.map(ToString::to_string).unwrap_or_default(),
            warnings: advice::warnings(store, service),
            ..api::ServiceBalancing::default()
        };
        Some((view, stored_backends(store, service, &balancing)))
    })?
    .ok_or_else(|| ApiError::not_found(format!("service {name} was removed meanwhile")))?;
    let backends =
        stored_backends.into_iter().map(|backend| sum_counters(backend, &samples)).collect();
    Ok(Json(api::ServiceBalancing { backends, uncounted, ..view }))
}

async fn count(
    node_api: &Shared,
    node: QueriedNode,
    service: ServiceId,
) -> Result<Samples, api::UncountedNode> {
    let ask = || node.ask(node_api.loads(node.id, service));
    let earlier = ask().await?;
    sleep(SAMPLE_INTERVAL).await;
    let now = ask().await?;
    Ok(Samples { node, earlier, now })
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
    let to_backend = |(id, endpoints): (TaskId, Vec<EndpointRecord>)| {
        let first = endpoints.first()?;
        let node = nodes.get(&first.node)?;
        let is_task = store.tasks.contains_key(&id);
        let listed =
            endpoints.iter().filter(|it| endpoints.len() == 1 || Some(it.network) != ingress);
        // List only the first address of an ingress endpoint. If it has a second, that is the
        // task's IPv6 address on another network, and is listed with that network's endpoint.
        let addresses = listed
            .flat_map(|it| it.addresses().take(if Some(it.network) == ingress { 1 } else { 2 }));
        let any = |state| endpoints.iter().any(|it| it.state == state);
        let state = match () {
            () if is_unavailable(node) => "unreachable",
            () if any(EndpointState::Ready) => "active",
            () if any(EndpointState::Draining) => "draining",
            () => "starting",
        };
        let weight = match balancing.algorithm {
            Algorithm::RoundRobin => 1,
            _ => balancing.weights.of(&first.task_name, node.name()).get().into(),
        };
        let view = api::Backend {
            id: id.to_string(),
            name: first.short_name().to_owned(),
            kind: if is_task { "task" } else { "attachment" }.into(),
            node: node.name().to_owned(),
            addresses: addresses.map(|address| address.to_string()).collect(),
            state: state.into(),
            weight,
            ..api::Backend::default()
        };
        Some(StoredBackend { view, endpoints })
    };
    let mut all: Vec<StoredBackend> = by_task.into_iter().filter_map(to_backend).collect();
    all.sort_by_cached_key(|StoredBackend { view, endpoints }| {
        let task = endpoints.first().and_then(|first| store.tasks.get(&first.task));
        (task.is_none(), task.and_then(|task| task.slot), view.node.clone(), view.name.clone())
    });
    all
}

/// Sums all nodes' flow counters for a backend.
///
/// The backend counts as unreachable only if every remote node that balances to it fails to reach
/// it. Otherwise one isolated node would make all backends look unreachable.
fn sum_counters(
    StoredBackend { mut view, endpoints }: StoredBackend,
    samples: &[Samples],
) -> api::Backend {
    let mut reached = false;
    for Samples { node, earlier, now } in samples {
        let secs =
            Duration::from_nanos(now.at_ns.saturating_sub(earlier.at_ns)).max(SAMPLE_INTERVAL);
        let mut missed = false;
        for endpoint in &endpoints {
            let flows_in = |sample: &LoadsResponse| sample.flows.get(&endpoint.id).copied();
            let (before, flows) =
                (flows_in(earlier).unwrap_or_default(), flows_in(now).unwrap_or_default());
            view.flows = view.flows.saturating_add(flows.open);
            view.total = view.total.saturating_add(flows.total);
            view.rate += flows.total.saturating_sub(before.total) as f64 / secs.as_secs_f64();
            match now.unreached.get(&endpoint.network) {
                Some(unreached) if unreached.contains(&endpoint.node) => missed = true,
                Some(_) => reached |= node.number != endpoint.node,
                None => {}
            }
        }
        if missed {
            view.unreachable_from.push(node.name.clone());
        }
    }
    if !reached && !view.unreachable_from.is_empty() && view.state == "active" {
        view.state = "unreachable".into();
    }
    view.rate = (view.rate * 10.0).round() / 10.0;
    view
}
