//! `GET /mesh/audit`: merges the audit trails of all nodes.

use axum::{Json, extract::State};
use futures::{StreamExt as _, stream};
use mesh_api::{Audit, UncountedNode};
use mesh_control::store::Store;
use mesh_types::{
    audit::{AuditPage, AuditRecord, AuditRequest, AuditResult, RECORDS_MAX},
    template::quoted,
};

use crate::{
    error::ApiError,
    fan_out::{self, QueriedNode},
    find,
    node_api::trail::TEXT_MAX,
    request::Params,
    shared::{Shared, manager},
    time::unix_ns,
};

const DEFAULT_LIMIT: usize = 1000;
/// How many nodes are asked at once. This bounds the memory for their answers.
const CONCURRENT_QUERIES: usize = 16;

pub(crate) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Audit>, ApiError> {
    let (request, node_filter) = (parse(&params)?, params.text("node"));
    let (mut audit, mut merged) = (Audit::default(), AuditPage::default());
    let mut add = |node: String, page: AuditPage| {
        let named = page.records.into_iter().map(|it| AuditRecord { node: node.clone(), ..it });
        merged.merge(named, request.limit);
        merged.more |= page.more;
        audit.unstored.extend((page.unstored > 0).then_some((node, page.unstored)));
    };
    let mut nodes = Ok(Vec::new());
    // List the nodes from this manager's own copy of the store, which needs no quorum. The audit
    // trail may be needed to find out why the quorum was lost.
    if let Err(not_manager) = node_api.recall(&mut |store| nodes = select(store, node_filter)) {
        let name = node_api.local().engine.hostname;
        if !node_filter.is_empty() && node_filter != name {
            return Err(not_manager);
        }
        add(name, read_local(&node_api, &request).await?);
        audit.local_only = true;
    }
    let calls: Vec<_> = nodes?.into_iter().map(|node| ask(&node_api, node, &request)).collect();
    let mut answers = stream::iter(calls).buffer_unordered(CONCURRENT_QUERIES);
    while let Some(answer) = answers.next().await {
        match answer {
            Ok((node, page)) => add(node, page),
            Err(missing) => audit.missing.push(missing),
        }
    }
    audit.missing.sort_by(|a, b| a.node.cmp(&b.node));
    Ok(Json(Audit { records: merged.records, more: merged.more, ..audit }))
}

fn select(store: &Store, node_filter: &str) -> Result<Vec<QueriedNode>, ApiError> {
    match node_filter {
        "" => Ok(fan_out::nodes(store)),
        node_filter => Ok(vec![QueriedNode::new(find::node(store, node_filter)?)]),
    }
}

async fn ask(
    node_api: &Shared,
    node: QueriedNode,
    request: &AuditRequest,
) -> Result<(String, AuditPage), UncountedNode> {
    let call = async {
        if manager(node_api) == Some(node.id) {
            return read_local(node_api, request).await;
        }
        node_api.audit_page(node.id, request).await
    };
    let page = node.ask(call).await?;
    Ok((node.name, page))
}

async fn read_local(node_api: &Shared, request: &AuditRequest) -> Result<AuditPage, ApiError> {
    let trail = node_api.audit().ok_or_else(|| ApiError::not_implemented("an audit trail"))?;
    trail.read(request.clone()).await.map_err(|error| ApiError::internal(error.to_string()))
}

fn parse(params: &Params) -> Result<AuditRequest, ApiError> {
    let time = |name| optional(params, name, "seconds since 1970", unix_ns);
    let text = |name| {
        let short = |text: &str| (text.len() <= TEXT_MAX).then(|| text.to_owned());
        optional(params, name, &format!("at most {TEXT_MAX} bytes"), short)
    };
    let result = |text: &str| AuditResult::ALL.into_iter().find(|it| it.name() == text);
    let limit = |text: &str| text.parse::<usize>().ok().filter(|n| (1..=RECORDS_MAX).contains(n));
    let limit = optional(params, "limit", &format!("1 to {RECORDS_MAX}"), limit)?;
    let (since_ns, until_ns) = (time("since")?, time("until")?);
    if since_ns.zip(until_ns).is_some_and(|(since, until)| since > until) {
        return Err(ApiError::bad_request("`since` time cannot be after `until` time"));
    }
    Ok(AuditRequest {
        since_ns,
        until_ns,
        user: text("user")?,
        action: text("action")?,
        object: text("object")?,
        result: optional(params, "result", "ok, refused, failed or unknown", result)?,
        limit: limit.unwrap_or(DEFAULT_LIMIT),
    })
}

fn optional<T>(
    params: &Params,
    name: &str,
    expected: &str,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, ApiError> {
    let text = params.text(name);
    let invalid =
        || ApiError::bad_request(format!("invalid {name} {}: expected {expected}", quoted(text)));
    (!text.is_empty()).then(|| parse(text).ok_or_else(invalid)).transpose()
}
