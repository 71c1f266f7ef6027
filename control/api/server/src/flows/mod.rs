//! `GET /mesh/flows`: who talks to whom. Each connection is counted on one node, so the answer is
//! the sum of all nodes' reports.

pub(super) mod follow;
mod peers;

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, extract::State, http::StatusCode};
use futures::{StreamExt, stream};
use jiff::Timestamp;
use mesh_api::{Flow, FlowNode, FlowPeer, FlowPeerKind, Flows, NoFlows, UncountedNode};
use mesh_control::store::Store;
use mesh_types::{
    Protocol,
    traffic::Identity,
    traffic_report::{Counts, Selector, TrafficReport, TrafficRequest},
};

use self::peers::Peers;
use super::{
    ApiError, Shared, convert, find,
    logs::unix_ns,
    read,
    request::Params,
    survey::{self, Asked},
};

/// How many nodes are asked at a time. This bounds the memory that their reports take.
const CALLS_MAX: usize = 128;
/// The maximum number of flows in an answer.
const FLOWS_MAX: usize = 100_000;
/// No service or attachment has a longer name.
const NAME_MAX: usize = 255;

/// `GET /mesh/flows`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Flows>, ApiError> {
    let now = Timestamp::now();
    let since = since(params.text("since"), now)?;
    let window = move |now: Timestamp| Some(now.duration_since(since?).unsigned_abs());
    let (nodes, peers, filter) = read(&node_api, |store| {
        (survey::nodes(store), Peers::of(store), Filter::new(store, params.text("service")))
    })?;
    let Filter { selector, missing } = filter?;
    let calls = stream::iter(nodes).map(move |node| {
        let request =
            TrafficRequest { window: window(Timestamp::now()), selector: selector.clone() };
        ask(node_api.clone(), node, request)
    });
    let (mut answers, mut sum) = (calls.buffer_unordered(CALLS_MAX), Sum::default());
    while let Some(answer) = answers.next().await {
        match answer {
            Ok((node, report)) => sum.add(&node, &report, &peers),
            Err(why) => sum.uncounted.push(why),
        }
    }
    match missing {
        Some(ApiError { mut message, .. }) if sum.flows.is_empty() => {
            message.push_str(", and no node reports flows of a removed service of that name");
            message.extend(since.map(|since| format!(" since {since:.0}")));
            message.extend(sum.uncounted.iter().map(|node| format!("; {}", node.reason)));
            Err(ApiError::not_found(message))
        }
        _ => Ok(Json(sum.finish(window(now)))),
    }
}

async fn ask(
    node_api: Shared,
    node: Asked,
    request: TrafficRequest,
) -> Result<(Asked, TrafficReport), UncountedNode> {
    let report = node.ask(node_api.traffic(node.id, &request)).await?;
    Ok((node, report))
}

fn since(text: &str, now: Timestamp) -> Result<Option<Timestamp>, ApiError> {
    let why = match unix_ns(text).and_then(|ns| Timestamp::from_nanosecond(ns.into()).ok()) {
        _ if text.is_empty() => return Ok(None),
        Some(since) if since <= now => return Ok(Some(since)),
        Some(since) => format!("{since:.0} is in the future: this manager's time is {now:.0}"),
        None => format!("`{text}` is not a Unix time"),
    };
    Err(ApiError::bad_request(format!("invalid value for \"since\": {why}")))
}

/// What the parameter `service` selects.
#[derive(Default)]
struct Filter {
    selector: Option<Selector>,
    /// Set if nothing has this name now. The nodes may still remember a removed service.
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

/// The sum of the reports so far.
#[derive(Default)]
struct Sum {
    flows: BTreeMap<([FlowPeer; 2], Option<u16>, Protocol), Total>,
    nodes: Vec<FlowNode>,
    uncounted: Vec<UncountedNode>,
    is_filtered: bool,
}

#[derive(Default)]
struct Total {
    counts: Counts,
    last_minute: u64,
    last_seen_ms: u64,
}

impl Sum {
    fn add(&mut self, node: &Asked, report: &TrafficReport, peers: &Peers) {
        let now_ms = Timestamp::now().as_millisecond().unsigned_abs();
        let mut unlisted = report.unlisted;
        for row in &report.rows {
            let mut key =
                (peers.ends(&row.key, node, &report.names), row.key.port, row.key.protocol);
            // Outside addresses must leave room for the services of nodes that answer later.
            if self.flows.len() >= FLOWS_MAX / 2 && !self.flows.contains_key(&key) {
                let outside = key.0.iter_mut().filter(|end| end.kind == FlowPeerKind::Outside);
                outside.for_each(|end| end.name.clear());
            }
            if self.flows.len() >= FLOWS_MAX && !self.flows.contains_key(&key) {
                unlisted = unlisted.saturating_add(row.counts.connections);
                continue;
            }
            let total = self.flows.entry(key).or_default();
            total.counts += row.counts;
            total.last_minute = total.last_minute.saturating_add(row.last_minute);
            let seen_ms = now_ms.saturating_sub(nanos(row.idle) / 1_000_000);
            total.last_seen_ms = total.last_seen_ms.max(seen_ms);
        }
        self.is_filtered |= report.filtered > 0;
        let (watched, covered) = (nanos(report.watched), nanos(report.covered));
        self.nodes.push(FlowNode { node: node.name.clone(), watched, covered, unlisted });
    }

    fn finish(self, window: Option<Duration>) -> Flows {
        let Self { flows, mut nodes, mut uncounted, is_filtered } = self;
        nodes.sort_by(|a, b| a.node.cmp(&b.node));
        uncounted.sort_by(|a, b| a.node.cmp(&b.node));
        let empty = match () {
            () if !flows.is_empty() => None,
            () if !uncounted.is_empty() => Some(NoFlows::Uncounted),
            () if is_filtered => Some(NoFlows::Filtered),
            () => Some(NoFlows::NoTraffic),
        };
        let flows =
            flows.into_iter().map(|(([source, destination], port, protocol), total)| Flow {
                source,
                destination,
                protocol: protocol.to_string(),
                port,
                connections: total.counts.connections,
                refused: total.counts.refused,
                rate: (total.last_minute as f64 / 60.0 * 100.0).round() / 100.0,
                last_seen: convert::time(total.last_seen_ms),
            });
        Flows { flows: flows.collect(), window: window.map(nanos), nodes, uncounted, empty }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
