//! `/mesh/policy`: lists the network policy rules, checks one connection against them, and suggests
//! rules from observed traffic. Each handler works on a snapshot of the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use axum::{Json, extract::State};
use futures::future::join_all;
use mesh_api::{Flow, FlowPeerKind, Flows, PolicyCheck, PolicySuggestion, WorkloadPolicy};
use mesh_diagnosis::policy::{
    check, suggest,
    workloads::{Workload, Workloads},
};
use mesh_types::doctor::{DoctorRequest, KnownName};

use super::{
    access::Access,
    error::ApiError,
    fan_out, find, flows,
    request::Params,
    shared::{Shared, read},
    time::now_ms,
};

/// The maximum number of addresses whose names one node is asked for.
const ADDRESSES_MAX: usize = 1024;

/// `GET /mesh/policy`.
pub(super) async fn list(
    State(node_api): State<Shared>,
) -> Result<Json<Vec<WorkloadPolicy>>, ApiError> {
    let all = read(&node_api, Workloads::from_store)?;
    let mut rows: Vec<_> = all.iter().map(Workload::describe).collect();
    rows.sort_by(|a, b| (a.kind, &a.name).cmp(&(b.kind, &b.name)));
    Ok(Json(rows))
}

/// `GET /mesh/policy/check?from=CLIENT&to=SERVER[:PORT[/PROTOCOL]]`.
pub(super) async fn check(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<PolicyCheck>, ApiError> {
    let all = read(&node_api, Workloads::from_store)?;
    Ok(Json(check::check(&all, params.text("from"), params.text("to"))?))
}

/// `GET /mesh/policy/suggest[?stack=NAME][&since=UNIX_SECONDS]`.
pub(super) async fn suggest(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<PolicySuggestion>, ApiError> {
    let all = read(&node_api, Workloads::from_store)?;
    let stack = Some(params.text("stack")).filter(|name| !name.is_empty());
    if let Some(name) = stack.filter(|_| !all.iter().any(|it| it.stack.as_deref() == stack)) {
        return Err(ApiError::not_found(format!(
            "stack {name} not found: see `meshctl stack ls`, or leave the name out for the \
             services outside stacks"
        )));
    }
    let own = read(&node_api, |store| {
        let own = store.services.values().filter(|it| stack.is_some() && it.spec.stack() == stack);
        Vec::from_iter(own.map(|service| service.id))
    })?;
    let query =
        flows::Query { around: &own, since: params.text("since"), ..flows::Query::default() };
    let Flows { flows, window, nodes, uncounted, .. } =
        flows::collect(node_api.clone(), query).await?;
    let names = names(&node_api, &access, &flows, stack).await?;
    let services = suggest::suggest(&all, &flows, &names, stack);
    let mut suggestion = PolicySuggestion { services, window, nodes, uncounted };
    let ages = read(&node_api, |store| {
        let own = store.services.values().filter(|it| it.spec.stack() == stack);
        let age = |created_ms| now_ms().saturating_sub(created_ms).saturating_mul(1_000_000);
        BTreeMap::from_iter(own.map(|it| (it.spec.name.clone(), age(it.meta.created_ms))))
    })?;
    suggest::limit_to_age(&mut suggestion, |name| ages.get(name).copied());
    Ok(Json(suggestion))
}

/// Asks the resolvers on each service's nodes for the names of the outside servers that it called.
async fn names(
    node_api: &Shared,
    access: &Access,
    flows: &[Flow],
    stack: Option<&str>,
) -> Result<suggest::Names, ApiError> {
    let mut called = BTreeMap::<&str, BTreeSet<IpAddr>>::new();
    for Flow { source, destination, .. } in flows {
        if (source.kind, destination.kind) == (FlowPeerKind::Service, FlowPeerKind::Outside) {
            called.entry(&source.name).or_default().extend(destination.name.parse::<IpAddr>());
        }
    }
    let (nodes, tasks) = read(node_api, |store| {
        let services = called.keys().filter_map(|name| find::service(store, name).ok());
        let tasks = services
            .filter(|it| stack.is_none() || it.spec.stack() == stack)
            .filter(|it| access.sees_all_of(store, it.id))
            .flat_map(|it| store.tasks.of(it.id))
            .map(|task| (task.node, task.id, task.service_name.clone()));
        (fan_out::nodes(store), Vec::from_iter(tasks))
    })?;
    let mut calls = Vec::new();
    for node in &nodes {
        let here = Vec::from_iter(tasks.iter().filter(|it| it.0 == Some(node.id)));
        let wanted = BTreeSet::from_iter(here.iter().filter_map(|it| called.get(&*it.2)).flatten());
        let names_of = Vec::from_iter(wanted.into_iter().copied().take(ADDRESSES_MAX));
        if !names_of.is_empty() {
            let request = DoctorRequest { names_of, ..DoctorRequest::default() };
            calls.push(async move { (here, node.ask(node_api.doctor(node.id, request)).await) });
        }
    }
    let mut names = suggest::Names::new();
    for (here, answer) in join_all(calls).await {
        for KnownName { name, address, task } in answer.unwrap_or_default().names {
            for (.., service) in here.iter().filter(|it| task == it.1) {
                names.entry((service.clone(), address)).or_default().insert(name.clone());
            }
        }
    }
    Ok(names)
}
