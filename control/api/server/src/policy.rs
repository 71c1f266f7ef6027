//! `/mesh/policy`: lists the network policy rules, checks one connection against them, and suggests
//! rules from observed traffic. Each handler works on a snapshot of the store.

use axum::{Json, extract::State};
use mesh_api::{Flows, PolicyCheck, PolicySuggestion, WorkloadPolicy};
use mesh_diagnosis::policy::{
    check, suggest,
    workloads::{Workload, Workloads},
};

use super::{
    error::ApiError,
    flows,
    request::Params,
    shared::{Shared, read},
};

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
    let query = flows::Query { since: params.text("since"), ..flows::Query::default() };
    let Flows { flows, window, nodes, uncounted, .. } = flows::collect(node_api, query).await?;
    let services = suggest::suggest(&all, &flows, stack);
    Ok(Json(PolicySuggestion { services, window, nodes, uncounted }))
}
