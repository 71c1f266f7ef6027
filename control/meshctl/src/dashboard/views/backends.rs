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
    /// The requests without an answer, if that is a failure.
    silent: u64,
    /// The same if it may be normal, as for a log sink.
    one_way: u64,
    server_errors: u64,
    handshake_micros: u64,
    delay_micros: u64,
}

impl Outcomes {
    pub(super) fn new(
        outcomes: &api::Outcomes,
        answers: api::Answers,
        expects_answers: bool,
    ) -> Self {
        let api::Outcomes { connections, refused, reset, unanswered, handshake } = *outcomes;
        let api::Answers { silent, server_errors, delay, .. } = answers;
        // A request that was reset lacks an answer too.
        let silent = silent.saturating_sub(reset);

        Self {
            connections,
            refused,
            reset,
            unanswered,
            silent: if expects_answers { silent } else { 0 },
            one_way: if expects_answers { 0 } else { silent },
            server_errors,
            handshake_micros: handshake / 1000,
            delay_micros: delay / 1000,
        }
    }
}

/// Whether these counts show that the service's requests normally get answers.
pub(super) fn answers_most(answers: &api::Answers) -> bool {
    answers.answered > 0 && answers.silent <= answers.requests / 2
}

pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Backends> {
    let balancing: api::ServiceBalancing = client.get(&format!("/mesh/service/{id}/lb")).await?;
    let api::OutcomesReport { outcomes: counted, answers, .. } =
        client.get(&format!("/mesh/service/{id}/outcomes")).await?;
    let expects_answers = answers.backends.values().any(answers_most);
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
            outcomes: own.map(|it| Outcomes::new(&it.outcomes, own_answers, expects_answers)),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_a_failure_only_beside_answers_and_without_a_reset() {
        let mut mute = api::Answers::default();
        mute.requests = 9;
        let mut sound = mute;
        mute.silent = 9;
        sound.answered = 9;

        let shown = |reset, sibling| {
            let counts = api::Outcomes { reset, ..api::Outcomes::default() };
            let outcomes = Outcomes::new(&counts, mute, answers_most(&sibling));
            (outcomes.silent, outcomes.one_way)
        };

        assert_eq!(shown(0, sound), (9, 0));
        assert_eq!(shown(0, mute), (0, 9));
        assert_eq!(shown(7, sound), (2, 0));
    }
}
