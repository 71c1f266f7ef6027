//! Refuses a canary where two versions cannot run side by side, or cannot share the connections.
//!
//! The store applies these rules too, so changing them needs a new feature level.

use mesh_types::{
    balance::Balancing,
    canary::{CANARY_LABEL, Settings},
    routes::ROUTES_LABEL,
    spec::{EndpointMode, ServiceMode, ServiceSpec},
};

/// Parses the spec's labels for canaries. Returns `None` if its updates have no canary.
pub(crate) fn settings(spec: &ServiceSpec) -> Result<Option<Settings>, String> {
    let settings = Settings::from_labels(&spec.labels)?;
    settings.and_then(|_| obstacle(spec)).map_or(Ok(settings), |why| Err(refusal(spec, why)))
}

pub(crate) fn refusal(spec: &ServiceSpec, why: &str) -> String {
    format!(
        "service {} cannot have a canary, because {why}: change that first, or update it without \
         the label {CANARY_LABEL} (--canary off)",
        spec.name
    )
}

pub(crate) fn obstacle(spec: &ServiceSpec) -> Option<&'static str> {
    let task = &spec.task;
    let obstacles = [
        (!matches!(spec.mode, ServiceMode::Replicated { .. }), "its mode is not replicated"),
        (
            task.container.has_persistent_mount(),
            "both versions would write to its volume or bind mount",
        ),
        (
            spec.endpoint_mode == EndpointMode::Dnsrr,
            "with dnsrr its clients choose a task themselves",
        ),
        (
            Balancing::in_effect(&spec.labels).affinity.is_some(),
            "affinity keeps its clients on their tasks",
        ),
        (!task.host_ports.is_empty(), "its ports with mode=host are not balanced"),
        (spec.networks.is_empty() && spec.ports.is_empty(), "it has no VIP and no published port"),
        (spec.labels.contains_key(ROUTES_LABEL), "one task takes all traffic of its routes"),
    ];
    obstacles.into_iter().find_map(|(holds, why)| holds.then_some(why))
}
