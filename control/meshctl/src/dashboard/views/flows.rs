//! The recent connections between services, containers, nodes and external addresses, as in
//! `meshctl flows`.

use std::cmp::Reverse;

use anyhow::Result;
use jiff::Timestamp;
use mesh_api as api;
use mesh_types::policy::ALLOW_FROM;
use serde::Serialize;

use crate::{client::Client, flows};

const WINDOW_MINUTES: i64 = 10;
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
    let since = Timestamp::now().as_second() - WINDOW_MINUTES * 60;
    let report = client.get(&format!("/mesh/flows?since={since}")).await;
    let mut report: api::Flows = report.map_err(flows::explain_old_daemon)?;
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
            (is_outside, is_allowed, flow.denied == 0, flow.refused == 0, Reverse(flow.connections))
        });
        report.flows.truncate(FLOWS_MAX);
    }
    Ok(Flows {
        minutes: WINDOW_MINUTES,
        flows: report.flows.into_iter().map(flow).collect(),
        notes,
    })
}

fn flow(flow: api::Flow) -> Flow {
    let peer = |peer: api::FlowPeer| Peer { name: flows::peer_name(&peer), id: peer.id };
    let violation = |it: &api::FlowViolation| Violation {
        owner: if it.label == ALLOW_FROM { &flow.destination } else { &flow.source }.id.clone(),
        text: flows::label(it),
        audit: it.audit,
        last_seen: it.last_seen.clone(),
    };
    Flow {
        forbidden_by: flow.forbidden_by.iter().map(violation).collect(),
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
