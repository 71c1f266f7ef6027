//! How one service's connections are spread over its load-balancing backends, as in `meshctl
//! service lb`.

use anyhow::Result;
use mesh_api as api;
use mesh_types::ServiceId;
use serde::Serialize;

use crate::client::Client;

const BACKENDS_MAX: usize = 200;

#[derive(Serialize)]
pub(super) struct Backends {
    algorithm: String,
    backends: Vec<Backend>,
    omitted: usize,
    notes: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Backend {
    name: String,
    node: String,
    addresses: Vec<String>,
    state: String,
    weight: u32,
    open: u64,
    rate: f64,
    canary: bool,
    ejected_by: Vec<String>,
    /// Only a service that has a canary, or ejects failing backends, counts them.
    outcomes: Option<Outcomes>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Outcomes {
    connections: u64,
    refused: u64,
    reset: u64,
    unanswered: u64,
    silent: u64,
    server_errors: u64,
    handshake_micros: u64,
    delay_micros: u64,
}

impl Outcomes {
    pub(super) fn new(outcomes: &api::Outcomes, answers: api::Answers) -> Self {
        let api::Outcomes { connections, refused, reset, unanswered, handshake } = *outcomes;
        let api::Answers { silent, server_errors, delay, .. } = answers;
        Self {
            connections,
            refused,
            reset,
            unanswered,
            silent,
            server_errors,
            handshake_micros: handshake / 1000,
            delay_micros: delay / 1000,
        }
    }
}

pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Backends> {
    let balancing: api::ServiceBalancing = client.get(&format!("/mesh/service/{id}/lb")).await?;
    let api::OutcomesReport { outcomes: counted, answers } =
        client.get_if_known(&format!("/mesh/service/{id}/outcomes")).await?;
    let backend = |backend: api::Backend| {
        let own = counted.backends.iter().find(|it| it.id == backend.id);
        let own_answers = answers.backends.get(&backend.id).copied().unwrap_or_default();
        Backend {
            name: backend.name,
            node: backend.node,
            addresses: backend.addresses,
            state: backend.state,
            weight: backend.weight,
            open: backend.flows,
            rate: backend.rate,
            canary: own.is_some_and(|it| it.canary),
            ejected_by: own.map(|it| it.ejected_by.clone()).unwrap_or_default(),
            outcomes: own.map(|it| Outcomes::new(&it.outcomes, own_answers)),
        }
    };
    Ok(Backends {
        algorithm: balancing.algorithm,
        omitted: balancing.backends.len().saturating_sub(BACKENDS_MAX),
        backends: balancing.backends.into_iter().take(BACKENDS_MAX).map(backend).collect(),
        notes: balancing
            .uncounted
            .into_iter()
            .map(|node| node.reason)
            .chain(balancing.warnings)
            .collect(),
    })
}
