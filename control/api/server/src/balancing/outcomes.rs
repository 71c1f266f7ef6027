//! `GET /mesh/service/{id}/outcomes`: what became of the connections to each backend and version.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Path, State},
};
use futures::future::join_all;
use mesh_api as api;
use mesh_control::{
    canary::{self, Comparison, Loads, Verdict, Version},
    model::Service,
    store::Store,
    stream::backends,
};
use mesh_types::{
    EndpointId, TaskId,
    balance::Balancing,
    load::{Answers, LoadsResponse, Outcomes},
    spec::{ServiceMode, ServiceSpec},
};

use crate::{
    access::{Access, redact::HIDDEN},
    error::ApiError,
    fan_out, find,
    request::Params,
    shared::{Shared, read},
    time::now_ms,
};

fn is_watched(service: &Service) -> bool {
    service.canary.is_some() || Balancing::in_effect(&service.spec.labels).is_watched()
}

pub(crate) async fn show(
    State(node_api): State<Shared>,
    access: Access,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<api::OutcomesReport>, ApiError> {
    let (id, nodes) = read(&node_api, |store| {
        let counts = |service| is_watched(service) && !params.flag("tasks-only");
        let nodes = |service| if counts(service) { fan_out::nodes(store) } else { Vec::new() };
        find::service(store, &name).map(|service| (service.id, nodes(service)))
    })??;
    let answers = join_all(nodes.iter().map(|node| node.ask(node_api.loads(node.id, id)))).await;
    let named = nodes.iter().zip(&answers);
    let loads =
        Vec::from_iter(named.filter_map(|(node, it)| Some((&node.name, it.as_ref().ok()?))));
    let by_id: Loads<'_> = (nodes.iter().zip(&answers))
        .filter_map(|(node, answer)| Some((node.id, answer.as_ref().ok()?)))
        .collect();

    read(&node_api, |store| {
        let service = find::service(store, &id.to_string())?;
        // A reason may quote a task's error.
        let shown = |reason| if access.sees_all_of(store, id) { reason } else { HIDDEN.to_owned() };
        let (backends, by_backend) = of_backends(store, service, &loads);
        let compared = canary::compare_versions(store, service, &by_id, now_ms());

        let mut report = api::OutcomesReport::default();
        report.answers.backends = by_backend;
        if let Some(compared) = &compared {
            report.answers.stable = answers_to_api(compared.stable.outcomes.answers);
            report.answers.canary = answers_to_api(compared.canary.outcomes.answers);
        }

        report.outcomes = api::ServiceOutcomes {
            name: service.spec.name.clone(),
            backends,
            canary: compared.and_then(|compared| of_canary(service, compared, shown)),
            failed_canary: service.failed_canary.clone().map(shown).unwrap_or_default(),
            uncounted: answers.iter().filter_map(|it| it.as_ref().err().cloned()).collect(),
        };
        Ok(Json(report))
    })?
}

fn to_api(outcomes: Outcomes) -> api::Outcomes {
    let Outcomes { connections, accepted, refused, reset, unanswered, handshakes_ns, .. } =
        outcomes;
    api::Outcomes {
        connections,
        refused,
        reset,
        unanswered,
        handshake: handshakes_ns / accepted.max(1),
    }
}

fn answers_to_api(answers: Answers) -> api::Answers {
    let mut shown = api::Answers::default();
    shown.requests = answers.requests;
    shown.answered = answers.answered();
    shown.silent = answers.silent;
    shown.server_errors = answers.errors;
    shown.delay = answers.delays_ns / answers.answered().max(1);
    shown
}

fn of_backends(
    store: &Store,
    service: &Service,
    loads: &[(&String, &LoadsResponse)],
) -> (Vec<api::BackendOutcomes>, BTreeMap<String, api::Answers>) {
    if !is_watched(service) {
        return Default::default();
    }

    let mut by_task = BTreeMap::<TaskId, Vec<EndpointId>>::new();
    for endpoint in backends(store, service.id) {
        by_task.entry(endpoint.task).or_default().push(endpoint.id);
    }
    let describe = |(id, endpoints): (TaskId, Vec<EndpointId>)| {
        let counts =
            loads.iter().flat_map(|(_, it)| endpoints.iter().filter_map(|id| it.outcomes.get(id)));
        let ejecting =
            loads.iter().filter(|(_, it)| endpoints.iter().any(|id| it.ejected.contains_key(id)));
        let counts: Outcomes = counts.copied().sum();
        let backend = api::BackendOutcomes {
            id: id.to_string(),
            canary: store.tasks.get(&id).is_some_and(|task| service.is_canary(task)),
            outcomes: to_api(counts),
            ejected_by: ejecting.map(|(node, _)| (*node).clone()).collect(),
        };
        (backend, (id.to_string(), answers_to_api(counts.answers)))
    };
    by_task.into_iter().map(describe).unzip()
}

fn of_canary(
    service: &Service,
    compared: Comparison,
    shown: impl Fn(String) -> String,
) -> Option<api::CanaryStatus> {
    let settings = service.canary_settings()?;
    let ServiceMode::Replicated { replicas } = service.spec.mode else { return None };
    let version = |spec: &ServiceSpec, desired, version: Version| api::VersionStatus {
        image: spec.task.image.clone(),
        desired,
        running: version.running,
        unhealthy: version.unhealthy,
        restarts: version.restarts,
        outcomes: to_api(version.outcomes),
    };
    let (verdict, reason) = match compared.verdict {
        Verdict::Good => ("good", "it does as well as the stable version".to_owned()),
        Verdict::Bad(reason) => ("bad", shown(reason)),
        Verdict::Open(reason) => ("open", reason),
    };
    Some(api::CanaryStatus {
        percent: settings.percent,
        automatic: settings.trial.is_some(),
        promoted: service.canary?.promotion.is_some(),
        verdict: verdict.to_owned(),
        reason,
        stable: version(service.previous_spec.as_ref()?, replicas, compared.stable),
        canary: version(&service.spec, service.canary_replicas(), compared.canary),
    })
}
