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
struct Backend {
    name: String,
    node: String,
    addresses: Vec<String>,
    state: String,
    weight: u32,
    open: u64,
    rate: f64,
}

pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Backends> {
    let balancing: api::ServiceBalancing = client.get(&format!("/mesh/service/{id}/lb")).await?;
    let backend = |backend: api::Backend| Backend {
        name: backend.name,
        node: backend.node,
        addresses: backend.addresses,
        state: backend.state,
        weight: backend.weight,
        open: backend.flows,
        rate: backend.rate,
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
