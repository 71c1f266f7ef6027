//! `GET /mesh/flows`: counts the connections between each source and destination. Each connection
//! is counted on only one node, so the response is the sum of all nodes' reports.

pub(super) mod follow;
mod peers;
mod sum;

use axum::{Json, extract::State, http::StatusCode};
use futures::{StreamExt, stream};
use jiff::Timestamp;
use mesh_api::{Flows, NoFlows, UncountedNode};
use mesh_control::{policy, store::Store};
use mesh_types::{
    ServiceId,
    traffic::Identity,
    traffic_report::{Selector, TrafficReport, TrafficRequest},
};

use self::{peers::Peers, sum::Sum};
use super::{
    error::ApiError,
    fan_out::{self, QueriedNode},
    find,
    request::Params,
    shared::{Shared, read},
    time::unix_ns,
};

/// How many nodes are asked at a time. This bounds the memory that their reports take.
const CALLS_MAX: usize = 128;
/// The maximum length of the name of a service or an attachment.
const NAME_MAX: usize = 255;

/// The parameters of `GET /mesh/flows`. The default asks for everything.
#[derive(Clone, Copy, Default)]
pub(crate) struct Query<'a> {
    pub(crate) service: &'a str,
    /// The services whose flows suffice, if any are named.
    pub(crate) around: &'a [ServiceId],
    /// The start of the reported period, in Unix seconds.
    pub(crate) since: &'a str,
    /// Selects only the flows that violate network policy, whether they were denied or let through
    /// in audit mode.
    pub(crate) denied: bool,
}

/// `GET /mesh/flows`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Flows>, ApiError> {
    let (service, since) = (params.text("service"), params.text("since"));
    collect(node_api, Query { service, around: &[], since, denied: params.flag("denied") })
        .await
        .map(Json)
}

/// Asks all nodes, and sums their reports.
pub(crate) async fn collect(node_api: Shared, query: Query<'_>) -> Result<Flows, ApiError> {
    let now = Timestamp::now();
    let since = since(query.since, now)?;
    let window = move |now: Timestamp| Some(now.duration_since(since?).unsigned_abs());
    let (nodes, mut peers, filter, lacks_rules) = read(&node_api, |store| {
        let lacks_rules = query.denied && policy::records(store).is_empty();
        (
            fan_out::nodes(store),
            Peers::from_store(store),
            Filter::new(store, query.service),
            lacks_rules,
        )
    })?;
    let Filter { selector, missing } = filter?;
    let around = read(&node_api, |store| selector_of(store, query.around))?;
    let selector = around.or(selector);
    let calls = stream::iter(nodes).map(move |node| {
        let request =
            TrafficRequest { window: window(Timestamp::now()), selector: selector.clone() };
        ask(node_api.clone(), node, request)
    });
    let (mut answers, mut sum) = (calls.buffer_unordered(CALLS_MAX), Sum::default());
    while let Some(answer) = answers.next().await {
        match answer {
            Ok((node, report)) => {
                peers.learn(&node, &report.addresses);
                sum.add(&node, &report, &peers);
            }
            Err(reason) => sum.uncounted.push(reason),
        }
    }
    let mut answer = sum.finish(window(now), &peers);
    if let Some(ApiError { mut message, .. }) = missing.filter(|_| answer.flows.is_empty()) {
        message.push_str(", and no node reports flows of a removed service of that name");
        message.extend(since.map(|since| format!(" since {since:.0}")));
        message.extend(answer.uncounted.iter().map(|node| format!("; {}", node.reason)));
        return Err(ApiError::not_found(message));
    }
    if query.denied {
        retain_violations(&mut answer, lacks_rules);
    }
    Ok(answer)
}

fn selector_of(store: &Store, ids: &[ServiceId]) -> Option<Selector> {
    if ids.is_empty() {
        return None;
    }

    let services = ids.iter().filter_map(|id| store.services.get(id));
    Selector::any_of(services.map(|it| (it.spec.name.as_str(), Identity::of_service(it.id))))
}

/// Keeps only the flows that violate network policy.
///
/// This must happen after the nodes' reports are summed. One node may count a flow's violations
/// while another counts its allowed connections, so filtering on each node would lose the allowed
/// ones.
fn retain_violations(answer: &mut Flows, lacks_rules: bool) {
    answer.flows.retain(|flow| !flow.forbidden_by.is_empty());
    answer.empty = match () {
        () if !answer.flows.is_empty() => None,
        () if lacks_rules => Some(NoFlows::NoRules),
        () if !answer.uncounted.is_empty() => Some(NoFlows::Uncounted),
        () => answer.empty.or(Some(NoFlows::AllAllowed)),
    };
}

async fn ask(
    node_api: Shared,
    node: QueriedNode,
    request: TrafficRequest,
) -> Result<(QueriedNode, TrafficReport), UncountedNode> {
    let report = node.ask(node_api.traffic(node.id, &request)).await?;
    Ok((node, report))
}

fn since(text: &str, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
    let reason = match unix_ns(text).and_then(|ns| Timestamp::from_nanosecond(ns.into()).ok()) {
        _ if text.is_empty() => return Ok(None),
        Some(since) if since <= now => return Ok(Some(since)),
        Some(since) => format!("{since:.0} is in the future: this manager's time is {now:.0}"),
        None => format!("`{text}` is not a Unix time"),
    };
    Err(ApiError::bad_request(format!("invalid value for \"since\": {reason}")))
}

/// What the parameter `service` selects.
#[derive(Default)]
struct Filter {
    selector: Option<Selector>,
    /// The "not found" error, if the store has no service or attachment of the requested name. The
    /// request does not fail at once, because the nodes may still have flows of a removed service
    /// with that name.
    missing: Option<ApiError>,
}

impl Filter {
    fn new(store: &Store, name: &str) -> Result<Self, ApiError> {
        if name.is_empty() {
            return Ok(Self::default());
        }
        let (name, identity, missing) = match find::service(store, name) {
            Ok(service) => (&*service.spec.name, Some(Identity::of_service(service.id)), None),
            Err(error) if error.status == StatusCode::NOT_FOUND && name.len() <= NAME_MAX => {
                let is_attached = store.attachments.values().any(|it| it.spec.name == name);
                (name, None, (!is_attached).then_some(error))
            }
            Err(error) => return Err(error),
        };
        Ok(Self { selector: Some(Selector { name: name.to_owned(), identity }), missing })
    }
}
