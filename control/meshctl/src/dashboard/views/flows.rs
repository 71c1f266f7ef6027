//! The recent connections between peers, as in `meshctl flows`.

use std::cmp::Reverse;

use anyhow::Result;
use jiff::Timestamp;
use mesh_api as api;
use serde::Serialize;

use crate::{client::Client, flows};

const WINDOW_MINUTES: i64 = 10;
const FLOWS_MAX: usize = 2000;

#[derive(Serialize)]
pub(super) struct Flows {
    minutes: i64,
    flows: Vec<Flow>,
    /// Why connections are missing.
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
    rate: f64,
    last_seen: String,
}

#[derive(Serialize)]
struct Peer {
    id: String,
    name: String,
}

pub(super) async fn read(client: &Client) -> Result<Flows> {
    let since = Timestamp::now().as_second() - WINDOW_MINUTES * 60;
    let found = client.get(&format!("/mesh/flows?since={since}")).await;
    let mut found: api::Flows = found.map_err(flows::explain_old_daemon)?;
    let mut notes = flows::coverage::warnings(&found);
    if found.flows.len() > FLOWS_MAX {
        let all = found.flows.len();
        notes.insert(0, format!("{FLOWS_MAX} of {all} flows are shown; `meshctl flows` lists all"));
        // Neither a scan nor a crawler may push the flows between services off the map.
        found.flows.sort_by_key(|flow| {
            let ends = [flow.source.kind, flow.destination.kind];
            let is_outside = ends.contains(&api::FlowPeerKind::Outside);
            (is_outside, flow.refused == 0, Reverse(flow.connections))
        });
        found.flows.truncate(FLOWS_MAX);
    }
    Ok(Flows { minutes: WINDOW_MINUTES, flows: found.flows.into_iter().map(flow).collect(), notes })
}

fn flow(flow: api::Flow) -> Flow {
    let peer = |peer: api::FlowPeer| Peer { name: flows::shown(&peer), id: peer.id };
    Flow {
        port: flows::port(&flow),
        from: peer(flow.source),
        to: peer(flow.destination),
        connections: flow.connections,
        refused: flow.refused,
        rate: flow.rate,
        last_seen: flow.last_seen,
    }
}
