//! The recent connections between services, containers, nodes and external addresses, as in
//! `meshctl flows`.

use std::{cmp::Reverse, collections::BTreeSet};

use anyhow::Result;
use jiff::Timestamp;
use mesh_api as api;
use mesh_types::policy::ALLOW_FROM;
use serde::Serialize;

use crate::{client::Client, flows};

const WINDOW_MINUTES: i64 = 10;
/// Older refusals are over if the flow has other connections, as after a server's late start.
const REFUSAL_SECONDS: i64 = 30;
const FLOWS_MAX: usize = 2000;

#[derive(Serialize)]
pub(super) struct Flows {
    minutes: i64,
    flows: Vec<Flow>,
    /// Messages that explain why the list of flows is incomplete.
    notes: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Flow {
    from: Peer,
    to: Peer,
    port: String,
    connections: u64,
    refused: u64,
    /// Whether connections were refused recently, or all of them were.
    refusing: bool,
    /// Whether one of the ends no longer exists.
    removed: bool,
    denied: u64,
    audited: u64,
    forbidden_by: Vec<Violation>,
    rate: f64,
    last_seen: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Violation {
    /// The id of the workload whose network policy label forbids the flow. It is either the flow's
    /// source or its destination.
    owner: String,
    text: String,
    audit: bool,
    last_seen: String,
}

#[derive(Serialize)]
struct Peer {
    id: String,
    name: String,
}

pub(super) async fn read(client: &Client) -> Result<Flows> {
    let mut report = of_last(client, WINDOW_MINUTES * 60).await?;
    let mut notes = flows::coverage::warnings(&report);
    if report.flows.len() > FLOWS_MAX {
        let total = report.flows.len();
        notes.insert(
            0,
            format!("{FLOWS_MAX} of {total} flows are shown; `meshctl flows` lists all"),
        );
        // Sort flows from or to external addresses last, so that the truncation drops them first.
        // Otherwise a port scan or a crawler could push the flows between services off the page.
        report.flows.sort_by_key(|flow| {
            let ends = [flow.source.kind, flow.destination.kind];
            let is_allowed = flow.forbidden_by.is_empty();
            // If network policy forbids a flow that starts in the cluster, rank it with the
            // internal flows, even if its destination is external.
            let is_outside = ends[0] == api::FlowPeerKind::Outside
                || (is_allowed && ends[1] == api::FlowPeerKind::Outside);
            let is_well = (is_allowed, flow.denied == 0, flow.refused == 0);
            (is_removed(flow), is_outside, is_well, Reverse(flow.connections))
        });
        report.flows.truncate(FLOWS_MAX);
    }
    // A flow does not say when it was last refused, so that takes a second, shorter window.
    let is_mixed = |it: &api::Flow| (1..it.connections).contains(&it.refused);
    let mut recent = BTreeSet::new();
    if report.flows.iter().any(is_mixed) {
        let flows = of_last(client, REFUSAL_SECONDS).await?.flows;
        recent.extend(flows.iter().filter(|it| it.refused > 0).map(key));
    }
    let flow = |it: api::Flow| {
        let refusing = if is_mixed(&it) { recent.contains(&key(&it)) } else { it.refused > 0 };
        flow(it, refusing)
    };
    Ok(Flows {
        minutes: WINDOW_MINUTES,
        flows: report.flows.into_iter().map(flow).collect(),
        notes,
    })
}

async fn of_last(client: &Client, seconds: i64) -> Result<api::Flows> {
    let since = Timestamp::now().as_second() - seconds;
    client.get(&format!("/mesh/flows?since={since}")).await
}

fn key(flow: &api::Flow) -> (api::FlowPeer, api::FlowPeer, String) {
    (flow.source.clone(), flow.destination.clone(), flows::port(flow))
}

/// An unknown peer was removed before the node learned its name.
fn is_removed(flow: &api::Flow) -> bool {
    [&flow.source, &flow.destination]
        .iter()
        .any(|it| it.removed || it.kind == api::FlowPeerKind::Unknown)
}

fn flow(flow: api::Flow, refusing: bool) -> Flow {
    let peer = |peer: api::FlowPeer| Peer { name: flows::peer_name(&peer), id: peer.id };
    let violation = |it: &api::FlowViolation| Violation {
        owner: if it.label == ALLOW_FROM { &flow.destination } else { &flow.source }.id.clone(),
        text: flows::label(it),
        audit: it.audit,
        last_seen: it.last_seen.clone(),
    };
    Flow {
        forbidden_by: flow.forbidden_by.iter().map(violation).collect(),
        refusing,
        removed: is_removed(&flow),
        port: flows::port(&flow),
        from: peer(flow.source),
        to: peer(flow.destination),
        connections: flow.connections,
        refused: flow.refused,
        denied: flow.denied,
        audited: flow.audited,
        rate: flow.rate,
        last_seen: flow.last_seen,
    }
}
